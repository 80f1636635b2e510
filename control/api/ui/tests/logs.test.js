// The merged logs of a job.

import assert from "node:assert/strict";
import { test } from "node:test";
import { parseAnsi } from "../assets/components/ansi.js";
import { TEXT_MAX, appendBatches } from "../assets/job/logs/merge.js";
import { GAP, LogReader, READ_BYTES_MAX } from "../assets/job/logs/reader.js";
import { pastAllocations, sourcesOf } from "../assets/job/logs/sources.js";

/** @type {(ID: string, ClientStatus?: string) => import("../assets/job/logs/sources.js").Allocation} */
const allocation = (ID, ClientStatus = "running") => ({
  ID, ClientStatus, Name: "shop.web[0]", TaskGroup: "web", CreateIndex: ID.charCodeAt(0),
  TaskStates: { app: { StartedAt: "2026-01-01T00:00:00Z" }, later: { StartedAt: null } },
});

const STDOUT = { group: "", task: "", stream: "stdout" };
const [B, A] = sourcesOf([allocation("a"), allocation("b")], STDOUT);

/** @param {string} text */
const shown = (text) =>
  parseAnsi(text).map((runs) => runs.map((run) => run.text).join("").replace(" web[0] app stdout |", ""));

/** A reader of a log with one file, and a function that appends to it and reads. */
function growingLog() {
  let log = Buffer.alloc(0);
  const reader = new LogReader(async ({ origin, offset, resume, limit }) => {
    const fromEnd = Math.max(0, log.length - Number(offset));
    const start = resume ? Number(String(resume).split(".")[1]) : origin === "end" ? fromEnd : 0;
    const data = log.subarray(start, start + Number(limit));
    return [{ File: "app.stdout.7", Offset: start + data.length, Data: data.toString("base64") }];
  });
  /** @param {Buffer | string} data */
  const append = (data) => {
    log = Buffer.concat([log, Buffer.from(data)]);
    return reader.read();
  };
  return { reader, append };
}

/** @param {number} bytes of all lines together, with their line breaks */
const numberedLines = (bytes) => Array.from({ length: bytes / 10 }, (_, at) => String(at).padStart(9, "0"));

test("started tasks are read, the newest running allocations first", () => {
  const sources = sourcesOf([allocation("a"), allocation("c", "failed"), allocation("b")], STDOUT);
  assert.deepEqual(sources.map(({ key }) => key), ["b/app/stdout", "a/app/stdout", "c/app/stdout"]);
});

test("ended allocations are of the past only if another one has a log", () => {
  assert.deepEqual([...pastAllocations([allocation("a", "failed"), allocation("b")])], ["a"]);
  assert.deepEqual([...pastAllocations([allocation("a", "failed"), { ...allocation("b"), TaskStates: null }])], []);
});

test("a reader resumes within a line and within a character", async () => {
  const bytes = Buffer.from("one\ntwö\nend");
  const { reader, append } = growingLog();
  const read = [];
  for (const data of ["", bytes.subarray(0, 7), "", bytes.subarray(7)]) read.push(await append(data));
  assert.deepEqual([...read, reader.finish()], [[], ["one"], [], ["twö"], ["end"]]);
});

test("a burst of less than two reads is read once, and in full", async () => {
  const { append } = growingLog();
  const lines = numberedLines(1.5 * READ_BYTES_MAX);
  await append("");
  assert.deepEqual(await append(`${lines.join("\n")}\n`), lines);
  assert.deepEqual(await append("next\n"), ["next"]);
});

test("a reader that falls behind says so, and goes on at the end", async () => {
  const { append } = growingLog();
  const lines = numberedLines(10 * READ_BYTES_MAX);
  await append("");
  const read = await append(`${lines.join("\n")}\n`);
  assert.deepEqual(read.filter((line) => line.length !== 9), [GAP]);
  assert.deepEqual([read[0], read.at(-1), read.length < lines.length / 4], [lines[0], lines.at(-1), true]);
  assert.deepEqual(await append("next\n"), ["next"]);
});

test("lines are merged by their own times, and each log keeps its order", () => {
  const text = appendBatches("", [
    { source: A, lines: ["2026-01-01T00:00:01Z panic", "  at main", "2026-01-01 00:00:03 x", "2025-01-01 00:00:00 y"] },
    { source: B, lines: ['{"time":"2026-01-01T01:00:02+01:00"}'] },
  ]);
  assert.deepEqual(shown(text).map((line) => line[0]), ["a", "a", "b", "a", "a"]);
  assert.equal(shown(text).at(-1), "a 2025-01-01 00:00:00 y");
});

test("output cannot pass for that of another task, or colour it", () => {
  const text = appendBatches("", [{ source: A, lines: ["x\rforged\x1b[41m\r"] }, { source: B, lines: ["y"] }]);
  assert.deepEqual(shown(text), ["a x", "a forged", "b y"]);
  assert.deepEqual(parseAnsi(text)[2].at(-1)?.style, {});
});

test("the text keeps its newest whole lines", () => {
  let text = "";
  for (let round = 0; round < 50; round += 1) {
    text = appendBatches(text, [{ source: A, lines: Array(1000).fill(`round ${round}`) }]);
  }
  const lines = shown(text);
  assert.ok(text.length <= TEXT_MAX && text.length > TEXT_MAX - 100);
  assert.match(lines[0], /^a round \d+$/);
  assert.equal(lines.at(-1), "a round 49");
});
