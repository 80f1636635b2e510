// A deployment's progress, and the last lines of a log.

import assert from "node:assert/strict";
import test from "node:test";
import { TAIL_BYTES, lastLines } from "../assets/job/log-tail.js";
import { isPromotable, segmentsOf } from "../assets/job/progress.js";

/** @import { GroupProgress } from "../assets/job/types.js" */

/** @param {Partial<GroupProgress>} given */
const group = (given) => ({
  DesiredTotal: 5, DesiredCanaries: 0, PlacedAllocs: 0, HealthyAllocs: 0, UnhealthyAllocs: 0, Promoted: false,
  AutoRevert: false, ...given,
});

/** @param {Partial<GroupProgress>} given */
const bar = (given) =>
  segmentsOf(group(given)).map(({ state, isCanary, count }) => `${count} ${state}${isCanary ? " canary" : ""}`);

test("canaries are marked until they are promoted", () => {
  const canaries = { DesiredCanaries: 2, PlacedAllocs: 2, HealthyAllocs: 1 };
  assert.deepEqual(bar(canaries), ["1 healthy canary", "1 starting canary", "3 waiting"]);
  assert.deepEqual(bar({ ...canaries, Promoted: true }), ["1 healthy", "1 starting", "3 waiting"]);
});

test("replacements of unhealthy allocations do not lengthen the bar", () => {
  assert.deepEqual(bar({ PlacedAllocs: 9, HealthyAllocs: 3, UnhealthyAllocs: 5 }),
    ["3 healthy", "1 unhealthy", "1 starting"]);
});

test("promotion is offered once the canaries of all groups are healthy", () => {
  const [ready, starting] = [1, 0].map((HealthyAllocs) => group({ DesiredCanaries: 1, HealthyAllocs }));
  const cases = [[ready, group({})], [ready, starting], [group({})], [{ ...ready, Promoted: true }]];
  assert.deepEqual(cases.map(isPromotable), [true, false, false, false]);
});

test("the last lines are whole lines that are not empty", () => {
  /** @param {string} text */
  const of = (text) => lastLines(new TextEncoder().encode(text).slice(-TAIL_BYTES));
  assert.equal(of("1\n2\n3\r\n\n4\n5\n  \n6\n"), "2\n3\n4\n5\n6");
  assert.equal(of(`${"é".repeat(TAIL_BYTES)}\nfatal\n`), "fatal");
  assert.equal(of("x".repeat(2 * TAIL_BYTES)).length, TAIL_BYTES);
});
