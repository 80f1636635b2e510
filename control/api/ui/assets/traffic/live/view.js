// Requests and flows as they happen, below their filter.

import { html, useState } from "../../preact.js";
import { Badge, Notice } from "../../components/page.js";
import { Loaded } from "../../components/states.js";
import { EventTable } from "./event-table.js";
import { FilterBar } from "./filter-bar.js";
import { EVENTS_MAX } from "./history.js";
import { useTap } from "./tap.js";

/** @import { Filter } from "./filter.js" */

const PAUSED = "meshctl-tap-paused";

/** Nodes whose notices are listed. */
const NOTICES_MAX = 5;

const WAITING = "Nothing yet. A request appears when the ingress has answered it, and a flow when its connection "
  + "opens. Connections that were open already do not appear.";

/**
 * A pause lasts for the tab, so that one can look at edge after edge without opening taps.
 * @returns {[isPaused: boolean, toggle: () => void]}
 */
function usePause() {
  const [isPaused, setPaused] = useState(sessionStorage.getItem(PAUSED) === "true");
  const toggle = () => {
    sessionStorage.setItem(PAUSED, String(!isPaused));
    setPaused(!isPaused);
  };
  return [isPaused, toggle];
}

/** @param {{ filter: Filter, setFilter: (filter: Filter) => void, namespace: string }} props */
export function LiveView({ filter, setFilter, namespace }) {
  const [isPaused, togglePause] = usePause();
  const { history, isOpen, problem } = useTap(filter, namespace, isPaused);
  if (problem?.status === 401 || problem?.status === 403) {
    return html`<${Loaded} state=${{ problem }} what="live traffic" />`;
  }
  const ofNodes = [...history.notices].filter(([node]) => node);
  const status = isPaused ? "Paused" : isOpen ? "Live" : problem ? "Stopped" : "Connecting";
  return html`
    <div class="live">
      <${FilterBar} filter=${filter} set=${setFilter} />
      <div class="toolbar">
        <button type="button" onClick=${togglePause}>${isPaused ? "Resume" : "Pause"}</button>
        <span role="status"><${Badge} tone=${status === "Live" ? "good" : "neutral"}>${status}<//></span>
        <span class="quiet live-counts">${summarize(history)}</span>
      </div>
      ${problem && html`<${Notice} tone="bad" title="Failed to follow the traffic">${problem.message}<//>`}
      ${ofNodes.length > 0 && html`
        <${Notice} tone="warn">
          ${ofNodes.slice(0, NOTICES_MAX).map(([node, message]) => html`<p>Node ${node}: ${message}</p>`)}
          ${ofNodes.length > NOTICES_MAX && html`<p>and ${ofNodes.length - NOTICES_MAX} more nodes</p>`}
        <//>`}
      <${EventTable} events=${history.events} empty=${isPaused ? "Resume to see requests and flows." : WAITING} />
    </div>`;
}

/** @param {import("./history.js").TapHistory} history */
function summarize({ notices, received, hidden, skipped }) {
  return [
    notices.get(""),
    received > EVENTS_MAX && `the last ${EVENTS_MAX} of ${received.toLocaleString()} events`,
    hidden > 0 && `${hidden.toLocaleString()} of other or unnamed callers hidden`,
    skipped > 0 && `${skipped.toLocaleString()} left out: narrow the filter`,
  ].filter(Boolean).join(" · ");
}
