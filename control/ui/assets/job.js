// One job: its groups, the deployment in progress, its allocations, and why something could not be placed.

import { html } from "./preact.js";
import { at, send, useLive } from "./api.js";
import {
  Act, Ago, AllocationLink, Choice, Facts, JobLink, JobTabs, NodeLink, Shown, Status, Table, counted, jobPath, placeOf,
  useKept,
} from "./look.js";

/** Runs of a periodic or parameterized job that are shown. */
const RUNS_MAX = 20;

const STATES = ["Running", "Starting", "Queued", "Failed", "Lost"];
const STATUSES = ["any status", "pending", "running", "complete", "failed", "lost"];

/** An allocation is about 2 kB, so that is 1 MB/s at most for jobs with thousands. */
const rest = ({ allocations }) => Math.max(1000, 2 * allocations.length);

export function Job({ name }) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/job/${encodeURIComponent(id)}`;
  const state = useLive(name, async (news, read) => {
    const of = { namespace };
    const allocations = await news(`${path}/allocations`, of);
    const [job, summary, deployment, evaluations] = await Promise.all([
      read(path, of), read(`${path}/summary`, of), read(`${path}/deployment`, of), read(`${path}/evaluations`, of),
    ]);
    const ofThis = { namespace, filter: `ParentID == ${JSON.stringify(id)}`, reverse: true, per_page: RUNS_MAX };
    const runs = job.Periodic || job.ParameterizedJob ? await read("/v1/jobs", ofThis) : undefined;
    return { allocations, job, summary, deployment, evaluations, runs };
  }, rest);
  const act = (method, below, body) => send(at(path + below, { namespace }), { method, body });
  return html`
    <h1>${id}</h1>
    <${JobTabs} name=${name} />
    <${Shown} state=${state}>${(data) => html`<${Details} ...${data} act=${act} />`}<//>`;
}

