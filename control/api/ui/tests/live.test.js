// The filter and the history of the live view.

import assert from "node:assert/strict";
import { test } from "node:test";
import { LineSplitter } from "../assets/components/lines.js";
import { filterOf, filterOfEdge, isFromCaller, tapQuery } from "../assets/traffic/live/filter.js";
import { EVENTS_MAX, emptyHistory, withLines } from "../assets/traffic/live/history.js";

/** @import { Peer } from "../assets/traffic/types.js" */

/** @type {(Kind: Peer["Kind"], Name?: string, Namespace?: string) => Peer} */
const peer = (Kind, Name = "", Namespace = "default") => ({ ID: "", Kind, Name, Namespace });

/** @type {(TimeMs: number, Caller?: string) => import("../assets/traffic/live/types.js").TapFlow} */
const flow = (TimeMs, Caller = "") => ({
  Type: "flow", TimeMs, Caller, Node: "n1", Protocol: "tcp", Client: "", Destination: "", Service: "db",
  Instance: null, Reason: "",
});

test("edges of the ingress show requests, and others the flows of their caller", () => {
  const db = peer("service", "db", "team");
  assert.deepEqual(filterOfEdge({ from: peer("ingress"), to: db }), filterOf({ only: "requests", service: "db@team" }));
  assert.deepEqual(filterOfEdge({ from: peer("outside"), to: peer("ingress") }), filterOf({ only: "requests" }));
  const shownCallers = (/** @type {Peer} */ from) => ["web", "web@team", ""]
    .filter((name) => isFromCaller(flow(0, name), filterOfEdge({ from, to: db }).caller, "*"));
  assert.deepEqual([peer("service", "web"), peer("job", "web")].map(shownCallers), [["web"], [""]]);
});

test("a query has no fields that the tap refuses together", () => {
  const flows = filterOf({ only: "flows", path: "/a", service: "db", caller: "web" });
  assert.deepEqual(tapQuery(flows, "team"), { only: "flows", service: "db@team", namespace: "team", rate: 1000 });
  const failed = filterOf({ failed: "true", status: "404", service: "db@default" });
  assert.deepEqual(tapQuery(failed, "*"), { failed: "true", service: "db", namespace: "*", rate: 100 });
});

test("the history keeps the last events, newest first, and counts the others", () => {
  let history = emptyHistory();
  for (let time = 0; time < 3000; time += 3) {
    const lines = [flow(time + 1), flow(time), flow(time + 2, "other")];
    history = withLines(history, [...lines, { Type: "skipped", Count: 7 }], ({ Caller }) => !Caller);
  }
  const { events, received, hidden, skipped } = history;
  assert.deepEqual([events.length, received, hidden, skipped], [EVENTS_MAX, 2000, 1000, 7000]);
  assert.deepEqual(events.slice(0, 3).map(({ TimeMs }) => TimeMs), [2998, 2997, 2995]);
});

test("a new stream ends the notices of the one before", () => {
  const notices = (/** @type {string[]} */ ...nodes) => [...withLines(
    emptyHistory(), nodes.map((Node, at) => ({ Type: "notice", Node, Message: `${at}` })), () => true,
  ).notices];
  assert.deepEqual(notices("", "n1", "n1"), [["", "0"], ["n1", "2"]]);
  assert.deepEqual(notices("", "n1", ""), [["", "2"]]);
});

test("lines are joined across pieces, and an endless one is cut", () => {
  const splitter = new LineSplitter(5);
  const pieces = ["a\nb", "c\n", ...Array(100).fill("xxxx"), "\nend"];
  assert.deepEqual([...pieces.flatMap((piece) => splitter.push(piece)), ...splitter.finish()], [
    "a", "bc", "xxxxx…", "end",
  ]);
});
