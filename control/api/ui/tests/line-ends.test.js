import assert from "node:assert/strict";
import { test } from "node:test";
import { withLineEnds } from "../assets/editor/line-ends.js";

test("an edit changes no line end that it has not touched", () => {
  for (const [stored, edited, saved] of [
    ["a\nb\n", "a\nb!\n", "a\nb!\n"],
    ["a\r\nb\r\n", "a!\nb\n", "a!\r\nb\r\n"],
    ["a\r\nb\nc\rd", "a\nb!\nc\nd", "a\r\nb!\nc\rd"],
    ["a\r\nb\nc\r\n", "a\nnew\nb\nc\n", "a\r\nnew\r\nb\nc\r\n"],
    ["a\r\nb\r\nc\n", "a\nc\n", "a\r\nc\n"],
    ["a\r\nb", "a\nb\n", "a\r\nb\r\n"],
    ["a\r\n", "", ""],
  ]) {
    assert.equal(withLineEnds(stored, edited), saved);
  }
});
