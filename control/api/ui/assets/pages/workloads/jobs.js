// The jobs, with their state and what causes it.

import { html } from "../../preact.js";
import { Ago, Bar, JobLink } from "../../look.js";
import { currentNamespace } from "../../app/scope.js";
import { JobState } from "../../components/job-state.js";
import { PageHeader } from "../../components/page.js";
import { Prose } from "../../components/prose.js";
import { ServerTable } from "../../components/server-table.js";
import { Empty } from "../../components/states.js";

/**
 * @typedef {{ ID: string, Namespace: string, Type: string, Status: string, Cause: string, Healthy: number,
 *   Desired: number, SubmitTime: number }} Row
 */

/** @type {import("../../components/table.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Job", sort: "id", cell: (job) => html`<${JobLink} id=${job.ID} namespace=${job.Namespace} />` },
  {
    title: "State", sort: "status", wrap: true,
    cell: (job) => html`
      <${JobState} state=${job.Status} />
      ${job.Cause && html` <span class="state-cause"><${Prose} text=${job.Cause} /></span>`}`,
  },
  {
    title: "Healthy", sort: "healthy", numeric: true,
    cell: (job) => job.Desired > 0 && html`
      ${job.Healthy} / ${job.Desired} <${Bar} label="Healthy" used=${job.Healthy} of=${job.Desired} />`,
  },
  { title: "Type", sort: "type", secondary: true, value: (job) => job.Type },
  { title: "Namespace", sort: "namespace", secondary: true, value: (job) => job.Namespace },
  {
    title: "Submitted", sort: "submitted", numeric: true, secondary: true,
    cell: (job) => html`<${Ago} time=${job.SubmitTime} />`,
  },
];

export function Jobs() {
  const empty = html`
    <${Empty} icon="job" title="No jobs yet" command="meshctl job run web.nomad.hcl">
      A job says what to run and how many of it. <code>meshctl job init</code> writes an example.
    <//>`;
  return html`
    <${PageHeader} title="Jobs"><a class="button main" href="/ui/jobs/run">Run a job</a><//>
    <${ServerTable} kind="jobs" query=${{ namespace: currentNamespace() }} columns=${COLUMNS} sort="State"
      status=${stateInAddress()} placeholder="Filter by name" empty=${empty} />`;
}

/** Links may name a state. Those with one of Nomad's statuses show all jobs, the worst first. */
function stateInAddress() {
  const state = new URLSearchParams(location.search).get("status") ?? "";
  return /^[A-Z]/.test(state) ? state : "";
}
