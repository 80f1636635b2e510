// Intentions: which service may connect to which. The list, and an editor.

import { html, useState } from "../../preact.js";
import { at, send, useAsked, useLive } from "../../api.js";
import { Act, go } from "../../look.js";
import { FilteredTable } from "../../components/filtered-table.js";
import { Field, FieldGroup, Form } from "../../components/form.js";
import { Badge, PageHeader, Segmented } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";
import { requestsOf } from "./permissions.js";

/**
 * @typedef {{ ID: string, SourceNS: string, SourceName: string, DestinationNS: string, DestinationName: string,
 *   SourcePeer?: string, Action?: string, Permissions?: import("./permissions.js").Permission[], Description?: string,
 *   Meta?: Record<string, string>, Precedence?: number, ModifyIndex: number }} Reply
 */

const LIST = "/ui/intentions";
const API = "/v1/connect/intentions";

/** @type {(namespace: string, name: string) => string} */
const qualified = (namespace, name) => namespace === "default" ? name : `${namespace}/${name}`;
/** @param {Reply} intention */
const sourceOf = ({ SourcePeer, SourceNS, SourceName }) =>
  (SourcePeer ? `peer:${SourcePeer}/` : "") + qualified(SourceNS, SourceName);
/** @param {Reply} intention */
const destinationOf = ({ DestinationNS, DestinationName }) => qualified(DestinationNS, DestinationName);
/** @param {string} service */
const spelled = (service) => service === "*" ? "All services (*)" : service;

/** @param {{ action?: string }} props */
const Action = ({ action }) => html`<${Badge} tone=${action === "allow" ? "good" : "bad"}>${action}<//>`;

/** @param {{ of: Reply }} props */
const Permissions = ({ of }) => of.Permissions?.map((permission) => html`
  <div><${Action} action=${permission.Action} /> ${requestsOf(permission)}</div>`);

/** @type {import("../../components/table.js").Column<Reply>[]} */
const COLUMNS = [
  { title: "Source", value: sourceOf, cell: (intention) => spelled(sourceOf(intention)) },
  {
    title: "Action", wrap: true,
    value: (intention) => intention.Permissions?.map(requestsOf).join(" ") || intention.Action,
    cell: (intention) => intention.Permissions?.length
      ? html`<${Permissions} of=${intention} />`
      : html`<${Action} action=${intention.Action} />`,
  },
  { title: "Destination", value: destinationOf, cell: (intention) => spelled(destinationOf(intention)) },
  { title: "Description", wrap: true, secondary: true, value: ({ Description }) => Description },
  { title: "Precedence", numeric: true, secondary: true, value: ({ Precedence }) => Precedence },
  { title: "", numeric: true, cell: ({ ID }) => html`<a href="${LIST}/${ID}">Edit</a>` },
];

export function Intentions() {
  const state = useLive("intentions", (news) => news(API));
  const empty = html`
    <${Empty} icon="intention" title="No intentions yet" command="meshctl intention create -deny web db">
      Without one, the cluster's default decides whether services of the mesh may connect.
    <//>`;
  return html`
    <${PageHeader} title="Intentions"
      description="Which services of the mesh may connect. The matching intention with the highest precedence decides.">
      <a class="button main" href="${LIST}/new">New intention</a>
    <//>
    <${Loaded} state=${state} what="intentions">${(/** @type {Reply[]} */ intentions) => html`
      <${FilteredTable} label="Intentions" rows=${intentions} columns=${COLUMNS} sort="Precedence" descending
        empty=${empty} />`}
    <//>`;
}

/** @param {{ name: string }} props The ID. Without one, it creates an intention for `?source` and `?destination`. */
export function Intention({ name }) {
  /** @type {import("../../api.js").Loading<Reply>} */
  const stored = useAsked(name ? `${API}/${name}` : undefined);
  const query = new URLSearchParams(location.search);
  const blank = {
    ID: "", SourceNS: "default", SourceName: query.get("source") ?? "", DestinationNS: "default",
    DestinationName: query.get("destination") ?? "", Action: "allow", ModifyIndex: 0,
  };
  const title = stored.data ? `${sourceOf(stored.data)} → ${destinationOf(stored.data)}` : "Intention";
  return html`
    <${PageHeader} title=${name ? title : "New intention"} parents=${[["Intentions", LIST]]} />
    <${Loaded} state=${name ? stored : { data: blank }} what="this intention">
      ${(/** @type {Reply} */ intention) => html`<${Editor} intention=${intention} />`}
    <//>`;
}

/** Overwrites neither an intention of the same pair nor somebody else's change. @param {{ intention: Reply }} props */
function Editor({ intention }) {
  const isNew = !intention.ID;
  const [source, setSource] = useState(sourceOf(intention));
  const [destination, setDestination] = useState(destinationOf(intention));
  const [action, setAction] = useState(intention.Action);
  const [description, setDescription] = useState(intention.Description ?? "");
  const pair = { source: source.trim(), destination: destination.trim() };
  const path = at(`${API}/exact`, { ...pair, cas: intention.ModifyIndex });
  const isByRequest = Boolean(intention.Permissions?.length);
  const decision = isByRequest ? { Permissions: intention.Permissions } : { Action: action };
  const body = { ...decision, Description: description, Meta: intention.Meta };
  const save = () => send(path, { method: "PUT", body }).then(() => go(LIST));
  const remove = () => send(path, { method: "DELETE" }).then(() => go(LIST));
  const actions = !isNew && html`<${Act} isDanger question="Delete this intention?" act=${remove}>Delete<//>`;
  const hint = "A service, as name or namespace/name, or * for all. For another region's, put peer:REGION/ in front.";
  return html`
    <${Form} submit=${save} verb=${isNew ? "Create" : "Save"} actions=${actions}>
      ${isNew && html`
        <${Field} label="Source" value=${source} set=${setSource} required hint=${hint} />
        <${Field} label="Destination" value=${destination} set=${setDestination} required />`}
      ${isByRequest ? html`
        <${FieldGroup} label="Permissions">
          <${Permissions} of=${intention} />
          <p class="quiet">
            The first that matches a request decides. Change them with <code>meshctl config write</code>.
          </p>
        <//>` : html`
        <${FieldGroup} label="Action">
          <${Segmented} label="Action" value=${action} set=${setAction}
            choices=${[["allow", "Allow"], ["deny", "Deny"]]} />
        <//>`}
      <${Field} label="Description" value=${description} set=${setDescription} />
    <//>`;
}
