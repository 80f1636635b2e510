// What the service map shows, and where.

import assert from "node:assert/strict";
import test from "node:test";
import { LIMITS, edgesOf, fold, neighbourhood, origins } from "../assets/traffic/map/graph.js";
import { layOut, layOutToFit } from "../assets/traffic/map/layout.js";
import { fit, pan, readable, reveal, zoom } from "../assets/traffic/map/viewport.js";
import { mapOf } from "./figures.js";

/** @typedef {Parameters<typeof mapOf>[0]} Calls */
/** @import { Box, Direction } from "../assets/traffic/map/layout.js" */

/** @param {import("../assets/traffic/map/graph.js").Picture} picture */
const callsOf = ({ edges }) => edges.map(({ from, to }) => `${from.ID}>${to.ID}`);

/** @param {Calls} calls */
function graphOf(calls) {
  const { nodes, edges } = fold(edgesOf(mapOf(calls)));
  const links = edges.map(({ from, to }) => ({ id: `${from.ID}>${to.ID}`, from: from.ID, to: to.ID }));
  return /** @type {const} */ ([nodes.map(({ ID }) => ({ id: ID, title: ID })), links]);
}

/** @param {Calls} calls @param {Direction} direction */
const layoutOf = (calls, direction = "right") => layOut(...graphOf(calls), direction);

/**
 * Calls between random services, with cycles.
 * @param {number} services
 * @param {number} count
 * @returns {Calls}
 */
function randomCalls(services, count, seed = 1) {
  const below = (/** @type {number} */ limit) => (seed = seed * 48271 % 2147483647) % limit;
  const pairs = new Set(Array.from({ length: count }, () => `s${below(services)} s${below(services)}`));
  return [...pairs].map((pair) => [pair.split(" ")[0], pair.split(" ")[1], 1 + below(1000)]);
}

/** @param {Box} one @param {Box} other */
const overlap = (one, other) => Math.abs(one.x - other.x) < (one.width + other.width) / 2
  && Math.abs(one.y - other.y) < (one.height + other.height) / 2;

test("callers are to the left of what they call, with the label between them", () => {
  const { boxes, curves } = layoutOf([["orders", "payments"], ["web", "orders"]]);
  const xs = [boxes.get("web"), curves.get("web>orders")?.label, boxes.get("orders"), boxes.get("payments")]
    .map((point) => point?.x ?? NaN);
  assert.ok(xs.every((x, position) => position === 0 || x > xs[position - 1]), String(xs));
});

test("the layout depends neither on figures, nor on the reply's order, nor on earlier layouts", () => {
  const calls = randomCalls(12, 20);
  const first = layoutOf(calls);
  layoutOf(randomCalls(12, 20, 7));
  assert.deepEqual(layoutOf(calls.toReversed().map(([from, to], rate) => [from, to, rate, rate % 2])), first);
});

test("with cycles and loops, nothing overlaps or leaves the picture, and edges end on their nodes", () => {
  for (const seed of [1, 2, 3, 4, 5, 6]) {
    const isDown = seed % 2 === 0;
    const { boxes, curves, width, height } =
      layoutOf([...randomCalls(14, 24, seed), ["x", "x"], ["x", "s1"]], isDown ? "down" : "right");
    const labels = [...curves.values()].map(({ label }) => ({ ...label, width: 70, height: 18 }));
    const all = [...boxes.values(), ...labels];
    assert.ok(all.every(({ x, y }) => x > 0 && x < width && y > 0 && y < height), `seed ${seed}`);
    assert.ok(all.every((one, at) => all.slice(at + 1).every((other) => !overlap(one, other))), `seed ${seed}`);
    for (const [id, { path }] of curves) {
      const [from, to] = id.split(">").map((name) => /** @type {Box} */ (boxes.get(name)));
      const numbers = path.split(/[^\d.]+/).filter(Boolean).map(Number);
      assert.doesNotMatch(path, /NaN|undefined/);
      if (from === to) continue;
      /** @type {(box: Box, point: number[]) => number} */
      const gap = (box, [x, y]) => isDown ? Math.abs(y - box.y) - box.height / 2 : Math.abs(x - box.x) - box.width / 2;
      assert.deepEqual([gap(from, numbers), gap(to, numbers.slice(-2))], [0, 0], `${id} with seed ${seed}`);
    }
  }
});

