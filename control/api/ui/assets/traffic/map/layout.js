// Places callers before what they call, in layers from left to right or from top to bottom. dagre finds the layers and
// their order, also with cycles; the curves between them are drawn here.
//
//   node │ gap │ label │ gap │ node      An edge crosses a layer of nodes straight, and bends only between layers.
//
// The work is done from left to right. For the other direction, x and y are exchanged before and after it.

import { Graph, layout } from "../../vendor/dagre.js";

/** @typedef {{ x: number, y: number }} Point */
/** @typedef {{ width: number, height: number }} Size */
/** @typedef {Point & Size} Box x and y are its centre. */
/** @typedef {{ path: string, label: Point }} Curve */
/** @typedef {"right" | "down"} Direction */
/** @typedef {Size & { direction: Direction, boxes: Map<string, Box>, curves: Map<string, Curve> }} Layout */
/** @typedef {{ id: string, title: string }} Item */
/** @typedef {{ id: string, from: string, to: string }} Link */
/** @typedef {{ node: Box, toward: Point, point: Point }} Port Where an edge meets a node. */

const NODE_HEIGHT = 52;
const [NODE_WIDTH_MIN, NODE_WIDTH_MAX] = [116, 220];
const LABEL = { width: 76, height: 44 };
/** An edge is straight for so long on both sides of its label's centre, and before its arrowhead. */
const STRAIGHT = 8;
/** The other direction must show the map so many times larger to be taken. */
const TURN_GAIN = 1.15;

/**
 * Lays the map out in the direction in which it is larger in the frame.
 * @param {Item[]} nodes
 * @param {Link[]} links
 * @param {Size} frame
 * @param {Direction} preferred
 */
export function layOutToFit(nodes, links, frame, preferred) {
  const scale = (/** @type {Size} */ { width, height }) => Math.min(1, frame.width / width, frame.height / height);
  const first = layOut(nodes, links, preferred);
  if (scale(first) * TURN_GAIN > 1) return first;
  const second = layOut(nodes, links, preferred === "right" ? "down" : "right");
  return scale(second) > scale(first) * TURN_GAIN ? second : first;
}

/**
 * @param {Item[]} nodes
 * @param {Link[]} links
 * @param {Direction} direction
 * @returns {Layout}
 */
export function layOut(nodes, links, direction) {
  /** @type {(point: Point) => Point} */
  const turn = ({ x, y }) => direction === "right" ? { x, y } : { x: y, y: x };
  /** @type {(size: Size) => Size} */
  const turnSize = ({ width, height }) => direction === "right" ? { width, height } : { width: height, height: width };
  const label = turnSize(LABEL);
  const loops = links.filter(({ from, to }) => from === to);
  const between = links.filter(({ from, to }) => from !== to);
  const sizes = new Map(nodes.map(({ id, title }) => [id, turnSize({ width: widthFor(title), height: NODE_HEIGHT })]));

  const graph = new Graph();
  graph.setGraph({ rankdir: "LR", ranksep: 48, nodesep: 26, edgesep: 14, marginx: 16, marginy: 16 });
  for (const [id, { width, height }] of sizes) {
    const room = loops.some(({ from }) => from === id) ? 2 * (label.height + STRAIGHT) : 0;
    graph.setNode(id, { width, height: height + room });
  }
  for (const { from, to } of between) graph.setEdge(from, to, { ...label, labelpos: "c" });
  layout(graph, { useDynamic: false });

  /** @type {(id: string) => Box} */
  const boxOf = (id) => ({ ...graph.node(id), ...sizes.get(id) });
  const routes = between.map(({ id, from, to }) => {
    const { points, ...centre } = graph.edge(from, to);
    const via = points.slice(1, -1);
    const [start, end] = [portOf(boxOf(from), via[0] ?? centre), portOf(boxOf(to), via.at(-1) ?? centre)];
    return { id, via, centre, start, end };
  });
  spread(routes.flatMap(({ start, end }) => [start, end]));
  const halves = halfWidths(nodes.map(({ id }) => boxOf(id)));
  const lines = [
    ...routes.map(({ id, centre, ...route }) => ({ id, centre, points: curveThrough(stopsOf(route, halves)) })),
    ...loops.map(({ id, from }) => ({ id, ...loop(boxOf(from), label.height / 2 + STRAIGHT) })),
  ];
  return {
    ...turnSize(graph.graph()),
    direction,
    boxes: new Map(nodes.map(({ id }) => [id, { ...turn(boxOf(id)), ...turnSize(boxOf(id)) }])),
    curves: new Map(lines.map(({ id, centre, points }) =>
      [id, { path: pathOf(points.map(turn)), label: turn(centre) }])),
  };
}

