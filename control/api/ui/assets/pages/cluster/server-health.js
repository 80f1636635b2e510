// The servers as autopilot sees them: how to ask for them, and their table.

import { html } from "../../preact.js";
import { useLive } from "../../api.js";
import { Status } from "../../look.js";
import { Table } from "../../components/table.js";
import { NONE, duration } from "../../traffic/format.js";

/** @import { Loading, Problem, Read } from "../../api.js" */

/**
 * @typedef {{ ID: string, Name: string, Address: string, Leader: boolean, Voter: boolean, Healthy: boolean,
 *   SerfStatus: string, LastContact: string, LastIndex: number, LastTerm: number, Behind: number,
 *   StableSince: string, Version: string }} ServerHealth
 * @typedef {{ Healthy: boolean, FailureTolerance: number, Servers: ServerHealth[] }} ClusterHealth
 * @typedef {{ Name: string, Addr: string, Port: number, Status: string, Tags: Record<string, string> }} Member
 * @typedef {{ Members: Member[], MeshFeatureLevel?: number }} Members
 * @typedef {{ health: ClusterHealth, members?: Members }} Servers
 */

const POLL_MS = 2000;

/**
 * The status is 429 if a server is unhealthy.
 * @param {Read} read
 * @returns {Promise<ClusterHealth>}
 */
const readHealth = (read) => read("/v1/operator/autopilot/health").catch((/** @type {Problem} */ problem) => {
  if (problem.status !== 429 || !problem.message.startsWith("{")) throw problem;
  return JSON.parse(problem.message);
});

/**
 * The list of members needs another permission, and only adds details.
 * @returns {Loading<Servers>}
 */
export const useServers = () => useLive("servers", async (_, read) => {
  const [health, members] = await Promise.all([readHealth(read), read("/v1/agent/members").catch(() => undefined)]);
  return { health, members };
}, () => POLL_MS);

/** @param {ServerHealth} server */
export const roleOf = ({ Leader, Voter }) => Leader ? "leader" : Voter ? "voter" : "learner";

/** @param {ServerHealth} server */
export const statusOf = ({ Healthy }) => Healthy ? "healthy" : "unhealthy";

/**
 * How long ago the leader heard from another server.
 * @param {ServerHealth} server
 */
export function lastContactOf({ Leader, LastContact }) {
  if (Leader) return undefined;
  const ms = Number(/^(\d+)ms$/.exec(LastContact)?.[1]);
  if (Number.isNaN(ms)) return LastContact;
  return ms < 1000 ? `${ms} ms` : duration(ms / 1000);
}

/** @param {{ name: string }} props */
export const ServerLink = ({ name }) => html`<a href="/ui/servers/${encodeURIComponent(name)}">${name}</a>`;

/** @type {import("../../components/table.js").Column<ServerHealth>[]} */
const COLUMNS = [
  { title: "Server", value: ({ Name }) => Name, cell: ({ Name }) => html`<${ServerLink} name=${Name} />` },
  { title: "Address", secondary: true, value: ({ Address }) => Address },
  { title: "Role", value: roleOf },
  { title: "Status", value: statusOf, cell: (server) => html`<${Status} of=${statusOf(server)} />` },
  { title: "Last contact", numeric: true, secondary: true, cell: (server) => lastContactOf(server) ?? NONE },
  { title: "Entries behind", numeric: true, secondary: true, value: ({ Behind }) => Behind },
  { title: "Version", secondary: true, value: ({ Version }) => Version },
];

/** @param {{ servers: ServerHealth[] }} props */
export const ServerHealthTable = ({ servers }) => html`<${Table} label="Servers" rows=${servers} columns=${COLUMNS} />`;
