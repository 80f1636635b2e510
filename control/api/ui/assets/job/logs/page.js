// The page with the logs of all of a job's tasks.

import { html, useState } from "../../preact.js";
import { useLive } from "../../api.js";
import { AllocationLink, counted, placeOf, useKept } from "../../look.js";
import { JobHeader } from "../../components/job-header.js";
import { LogView } from "../../components/log-view.js";
import { Notice } from "../../components/page.js";
import { Loaded } from "../../components/states.js";
import { useMergedLogs } from "./follow.js";
import { SOURCES_MAX, STREAMS, pastAllocations, sourcesOf, startedTasks } from "./sources.js";

/** @import { Child } from "../../preact.js" */
/** @import { Allocation, Selection, Source } from "./sources.js" */

/** Allocations whose failures are listed. */
const FAILURES_MAX = 3;

/** @param {{ name: string }} props */
export function JobLogs({ name }) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/job/${encodeURIComponent(id)}/allocations`;
  /** @type {import("../../api.js").Loading<Allocation[]>} */
  const state = useLive(name, (news) => news(path, { namespace }), (list) => 1000 + 10 * list.length);
  return html`
    <${JobHeader} name=${name} />
    <${Loaded} state=${state} what="this job">
      ${(/** @type {Allocation[]} */ allocations) => html`<${Logs} allocations=${allocations} />`}
    <//>`;
}

/** @param {{ allocations: Allocation[] }} props */
function Logs({ allocations }) {
  const [selection, select] = useKept("logs", /** @type {Selection} */ ({ group: "", task: "", stream: "" }));
  const [hasPast, setHasPast] = useKept("past logs", false);
  const [isPaused, setPaused] = useState(false);
  // Allocations that end while the page is open stay on it: their last lines are often the ones that matter.
  const [past] = useState(() => pastAllocations(allocations));
  const sources = sourcesOf(allocations.filter(({ ID }) => hasPast || !past.has(ID)), selection);
  const key = JSON.stringify([selection, hasPast]);
  const { text, failures } = useMergedLogs(key, sources.slice(0, SOURCES_MAX), isPaused);
  const denial = failures.find(({ problem }) => problem.status === 403)?.problem;
  if (denial) return html`<${Loaded} state=${{ problem: denial }} what="this job's logs" />`;

  /** @type {(field: keyof Selection, label: string, all: string, names: string[]) => Child} */
  const picker = (field, label, all, names) => (new Set(names).size > 1 || selection[field] !== "") && html`
    <select aria-label=${label} value=${selection[field]}
      onChange=${(/** @type {{ target: HTMLSelectElement }} */ { target }) =>
        select({ ...selection, [field]: target.value })}>
      <option value="">${all}</option>
      ${[...new Set(names)].sort().map((name) => html`<option key=${name} value=${name}>${name}</option>`)}
    </select>`;
  const placeholder = sources.length === 0 ? "No such task has started." : text === undefined ? "" : "No output yet.";
  return html`
    <div class="job-logs">
      <${LogView} text=${text || placeholder} label="Logs of the job">
        ${picker("group", "Group", "All groups", allocations.map(({ TaskGroup }) => TaskGroup))}
        ${picker("task", "Task", "All tasks", allocations.flatMap(startedTasks))}
        ${picker("stream", "Output", "Both outputs", STREAMS)}
        <button type="button" onClick=${() => setPaused(!isPaused)}>${isPaused ? "Resume" : "Pause"}</button>
        ${past.size > 0 && html`
          <label>
            <input type="checkbox" checked=${hasPast} onChange=${() => setHasPast(!hasPast)} /> Earlier allocations
          </label>`}
      <//>
      <p class="quiet">${describeCoverage(sources)}</p>
      <${Failures} failures=${failures} />
    </div>`;
}

/** @param {Source[]} sources */
function describeCoverage(sources) {
  if (sources.length > SOURCES_MAX) {
    return `Showing ${SOURCES_MAX} of ${sources.length} logs, those of the newest running allocations first. `
      + "Choose a group, a task or an output to see others.";
  }
  const allocations = new Set(sources.map(({ allocId }) => allocId));
  return `${counted(sources.length, "log")} of ${counted(allocations.size, "allocation")}.`;
}

/** @param {{ failures: import("./follow.js").Failure[] }} props */
function Failures({ failures }) {
  const byAllocation = [...new Map(failures.map(({ source, problem }) => [source.allocId, problem.message]))];
  return byAllocation.length > 0 && html`
    <${Notice} tone="warn" title="Failed to read the logs of ${counted(byAllocation.length, "allocation")}">
      ${byAllocation.slice(0, FAILURES_MAX).map(([id, message]) => html`
        <p><${AllocationLink} id=${id} />: ${message}</p>`)}
    <//>`;
}