test("the map turns only if that shows it clearly larger", () => {
  const chain = graphOf([["a", "b"], ["b", "c"], ["c", "d"]]);
  /** @type {(width: number, preferred: Direction) => Direction} */
  const direction = (width, preferred) => layOutToFit(...chain, { width, height: 600 }, preferred).direction;
  assert.deepEqual([direction(1200, "right"), direction(1200, "down"), direction(390, "right")],
    ["right", "down", "down"]);
});

test("of hundreds of services, the picture has the failing edge however quiet it is", () => {
  const picture = fold(edgesOf(mapOf([...randomCalls(500, 2000), ["cron", "mail", 0.01, 1]])));
  assert.ok(picture.nodes.length <= LIMITS.nodes && picture.edges.length <= LIMITS.edges);
  assert.ok(callsOf(picture).includes("cron>mail"));
});

test("a failure that spreads to callers is traced to the last failing edge", () => {
  /** @param {Calls} calls */
  const of = (calls) => [...origins(edgesOf(mapOf(calls)))].map((id) => JSON.parse(id).join(">"));
  assert.deepEqual(of([["web", "api", 9, 1], ["api", "db", 9, 1], ["api", "cache"], ["db", "disk"]]), ["api>db"]);
  assert.deepEqual(of([["a", "b", 9, 1], ["b", "a", 9, 1]]), ["a>b", "b>a"]);
});

test("a node counts its edges that are folded", () => {
  const edges = edgesOf(mapOf([["a", "db", 9], ["b", "db", 8], ["c", "db", 2], ["db", "d", 1], ["e", "f", 1]]));
  const picture = fold(edges, new Set(), { nodes: 3, edges: 9 });
  assert.deepEqual(callsOf(picture), ["a>db", "b>db"]);
  assert.deepEqual(picture.folded, new Map([["db", 2]]));
});

test("edges with similar rates do not take each other's place", () => {
  const limits = { nodes: 2, edges: 1 };
  const shown = new Set(edgesOf(mapOf([["a", "b"]])).map(({ id }) => id));
  /** @param {number} rate */
  const against = (rate) => callsOf(fold(edgesOf(mapOf([["a", "b", 10], ["c", "d", rate]])), shown, limits));
  assert.deepEqual([against(12), against(50)], [["a>b"], ["c>d"]]);
});

test("selecting a node highlights its direct neighbours only", () => {
  const edges = edgesOf(mapOf([["a", "b"], ["b", "c"], ["c", "d"]]));
  assert.deepEqual(neighbourhood(edges, "b"), new Set([edges[0].id, edges[1].id, "a", "b", "c"]));
  assert.equal(neighbourhood(edges, undefined).size, 0);
});

test("the view fits the map, zooms around the pointer, and pans to what has the focus", () => {
  const frame = { width: 1000, height: 600 };
  const view = fit({ width: 2000, height: 400 }, frame);
  assert.deepEqual(view, { scale: 0.5, x: 0, y: 200 });
  assert.deepEqual(zoom(view, 2, { x: 500, y: 300 }), { scale: 1, x: -500, y: 100 });
  assert.deepEqual(reveal(view, { x: 1000, y: 200 }, frame), view);
  assert.equal(reveal(pan(view, { x: 5000, y: 0 }), { x: 0, y: 200 }, frame).x, 500);
});

test("a large map opens at a readable size, around its most important edge", () => {
  const { scale, x, y } = readable({ width: 1000, height: 5000 }, { width: 1000, height: 600 }, { x: 0, y: 3000 });
  assert.ok(scale > 0.6);
  assert.deepEqual([x + 500 * scale, y + 3000 * scale], [500, 300]);
});
