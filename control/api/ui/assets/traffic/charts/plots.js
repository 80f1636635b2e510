// The plots of a scope's panels, with its deployments marked in them.

import { html } from "../../preact.js";
import { Plot, clock } from "./plot.js";

/** @import { Scope, Series } from "../types.js" */
/** @import { Panel } from "./panels.js" */

/** Deployments that are listed below the charts. */
const LISTED_MAX = 6;

/** @param {{ times: number[], panels: Panel[], series: Series, scope: Scope }} props */
export function Plots({ times, panels, series, scope }) {
  const deployments = series.Deployments.filter(({ Time }) => Time >= (times[0] ?? 0)).sort((a, b) => b.Time - a.Time);
  const marks = deployments.map(({ ID, Time, JobID, JobVersion, Status }) => ({
    id: ID, time: Time, isFailed: Status === "failed",
    label: `${scope.job || scope.alloc ? "" : `${JobID} `}v${JobVersion}${Status === "failed" ? " failed" : ""}`,
  }));
  return html`
    <div class="plots" data-count=${panels.length}>
      ${panels.map((panel) => html`<${Plot} key=${panel.title} panel=${panel} times=${times} marks=${marks} />`)}
    </div>
    ${marks.length > 0 && html`
      <p class="marks quiet">
        <span>▾ Deployments:</span>
        ${marks.slice(0, LISTED_MAX).map(({ id, label, time }) => html`
          <span><a href="/ui/deployments/${id}">${label}</a> at ${clock(time, false)}</span>`)}
        ${marks.length > LISTED_MAX && html`<span>and ${marks.length - LISTED_MAX} more</span>`}
      </p>`}`;
}
