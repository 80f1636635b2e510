// The cluster at a glance: its servers, how much runs, and what needs somebody's attention.

import { html } from "./preact.js";
import { useLive } from "./api.js";
import { Facts, JobLink, NodeLink, Shown, Status, Table } from "./look.js";

/** Rows of a list that may be long. */
const SHOWN_MAX = 20;

const WAITING = { namespace: "*", filter: 'Status == "pending"', per_page: SHOWN_MAX };
const ACTIVE = 'Status != "successful" and Status != "cancelled" and Status != "failed"';
const IN_PROGRESS = { namespace: "*", filter: ACTIVE, per_page: SHOWN_MAX };

/** Without nodes, nothing tells when to ask again. A gauge is 200 bytes, and each job has some. */
const rest = ({ nodes, metrics }) => Math.max(nodes ? 1000 : 10_000, metrics.Gauges.length / 2);

/** Many tokens are good for the jobs of a namespace alone. For them, the rest is still worth showing. */
const noneIfDenied = (refusal) => { if (refusal.status !== 403) throw refusal; return null; };

export function Cluster() {
  const state = useLive("cluster", async (news, read) => {
    const nodes = await news("/v1/nodes").catch(noneIfDenied);
    const [metrics, health, waiting, deployments] = await Promise.all([
      read("/v1/metrics", { jobs: true }),
      // The status is 429 if a server is unhealthy. Without permission, the rest is still worth showing.
      read("/v1/operator/autopilot/health").catch(({ status, message }) => status === 429 ? JSON.parse(message) : null),
      read("/v1/jobs", WAITING),
      read("/v1/deployments", IN_PROGRESS),
    ]);
    return { nodes, metrics, health, waiting, deployments };
  }, rest);
  return html`<h1>Cluster</h1><${Shown} state=${state}>${(data) => html`<${Glance} ...${data} />`}<//>`;
}

function Glance({ nodes, metrics, health, waiting, deployments }) {
  const failures = failed(metrics);
  const troubled = (nodes ?? []).filter((node) => node.MeshStatus !== "ready" || node.Drain);
  return html`
    <${Facts} of=${[
      ["Nodes ready", nodes && `${nodes.length - troubled.length} of ${nodes.length}`],
      ["Jobs running", count(metrics, "nomad.nomad.job_status.running")],
      ["Allocations running", count(metrics, "meshctl_allocations", "running")],
      ["Blocked evaluations", count(metrics, "meshctl_evaluations", "blocked")],
      ["Failure tolerance", health?.FailureTolerance],
    ]} />
    ${troubled.length > 0 && html`
      <h2>Nodes that are not ready</h2>
      <${Table} columns=${["Node", "Status", ""]} rows=${troubled.map((node) => [
        html`<${NodeLink} id=${node.ID} name=${node.Name} />`,
        html`<${Status} of=${node.Drain ? "draining" : node.MeshStatus} />`,
        node.StatusDescription,
      ])} />`}
    ${failures.length > 0 && html`
      <h2>Jobs with failed allocations</h2>
      <${Table} columns=${["Job", "Namespace", "Group", "#Failed or lost", "#Running"]} rows=${failures.map((one) => [
        html`<${JobLink} id=${one.job} namespace=${one.namespace} />`, one.namespace, one.task_group,
        one.failed, one.running,
      ])} />`}
    ${waiting.length > 0 && html`
      <h2>Pending jobs</h2>
      <${Table} columns=${["Job", "Namespace"]} rows=${waiting.map((job) => [
        html`<${JobLink} id=${job.ID} namespace=${job.Namespace} />`, job.Namespace,
      ])} />
      ${waiting.length === SHOWN_MAX && html`
        <p>Showing the first ${SHOWN_MAX}. <a href="/ui/jobs?status=pending">Show all pending jobs</a></p>`}`}
    ${deployments.length > 0 && html`
      <h2>Deployments in progress</h2>
      <${Table} columns=${["Job", "Version", "Status", ""]} rows=${deployments.map((deployment) => [
        html`<${JobLink} id=${deployment.JobID} namespace=${deployment.Namespace} />`,
        deployment.JobVersion, html`<${Status} of=${deployment.Status} />`, deployment.StatusDescription,
      ])} />
      ${deployments.length === SHOWN_MAX && html`
        <p>Showing the first ${SHOWN_MAX}. Others are on the pages of their <a href="/ui/jobs">jobs</a>.</p>`}`}
    ${health && html`
      <h2>Servers</h2>
      <${Table} columns=${["Server", "Address", "Role", "Status", "#Entries behind", "Version"]}
        rows=${health.Servers.map((server) => [
          server.Name, server.Address, server.Leader ? "leader" : server.Voter ? "voter" : "learner",
          html`<${Status} of=${server.Healthy ? "healthy" : "unhealthy"} />`, server.Behind, server.Version,
        ])} />`}`;
}

const FAILURES_MAX = 10;

/** The groups with most allocations that failed or were lost, as long as the servers remember these. */
function failed({ Gauges }) {
  const groups = new Map();
  for (const { Name, Value, Labels } of Gauges) {
    const [, state] = /^nomad\.nomad\.job_summary\.(failed|lost|running)$/.exec(Name) ?? [];
    if (!state) continue;
    const key = [Labels.namespace, Labels.job, Labels.task_group].join("\n");
    const group = groups.get(key) ?? { ...Labels, failed: 0, running: 0 };
    group[state === "running" ? "running" : "failed"] += Value;
    groups.set(key, group);
  }
  const some = [...groups.values()].filter((group) => group.failed > 0);
  return some.sort((one, other) => other.failed - one.failed).slice(0, FAILURES_MAX);
}

function count({ Gauges }, name, status) {
  return Gauges.find((gauge) => gauge.Name === name && gauge.Labels?.status === status)?.Value;
}
