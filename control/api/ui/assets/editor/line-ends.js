// Text fields have only LF. These functions keep the line ends of a text that is edited in one.

/**
 * The text as a field shows it.
 * @param {string} text
 */
export const asShown = (text) => text.replace(/\r\n?/g, "\n");

/**
 * The edited text, with the line ends that it had. New lines end as the first one does.
 * @param {string} stored
 * @param {string} edited What the field has now.
 */
export function withLineEnds(stored, edited) {
  if (!stored.includes("\r")) return edited;
  const before = stored.match(/[^\r\n]*(?:\r\n?|\n)|[^\r\n]+/g) ?? [];
  const after = asShown(edited).match(/[^\n]*\n|[^\n]+/g) ?? [];
  const usual = /\r\n?|\n/.exec(stored)?.[0] ?? "\n";

  // Lines before the first change are counted from the start, and the others from the end.
  const changed = after.findIndex((line, index) => line !== asShown(before[index] ?? ""));
  const shift = before.length - after.length;
  return after.map((line, index) => {
    const isMoved = changed >= 0 && index >= changed;
    const old = isMoved && index + shift < changed ? undefined : before[isMoved ? index + shift : index];
    return line.replace("\n", /(?:\r\n?|\n)$/.exec(old ?? "")?.[0] ?? usual);
  }).join("");
}
