// The jobs of all namespaces, with a search that the server does.

import { html } from "./preact.js";
import { useLive } from "./api.js";
import { Ago, Choice, JobLink, Search, Shown, Status, Table, useKept } from "./look.js";

const SHOWN_MAX = 200;
const STATUSES = ["any status", "running", "pending", "dead"];

export function Jobs() {
  const [wanted, want] = useKept("wanted", "");
  const asked = new URLSearchParams(location.search).get("status");
  const [status, choose] = useKept("status", STATUSES.includes(asked) ? asked : STATUSES[0]);
  const filter = [
    wanted && `ID contains ${JSON.stringify(wanted)}`, status !== STATUSES[0] && `Status == "${status}"`,
  ].filter(Boolean).join(" and ");
  // The runs of a single periodic job may be hundreds. They are on its page, and found by name.
  const query = { namespace: "*", per_page: SHOWN_MAX, filter, include_children: Boolean(wanted) };
  const state = useLive(filter, (news) => news("/v1/jobs", query));
  return html`
    <div class="heading">
      <h1>Jobs</h1>
      <${Search} wanted=${wanted} want=${want} />
      <${Choice} name="Status" value=${status} choices=${STATUSES} set=${choose} />
      <a class="button" href="/ui/jobs/run">Run a job</a>
    </div>
    <${Shown} state=${state}>${(jobs) => html`
      <${Table} columns=${["Job", "Namespace", "Type", "Status", "#Running", "#Queued", "#Failed", "Submitted"]}
        rows=${jobs.map(row)} empty=${filter ? "No matching jobs." : "No jobs yet."} />
      ${jobs.length === SHOWN_MAX && html`
        <p>Showing the first ${SHOWN_MAX}. Filter by name to see others.</p>`}`}
    <//>`;
}

function row(job) {
  const groups = Object.values(job.JobSummary?.Summary ?? {});
  const sum = (state) => groups.reduce((total, group) => total + group[state], 0);
  // A job that makes others has no allocations of its own, but runs.
  const { Running: running = 0, Pending: pending = 0 } = job.JobSummary?.Children ?? {};
  return [
    html`<${JobLink} id=${job.ID} namespace=${job.Namespace} />`,
    job.Namespace, job.Periodic ? "periodic" : job.ParameterizedJob ? "parameterized" : job.Type,
    html`<${Status} of=${job.Stop ? "stopped" : job.Status} />`,
    sum("Running") + running, sum("Queued") + sum("Starting") + pending, sum("Failed") + sum("Lost"),
    html`<${Ago} time=${job.SubmitTime} />`,
  ];
}
