// The charts of a cluster, service, route, job, allocation or node, with a choice of range and the deployments in it.

import { html, useMemo } from "../../preact.js";
import { useKept } from "../../look.js";
import { lazy } from "../../components/lazy.js";
import { Section, Segmented } from "../../components/page.js";
import { Loaded } from "../../components/states.js";
import { useSeries } from "../queries.js";
import { panelsOf } from "./panels.js";

/** @typedef {import("../types.js").Series} Series */
/** @typedef {import("../types.js").Scope} Scope */

const RANGES = [["10m", "10 min"], ["1h", "1 hour"], ["24h", "24 hours"]];

const Plots = lazy(async () => (await import("./plots.js")).Plots);

/** @param {{ scope: Scope, title?: string, hint?: string }} props */
export function Charts({ scope, title = "Traffic", hint }) {
  const [range, choose] = useKept("range", "1h");
  const state = useSeries(scope, range);
  const choice = html`<${Segmented} label="Range" value=${range} choices=${RANGES} set=${choose} />`;
  return html`
    <${Section} title=${title} hint=${hint} actions=${choice}>
      <${Loaded} state=${state} what="traffic">
        ${(/** @type {Series} */ series) => html`<${Panels} series=${series} scope=${scope} />`}
      <//>
    <//>`;
}

/** @param {{ series: Series, scope: Scope }} props */
function Panels({ series, scope }) {
  const { times, panels } = useMemo(() => panelsOf(series), [series]);
  if (panels.length === 0) {
    return html`<p class="quiet">No figures yet. Nodes report them every five seconds.</p>`;
  }
  return html`<${Plots} times=${times} panels=${panels} series=${series} scope=${scope} />`;
}