/** @param {string} title */
const widthFor = (title) => Math.min(NODE_WIDTH_MAX, Math.max(NODE_WIDTH_MIN, 9 * title.length + 52));

/**
 * Half the width of each layer of nodes, by its centre.
 * @param {Box[]} boxes
 */
function halfWidths(boxes) {
  /** @type {Map<number, number>} */
  const halves = new Map();
  for (const { x, width } of boxes) halves.set(x, Math.max(halves.get(x) ?? 0, width / 2));
  return halves;
}

/**
 * @param {Box} node
 * @param {Point} toward
 * @returns {Port}
 */
function portOf(node, toward) {
  return { node, toward, point: { x: node.x + Math.sign(toward.x - node.x) * node.width / 2, y: node.y } };
}

/**
 * Moves the ports of each side of a node apart, in the order in which their edges leave, so that none crosses another.
 * @param {Port[]} ports
 */
function spread(ports) {
  /** @type {Map<string, Port[]>} */
  const sides = new Map();
  for (const port of ports) {
    const side = `${port.point.x} ${port.node.y}`;
    sides.set(side, [...sides.get(side) ?? [], port]);
  }
  for (const side of sides.values()) {
    const distance = side[0].node.height * Math.min(0.25, 0.7 / Math.max(1, side.length - 1));
    side.sort((one, other) => one.toward.y - other.toward.y);
    side.forEach((port, position) => { port.point.y += (position - (side.length - 1) / 2) * distance; });
  }
}

/**
 * The points that an edge passes, each with the distance for which it is straight on both sides.
 * @param {{ start: Port, via: Point[], end: Port }} route
 * @param {Map<number, number>} halves
 */
function stopsOf({ start, via, end }, halves) {
  const slack = (/** @type {Port} */ { node }) => (halves.get(node.x) ?? 0) - node.width / 2;
  return [
    { ...start.point, half: slack(start) },
    ...via.map((point) => ({ ...point, half: halves.get(point.x) ?? STRAIGHT })),
    { ...end.point, half: Math.max(STRAIGHT, slack(end)) },
  ];
}

/**
 * The start and the control points of cubic Bézier curves.
 * @param {(Point & { half: number })[]} stops
 * @returns {Point[]}
 */
function curveThrough(stops) {
  return stops.flatMap((stop, position) => {
    if (position === 0) return [stop];
    const previous = stops[position - 1];
    const direction = Math.sign(stop.x - previous.x);
    const leave = { x: previous.x + direction * previous.half, y: previous.y };
    const arrive = { x: stop.x - direction * stop.half, y: stop.y };
    const middle = (leave.x + arrive.x) / 2;
    const bend = [{ x: middle, y: leave.y }, { x: middle, y: arrive.y }, arrive];
    return [previous, leave, leave, ...bend, arrive, arrive, stop];
  });
}

/**
 * An edge from a node to itself, whose label is `distance` above it.
 * @param {Box} box
 * @param {number} distance
 */
function loop({ x, y, width, height }, distance) {
  const [top, left, right] = [y - height / 2, x - width / 2 + 10, x + width / 2 - 10];
  // A curve gets three quarters of the way to its control points.
  const above = top - distance / 0.75;
  const points = [{ x: right, y: top }, { x: right, y: above }, { x: left, y: above }, { x: left, y: top }];
  return { points, centre: { x, y: top - distance } };
}

/** @param {Point[]} points */
const pathOf = (points) => `M${points.map(({ x, y }, at) => `${at === 1 ? "C" : ""}${x},${y}`).join(" ")}`;
