// What nodes are short of, and what they have together.

import { html } from "../../preact.js";
import { useLive } from "../../api.js";
import { NodeLink, Status, counted, nodeStatus } from "../../look.js";
import { Badge, Section, Stats } from "../../components/page.js";
import { Prose } from "../../components/prose.js";
import { Table } from "../../components/table.js";
import { frequency, percent, size } from "../../traffic/format.js";

/**
 * @typedef {{ ID: string, Name: string, MeshStatus: string, Drain: boolean, SchedulingEligibility: string,
 *   StatusDescription: string, MeshPressure?: Pressure | null }} Node
 * @typedef {{ Resources: string[], Users?: Record<string, string>, BlocksPlacements: boolean }} Pressure
 * @typedef {{ MeshStatus: string, CpuShares: number, CpuSharesUsed: number, MemoryMB: number,
 *   MemoryMBUsed: number }} Capacity
 */

/** @type {Record<string, string | undefined>} */
const RESOURCES = { disk: "disk space", pids: "process IDs", cpu: "CPU time" };

/** From this share on, a total is marked. */
const NEARLY_FULL = 0.9;

/** @param {{ of: Node }} props */
export const Conditions = ({ of: { MeshPressure: pressure } }) => pressure && html`
  <span class="list">
    ${pressure.Resources.map((name) => html`
      <span>
        <${Badge} tone="warn">low on ${RESOURCES[name] ?? name}<//>${" "}
        ${pressure.Users?.[name] && html`<${Prose} text="Largest user: ${pressure.Users[name]}." />`}
      </span>`)}
    ${pressure.BlocksPlacements && html`<span class="quiet">gets no new allocations</span>`}
  </span>`;

/** @type {import("../../components/table.js").Column<Node>[]} */
const COLUMNS = [
  { title: "Node", value: ({ Name }) => Name, cell: ({ ID, Name }) => html`<${NodeLink} id=${ID} name=${Name} />` },
  { title: "Status", value: nodeStatus, cell: (node) => html`<${Status} of=${nodeStatus(node)} />` },
  { title: "Conditions", wrap: true, cell: (node) => html`<${Conditions} of=${node} />${node.StatusDescription}` },
];

/** @param {{ nodes: Node[] }} props */
export function TroubledNodes({ nodes }) {
  const troubled = nodes.filter((node) => node.MeshStatus !== "ready" || node.Drain || node.MeshPressure);
  return troubled.length > 0 && html`
    <${Section} title="Nodes that need attention">
      <${Table} label="Nodes that need attention" rows=${troubled} columns=${COLUMNS} />
    <//>`;
}

/** @param {{ nodes: Node[] }} props */
export function NodeTotals({ nodes }) {
  /** @type {import("../../api.js").Loading<Capacity[]>} */
  const { data } = useLive("capacity", (_, read) => read("/v1/mesh/nodes"), (list) => 5000 + 2 * list.length);
  const connected = data?.filter(({ MeshStatus }) => MeshStatus === "ready") ?? [];
  /** @param {Exclude<keyof Capacity, "MeshStatus">} field */
  const sum = (field) => connected.reduce((total, node) => total + node[field], 0);
  /** @type {(label: string, used: number, all: number, format: (value: number) => string) => object} */
  const allocated = (label, used, all, format) => ({
    label, value: all > 0 ? percent(used / all) : undefined, detail: `${format(used)} of ${format(all)}`,
    tone: used >= NEARLY_FULL * all ? "warn" : undefined, href: "/ui/topology",
  });

  const statuses = nodes.map(nodeStatus);
  const count = (/** @type {string} */ wanted) => statuses.filter((status) => status === wanted).length;
  const others = [...new Set(statuses)].filter((status) => status !== "ready").sort();
  const pressured = nodes.filter(({ MeshStatus, MeshPressure }) => MeshStatus === "ready" && MeshPressure).length;
  return html`
    <${Stats} items=${[
      {
        label: "Nodes ready", value: `${count("ready")} of ${nodes.length}`, href: "/ui/clients",
        detail: others.map((status) => `${count(status)} ${status}`).join(", "),
      },
      {
        label: "Under pressure", value: counted(pressured, "node"), detail: "disk, memory, PIDs or CPU",
        tone: pressured > 0 ? "warn" : undefined,
      },
      allocated("CPU allocated", sum("CpuSharesUsed"), sum("CpuShares"), frequency),
      allocated("Memory allocated", sum("MemoryMBUsed"), sum("MemoryMB"), (mib) => size(mib * 2 ** 20)),
    ]} />`;
}
