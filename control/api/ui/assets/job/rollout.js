// A deployment's progress in each group, its canaries, and the buttons that decide it.

import { html } from "../preact.js";
import { at, send } from "../api.js";
import { Act, counted } from "../look.js";
import { Changes } from "../components/changes.js";
import { Badge } from "../components/page.js";
import { TrafficAnalysis } from "./analysis.js";
import { DeploymentStatus } from "./deployment-status.js";
import { hasCanaries, isPromotable, segmentsOf } from "./progress.js";

/** @import { Analysis, Deployment, GroupProgress } from "./types.js" */

/** Up to so many allocations and canaries, each has a cell of its own. */
const [CELLS_MAX, CANARY_CELLS_MAX] = [30, 3];

const SIGNS = { healthy: "✓", unhealthy: "✕", starting: "…", waiting: "" };

/** @param {Deployment} deployment */
export const isActive = ({ Status: status }) => !["successful", "failed", "cancelled"].includes(status);

/** @param {{ deployment: Deployment, analyses: Analysis[] }} props */
export const Rollout = ({ deployment, analyses }) => html`
  <div class="card rollout">
    <div class="card-header">
      <h3><a href="/ui/deployments/${deployment.ID}">Deployment of version ${deployment.JobVersion}</a></h3>
      <${DeploymentStatus} of=${deployment} />
      ${isActive(deployment) && html`<${Decisions} deployment=${deployment} analyses=${analyses} />`}
    </div>
    <p class="quiet">${deployment.StatusDescription}</p>
    <${Changes} of=${deployment.Changes} />
    ${Object.entries(deployment.TaskGroups).map(([name, group]) => html`
      <div class="rollout-group" key=${name}>
        <${Progress} name=${name} group=${group} />
        ${analyses.filter(({ Group }) => Group === name).map((analysis) => html`<${TrafficAnalysis} of=${analysis} />`)}
      </div>`)}
  </div>`;

/** @param {{ name: string, group: GroupProgress }} props */
function Progress({ name, group }) {
  const segments = segmentsOf(group);
  const cells = group.DesiredTotal > CELLS_MAX || group.DesiredCanaries > CANARY_CELLS_MAX
    ? segments
    : segments.flatMap((segment) => Array.from({ length: segment.count }, () => ({ ...segment, count: 1 })));
  const summary = [
    hasCanaries(group)
      ? `${group.HealthyAllocs} of ${group.DesiredCanaries} canaries healthy`
      : `${Math.min(group.HealthyAllocs, group.DesiredTotal)} of ${group.DesiredTotal} healthy`,
    group.UnhealthyAllocs > 0 && `${group.UnhealthyAllocs} unhealthy`,
    hasCanaries(group) && `${counted(group.DesiredTotal, "allocation")} after promotion`,
  ].filter(Boolean).join(", ");
  return html`
    <p class="rollout-summary">
      <b>${name}</b><span>${summary}</span>
      ${group.DesiredCanaries > 0 && group.Promoted && html`<${Badge} tone="good">promoted<//>`}
      ${group.AutoRevert && html`<${Badge}>reverts on failure<//>`}
    </p>
    <div class="slots" style=${{ maxWidth: `${12 * group.DesiredTotal}rem` }} aria-hidden="true">
      ${cells.map(({ state, isCanary, count }) => html`
        <span class="slot ${state} ${isCanary ? "canary" : ""}" style=${{ flexGrow: count }}
          title="${count} ${state}${isCanary ? ", canary" : ""}">
          ${SIGNS[state]}${isCanary && html`<small>canary</small>`}
        </span>`)}
    </div>`;
}

/** @param {{ deployment: Deployment, analyses: Analysis[] }} props */
function Decisions({ deployment: { ID, Namespace, JobID, Status: status, TaskGroups }, analyses }) {
  /** @param {string} verb @param {object} body */
  const change = (verb, body) => () => {
    const path = at(`/v1/deployment/${verb}/${ID}`, { namespace: Namespace });
    return send(path, { method: "POST", body: { DeploymentID: ID, ...body } });
  };
  const isPaused = status === "paused";
  const isUnproven = analyses.some(({ Verdict }) => Verdict !== "passed");
  return html`
    <div class="actions">
      ${isPromotable(Object.values(TaskGroups)) && html`
        <${Act} isMain act=${change("promote", { All: true })}
          question=${isUnproven && "The canaries have not passed the traffic analysis. Promote them anyway?"}>
          Promote canaries
        <//>`}
      ${(isPaused || status === "running") && html`
        <${Act} act=${change("pause", { Pause: !isPaused })}>${isPaused ? "Resume" : "Pause"}<//>`}
      ${status === "pending" && html`
        <${Act} question="Start it without waiting for the other regions?" act=${change("pause", { Pause: false })}>
          Start
        <//>`}
      ${status === "blocked" && html`
        <${Act} question="Mark it as successful without the other regions?" act=${change("unblock", {})}>Unblock<//>`}
      <${Act} isDanger question="Mark this deployment of ${JobID} as failed?" act=${change("fail", {})}>Fail<//>
    </div>`;
}
