// The marks of deployments in a chart. They have no labels there: the caption names those under the pointer.

/** @typedef {{ time: number, label: string, isFailed: boolean }} Mark */
/** @typedef {{ x: number, marks: Mark[] }} MarkGroup `x` is in CSS pixels from the left of the plotting area. */

/** Marks that are closer than so many pixels are drawn as one. */
export const MARK_SPACING = 14;

/**
 * @param {Mark[]} marks newest first
 * @param {(time: number) => number} positionOf
 */
export function groupMarks(marks, positionOf) {
  /** @type {MarkGroup[]} */
  const groups = [];
  for (const mark of marks) {
    const x = positionOf(mark.time);
    const previous = groups.at(-1);
    if (previous && previous.x - x < MARK_SPACING) previous.marks.push(mark);
    else groups.push({ x, marks: [mark] });
  }
  return groups;
}

/**
 * Names a deployment at a position, a failed one if there is any, and counts the others.
 * Empty if there are none.
 * @param {MarkGroup[]} groups
 * @param {number} x
 */
export function describeMarksAt(groups, x) {
  const marks = groups.find((group) => Math.abs(group.x - x) <= MARK_SPACING / 2)?.marks ?? [];
  const named = marks.find(({ isFailed }) => isFailed) ?? marks.at(0);
  if (!named) return "";
  return marks.length > 1 ? `${named.label} and ${marks.length - 1} more` : named.label;
}
