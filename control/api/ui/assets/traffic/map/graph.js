// The graph of a reply of `map`, and the part of it that fits into one readable picture.

import { conditionOf } from "../format.js";

/** @typedef {import("../types.js").MapNode} MapNode */
/** @typedef {import("../types.js").Figures} Figures */
/** @typedef {{ id: string, from: MapNode, to: MapNode, sources: string[], traffic: Figures }} Edge */
/** @typedef {{ nodes: MapNode[], edges: Edge[], folded: Map<string, number>, origins: Set<string> }} Picture */

/** More than this is too small to read, and slow to lay out. */
export const LIMITS = { nodes: 30, edges: 50 };

/** An edge in the picture keeps its place until another one has this many times its rate. */
const HYSTERESIS = 3;

const SEVERITY = { ok: 0, degraded: 1, failing: 2 };

/** @param {string} one @param {string} other */
const compare = (one, other) => Number(one > other) - Number(one < other);

/**
 * @param {import("../types.js").ServiceMap} map
 * @returns {Edge[]}
 */
export function edgesOf({ Nodes, Edges }) {
  const nodes = new Map(Nodes.map((node) => [node.ID, node]));
  return Edges.flatMap(({ From, To, Sources, Traffic }) => {
    const [from, to] = [nodes.get(From), nodes.get(To)];
    return from && to ? [{ id: JSON.stringify([From, To]), from, to, sources: Sources, traffic: Traffic }] : [];
  });
}

/**
 * The ids of the failing edges from which no other one leads on. Errors spread to callers, so the cause is most likely
 * at the end of these. If failing edges only lead in circles, it is all of them.
 * @param {Edge[]} edges
 */
export function origins(edges) {
  const failing = edges.filter(({ traffic }) => conditionOf(traffic) === "failing");
  const callers = new Set(failing.filter(({ from, to }) => from !== to).map(({ from }) => from.ID));
  const last = failing.filter(({ to }) => !callers.has(to.ID));
  return new Set((last.length > 0 ? last : failing).map(({ id }) => id));
}

/**
 * The origins of failures first, then other edges with errors, then the busiest.
 * @param {Edge[]} edges
 * @param {Set<string>} favoured
 */
export function byImportance(edges, favoured = new Set()) {
  const first = origins(edges);
  const severity = (/** @type {Edge} */ edge) => SEVERITY[conditionOf(edge.traffic)] + Number(first.has(edge.id));
  /** @param {Edge} edge */
  const weight = (edge) => (edge.traffic.Rate + 0.01) * (severity(edge) > 0 ? edge.traffic.ErrorRatio : 1)
    * (favoured.has(edge.id) ? HYSTERESIS : 1);
  return [...edges].sort((a, b) => severity(b) - severity(a) || weight(b) - weight(a) || compare(a.id, b.id));
}

/**
 * Takes the most important edges that fit the limits, and counts the others at the nodes that they touch. The result is
 * ordered by id, so that the same edges give the same layout whatever their figures are.
 * @param {Edge[]} edges
 * @param {Set<string>} shown the edges of the previous picture
 * @returns {Picture}
 */
export function fold(edges, shown = new Set(), limits = LIMITS) {
  /** @type {Map<string, MapNode>} */
  const nodes = new Map();
  /** @type {[Edge[], Edge[]]} */
  const [kept, left] = [[], []];
  for (const edge of byImportance(edges, shown)) {
    const added = new Set([edge.from, edge.to].filter(({ ID }) => !nodes.has(ID)));
    const fits = kept.length < limits.edges && nodes.size + added.size <= limits.nodes;
    (fits ? kept : left).push(edge);
    if (fits) added.forEach((node) => nodes.set(node.ID, node));
  }
  /** @type {Map<string, number>} */
  const folded = new Map();
  for (const id of left.flatMap(({ from, to }) => [...new Set([from.ID, to.ID])])) {
    if (nodes.has(id)) folded.set(id, (folded.get(id) ?? 0) + 1);
  }
  return {
    nodes: [...nodes.values()].sort((a, b) => compare(a.ID, b.ID)),
    edges: kept.sort((a, b) => compare(a.id, b.id)),
    folded,
    origins: origins(edges),
  };
}

/**
 * The ids of what belongs to a selection: an edge and its ends, or a node, its edges and their ends.
 * @param {Edge[]} edges
 * @param {string | undefined} selected
 */
export function neighbourhood(edges, selected) {
  const touching = edges.filter(({ id, from, to }) => [id, from.ID, to.ID].includes(selected ?? ""));
  return new Set(touching.flatMap(({ id, from, to }) => [id, from.ID, to.ID]));
}
