// How encryption, refusals and intentions by path are put into words.

import assert from "node:assert/strict";
import test from "node:test";
import { requestsOf } from "../assets/pages/access/permissions.js";
import { hasPlain, markOf, refusalsOf } from "../assets/traffic/encryption.js";
import { figures } from "./figures.js";

test("an edge without a carried call has no mark, and one that is plain only for UDP says so", () => {
  assert.equal(markOf(figures()), undefined);
  const mixed = figures({ Encryption: "mixed", Transports: ["mtls", "plain_udp"] });
  assert.deepEqual([markOf(mixed)?.label, hasPlain(mixed)], ["mixed (UDP)", true]);
  assert.equal(markOf(figures({ Encryption: "plain", Transports: ["plain", "plain_udp"] }))?.label, "plain");
  assert.equal(hasPlain(figures({ Encryption: "same_node" })), false);
});

test("only refusals that occurred are listed", () => {
  assert.deepEqual(refusalsOf(figures({ WouldDeny: 3 })), [["Would be denied (audit)", 3]]);
});

test("a permission names its methods, path and headers", () => {
  const Header = [{ Name: "x-debug", Present: true, Invert: true }, { Name: "x-team", Exact: "a" }];
  const permission = { Action: "allow", HTTP: { Methods: ["GET", "HEAD"], PathPrefix: "/api", Header } };
  assert.equal(requestsOf(permission), "GET, HEAD /api… unless x-debug is present if x-team is a");
  assert.equal(requestsOf({ Action: "deny" }), "any path");
});
