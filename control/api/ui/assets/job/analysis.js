// The canaries' traffic beside the stable version's, and the limits that decide the deployment.

import { html } from "../preact.js";
import { Bar } from "../look.js";
import { Badge } from "../components/page.js";
import { Prose } from "../components/prose.js";
import { NONE, amount, latency, percent } from "../traffic/format.js";

/** @import { Analysis, Sample } from "./types.js" */

const VERDICTS = {
  observing: ["info", "Observing"],
  too_little_traffic: ["warn", "Too little traffic"],
  inconclusive: ["warn", "Inconclusive"],
  passed: ["good", "Passed"],
  failed: ["bad", "Failed"],
};

/** @param {Sample} sample */
const errorRate = ({ Requests, ErrorRate }) => Requests > 0 ? percent(ErrorRate) : NONE;

/** @param {{ of: Analysis }} props */
export function TrafficAnalysis({ of }) {
  const { Canary: canary, Stable: stable } = of;
  const [tone, verdict] = VERDICTS[of.Verdict];
  const rows = [
    {
      title: of.Unit === "requests" ? "Requests" : "Connections", isOver: false,
      values: [amount(canary.Requests), amount(stable.Requests), `≥ ${amount(of.MinRequests)}`],
    },
    {
      title: "Error rate", isOver: canary.ErrorRate > of.ErrorRateLimit,
      values: [errorRate(canary), errorRate(stable), `≤ ${percent(of.ErrorRateLimit)}`],
    },
    ...of.LatencyLimitMs === null ? [] : [{
      title: `Latency, p${of.LatencyPercentile}`, isOver: (canary.LatencyMs ?? 0) > of.LatencyLimitMs,
      values: [latency(canary.LatencyMs), latency(stable.LatencyMs), `≤ ${latency(of.LatencyLimitMs)}`],
    }],
  ];
  return html`
    <div class="analysis">
      <div>
        <h4>Traffic analysis <${Badge} tone=${tone}>${verdict}<//></h4>
        <p><${Prose} text=${of.Message} /></p>
        ${of.Observed < of.Window && html`<${Bar} label="Window observed" used=${of.Observed} of=${of.Window} />`}
      </div>
      <table aria-label="Canaries of ${of.Group} and the stable version">
        <thead>
          <tr>
            <td></td>
            ${["Canary", "Stable", "Limit"].map((title) => html`<th scope="col" class="number">${title}</th>`)}
          </tr>
        </thead>
        <tbody>
          ${rows.map(({ title, isOver, values: [own, ...others] }) => html`
            <tr>
              <th scope="row">${title}</th>
              <td class="number">${isOver ? html`<span class="error-ratio failing">${own}, over</span>` : own}</td>
              ${others.map((value) => html`<td class="number">${value}</td>`)}
            </tr>`)}
        </tbody>
      </table>
    </div>`;
}
