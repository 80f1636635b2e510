// The scheduler's evaluations, of all jobs or of one.

import { html } from "../../preact.js";
import { Ago, JobLink, Status, placeOf, short } from "../../look.js";
import { currentNamespace } from "../../app/scope.js";
import { JobHeader } from "../../components/job-header.js";
import { Badge, PageHeader } from "../../components/page.js";
import { ServerTable } from "../../components/server-table.js";
import { Empty } from "../../components/states.js";

/**
 * @typedef {{ ID: string, Namespace: string, JobID: string, Status: string, TriggeredBy: string, Priority: number,
 *   Unplaced: number, CreateTime: number }} Row
 */

/** @param {{ id: string }} props */
export const EvaluationLink = ({ id }) => html`<a class="id" href="/ui/evaluations/${id}">${short(id)}</a>`;

/** @type {import("../../components/table.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Evaluation", sort: "id", cell: (row) => html`<${EvaluationLink} id=${row.ID} />` },
  { title: "Job", sort: "job", cell: (row) => html`<${JobLink} id=${row.JobID} namespace=${row.Namespace} />` },
  { title: "Namespace", sort: "namespace", secondary: true, value: (row) => row.Namespace },
  { title: "Status", sort: "status", cell: (row) => html`<${Status} of=${row.Status} />` },
  { title: "Triggered by", sort: "trigger", secondary: true, value: (row) => row.TriggeredBy },
  {
    title: "Unplaced", sort: "unplaced", numeric: true, secondary: true,
    cell: (row) => row.Unplaced > 0 && html`<${Badge} tone="warn">${row.Unplaced}<//>`,
  },
  { title: "Priority", sort: "priority", numeric: true, secondary: true, value: (row) => row.Priority },
  { title: "Created", sort: "created", numeric: true, cell: (row) => html`<${Ago} time=${row.CreateTime} />` },
];

/** @param {{ namespace: string, job?: string }} props */
function List({ namespace, job }) {
  const columns = COLUMNS.filter(({ title }) => !job || !["Job", "Namespace"].includes(title));
  const empty = html`
    <${Empty} icon="evaluation" title="No recent evaluations">
      The scheduler evaluates a job when it, or one of its nodes or allocations, changes.
    <//>`;
  return html`
    <${ServerTable} kind="evaluations" query=${{ namespace, job }} columns=${columns} sort="Created" descending
      placeholder="Filter by ID, job or trigger" empty=${empty} />`;
}

export const Evaluations = () => html`
  <${PageHeader} title="Evaluations" description="Each run of the scheduler, and what it could not place." />
  <${List} namespace=${currentNamespace()} />`;

/** @param {{ name: string }} props */
export function JobEvaluations({ name }) {
  const { name: job, namespace } = placeOf(name);
  return html`<${JobHeader} name=${name} /><${List} namespace=${namespace} job=${job} />`;
}
