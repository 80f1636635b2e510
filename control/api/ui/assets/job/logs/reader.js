// Reads one log piece by piece, and remembers how far it got.

import { LineSplitter } from "../../components/lines.js";

/** @typedef {{ File?: string, Offset?: number, Data?: string }} Frame `Offset` is that of the end of `Data`. */
/** @typedef {Record<string, string | number>} Start The parameters that tell a node where to begin. */
/** @typedef {(query: Start) => Promise<Frame[]>} FetchFrames */
/** @typedef {{ file: number, offset: number }} Position */
/** @typedef {Position & { bytes: Uint8Array }} Chunk */

/** Lines from before the page was opened. */
const FIRST_LINES = 100;
/** The assumed length of a line, for nodes of an earlier release, which cannot count lines. */
const LINE_BYTES = 120;
/** Of one request. A log that grows by more than twice as much between two reads is not read in full. */
export const READ_BYTES_MAX = 128 * 1024;
const LINE_LENGTH_MAX = 4000;

export const GAP = "[output left out here; the allocation's files have all of it]";

export class LogReader {
  /** @type {Start} */
  #start = { origin: "end", lines: FIRST_LINES, offset: FIRST_LINES * LINE_BYTES };
  #decoder = new TextDecoder();
  #splitter = new LineSplitter(LINE_LENGTH_MAX);
  #fetchFrames;

  /** @param {FetchFrames} fetchFrames */
  constructor(fetchFrames) {
    this.#fetchFrames = fetchFrames;
  }

  /** The lines that were completed since the last call. After a failure, the next call tries the same again. */
  async read() {
    const chunks = await this.#fetch(this.#start);
    const position = chunks.at(-1);
    if (!position) {
      // Unless it has a position, the log was empty, and whatever it has next time is new.
      if (!this.#start.resume) this.#start = { origin: "start" };
      return [];
    }
    if (chunks.reduce((size, { bytes }) => size + bytes.length, 0) < READ_BYTES_MAX) return this.#consume(chunks);

    // The task may write faster than the page reads. Going on near the end keeps the view current.
    const tail = await this.#fetch({ origin: "end", offset: READ_BYTES_MAX });
    const lines = this.#consume(chunks);
    const first = tail.at(0);
    if (!first || !isAfter({ file: first.file, offset: first.offset - first.bytes.length }, position)) {
      return [...lines, ...this.#consume(unseen(tail, position))];
    }
    // The lines on both sides of the gap are incomplete.
    this.finish();
    return [...lines, GAP, ...this.#consume(tail).slice(1)];
  }

  /** The last line, if it has no line break. */
  finish() {
    return this.#splitter.finish();
  }

  /**
   * @param {Start} start
   * @returns {Promise<Chunk[]>}
   */
  async #fetch(start) {
    const frames = await this.#fetchFrames({ ...start, limit: READ_BYTES_MAX });
    return frames.filter(({ Data }) => Data).map(({ File = "", Offset = 0, Data = "" }) => ({
      file: Number(File.split(".").at(-1)),
      offset: Offset,
      bytes: Uint8Array.from(atob(Data), (letter) => letter.charCodeAt(0)),
    }));
  }

  /** @param {Chunk[]} chunks */
  #consume(chunks) {
    const last = chunks.at(-1);
    if (last) this.#start = { origin: "end", lines: 0, resume: `${last.file}.${last.offset}` };
    return chunks.flatMap(({ bytes }) => this.#splitter.push(this.#decoder.decode(bytes, { stream: true })));
  }
}

/** @type {(one: Position, other: Position) => boolean} */
const isAfter = (one, other) => one.file === other.file ? one.offset > other.offset : one.file > other.file;

/**
 * What the chunks have after a position.
 * @param {Chunk[]} chunks
 * @param {Position} position
 */
const unseen = (chunks, position) => chunks.filter((chunk) => isAfter(chunk, position)).map((chunk) =>
  chunk.file === position.file ? { ...chunk, bytes: chunk.bytes.slice(position.offset - chunk.offset) } : chunk);
