// The groups of a job that scale themselves: why each has its count, its load over time, and its decisions.

import { html } from "../preact.js";
import { at, usePolled } from "../api.js";
import { Ago, Facts } from "../look.js";
import { lazy } from "../components/lazy.js";
import { Section } from "../components/page.js";
import { Table } from "../components/table.js";

/** @typedef {{ Time: number, Message: string }} Decision */
/** @typedef {{ Time: number, Load: number, Count: number }} Point */
/**
 * @typedef {{ Name: string, Count: number, Min: number, Max: number, DryRun: boolean, Status: string,
 *   Decisions: Decision[], History: Point[] }} Group
 */

const POLL_MS = 2000;

const Plot = lazy(async () => (await import("../traffic/charts/plot.js")).Plot);

const DECISION_COLUMNS = [
  { title: "Time", cell: (/** @type {Decision} */ { Time }) => html`<${Ago} time=${Time} />` },
  { title: "Decision", cell: (/** @type {Decision} */ { Message }) => Message },
];

/** @param {{ job: string, namespace: string }} props */
export function Autoscaling({ job, namespace }) {
  const state = usePolled(at(`/v1/mesh/job/${encodeURIComponent(job)}/autoscaling`, { namespace }), POLL_MS);
  /** @type {Group[]} */
  const groups = state.data?.Groups ?? [];
  return html`${groups.map((group) => html`<${GroupScaling} key=${group.Name} group=${group} />`)}`;
}

/** @param {{ group: Group }} props */
function GroupScaling({ group }) {
  const { History: history } = group;
  const panel = {
    title: "Load and count",
    format: (/** @type {number} */ value) => value.toLocaleString([], { maximumFractionDigits: 1 }),
    lines: [
      { label: "Load, in instances at their target", color: "--series-1", values: history.map(({ Load }) => Load) },
      { label: "Count", color: "--series-2", values: history.map(({ Count }) => Count) },
    ],
  };
  return html`
    <${Section} title="Autoscaling of ${group.Name}${group.DryRun ? " (dry run)" : ""}">
      <${Facts} of=${[["Count", group.Count], ["Range", `${group.Min} to ${group.Max}`], ["Reason", group.Status]]} />
      ${history.length > 1 && html`
        <div class="plots" data-count="1">
          <${Plot} panel=${panel} times=${history.map(({ Time }) => Time)} marks=${[]} />
        </div>`}
      <${Table} label="Decisions for ${group.Name}" rows=${group.Decisions} columns=${DECISION_COLUMNS}
        rowKey=${(/** @type {Decision} */ { Time }) => Time} empty="The count has not changed yet." />
    <//>`;
}
