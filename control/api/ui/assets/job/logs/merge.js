// Merges the lines of several logs into one text of limited length, in which each line names its source.

import { GAP } from "./reader.js";

/** @import { Source } from "./sources.js" */

/** Characters that the page keeps. */
export const TEXT_MAX = 1_000_000;

/** Green, yellow, blue, magenta and cyan. Red is left to errors. */
const COLORS = [32, 33, 34, 35, 36];

/** A time as in RFC 3339 near the start of a line, where plain, logfmt and JSON loggers put it. */
const TIMESTAMP = /^.{0,40}?(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)?)/;

/**
 * The same label as in `meshctl job logs`, in the colour of its allocation.
 * @param {Source} source
 */
function labelOf({ allocId, slot, task, stream }) {
  const color = COLORS[parseInt(allocId.slice(0, 8), 16) % COLORS.length];
  const name = `${allocId.slice(0, 8)} ${slot} ${task} ${stream}`.replace(/\p{Cc}/gu, "\ufffd");
  return `\x1b[0;${color}m${name} |\x1b[m `;
}

/** @param {string} line */
function timeOf(line) {
  const [, date, time] = TIMESTAMP.exec(line) ?? [];
  return date ? Date.parse(`${date}T${time}${/[Z+-]/.test(time) ? "" : "Z"}`) : NaN;
}

/**
 * Appends what one round has read. Log files record no times, so lines are ordered by those that they state
 * themselves. A line without one stays behind its predecessor, and logs without any come first, where old
 * lines do not look like the latest.
 * @param {string} text
 * @param {{ source: Source, lines: string[] }[]} batches
 */
export function appendBatches(text, batches) {
  const entries = batches.flatMap(({ source, lines }) => {
    const label = labelOf(source);
    // The view begins a line at a carriage return. It gets a label too, so that it cannot pass for another task's.
    const parts = lines.flatMap((line) => line.replace(/\r$/, "").split("\r"));
    // The labels of many short lines would take far more memory than was read, and push out all other logs.
    const share = Math.ceil(TEXT_MAX / label.length / batches.length);
    const kept = parts.length > share ? [GAP, ...parts.slice(-share)] : parts;
    const times = kept.map(timeOf);
    let time = times.find(Number.isFinite) ?? 0;
    return kept.map((line, at) => {
      // Never backwards, so that each log keeps its own order.
      if (times[at] > time) time = times[at];
      return { time, text: `${label}${line}\n` };
    });
  });
  const merged = text + entries.sort((one, other) => one.time - other.time).map((entry) => entry.text).join("");
  return merged.length > TEXT_MAX ? merged.slice(merged.indexOf("\n", merged.length - TEXT_MAX) + 1) : merged;
}
