// One job: its state and the causes of it, the deployment in progress, its groups, traffic and allocations.

import { html } from "./preact.js";
import { at, send, useLive } from "./api.js";
import { Act, Ago, Facts, JobLink, Status, jobPath, placeOf } from "./look.js";
import { Allocations } from "./components/allocations.js";
import { JobHeader } from "./components/job-header.js";
import { JobState } from "./components/job-state.js";
import { Section } from "./components/page.js";
import { Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { Autoscaling } from "./job/autoscaling.js";
import { Causes } from "./job/causes.js";
import { DeploymentStatus } from "./job/deployment-status.js";
import { Rollout, isActive } from "./job/rollout.js";
import { Charts } from "./traffic/charts/charts.js";
import { TrafficStats } from "./traffic/figures.js";

/** Runs of a periodic or parameterized job that are shown. */
const RUNS_MAX = 20;

const STATES = ["Running", "Starting", "Queued", "Failed", "Lost"];

/** The state also changes with time and with nodes, for which there is no news. */
const rest = () => 2000;

export function Job({ name }) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/job/${encodeURIComponent(id)}`;
  const state = useLive(name, async (_, read) => {
    const of = { namespace };
    const [job, summary, deployment, health] = await Promise.all([
      read(path, of), read(`${path}/summary`, of), read(`${path}/deployment`, of),
      read(`/v1/mesh/job/${encodeURIComponent(id)}/health`, of),
    ]);
    const ofThis = { namespace, filter: `ParentID == ${JSON.stringify(id)}`, reverse: true, per_page: RUNS_MAX };
    const runs = job.Periodic || job.ParameterizedJob ? await read("/v1/jobs", ofThis) : undefined;
    return { job, summary, deployment, health, runs };
  }, rest);
  const act = (method, below, body) => send(at(path + below, { namespace }), { method, body });
  const { job, health } = state.data ?? {};
  return html`
    <${JobHeader} name=${name} badge=${health && html`<${JobState} state=${health.State} />`}>
      ${job && html`<${Switches} job=${job} act=${act} />`}
    <//>
    <${Loaded} state=${state} what="this job">${(data) => html`<${Details} ...${data} act=${act} />`}<//>`;
}

function Details({ job, summary, deployment, health, runs, act }) {
  const scope = { job: job.ID, namespace: job.Namespace };
  const healthy = {
    label: "Healthy", value: `${health.Healthy} of ${health.Desired}`, detail: "allocations",
    tone: health.State === "Failed" ? "bad" : health.State === "Degraded" ? "warn" : undefined,
  };
  return html`
    <${Causes} of=${health} />
    ${deployment && isActive(deployment) && html`<${Rollout} deployment=${deployment} analyses=${health.Analyses} />`}
    ${!runs && html`<${TrafficStats} scope=${scope} first=${[healthy]} />`}
    <${Facts} of=${[
      ["Namespace", job.Namespace], ["Type", job.Type], ["Priority", job.Priority], ["Node pool", job.NodePool],
      ["Version", job.Version], ["Submitted", html`<${Ago} time=${job.SubmitTime} />`],
      ["Next run", summary.NextPeriodicLaunch && new Date(summary.NextPeriodicLaunch).toLocaleString()],
      ["Last deployment", deployment && html`
        <a href="/ui/deployments/${deployment.ID}"><${DeploymentStatus} of=${deployment} /></a>`],
    ]} />
    ${!runs && html`<${Charts} title="Traffic and usage" scope=${scope} />`}
    ${job.TaskGroups.some((group) => group.Scaling?.Auto) &&
      html`<${Autoscaling} job=${job.ID} namespace=${job.Namespace} />`}
    <${Section} title="Groups">
      <${Table} label="Groups" rows=${job.TaskGroups} rowKey=${(group) => group.Name} columns=${[
        { title: "Group", value: (group) => group.Name },
        { title: "Desired", numeric: true, value: (group) => group.Count },
        ...STATES.map((state) => ({
          title: state, numeric: true, secondary: state !== "Running" && state !== "Failed",
          value: (group) => summary.Summary[group.Name]?.[state] ?? 0,
        })),
        {
          title: "", numeric: true,
          cell: (group) => !job.Stop && job.Type === "service" && html`<${Scale} group=${group} act=${act} />`,
        },
      ]} />
    <//>
    ${runs ? html`
      <${Section} title="Recent runs">
        <${Table} label="Recent runs" rows=${runs} rowKey=${(run) => run.ID} empty="No runs yet."
          columns=${RUN_COLUMNS} />
      <//>` : html`
      <${Section} title="Allocations"><${Allocations} job=${job.ID} namespace=${job.Namespace} /><//>`}`;
}

const RUN_COLUMNS = [
  { title: "Job", value: (run) => run.ID, cell: (run) => html`<${JobLink} id=${run.ID} namespace=${run.Namespace} />` },
  { title: "Status", value: (run) => run.Status, cell: (run) => html`<${Status} of=${run.Status} />` },
  { title: "Started", value: (run) => run.SubmitTime, cell: (run) => html`<${Ago} time=${run.SubmitTime} />` },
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
      <${Act} isDanger question="Stop ${job.ID}?" act=${() => act("DELETE", "")}>Stop<//>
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
