// The marks of deployments in charts.

import assert from "node:assert/strict";
import { test } from "node:test";
import { describeMarksAt, groupMarks } from "../assets/traffic/charts/marks.js";

/** @param {number[]} times newest first, each at as many pixels */
const groupsAt = (times, failed = -1) =>
  groupMarks(times.map((time) => ({ time, label: `v${time}`, isFailed: time === failed })), (time) => time);

test("deployments that would touch share one mark", () => {
  const sizes = groupsAt([100, 95, 90, 85, 20]).map(({ x, marks }) => [x, marks.length]);
  assert.deepEqual(sizes, [[100, 3], [85, 1], [20, 1]]);
});

test("the pointer names the deployments of a mark, failed ones first", () => {
  const groups = groupsAt([100, 95, 90, 20], 90);
  assert.deepEqual([103, 60, 15].map((x) => describeMarksAt(groups, x)), ["v90 and 2 more", "", "v20"]);
});
