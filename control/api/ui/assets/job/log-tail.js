// The last lines of a log, from a read of its last bytes.

/** Bytes that are read from the end of each stream. */
export const TAIL_BYTES = 4096;

const LINES_MAX = 5;

/**
 * A read that is full may begin in the middle of a line. That line is dropped, unless it is the only one.
 * @param {Uint8Array} bytes
 */
export function lastLines(bytes) {
  const lines = new TextDecoder().decode(bytes).split(/\r?\n/).filter((line) => line.trim());
  const isCut = bytes.length >= TAIL_BYTES && lines.length > 1;
  return lines.slice(Number(isCut)).slice(-LINES_MAX).join("\n");
}
