// The list of ACL tokens. It has no secrets.

import { html } from "../../preact.js";
import { useAsked, useLive } from "../../api.js";
import { Ago, short } from "../../look.js";
import { FilteredTable } from "../../components/filtered-table.js";
import { Badge, Notice, PageHeader } from "../../components/page.js";
import { Empty, Loaded, isAccessControlOff } from "../../components/states.js";
import { PolicyLink } from "./policies.js";

/**
 * @typedef {{ AccessorID: string, SecretID?: string, Name: string, Type: string, Global?: boolean,
 *   Policies: string[] | null, Roles: { ID?: string, Name: string }[] | null, CreateTime?: string,
 *   ExpirationTime?: string | null, ModifyIndex: number }} Reply
 */

export const LIST = "/ui/tokens";

/** @param {Reply} token */
export const roleNames = ({ Roles }) => (Roles ?? []).map(({ Name }) => Name);

/** @param {Reply} token */
export function expiry({ ExpirationTime }) {
  if (!ExpirationTime) return "never";
  const time = new Date(ExpirationTime);
  if (time.getTime() <= Date.now()) return html`<${Badge} tone="bad">expired<//>`;
  return time.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
}

/** @param {Reply} token */
function grants(token) {
  if (token.Type === "management") return html`<${Badge} tone="warn">management<//>`;
  return html`
    <span class="list">
      ${token.Policies?.map((name) => html`<${PolicyLink} name=${name} />`)}
      ${roleNames(token).map((name) => html`<span>role ${name}</span>`)}
    </span>`;
}

/** @type {import("../../components/table.js").Column<Reply>[]} */
const COLUMNS = [
  {
    title: "Token", value: ({ Name }) => Name,
    cell: ({ AccessorID, Name }) => html`<a href="${LIST}/${AccessorID}">${Name || "(no name)"}</a>`,
  },
  {
    title: "Accessor ID", secondary: true, value: ({ AccessorID }) => AccessorID,
    cell: ({ AccessorID }) => html`<span class="id">${short(AccessorID)}</span>`,
  },
  {
    title: "Access", wrap: true, cell: grants,
    value: (token) => [token.Type, ...token.Policies ?? [], ...roleNames(token)].join(" "),
  },
  { title: "Expires", numeric: true, secondary: true, value: ({ ExpirationTime }) => ExpirationTime, cell: expiry },
  {
    title: "Created", numeric: true, secondary: true, value: ({ CreateTime }) => CreateTime,
    cell: ({ CreateTime }) => html`<${Ago} time=${CreateTime} />`,
  },
];

export function Tokens() {
  const state = useLive("tokens", (news) => news("/v1/acl/tokens"));
  const own = useAsked("/v1/acl/token/self");
  const empty = html`
    <${Empty} icon="token" title="No tokens yet" command="meshctl acl bootstrap">
      The first token may do everything, and creates the others.
    <//>`;
  return html`
    <${PageHeader} title="Tokens"><a class="button main" href="${LIST}/new">New token</a><//>
    ${state.data && isAccessControlOff(own.problem) && html`
      <${Notice} tone="warn" title="Access control is off">Every request is allowed, with or without a token.<//>`}
    <${Loaded} state=${state} what="tokens">${(/** @type {Reply[]} */ tokens) => html`
      <${FilteredTable} label="Tokens" rows=${tokens} columns=${COLUMNS} sort="Token" empty=${empty} />`}
    <//>`;
}
