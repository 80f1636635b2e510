// Current figures, as the headline of a page and as columns of a table.

import { html } from "../preact.js";
import { Badge, Stats } from "../components/page.js";
import { markOf } from "./encryption.js";
import { NONE, amount, conditionOf, frequency, latency, percent, rate, size, throughput } from "./format.js";
import { useSummary } from "./queries.js";

/** @typedef {import("./types.js").Figures} Figures */
/** @typedef {import("../components/page.js").Stat} Stat */

/** Signs that tell the conditions apart without colour. */
export const SIGNS = { ok: "", degraded: "!", failing: "✕" };

const TONES = /** @type {const} */ ({ ok: undefined, degraded: "warn", failing: "bad" });

/** @param {{ of: Figures | null | undefined }} props */
export function ErrorRatio({ of }) {
  if (!of?.Rate) return html`<span class="quiet">${NONE}</span>`;
  const condition = conditionOf(of);
  return html`
    <span class="error-ratio ${condition}">
      ${SIGNS[condition] && html`<span class="sign" role="img" aria-label=${condition}>${SIGNS[condition]}</span>`}
      ${percent(of.ErrorRatio)}
    </span>`;
}

/** @param {{ of: Figures | null | undefined }} props */
export function Encryption({ of }) {
  const mark = markOf(of);
  if (!mark) return html`<span class="quiet">${NONE}</span>`;
  return html`<span title=${mark.meaning}><${Badge} tone=${mark.tone}>${mark.label}<//></span>`;
}

/**
 * @template Row
 * @param {(row: Row) => Figures | null | undefined} figuresOf
 * @returns {import("../components/table.js").Column<Row>}
 */
export const encryptionColumn = (figuresOf) => ({
  title: "Encryption",
  value: (row) => markOf(figuresOf(row))?.label,
  cell: (row) => html`<${Encryption} of=${figuresOf(row)} />`,
});

/**
 * @template Row
 * @param {(row: Row) => Figures | null | undefined} figuresOf
 * @param {"medium" | "wide"} [medianFrom] for tables with many other columns
 * @returns {import("../components/table.js").Column<Row>[]}
 */
export function figureColumns(figuresOf, medianFrom) {
  /** @param {string} title @param {"P50Ms" | "P99Ms"} name */
  const percentile = (title, name) => ({
    title, numeric: true, secondary: true,
    value: (/** @type {Row} */ row) => figuresOf(row)?.[name],
    cell: (/** @type {Row} */ row) => latency(figuresOf(row)?.[name]),
  });
  return [
    { title: "Rate", numeric: true, value: (row) => figuresOf(row)?.Rate, cell: (row) => rate(figuresOf(row)) },
    {
      title: "Errors", numeric: true, value: (row) => figuresOf(row)?.ErrorRatio,
      cell: (row) => html`<${ErrorRatio} of=${figuresOf(row)} />`,
    },
    { ...percentile("p50", "P50Ms"), shownFrom: medianFrom },
    percentile("p99", "P99Ms"),
  ];
}

/**
 * The figures of the last minute, after those that the page has of its own.
 * @param {{ scope: import("./types.js").Scope, first?: Stat[] }} props
 */
export function TrafficStats({ scope, first = [] }) {
  const { data } = useSummary(scope);
  return html`<${Stats} items=${[...first, ...data ? statsOf(data) : []]} />`;
}

/**
 * @param {import("./types.js").Summary} summary
 * @returns {Stat[]}
 */
function statsOf({ Traffic: traffic, Usage: usage }) {
  const bytes = traffic.BytesInRate + traffic.BytesOutRate;
  return [
    { label: "Rate", value: rate(traffic), detail: traffic.Rate > 0 ? throughput(bytes) : undefined },
    {
      label: "Errors", value: traffic.Rate > 0 ? percent(traffic.ErrorRatio) : NONE, tone: TONES[conditionOf(traffic)],
      detail: traffic.Errors > 0 ? `${amount(traffic.ErrorRate)} per second` : "none in the last minute",
    },
    {
      label: "Latency, p99", value: traffic.P99Ms === null ? undefined : latency(traffic.P99Ms),
      detail: `median ${latency(traffic.P50Ms)}`,
    },
    { label: "Encryption", value: markOf(traffic)?.label, detail: "between nodes" },
    { label: "CPU", value: usage ? frequency(usage.CpuMHz) : undefined },
    { label: "Memory", value: usage ? size(usage.MemoryBytes) : undefined },
  ];
}
