// How traffic figures are written.

import assert from "node:assert/strict";
import test from "node:test";
import { amount, conditionOf, duration, latency, percent, rate, size, split } from "../assets/traffic/format.js";
import { figures } from "./figures.js";

test("numbers have at most three digits, also where rounding reaches the next unit", () => {
  assert.deepEqual([0, 0.25, 1, 19.96, 123.4, 999.4, 999.6, 1234, 2_500_000].map(amount),
    ["0", "0.25", "1", "20", "123", "999", "1k", "1.2k", "2.5M"]);
  assert.deepEqual([0, 512, 1010, 1536, 2 ** 30].map(size), ["0 B", "512 B", "0.99 KiB", "1.5 KiB", "1 GiB"]);
  assert.deepEqual([0.04, 12.34, 999.7, 61_000, null].map(latency), ["0.04 ms", "12.3 ms", "1 s", "61 s", "–"]);
  assert.deepEqual([4.6, 59.7, 135].map(duration), ["5 s", "1 min", "2 min 15 s"]);
});

test("rounding hides neither a rare error nor a rare success", () => {
  assert.deepEqual([0, 1e-6, 0.0123, 0.99999, 1].map(percent), ["0%", "<0.01%", "1.2%", "99.9%", "100%"]);
});

test("a rate has the unit that was observed", () => {
  assert.equal(rate(figures({ Rate: 20, RequestRate: 20 })), "20 req/s");
  assert.equal(rate(figures({ Rate: 3, ConnectionRate: 3 })), "3 conn/s");
  assert.equal(rate(figures({ Rate: 5, RequestRate: 2, Connections: 180 })), "5 calls/s");
  assert.equal(rate(figures({ Rate: 5, RequestRate: 2, Connections: 180, ConnectionsFailed: 180 })), "5 req/s");
  assert.equal(rate(figures({ BytesInRate: 1024, BytesOutRate: 1024 })), "2 KiB/s");
  assert.deepEqual([rate(figures()), rate(null)], ["idle", "–"]);
});

test("traffic is degraded from half a percent of errors, and failing from five", () => {
  assert.deepEqual([0, 0.004, 0.005, 0.049, 0.05].map((ErrorRatio) => conditionOf(figures({ ErrorRatio }))),
    ["ok", "ok", "degraded", "degraded", "failing"]);
});

test("equal shares are written once", () => {
  assert.deepEqual([[1], [0.45, 0.45, 0.1], []].map(split), ["100%", "2 × 45%, 10%", ""]);
});
