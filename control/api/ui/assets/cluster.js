// The cluster at a glance: its traffic, how much runs, what needs somebody's attention, and its servers.

import { html } from "./preact.js";
import { useLive } from "./api.js";
import { JobLink } from "./look.js";
import { currentNamespace } from "./app/scope.js";
import { PageHeader, Section, Stats } from "./components/page.js";
import { Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { DeploymentStatus } from "./job/deployment-status.js";
import { TroubledJobs, healthyJobs, useJobStates } from "./job/troubled.js";
import { NodeTotals, TroubledNodes } from "./pages/cluster/node-conditions.js";
import { ServerHealthTable } from "./pages/cluster/server-health.js";
import { Charts } from "./traffic/charts/charts.js";
import { TrafficStats } from "./traffic/figures.js";
import { MapSection } from "./traffic/map/map.js";

/** Rows of a list that may be long. */
const SHOWN_MAX = 20;

const ACTIVE = 'Status != "successful" and Status != "cancelled" and Status != "failed"';
const IN_PROGRESS = { filter: ACTIVE, per_page: SHOWN_MAX };

/** Without nodes, nothing tells when to ask again. A gauge is 200 bytes, and each job has some. */
const rest = ({ nodes, metrics }) => Math.max(nodes ? 1000 : 10_000, metrics.Gauges.length / 2);

/** Many tokens are good for the jobs of a namespace alone. For them, the rest is still worth showing. */
const noneIfDenied = (refusal) => { if (refusal.status !== 403) throw refusal; return null; };

export function Cluster() {
  const namespace = currentNamespace();
  const jobs = useJobStates(namespace);
  const state = useLive("cluster", async (news, read) => {
    const nodes = await news("/v1/nodes").catch(noneIfDenied);
    const [metrics, health, deployments] = await Promise.all([
      read("/v1/metrics"),
      // The status is 429 if a server is unhealthy. Without permission, the rest is still worth showing.
      read("/v1/operator/autopilot/health").catch(({ status, message }) => status === 429 ? JSON.parse(message) : null),
      read("/v1/deployments", { ...IN_PROGRESS, namespace }),
    ]);
    return { nodes, metrics, health, deployments };
  }, rest);
  const header = html`<${PageHeader} title="Overview" />`;
  if (state.problem && !state.data) return html`${header}<${Loaded} state=${state} what="the cluster" />`;
  return html`
    ${header}
    <${TrafficStats} scope=${{ namespace }} first=${[healthyJobs(jobs)]} />
    ${state.data?.nodes && html`<${NodeTotals} nodes=${state.data.nodes} />`}
    ${jobs && html`<${TroubledJobs} list=${jobs} />`}
    ${state.data && html`<${Attention} ...${state.data} />`}
    <${MapSection} title="Service map" query=${{ namespace }} link="/ui/map" />
    <${Charts} title="Traffic and usage" scope=${{ namespace }} />
    <${Loaded} state=${state} what="the cluster">${(data) => html`<${Glance} ...${data} />`}<//>`;
}

function Attention({ nodes, deployments }) {
  return html`
    <${TroubledNodes} nodes=${nodes ?? []} />
    ${deployments.length > 0 && html`
      <${Section} title="Deployments in progress" hint=${deployments.length === SHOWN_MAX && `the first ${SHOWN_MAX}`}>
        <${Table} label="Deployments in progress" rows=${deployments} columns=${[
          {
            title: "Job", value: (one) => one.JobID,
            cell: (one) => html`<${JobLink} id=${one.JobID} namespace=${one.Namespace} />`,
          },
          {
            title: "Deployment",
            cell: (one) => html`<a href="/ui/deployments/${one.ID}">version ${one.JobVersion}</a>`,
          },
          { title: "Status", value: (one) => one.Status, cell: (one) => html`<${DeploymentStatus} of=${one} />` },
          { title: "Description", wrap: true, secondary: true, value: (one) => one.StatusDescription },
        ]} />
      <//>`}`;
}

function Glance({ metrics, health }) {
  return html`
    <${Section} title="Cluster">
      <${Stats} items=${[
        {
          label: "Allocations running", value: count(metrics, "meshctl_allocations", "running"),
          href: "/ui/allocations",
        },
        {
          label: "Blocked evaluations", value: count(metrics, "meshctl_evaluations", "blocked"),
          href: "/ui/evaluations",
        },
        { label: "Failure tolerance", value: health?.FailureTolerance, href: "/ui/servers" },
      ]} />
      ${health && html`<${ServerHealthTable} servers=${health.Servers} />`}
    <//>`;
}

function count({ Gauges }, name, status) {
  return Gauges.find((gauge) => gauge.Name === name && gauge.Labels?.status === status)?.Value;
}
