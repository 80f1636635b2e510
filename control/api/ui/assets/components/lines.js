// Splits text that arrives in pieces into lines, without ever holding more than one line of limited length.

export class LineSplitter {
  #unfinished = "";
  #lengthMax;

  /** @param {number} lengthMax Longer lines are cut, and end in an ellipsis. */
  constructor(lengthMax) {
    this.#lengthMax = lengthMax;
  }

  /**
   * The lines that this piece completes.
   * @param {string} piece
   */
  push(piece) {
    const cut = (/** @type {string} */ line) =>
      line.length > this.#lengthMax ? `${line.slice(0, this.#lengthMax)}…` : line;
    const lines = (this.#unfinished + piece).split("\n").map(cut);
    this.#unfinished = lines.pop() ?? "";
    return lines;
  }

  /** The last line, if it has no line break. */
  finish() {
    return this.#unfinished ? this.push("\n") : [];
  }
}
