// Finds the places of mistakes in what the server, or the browser's parser of JSON, says about a job file.

/** @typedef {{ line: number, column: number, message: string }} FileProblem Lines and columns count from 1. */

/** The server calls the file `job`. Indented lines continue a message. */
const IN_HCL = /^(?:Failed to parse job: )?job:(\d+):(\d+): (.*(?:\n[ \t]+.*)*)/gm;

/**
 * @param {string} message
 * @param {string} source
 * @returns {FileProblem[]} empty if it names no place
 */
export function problemsIn(message, source) {
  const found = [...message.matchAll(IN_HCL)].map(([, line, column, text]) =>
    ({ line: Number(line), column: Number(column), message: text.replace(/\n\s+/g, "; ") }));
  if (found.length > 0) return found;
  // Firefox names the line. Chromium names the offset, and its later releases the line as well.
  const [, line, column] = /JSON.* \(?line (\d+) column (\d+)/.exec(message) ?? [];
  if (line) return [{ line: Number(line), column: Number(column), message }];
  const [, offset] = /JSON at position (\d+)/.exec(message) ?? [];
  if (!offset) return [];
  const before = source.slice(0, Number(offset)).split("\n");
  return [{ line: before.length, column: (before.at(-1)?.length ?? 0) + 1, message }];
}

/**
 * The offsets from a problem's place to the end of its line.
 * @param {FileProblem} problem
 * @param {string} source
 * @returns {[start: number, end: number]}
 */
export function rangeOf({ line, column }, source) {
  const lines = source.split("\n").slice(0, line);
  const end = lines.join("\n").length;
  return [Math.min(end, end - (lines.at(-1)?.length ?? 0) + column - 1), end];
}
