// Terminal output as styled text.

import assert from "node:assert/strict";
import { test } from "node:test";
import { parseAnsi } from "../assets/components/ansi.js";

/** @param {string} text */
const plain = (text) => parseAnsi(text).map((runs) => runs.map((run) => run.text).join(""));

/** @param {string} parameters */
const styleOf = (parameters) => parseAnsi(`\x1b[${parameters}mx`)[0][0].style;

test("a style lasts across lines until it is reset", () => {
  const red = { color: "var(--ansi-1)", fontWeight: "bold" };
  assert.deepEqual(parseAnsi("a\x1b[1;31mb\nc\x1b[md\n"), [
    [{ text: "a", style: {} }, { text: "b", style: red }],
    [{ text: "c", style: red }, { text: "d", style: {} }],
  ]);
});

test("bright, indexed and direct colours are read", () => {
  assert.deepEqual(styleOf("92;104"), { color: "var(--ansi-10)", backgroundColor: "var(--ansi-12)" });
  assert.deepEqual(styleOf("38;5;208;4"), { color: "rgb(255 135 0)", textDecoration: "underline" });
  assert.deepEqual(styleOf("48;5;244"), { backgroundColor: "rgb(128 128 128)" });
  for (const form of ["38;2;1;2;3", "38:2::1:2:3"]) assert.deepEqual(styleOf(form), { color: "rgb(1 2 3)" });
});

test("other sequences and control characters leave only their text", () => {
  const link = "\x1b]8;;javascript:alert(1)\x1b\\click\x1b]8;;\x07";
  assert.deepEqual(plain(`\x1b[2J\x1b[?25l\x1b(B${link}\0\x08\u202e<b>\t.`), ["click<b>\t."]);
});

test("an unfinished sequence hides no later line", () => {
  assert.deepEqual(plain("a\x1b]0;title\nb\x1b[3\nc\x1b"), ["a", "b", "c"]);
});

test("a carriage return hides nothing", () => {
  assert.deepEqual(plain("secret\rharmless\r\nend\r\n"), ["secret", "harmless", "end"]);
});
