// The other regions of the federation: their state, how they were admitted, and the traffic with them.

import { html } from "../preact.js";
import { usePolled } from "../api.js";
import { Ago } from "../look.js";
import { Badge, Notice, PageHeader, Section } from "../components/page.js";
import { Empty, Loaded } from "../components/states.js";
import { Table } from "../components/table.js";
import { NONE, latency, perSecond, throughput } from "../traffic/format.js";

/** @import { Column } from "../components/table.js" */
/** @import { Figures } from "../traffic/types.js" */
/** @import { Loading } from "../api.js" */

/**
 * @typedef {{ Name: string, Address: string, Status: string }} Member
 * @typedef {{ Name: string, Status: string, Since: string | null, Reason: string | null, Admission?: string,
 *   Via?: string | null, Connection?: string | null, RoundTripMs?: number | null, Datacenters?: string[],
 *   Members?: Member[], Exports?: number, Imports?: number, Problems?: string[] }} Region
 * @typedef {{ Region: string, Direction: "out" | "in", Traffic: Figures }} Flow
 */

const REST = 2000;

/** @type {Record<string, import("../components/page.js").Tone>} */
const TONES = { reachable: "good", alive: "good", unreachable: "bad", failed: "bad", unknown: "warn" };

/** @param {{ status: string }} props */
const State = ({ status }) => html`<${Badge} tone=${TONES[status]}>${status}<//>`;

/** @param {Region} region */
function admission({ Admission = "invited", Via }) {
  if (Admission === "introduced") return `Introduced by ${Via ?? ""}`;
  if (Admission === "known") return `Not linked, known via ${Via ?? ""}`;
  return Admission === "revoked" ? "Revoked" : "Invited";
}

/**
 * @param {string} title
 * @param {Flow["Direction"]} direction
 * @param {Flow[]} flows
 * @returns {Column<Region>}
 */
function calls(title, direction, flows) {
  /** @param {Region} region */
  const figures = ({ Name }) => flows.find((flow) => flow.Region === Name && flow.Direction === direction)?.Traffic;
  return {
    title,
    numeric: true,
    value: (region) => figures(region)?.Rate ?? 0,
    cell: (region) => {
      const found = figures(region);
      return found
        ? html`${perSecond(found.Rate)}<div class="quiet">${throughput(found.BytesInRate + found.BytesOutRate)}</div>`
        : NONE;
    },
  };
}

/**
 * @param {Flow[]} flows
 * @returns {Column<Region>[]}
 */
const columns = (flows) => [
  { title: "Region", value: (region) => region.Name },
  {
    title: "Status",
    value: (region) => region.Status,
    cell: (region) => html`
      <${State} status=${region.Status} /> ${region.Connection === "reverse" && html`<${Badge}>reverse<//>`}`,
  },
  { title: "Admission", value: admission },
  { title: "Datacenters", secondary: true, wrap: true, value: (region) => region.Datacenters?.join(", ") },
  { title: "Round trip", numeric: true, value: (one) => one.RoundTripMs, cell: (one) => latency(one.RoundTripMs) },
  { title: "Exports", numeric: true, secondary: true, value: (region) => region.Exports },
  { title: "Imports", numeric: true, secondary: true, value: (region) => region.Imports },
  calls("Calls out", "out", flows),
  calls("Calls in", "in", flows),
];

/** @type {Column<Member & { Region: string }>[]} */
const SERVER_COLUMNS = [
  { title: "Region", value: (server) => server.Region },
  { title: "Server", value: (server) => server.Name },
  { title: "Address", secondary: true, value: (server) => server.Address },
  { title: "Status", value: (server) => server.Status, cell: (server) => html`<${State} status=${server.Status} />` },
];

/** @param {{ region: Region }} props */
const Problems = ({ region: { Name, Since, Reason, Problems: problems = [] } }) => html`
  ${Reason && html`<${Notice} tone="bad" title=${`${Name} is unreachable`}>${Reason} (<${Ago} time=${Since} />)<//>`}
  ${problems.map((problem) => html`<${Notice} key=${problem} tone="warn" title=${Name}>${problem}<//>`)}`;

/** @param {{ regions: Region[] }} props */
function Overview({ regions }) {
  /** @type {Loading<{ Rows: Flow[] }>} */
  const traffic = usePolled("/v1/mesh/traffic/top?by=region&namespace=*", REST);
  const servers = regions.flatMap(({ Name, Members = [] }) => Members.map((member) => ({ ...member, Region: Name })));
  return html`
    ${regions.map((region) => html`<${Problems} key=${region.Name} region=${region} />`)}
    <${Table} label="Regions" rows=${regions} columns=${columns(traffic.data?.Rows ?? [])} />
    <${Section} title="Servers"><${Table} label="Servers" rows=${servers} columns=${SERVER_COLUMNS} /><//>`;
}

export function Regions() {
  /** @type {Loading<Region[]>} */
  const state = usePolled("/v1/mesh/regions?all=true", REST);
  const empty = html`
    <${Empty} icon="service" title="No other regions" command="meshctl region invite">
      Link another cluster to share services and jobs with it.
    <//>`;
  return html`
    <${PageHeader} title="Regions" description="The other clusters of the federation, as this server sees them." />
    <${Loaded} state=${state} what="regions">
      ${(/** @type {Region[]} */ regions) => regions.length ? html`<${Overview} regions=${regions} />` : empty}
    <//>`;
}
