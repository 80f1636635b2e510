// The allocations of the cluster, or of one job, node, deployment or evaluation.

import { html } from "../preact.js";
import { Ago, AllocationLink, JobLink, NodeLink, Status } from "../look.js";
import { ALL_NAMESPACES } from "../app/scope.js";
import { Badge } from "./page.js";
import { ServerTable } from "./server-table.js";

/**
 * @typedef {{ ID: string, Namespace: string, JobID: string, Group: string, Index: number, NodeID: string,
 *   NodeName: string, Status: string, Stopping: boolean, Canary: boolean, Healthy: boolean | null, Version: number,
 *   Restarts: number, CpuShares: number, MemoryMB: number, CreateTime: number }} Row
 */

/** @type {import("./table.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Allocation", sort: "id", cell: (row) => html`<${AllocationLink} id=${row.ID} />` },
  { title: "Job", sort: "job", cell: (row) => html`<${JobLink} id=${row.JobID} namespace=${row.Namespace} />` },
  { title: "Namespace", sort: "namespace", secondary: true, value: (row) => row.Namespace },
  { title: "Group", sort: "group", secondary: true, cell: (row) => `${row.Group}[${row.Index}]` },
  { title: "Status", sort: "status", cell: status },
  {
    title: "Node", sort: "node", secondary: true,
    cell: (row) => html`<${NodeLink} id=${row.NodeID} name=${row.NodeName} />`,
  },
  { title: "CPU", sort: "cpu", numeric: true, secondary: true, cell: (row) => `${row.CpuShares} MHz` },
  { title: "Memory", sort: "memory", numeric: true, secondary: true, cell: (row) => `${row.MemoryMB} MiB` },
  { title: "Version", sort: "version", numeric: true, secondary: true, value: (row) => row.Version },
  { title: "Restarts", sort: "restarts", numeric: true, secondary: true, value: (row) => row.Restarts },
  {
    title: "Created", sort: "created", numeric: true, secondary: true,
    cell: (row) => html`<${Ago} time=${row.CreateTime} />`,
  },
];

/**
 * @param {{ namespace?: string, job?: string, node?: string, deployment?: string, evaluation?: string,
 *   empty?: import("../preact.js").Child }} props
 */
export function Allocations({ namespace = ALL_NAMESPACES, job, node, deployment, evaluation, empty }) {
  const hidden = [
    ...job || deployment || evaluation ? ["Job"] : [],
    ...namespace === ALL_NAMESPACES ? [] : ["Namespace"],
    ...node ? ["Node"] : ["CPU", "Memory"],
  ];
  return html`
    <${ServerTable} kind="allocations" query=${{ namespace, job, node, deployment, evaluation }}
      columns=${COLUMNS.filter(({ title }) => !hidden.includes(title))} sort="Created" descending
      placeholder="Filter by ID, job, group or node" empty=${empty ?? "No allocations."} />`;
}

/** @param {Row} row */
function status({ Status: status, Stopping, Canary, Healthy }) {
  return html`
    <${Status} of=${status} />
    ${Canary && html` <${Badge} tone="info">canary<//>`}
    ${Healthy === false && status !== "failed" && html` <${Badge} tone="bad">unhealthy<//>`}
    ${Stopping && html` <${Badge}>stopping<//>`}`;
}
