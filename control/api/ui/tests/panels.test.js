// Which charts a series gives.

import assert from "node:assert/strict";
import test from "node:test";
import { isolated, newest, panelsOf } from "../assets/traffic/charts/panels.js";

/** @import { Column, Series } from "../assets/traffic/types.js" */

/**
 * A service's series: counters are zero wherever the rate is known.
 * @param {Partial<Series> & { Rate: Column }} given
 * @returns {Series}
 */
function series(given) {
  const [zero, none] = [given.Rate.map((value) => value === null ? null : 0), given.Rate.map(() => null)];
  return {
    StepSeconds: 10, Times: given.Rate.map((_, step) => 10 * step), Deployments: [],
    ErrorRate: zero, RequestRate: zero, Status4xxRate: zero, Status5xxRate: zero, UnavailableRate: zero,
    TimeoutRate: zero, ConnectionRate: zero, ConnectionFailureRate: zero, ResetRate: zero, DropRate: zero,
    BytesInRate: zero, BytesOutRate: zero, P50Ms: none, P90Ms: none, P99Ms: none, CpuMHz: none, MemoryBytes: none,
    ...given,
  };
}

/** @param {Series} of */
const outline = (of) => panelsOf(of).panels.map(({ title, lines }) => `${title}: ${lines.map(({ label }) => label)}`);

test("a service without HTTP has no latency, and only the errors that occurred", () => {
  const tcp = series({ Rate: [5, 5], ConnectionRate: [5, 5], ConnectionFailureRate: [0, 5], BytesInRate: [9, 0] });
  assert.deepEqual(outline(tcp), ["Rate: Connections", "Errors: Failed connections", "Throughput: Received"]);
});

test("idle is drawn as zero, and unknown not at all", () => {
  assert.deepEqual(outline(series({ Rate: [0, 0], CpuMHz: [0, 0] })),
    ["Rate: Requests and connections", "Errors: Errors", "CPU: Used"]);
  assert.deepEqual(outline(series({ Rate: [null, null] })), []);
});

test("the time before the first figures is cut off, and a gap stays a gap", () => {
  const Rate = [...Array(300).fill(null), ...Array(30).fill(1), null, null, ...Array(28).fill(2)];
  const { times, panels } = panelsOf(series({ Rate, RequestRate: Rate }));
  assert.equal(times[0], 3000);
  assert.deepEqual(panels[0].lines[0].values.slice(29, 33), [1, null, null, 2]);
});

test("a value between gaps gets a dot", () => {
  assert.deepEqual(isolated([0, null, 1, 2, null, 3, null, 4]), [0, 5, 7]);
});

test("the legend does not present an old value as current", () => {
  /** @param {Column} values */
  const shown = (values) => values[newest([{ label: "", color: "", values }])];
  assert.deepEqual([shown([1, 2, 3]), shown([1, 2, null]), shown([1, null, null])], [3, 2, null]);
});
