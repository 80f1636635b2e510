// Pans and zooms the map by mouse, touch and keyboard. Until somebody does, the view follows the layout.

import { useLayoutEffect, useRef, useState } from "../../preact.js";
import { fit, pan, readable, reveal, zoom } from "./viewport.js";

/** @typedef {import("./viewport.js").View} View */
/** @typedef {import("./layout.js").Point} Point */

const ZOOM_STEP = 1.3;
const PAN_STEP = 60;
/** A pointer that moves less than so many pixels clicks. */
const DRAG_MIN = 4;

/** @type {Record<string, Point | undefined>} */
const ARROWS = {
  ArrowLeft: { x: PAN_STEP, y: 0 }, ArrowRight: { x: -PAN_STEP, y: 0 },
  ArrowUp: { x: 0, y: PAN_STEP }, ArrowDown: { x: 0, y: -PAN_STEP },
};

/** @param {Point} one @param {Point} other */
const distance = (one, other) => Math.hypot(one.x - other.x, one.y - other.y);

/**
 * @param {import("./layout.js").Size} map
 * @param {Point} start what is shown first of a map that is too large
 */
export function useViewport(map, start) {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const [frame, setFrame] = useState({ width: 0, height: 0 });
  const [moved, setMoved] = useState(/** @type {View | null} */ (null));
  const [isWhole, setWhole] = useState(false);
  const pointers = useRef(/** @type {Map<number, Point>} */ (new Map()));
  useLayoutEffect(() => {
    const place = /** @type {HTMLElement} */ (element.current);
    const measure = () => setFrame({ width: place.clientWidth, height: place.clientHeight });
    const resized = new ResizeObserver(measure);
    measure();
    resized.observe(place);
    return () => resized.disconnect();
  }, []);

  const fitted = isWhole ? fit(map, frame) : readable(map, frame, start);
  /** @param {(view: View) => View} change */
  const move = (change) => setMoved((view) => change(view ?? fitted));
  /** @param {number} factor */
  const zoomBy = (factor, centre = { x: frame.width / 2, y: frame.height / 2 }) =>
    move((view) => zoom(view, factor, centre));
  /** @param {MouseEvent} event */
  const pointOf = ({ clientX, clientY }) => {
    const { left, top } = /** @type {HTMLElement} */ (element.current).getBoundingClientRect();
    return { x: clientX - left, y: clientY - top };
  };
  const controls = {
    zoomIn: () => zoomBy(ZOOM_STEP),
    zoomOut: () => zoomBy(1 / ZOOM_STEP),
    reset: () => {
      setWhole(true);
      setMoved(null);
    },
    /** @param {Point} point */
    reveal: (point) => setMoved((view) => {
      const revealed = reveal(view ?? fitted, point, frame);
      return revealed === fitted ? null : revealed;
    }),
  };

  /** @param {PointerEvent} event */
  const onPointerMove = (event) => {
    const [before, now] = [pointers.current.get(event.pointerId), pointOf(event)];
    const place = /** @type {HTMLElement} */ (element.current);
    if (!before || !event.buttons) return;
    if (!place.hasPointerCapture(event.pointerId) && distance(before, now) < DRAG_MIN) return;
    place.setPointerCapture(event.pointerId);
    pointers.current.set(event.pointerId, now);
    const other = [...pointers.current].find(([id]) => id !== event.pointerId)?.[1];
    if (other) zoomBy(distance(now, other) / (distance(before, other) || 1), other);
    else move((view) => pan(view, { x: now.x - before.x, y: now.y - before.y }));
  };
  /** @param {PointerEvent} event */
  const release = (event) => pointers.current.delete(event.pointerId);
  /**
   * The wheel alone scrolls the page. Browsers report a pinch on a touchpad as the wheel with Ctrl.
   * @param {WheelEvent} event
   */
  const onWheel = (event) => {
    if (!event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    zoomBy(Math.exp(-Math.max(-30, Math.min(30, event.deltaY)) / 100), pointOf(event));
  };
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    const step = ARROWS[event.key];
    /** @type {Record<string, (() => void) | undefined>} */
    const keys = { "+": controls.zoomIn, "=": controls.zoomIn, "-": controls.zoomOut, "0": controls.reset };
    const action = step ? () => move((view) => pan(view, step)) : keys[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    action();
  };
  const handlers = {
    ref: element,
    onPointerDown: (/** @type {PointerEvent} */ event) => pointers.current.set(event.pointerId, pointOf(event)),
    onPointerUp: release, onPointerCancel: release, onPointerLeave: release, onPointerMove, onWheel, onKeyDown,
  };
  return { view: moved ?? fitted, frame, controls, handlers };
}
