// What a live view remembers of a tap. Its size does not depend on how long the view is open.

/** @import { TapEvent, TapLine } from "./types.js" */

/**
 * @typedef {object} TapHistory
 * @property {(TapEvent & { id: number })[]} events Newest first.
 * @property {number} received All events that were wanted, also those that newer ones have replaced.
 * @property {number} hidden Events that were not wanted.
 * @property {number} skipped Events that the tap has left out.
 * @property {Map<string, string>} notices The last one of each node. That of the whole tap has an empty key.
 */

export const EVENTS_MAX = 500;

/** @returns {TapHistory} */
export const emptyHistory = () => ({ events: [], received: 0, hidden: 0, skipped: 0, notices: new Map() });

/**
 * @param {TapHistory} history
 * @param {TapLine[]} lines
 * @param {(event: TapEvent) => boolean} isWanted
 * @returns {TapHistory}
 */
export function withLines(history, lines, isWanted) {
  const next = { ...history, events: [...history.events], notices: new Map(history.notices) };
  for (const line of lines) {
    if (line.Type === "skipped") {
      next.skipped += line.Count;
    } else if (line.Type === "notice") {
      // Each stream begins with a notice of its own, after which those of an earlier stream no longer hold.
      if (!line.Node) next.notices.clear();
      next.notices.set(line.Node, line.Message);
    } else if (line.Type === "request" || line.Type === "flow") {
      if (isWanted(line)) next.events.push({ ...line, id: next.received++ });
      else next.hidden += 1;
    }
  }
  // Nodes send in batches, so events do not arrive in the order of their times. The oldest arrivals make room, so that
  // a node whose clock is behind is not left out.
  next.events = next.events.filter(({ id }) => id >= next.received - EVENTS_MAX)
    .sort((one, other) => other.TimeMs - one.TimeMs || other.id - one.id);
  return next;
}