function Details({ job, summary, deployment, evaluations, allocations, runs, act }) {
  return html`
    <${Facts} of=${[
      ["Status", html`<${Status} of=${job.Stop ? "stopped" : job.Status} />`],
      ["Namespace", job.Namespace], ["Type", job.Type], ["Priority", job.Priority], ["Node pool", job.NodePool],
      ["Version", job.Version], ["Submitted", html`<${Ago} time=${job.SubmitTime} />`],
      ["Next run", summary.NextPeriodicLaunch && new Date(summary.NextPeriodicLaunch).toLocaleString()],
    ]} />
    <${Switches} job=${job} act=${act} />
    <${Unplaced} groups=${failure(evaluations)} />
    <h2>Groups</h2>
    <${Table} columns=${["Group", "#Desired", ...STATES.map((state) => `#${state}`), ""]}
      rows=${job.TaskGroups.map((group) => [
        group.Name, group.Count, ...STATES.map((state) => summary.Summary[group.Name]?.[state] ?? 0),
        !job.Stop && job.Type === "service" && html`<${Scale} group=${group} act=${act} />`,
      ])} />
    ${deployment && html`<${Deployment} of=${deployment} />`}
    ${runs && html`
      <h2>Recent runs</h2>
      <${Table} columns=${["Job", "Status", "Started"]} rows=${runs.map((run) => [
        html`<${JobLink} id=${run.ID} namespace=${run.Namespace} />`, html`<${Status} of=${run.Status} />`,
        html`<${Ago} time=${run.SubmitTime} />`,
      ])} />`}
    <${Allocations} of=${allocations} />`;
}

function Allocations({ of }) {
  const [status, choose] = useKept("status", STATUSES[0]);
  const wanted = of.filter(({ ClientStatus }) => status === STATUSES[0] || ClientStatus === status);
  return html`
    <div class="heading">
      <h2>Allocations</h2>
      <${Choice} name="Status" value=${status} choices=${STATUSES} set=${choose} />
    </div>
    <${Table} columns=${["Allocation", "Group", "Node", "Status", "#Version", "#Restarts", "Created"]}
      rows=${newestFirst(wanted).map(row)} />`;
}

const newestFirst = (rows) => [...rows].sort((one, other) => other.CreateIndex - one.CreateIndex);

const row = (allocation) => [
  html`<${AllocationLink} id=${allocation.ID} />`, allocation.TaskGroup,
  html`<${NodeLink} id=${allocation.NodeID} name=${allocation.NodeName} />`,
  html`<${Status} of=${allocation.ClientStatus} />`, allocation.JobVersion,
  Object.values(allocation.TaskStates ?? {}).reduce((sum, task) => sum + task.Restarts, 0),
  html`<${Ago} time=${allocation.CreateTime} />`,
];

function Switches({ job, act }) {
  if (job.Stop) {
    return html`
      <div class="actions">
        <${Act} act=${() => act("POST", "/revert", { JobID: job.ID, JobVersion: job.Version })}>Start<//>
      </div>`;
  }
  const path = at(`/v1/mesh/job/${encodeURIComponent(job.ID)}/restart`, { namespace: job.Namespace });
  return html`
    <div class="actions">
      ${job.ParameterizedJob && html`
        <a class="button" href="${jobPath(job.ID, job.Namespace)}/dispatch">Dispatch</a>`}
      ${job.Periodic && html`<${Act} act=${() => act("POST", "/periodic/force")}>Run now<//>`}
      ${!job.Periodic && !job.ParameterizedJob && html`
        <${Act} question="Replace all allocations of ${job.ID}, as an update would?"
          act=${() => send(path, { method: "POST" })}>Restart<//>`}
      <${Act} question="Stop ${job.ID}?" act=${() => act("DELETE", "")}>Stop<//>
    </div>`;
}

function Scale({ group, act }) {
  const to = (count) => () =>
    act("POST", "/scale", { Count: count, Target: { Group: group.Name }, Message: "scaled in the web interface" });
  return html`
    <span class="together">
      ${group.Count > 0 && html`<${Act} label="Scale ${group.Name} down" act=${to(group.Count - 1)}>−<//>`}
      <${Act} label="Scale ${group.Name} up" act=${to(group.Count + 1)}>+<//>
    </span>`;
}

/** What the newest finished evaluation could not place, by group. */
function failure(evaluations) {
  const done = newestFirst(evaluations).find(({ Status }) => Status === "blocked" || Status === "complete");
  return Object.entries(done?.FailedTGAllocs ?? {});
}

/** Says which conditions and resources ruled out how many nodes, and which limits of a quota are reached. */
export const Unplaced = ({ groups }) => groups.map(([group, why]) => {
  const ruledOut = Object.entries({ ...why.ConstraintFiltered, ...why.DimensionExhausted });
  const reasons = [
    ...ruledOut.map(([reason, nodes]) => `${reason}: ${counted(nodes, "node")}`),
    ...(why.QuotaExhausted ?? []).map((limit) => `quota: ${limit}`),
  ];
  return html`
    <div class="problem" role="status">
      <p>${group}: ${why.CoalescedFailures + 1} cannot be placed; ${why.NodesEvaluated} nodes evaluated.</p>
      <ul>${reasons.map((reason) => html`<li>${reason}</li>`)}</ul>
    </div>`;
});

function Deployment({ of }) {
  const groups = Object.entries(of.TaskGroups);
  const columns = ["Group", "#Desired", "#Placed", "#Healthy", "#Unhealthy", "#Canaries"];
  return html`
    <h2>Deployment of version ${of.JobVersion}: <${Status} of=${of.Status} /></h2>
    <p>${of.StatusDescription}</p>
    <${Table} columns=${columns} rows=${groups.map(([name, group]) => [
      name, group.DesiredTotal, group.PlacedAllocs, group.HealthyAllocs, group.UnhealthyAllocs, group.DesiredCanaries,
    ])} />
    ${["running", "paused"].includes(of.Status) && html`<${Rollout} of=${of} groups=${groups} />`}`;
}

function Rollout({ of, groups }) {
  const change = (verb, body) => () =>
    send(`/v1/deployment/${verb}/${of.ID}`, { method: "POST", body: { DeploymentID: of.ID, ...body } });
  const hasCanaries = groups.some(([, group]) => group.DesiredCanaries > 0 && !group.Promoted);
  const isRunning = of.Status === "running";
  return html`
    <div class="actions">
      ${hasCanaries && html`<${Act} act=${change("promote", { All: true })}>Promote canaries<//>`}
      <${Act} act=${change("pause", { Pause: isRunning })}>${isRunning ? "Pause" : "Resume"}<//>
      <${Act} question="Mark this deployment as failed?" act=${change("fail", {})}>Fail<//>
    </div>`;
}
