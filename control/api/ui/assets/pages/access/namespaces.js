// Namespaces: the list, and one of them to create, change and delete.

import { html, useState } from "../../preact.js";
import { at, send, useAsked, useLive } from "../../api.js";
import { Act, Facts, go } from "../../look.js";
import { FilteredTable } from "../../components/filtered-table.js";
import { Field, Form } from "../../components/form.js";
import { PageHeader } from "../../components/page.js";
import { Loaded } from "../../components/states.js";

/**
 * @typedef {{ Name: string, Description: string, Quota: string, ModifyIndex: number,
 *   Meta?: Record<string, string> | null, Capabilities?: Record<string, string[] | null> | null,
 *   NodePoolConfiguration?: { Default?: string, Allowed?: string[] | null, Denied?: string[] | null } | null }} Reply
 */

const LIST = "/ui/namespaces";

/** @param {string} name */
const apiPath = (name) => `/v1/namespace/${encodeURIComponent(name)}`;

/** @param {string} name */
const jobsPath = (name) => at("/ui/jobs", { namespace: name });

/** @type {import("../../components/table.js").Column<Reply>[]} */
const COLUMNS = [
  {
    title: "Namespace", value: ({ Name }) => Name,
    cell: ({ Name }) => html`<a href="${LIST}/name/${encodeURIComponent(Name)}">${Name}</a>`,
  },
  { title: "Description", wrap: true, value: ({ Description }) => Description },
  { title: "Quota", secondary: true, value: ({ Quota }) => Quota },
  { title: "", numeric: true, cell: ({ Name }) => html`<a href=${jobsPath(Name)}>Show jobs</a>` },
];

export function Namespaces() {
  const state = useLive("namespaces", (news) => news("/v1/namespaces"));
  return html`
    <${PageHeader} title="Namespaces" description="They separate the jobs, services, variables and volumes of teams.">
      <a class="button main" href="${LIST}/new">New namespace</a>
    <//>
    <${Loaded} state=${state} what="namespaces">${(/** @type {Reply[]} */ namespaces) => html`
      <${FilteredTable} label="Namespaces" rows=${namespaces} columns=${COLUMNS} sort="Namespace"
        empty="No namespace is open to you. Sign in with a token that has a capability in one." />`}
    <//>`;
}

/** @param {{ name: string }} props Without a name, it creates one. */
export function Namespace({ name }) {
  const stored = useAsked(name ? apiPath(name) : undefined);
  const state = name ? stored : { data: { Name: "", Description: "", Quota: "", ModifyIndex: 0 } };
  return html`
    <${PageHeader} title=${name || "New namespace"} parents=${[["Namespaces", LIST]]}>
      ${name && html`<a class="button" href=${jobsPath(name)}>Show jobs</a>`}
    <//>
    <${Loaded} state=${state} what="this namespace">${(/** @type {Reply} */ namespace) => html`
      <${Facts} of=${restrictions(namespace)} /><${Editor} namespace=${namespace} />`}
    <//>`;
}

/** What only `meshctl namespace apply` sets. @param {Reply} namespace */
const restrictions = ({ Capabilities, NodePoolConfiguration, Meta }) => [
  ["Allowed drivers", Capabilities?.EnabledTaskDrivers?.join(", ")],
  ["Denied drivers", Capabilities?.DisabledTaskDrivers?.join(", ")],
  ["Allowed network modes", Capabilities?.EnabledNetworkModes?.join(", ")],
  ["Denied network modes", Capabilities?.DisabledNetworkModes?.join(", ")],
  ["Default node pool", NodePoolConfiguration?.Default],
  ["Allowed node pools", NodePoolConfiguration?.Allowed?.join(", ")],
  ["Denied node pools", NodePoolConfiguration?.Denied?.join(", ")],
  ...Object.entries(Meta ?? {}),
];

/**
 * Writes back the fields that it does not show, and fails if somebody else has written since it read them.
 * @param {{ namespace: Reply }} props
 */
function Editor({ namespace }) {
  const isNew = !namespace.Name;
  const [index, setIndex] = useState(namespace.ModifyIndex);
  const [name, setName] = useState(namespace.Name);
  const [description, setDescription] = useState(namespace.Description ?? "");
  const [quota, setQuota] = useState(namespace.Quota ?? "");
  const save = async () => {
    const body = { ...namespace, Name: name, Description: description, Quota: quota };
    const answer = await send(at("/v1/namespace", { cas: index }), { method: "POST", body });
    if (isNew) go(LIST);
    else setIndex(Number(answer.headers.get("X-Nomad-Index")));
  };
  const remove = () => send(apiPath(name), { method: "DELETE" }).then(() => go(`${LIST}?namespace=`));
  const actions = !isNew && name !== "default" && html`
    <${Act} isDanger question="Delete the namespace ${name}?" act=${remove}>Delete<//>`;
  return html`
    <${Form} submit=${save} verb=${isNew ? "Create" : "Save"} actions=${actions}>
      ${isNew && html`
        <${Field} label="Name" value=${name} set=${setName} required hint="Letters, digits and hyphens." />`}
      <${Field} label="Description" value=${description} set=${setDescription} />
      <${Field} label="Quota" value=${quota} set=${setQuota} hint="Optional. A quota limits what its jobs use." />
    <//>`;
}
