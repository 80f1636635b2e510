// Which part of the map is in its frame. A point of the map is shown at `point * scale + offset`.

/** @import { Point, Size } from "./layout.js" */
/** @typedef {Point & { scale: number }} View */

const [SCALE_MIN, SCALE_MAX] = [0.15, 2.5];
/** A small map is not enlarged further than this to fill its frame. */
const FIT_MAX = 1.15;
/** Below this, names are hard to read. */
const READABLE = 0.62;
/** The distance from the frame's border at which something counts as visible. */
const EDGE = 24;

/** @param {number} value @param {number} min @param {number} max */
const clamp = (value, min, max) => Math.min(max, Math.max(min, value));

/**
 * The whole map, centred.
 * @param {Size} map
 * @param {Size} frame
 * @returns {View}
 */
export function fit(map, frame) {
  const scale = clamp(Math.min(frame.width / map.width, frame.height / map.height), SCALE_MIN, FIT_MAX);
  return { scale, x: (frame.width - map.width * scale) / 2, y: (frame.height - map.height * scale) / 2 };
}

/**
 * The whole map if it is readable so, or else the part around a point.
 * @param {Size} map
 * @param {Size} frame
 * @param {Point} point
 * @returns {View}
 */
export function readable(map, frame, point) {
  const scale = Math.max(fit(map, frame).scale, READABLE);
  /** @type {(length: number, room: number, centre: number) => number} */
  const offset = (length, room, centre) => {
    const spare = room - length * scale;
    return spare >= 0 ? spare / 2 : clamp(room / 2 - centre * scale, spare, 0);
  };
  return { scale, x: offset(map.width, frame.width, point.x), y: offset(map.height, frame.height, point.y) };
}

/**
 * @param {View} view
 * @param {Point} by
 */
export const pan = (view, by) => ({ ...view, x: view.x + by.x, y: view.y + by.y });

/**
 * Zooms, and keeps in place what is at `centre` of the frame.
 * @param {View} view
 * @param {number} factor
 * @param {Point} centre
 * @returns {View}
 */
export function zoom(view, factor, centre) {
  const scale = clamp(view.scale * factor, SCALE_MIN, SCALE_MAX);
  const change = scale / view.scale;
  return { scale, x: centre.x - (centre.x - view.x) * change, y: centre.y - (centre.y - view.y) * change };
}

/**
 * Pans a point of the map to the middle, if it is out of sight. Otherwise it returns the same view.
 * @param {View} view
 * @param {Point} point
 * @param {Size} frame
 */
export function reveal(view, point, frame) {
  const [x, y] = [point.x * view.scale + view.x, point.y * view.scale + view.y];
  /** @type {(at: number, room: number) => number} */
  const shift = (at, room) => at > EDGE && at < room - EDGE ? 0 : room / 2 - at;
  const by = { x: shift(x, frame.width), y: shift(y, frame.height) };
  return by.x === 0 && by.y === 0 ? view : pan(view, by);
}
