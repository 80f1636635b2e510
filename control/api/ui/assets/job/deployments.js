// The deployments of a job, newest first.

import { html } from "../preact.js";
import { useLive } from "../api.js";
import { Ago, placeOf, short } from "../look.js";
import { authorOf } from "../components/changes.js";
import { JobHeader } from "../components/job-header.js";
import { Empty, Loaded } from "../components/states.js";
import { Table } from "../components/table.js";
import { DeploymentStatus } from "./deployment-status.js";

/** @import { Deployment } from "./types.js" */

/** @param {Deployment} deployment @param {"HealthyAllocs" | "DesiredTotal" | "DesiredCanaries"} count */
const sum = ({ TaskGroups }, count) => Object.values(TaskGroups).reduce((total, group) => total + group[count], 0);

/** @type {import("../components/table.js").Column<Deployment>[]} */
const COLUMNS = [
  { title: "Deployment", cell: ({ ID }) => html`<a class="id" href="/ui/deployments/${ID}">${short(ID)}</a>` },
  { title: "Version", numeric: true, value: (row) => row.JobVersion },
  { title: "Status", value: (row) => row.Status, cell: (row) => html`<${DeploymentStatus} of=${row} />` },
  { title: "Healthy", numeric: true, cell: (row) => `${sum(row, "HealthyAllocs")} of ${sum(row, "DesiredTotal")}` },
  { title: "Canaries", numeric: true, secondary: true, value: (row) => sum(row, "DesiredCanaries") },
  {
    title: "Started", numeric: true, secondary: true, value: (row) => row.CreateIndex,
    cell: (row) => html`<${Ago} time=${row.CreateTime} />`,
  },
  { title: "Last change by", secondary: true, value: (row) => row.Changes?.map(authorOf).at(-1) ?? "" },
  { title: "Description", wrap: true, secondary: true, value: (row) => row.StatusDescription },
];

/** @param {{ name: string }} props */
export function JobDeployments({ name }) {
  const { name: id, namespace } = placeOf(name);
  const state = useLive(name, (news) => news(`/v1/job/${encodeURIComponent(id)}/deployments`, { namespace }));
  const empty = html`
    <${Empty} icon="job" title="No deployments">
      Each new version of a service job makes one. Old ones are removed by garbage collection.
    <//>`;
  return html`
    <${JobHeader} name=${name} />
    <${Loaded} state=${state} what="deployments">${(/** @type {Deployment[]} */ rows) => html`
      <${Table} label="Deployments" rows=${rows} rowKey=${(/** @type {Deployment} */ row) => row.ID} columns=${COLUMNS}
        sort="Started" descending empty=${empty} />`}
    <//>`;
}
