// The page of one server: its place in Raft, and its machine.

import { html } from "../../preact.js";
import { at, useAsked } from "../../api.js";
import { Ago, Bar, Facts, Status, bytes } from "../../look.js";
import { PageHeader, Section } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";
import { Table } from "../../components/table.js";
import { lastContactOf, roleOf, statusOf, useServers } from "./server-health.js";

/** @import { Member, ServerHealth } from "./server-health.js" */
/** @typedef {{ DiskMB: number, UsedMB: number }} Disk */
/** @typedef {{ HostData: { OS: string, Disk: Record<string, Disk> | null } }} Host */

const MIB = 2 ** 20;

/**
 * Nomad's links have `NAME.REGION`.
 * @param {{ name: string }} props
 */
export function Server({ name }) {
  const state = useServers();
  const servers = state.data?.health.Servers ?? [];
  const server = servers.find(({ Name }) => Name === name)
    ?? servers.find(({ Name }) => Name === name.replace(/\.[^.]*$/, ""));
  const member = state.data?.members?.Members.find(({ Addr, Port }) =>
    [`${Addr}:${Port}`, `[${Addr}]:${Port}`].includes(server?.Address ?? ""));
  return html`
    <${PageHeader} title=${server?.Name ?? name} parents=${[["Servers", "/ui/servers"]]}
      badge=${server && html`<${Status} of=${statusOf(server)} />`} />
    <${Loaded} state=${state} what="this server">${() => server
      ? html`<${Details} server=${server} member=${member} />`
      : html`<${Empty} icon="server" title="No such server">It may have left the cluster.<//>`}
    <//>`;
}

/** @param {{ server: ServerHealth, member?: Member }} props */
const Details = ({ server, member }) => html`
  <${Facts} of=${[
    ["Role", roleOf(server)], ["Address", server.Address], ["Datacenter", member?.Tags.dc],
    ["Region", member?.Tags.region], ["Version", server.Version],
    ["Feature level", Number(member?.Tags.feature_level) || ""],
    ["Became healthy", server.Healthy && html`<${Ago} time=${server.StableSince} />`],
  ]} />
  <${Section} title="Raft">
    <${Facts} of=${[
      ["ID", server.ID], ["Term", server.LastTerm], ["Last index", server.LastIndex], ["Entries behind", server.Behind],
      ["Last contact with the leader", lastContactOf(server)],
    ]} />
  <//>
  <${Section} title="Machine">
    ${server.SerfStatus === "alive"
      ? html`<${Machine} name=${server.Name} />`
      : html`<p class="empty">The server does not answer.</p>`}
  <//>`;

/** @type {import("../../components/table.js").Column<[string, Disk]>[]} */
const DISK_COLUMNS = [
  { title: "File system", wrap: true, value: ([path]) => path },
  {
    title: "Used", numeric: true, value: ([, { UsedMB, DiskMB }]) => UsedMB / DiskMB,
    cell: ([, { UsedMB, DiskMB }]) => html`
      ${bytes(UsedMB * MIB)} of ${bytes(DiskMB * MIB)} <${Bar} label="Used" used=${UsedMB} of=${DiskMB} />`,
  },
];

/** @param {{ name: string }} props */
const Machine = ({ name }) => html`
  <${Loaded} state=${useAsked(at("/v1/agent/host", { server_id: name }))} what="this server's machine">
    ${(/** @type {Host} */ { HostData: { OS, Disk } }) => html`
      <${Facts} of=${[["Kernel", OS.split(" (")[0]]]} />
      <${Table} label="File systems" rows=${Object.entries(Disk ?? {})} columns=${DISK_COLUMNS} />`}
  <//>`;
