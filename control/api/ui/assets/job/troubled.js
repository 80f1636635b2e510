// The jobs that need attention, each with the first of its causes.

import { html } from "../preact.js";
import { useLive } from "../api.js";
import { JobLink } from "../look.js";
import { JobState } from "../components/job-state.js";
import { Section } from "../components/page.js";
import { Prose } from "../components/prose.js";
import { Table } from "../components/table.js";

/** @import { JobList, JobRow } from "./types.js" */

const TROUBLED = ["Failed", "Degraded", "Awaiting promotion"];
const ACTIVE = [...TROUBLED, "Deploying", "Healthy"];

/** The worst come first. More of them would push the rest of the overview out of sight. */
const QUERY = { sort: "status", limit: 8 };

/** @param {JobList} list @param {string[]} states */
const countOf = ({ Statuses }, states) => states.reduce((sum, state) => sum + (Statuses[state] ?? 0), 0);

/**
 * @param {string} namespace
 * @returns {JobList | undefined}
 */
export const useJobStates = (namespace) =>
  useLive(namespace, (_, read) => read("/v1/mesh/list/jobs", { ...QUERY, namespace }), () => 3000).data;

/**
 * @param {JobList | undefined} list
 * @returns {import("../components/page.js").Stat}
 */
export const healthyJobs = (list) => ({
  label: "Healthy jobs", href: "/ui/jobs",
  value: list && `${countOf(list, ["Healthy"])} of ${countOf(list, ACTIVE)}`,
  tone: list?.Statuses.Failed ? "bad" : list?.Statuses.Degraded ? "warn" : undefined,
});

/** @type {import("../components/table.js").Column<JobRow>[]} */
const COLUMNS = [
  { title: "Job", cell: (job) => html`<${JobLink} id=${job.ID} namespace=${job.Namespace} />` },
  { title: "Namespace", secondary: true, cell: (job) => job.Namespace },
  { title: "Healthy", secondary: true, cell: (job) => `${job.Healthy} of ${job.Desired}` },
  {
    title: "State", wrap: true,
    cell: (job) => html`<${JobState} state=${job.Status} /> <${Prose} text=${job.Cause} />`,
  },
];

/** @param {{ list: JobList }} props */
export function TroubledJobs({ list }) {
  const jobs = list.Rows.filter(({ Status }) => TROUBLED.includes(Status));
  const others = countOf(list, TROUBLED) - jobs.length;
  return jobs.length > 0 && html`
    <${Section} title="Jobs that need attention" actions=${others > 0 && html`<a href="/ui/jobs">${others} more</a>`}>
      <${Table} label="Jobs that need attention" rows=${jobs} columns=${COLUMNS} />
    <//>`;
}
