// The places of mistakes in job files.

import assert from "node:assert/strict";
import { test } from "node:test";
import { problemsIn, rangeOf } from "../assets/editor/problems.js";

test("each of the server's mistakes has its place and its hint", () => {
  const message = "Failed to parse job: job:4:5: unknown key `cuont`\n  did you mean `count`?\njob:18:15: not x";
  assert.deepEqual(problemsIn(message, ""), [
    { line: 4, column: 5, message: "unknown key `cuont`; did you mean `count`?" },
    { line: 18, column: 15, message: "not x" },
  ]);
});

test("mistakes in the variables and other refusals have no place in the file", () => {
  assert.deepEqual(problemsIn("Failed to parse job: Variables: 1:5: invalid expression", "a"), []);
  assert.deepEqual(problemsIn("Permission denied", "a"), []);
});

test("a mistake in JSON has its place in each browser's words", () => {
  const messages = [
    "Expected ':' after property name in JSON at position 8",
    "Expected ':' after property name in JSON at position 8 (line 2 column 7)",
    "JSON.parse: expected ':' after property name in object at line 2 column 7 of the JSON data",
  ];
  const places = messages.flatMap((text) => problemsIn(text, '{\n  "a" 1}')).map(({ line, column }) => [line, column]);
  assert.deepEqual(places, [[2, 7], [2, 7], [2, 7]]);
});

test("a range ends with its line, and stays within the text", () => {
  const ranges = [[2, 2], [2, 9], [7, 1]].map(([line, column]) => rangeOf({ line, column, message: "" }, "a\nbcd\ne"));
  assert.deepEqual(ranges, [[3, 5], [5, 5], [6, 7]]);
});
