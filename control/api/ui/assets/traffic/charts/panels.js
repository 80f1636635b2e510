// Decides which charts and lines a reply of `series` has something for.

import { frequency, latency, perSecond, size, throughput } from "../format.js";

/** @import { Column, ColumnName, Series } from "../types.js" */
/** @typedef {{ label: string, column: ColumnName, color: string }} LineKind */
/** @typedef {{ label: string, color: string, values: Column }} Line */
/** @typedef {{ title: string, format: (value: number) => string, isBinary?: boolean, lines: Line[] }} Panel */

/**
 * A line that is zero throughout is left out. If that leaves none, `idle` is drawn, or else the chart is left out.
 * @type {(Omit<Panel, "lines"> & { lines: LineKind[], idle?: LineKind })[]}
 */
const PANELS = [
  {
    title: "Rate", format: perSecond,
    lines: [
      { label: "Requests", column: "RequestRate", color: "--series-1" },
      { label: "Connections", column: "ConnectionRate", color: "--series-2" },
    ],
    idle: { label: "Requests and connections", column: "Rate", color: "--series-1" },
  },
  {
    title: "Errors", format: perSecond,
    lines: [
      { label: "5xx", column: "Status5xxRate", color: "--bad" },
      { label: "Failed connections", column: "ConnectionFailureRate", color: "--series-3" },
      { label: "Unavailable", column: "UnavailableRate", color: "--series-4" },
      { label: "Timeouts", column: "TimeoutRate", color: "--series-2" },
      { label: "4xx", column: "Status4xxRate", color: "--quiet" },
    ],
    idle: { label: "Errors", column: "ErrorRate", color: "--quiet" },
  },
  {
    title: "Latency", format: latency,
    lines: [
      { label: "p50", column: "P50Ms", color: "--series-1" },
      { label: "p90", column: "P90Ms", color: "--series-2" },
      { label: "p99", column: "P99Ms", color: "--series-3" },
    ],
  },
  {
    title: "Throughput", format: throughput, isBinary: true,
    lines: [
      { label: "Received", column: "BytesInRate", color: "--series-1" },
      { label: "Sent", column: "BytesOutRate", color: "--series-2" },
    ],
  },
  {
    title: "Resets and drops", format: perSecond,
    lines: [
      { label: "Resets", column: "ResetRate", color: "--series-3" },
      { label: "Dropped packets", column: "DropRate", color: "--bad" },
    ],
  },
  { title: "CPU", format: frequency, lines: [], idle: { label: "Used", column: "CpuMHz", color: "--series-1" } },
  {
    title: "Memory", format: size, isBinary: true,
    lines: [], idle: { label: "Used", column: "MemoryBytes", color: "--series-1" },
  },
];

/** A chart has at least so many steps, however young the cluster is. */
const STEPS_MIN = 18;

/**
 * The charts of a reply. They begin with the first step that is known, so that a young cluster's figures do not crowd
 * at the right edge.
 * @param {Series} series
 * @returns {{ times: number[], panels: Panel[] }}
 */
export function panelsOf(series) {
  const known = series.Rate.findIndex((value) => value !== null);
  const first = Math.max(0, Math.min(known, series.Times.length - STEPS_MIN));
  /** @param {LineKind} kind */
  const line = ({ column, ...look }) => ({ ...look, values: series[column].slice(first) });
  const panels = PANELS.map(({ lines, idle, ...panel }) => {
    const active = lines.map(line).filter(({ values }) => values.some(Boolean));
    const flat = (idle ? [line(idle)] : []).filter(({ values }) => values.some((value) => value !== null));
    return { ...panel, lines: active.length > 0 ? active : flat };
  });
  return { times: series.Times.slice(first), panels: panels.filter(({ lines }) => lines.length > 0) };
}

/**
 * The positions of values with a gap on both sides, which a line cannot show.
 * @param {ArrayLike<number | null | undefined>} values
 */
export function isolated(values) {
  const isKnown = (/** @type {number} */ at) => typeof values[at] === "number";
  return Array.from(values, (_, at) => at).filter((at) => isKnown(at) && !isKnown(at - 1) && !isKnown(at + 1));
}

/**
 * The position of the newest step for which a line has a value. The last step may still wait for reports; an older
 * value would pass for the current one.
 * @param {Line[]} lines
 */
export function newest(lines) {
  const last = (lines[0]?.values.length ?? 0) - 1;
  return lines.some(({ values }) => values[last] !== null) ? last : last - 1;
}
