// Certificates and their expiry.

import assert from "node:assert/strict";
import { test } from "node:test";
import { INGRESS_WARNING_MS, expiryOf, mergeCertificates } from "../assets/pages/cluster/expiry.js";

test("an expiry is marked a week ahead, and never rounded up", () => {
  const after = (/** @type {number} */ hours) => Object.values(expiryOf(hours * 3600e3, INGRESS_WARNING_MS)).join(": ");
  assert.deepEqual([87_599, 7 * 24, 7 * 24 - 1, 47.9, 1.5, 0, -72].map(after), [
    "in 9 years: good", "in 7 days: good", "in 6 days: warn", "in 47 hours: warn", "in 90 min: warn",
    "expired 0 min ago: bad", "expired 3 days ago: bad",
  ]);
});

test("nodes share an entry unless one has missed a renewal, and problems come first", () => {
  /** @type {(name: string, expires_at: number, ...problems: string[]) => any} */
  const certificate = (name, expires_at, ...problems) =>
    ({ source: "acme", namespace: "", name, hosts: [name], expires_at, problems });
  const merged = mergeCertificates([
    { node: { ID: "1", Name: "n1" }, certificates: [certificate("a", 20), certificate("b", 90, "renewal failed")] },
    { node: { ID: "2", Name: "n2" }, certificates: [certificate("a", 20)] },
    { node: { ID: "3", Name: "n3" }, certificates: [certificate("a", 10)] },
  ]);
  const rows = merged.map(({ name, nodes }) => `${name}: ${nodes.map(({ Name }) => Name)}`);
  assert.deepEqual(rows, ["b: n1", "a: n3", "a: n1,n2"]);
});
