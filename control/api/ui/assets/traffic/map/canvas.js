// Draws the map: curves in SVG, and above them a button for each node and each edge.

import { html, useEffect, useMemo, useRef } from "../../preact.js";
import { Icon } from "../../components/icons.js";
import { markOf } from "../encryption.js";
import { SIGNS } from "../figures.js";
import { conditionOf, percent, rate } from "../format.js";
import { useViewport } from "./gestures.js";
import { byImportance, neighbourhood } from "./graph.js";
import { layOutToFit } from "./layout.js";
import { isNamed, titleOf } from "./peers.js";

/** @import { Edge, Picture } from "./graph.js" */
/** @import { Point, Size } from "./layout.js" */
/** @typedef {import("../types.js").Figures} Figures */

const ICONS = {
  service: "job", job: "allocation", ingress: "route", node: "node", outside: "service", other: "info", hidden: "lock",
  region: "node",
};

/** @type {Record<string, string | undefined>} What a node that receives nothing says instead of a rate. */
const ROLES = { job: "job", outside: "clients", region: "region" };

/** The least height of the frame, in pixels. The style sheet has the most. */
const HEIGHT_MIN = 200;

/**
 * Lays the map out again only when its edges change, and then prefers the direction that it has.
 * @param {Picture} picture
 * @param {Size} room
 */
function useLayout({ nodes, edges }, room) {
  const direction = useRef(/** @type {import("./layout.js").Direction} */ ("right"));
  return useMemo(() => {
    const items = nodes.map((node) => ({ id: node.ID, title: titleOf(node) }));
    const links = edges.map(({ id, from, to }) => ({ id, from: from.ID, to: to.ID }));
    const layout = layOutToFit(items, links, room, direction.current);
    direction.current = layout.direction;
    return { layout, start: layout.curves.get(byImportance(edges)[0].id)?.label ?? { x: 0, y: 0 } };
  }, [edges.map(({ id }) => id).join()]);
}

/**
 * `room` is about the size that the frame will have.
 * @param {{ picture: Picture, room: Size, selected?: string, select: (id?: string) => void }} props
 */
export function Canvas({ picture, room, selected = "", select }) {
  const { nodes, edges, folded, origins } = picture;
  const { layout, start } = useLayout(picture, room);
  const { view, frame, controls, handlers } = useViewport(layout, start);
  useEffect(() => {
    const place = layout.boxes.get(selected) ?? layout.curves.get(selected)?.label;
    if (place && frame.width > 0) controls.reveal(place);
  }, [selected, frame.width]);
  const near = neighbourhood(edges, selected);
  const suspects = new Set(edges.flatMap(({ id, to }) => origins.has(id) ? [id, to.ID] : []));
  /** @param {string} id @param {Figures} traffic */
  const classesOf = (id, traffic) =>
    [conditionOf(traffic), suspects.has(id) && "origin", near.size > 0 && !near.has(id) && "faded"]
      .filter(Boolean).join(" ");
  /** @param {string} id @param {Point} at */
  const button = (id, at) => ({
    key: id, type: "button", "aria-pressed": id === selected,
    onClick: () => select(id === selected ? undefined : id),
    // Only for the keyboard: a button that moved under the pointer would miss its click.
    onKeyUp: () => controls.reveal(at),
  });

  const nodeItems = nodes.flatMap((node) => {
    const box = layout.boxes.get(node.ID);
    if (!box) return [];
    const style = { left: `${box.x}px`, top: `${box.y}px`, width: `${box.width}px`, height: `${box.height}px` };
    return [{ at: box, element: html`
      <button ...${button(node.ID, box)} style=${style} title=${titleOf(node)} data-node=${node.ID}
        class="map-node ${isNamed(node) ? "" : "source"} ${classesOf(node.ID, node.Traffic)}">
        <${NodeLabel} node=${node} folded=${folded.get(node.ID)} />
      </button>` }];
  });
  const drawn = edges.flatMap((edge) => {
    const curve = layout.curves.get(edge.id);
    return curve ? [{ ...edge, ...curve }] : [];
  });
  const edgeItems = drawn.map((edge) => ({ at: edge.label, element: html`
    <button ...${button(edge.id, edge.label)} style=${{ left: `${edge.label.x}px`, top: `${edge.label.y}px` }}
      class="map-label ${classesOf(edge.id, edge.traffic)}" aria-label=${describe(edge)}
      data-from=${edge.from.ID} data-to=${edge.to.ID}>
      <${EdgeLabel} traffic=${edge.traffic} />
    </button>` }));
  // The tab key follows the calls, layer by layer.
  const [along, across] = /** @type {(keyof Point)[]} */ (layout.direction === "right" ? ["x", "y"] : ["y", "x"]);
  const items = [...nodeItems, ...edgeItems].sort((a, b) => a.at[along] - b.at[along] || a.at[across] - b.at[across]);

  return html`
    <div class="map-frame" ...${handlers} style=${{ height: `${Math.max(HEIGHT_MIN, layout.height + 60)}px` }}
      tabindex="0" role="group" aria-label="Service map. Arrow keys pan, plus and minus zoom, 0 fits.">
      <div class="map-world" style=${{ transform: `translate(${view.x}px, ${view.y}px) scale(${view.scale})` }}>
        <svg width=${layout.width} height=${layout.height} aria-hidden="true">
          <defs>${Object.keys(SIGNS).map(arrowhead)}</defs>
          ${drawn.map(({ id, path, traffic }) => html`
            <path key=${id} class="map-edge ${classesOf(id, traffic)}" d=${path}
              stroke-width=${thickness(traffic)} marker-end="url(#arrow-${conditionOf(traffic)})" />`)}
          ${drawn.map(({ id, path }) => html`
            <path key="target ${id}" class="map-edge-target" d=${path} onClick=${() => select(id)} />`)}
        </svg>
        ${items.map(({ element }) => element)}
      </div>
      <div class="map-controls">
        <button type="button" aria-label="Zoom in" onClick=${controls.zoomIn}>+</button>
        <button type="button" aria-label="Zoom out" onClick=${controls.zoomOut}>−</button>
        <button type="button" onClick=${controls.reset}>Fit</button>
      </div>
    </div>`;
}

/** @param {{ node: import("../types.js").MapNode, folded?: number }} props */
function NodeLabel({ node, folded }) {
  const condition = conditionOf(node.Traffic);
  const { Rate, BytesInRate } = node.Traffic;
  return html`
    <span class="name"><${Icon} name=${ICONS[node.Kind]} /><b>${titleOf(node)}</b></span>
    <small>${Rate + BytesInRate > 0 ? rate(node.Traffic) : ROLES[node.Kind] ?? "caller"}</small>
    ${SIGNS[condition] && html`<span class="sign" role="img" aria-label=${condition}>${SIGNS[condition]}</span>`}
    ${folded && html`<span class="folded" title="${folded} more edges are not drawn">+${folded}</span>`}`;
}

/** @param {{ traffic: Figures }} props */
function EdgeLabel({ traffic }) {
  const sign = SIGNS[conditionOf(traffic)];
  const mark = markOf(traffic);
  return html`
    ${sign && html`<b>${sign} ${percent(traffic.ErrorRatio)}</b>`}
    <span>${rate(traffic)}</span>
    ${mark && html`<span class="mark ${mark.tone}">${mark.label}</span>`}`;
}

/** @param {Edge} edge */
function describe({ from, to, traffic }) {
  const condition = conditionOf(traffic);
  const errors = condition === "ok" ? "" : `, ${condition}: ${percent(traffic.ErrorRatio)} errors`;
  const mark = markOf(traffic);
  return `${titleOf(from)} calls ${titleOf(to)}: ${rate(traffic)}${errors}${mark ? `, ${mark.label}` : ""}`;
}

/**
 * Each tenfold rate adds the same width.
 * @param {Figures} traffic
 */
function thickness(traffic) {
  const width = Math.min(4, 1.2 + 0.6 * Math.log10(1 + traffic.Rate));
  return conditionOf(traffic) === "failing" ? Math.max(2.5, width) : width;
}

/** @param {string} condition */
const arrowhead = (condition) => html`
  <marker id="arrow-${condition}" class=${condition} viewBox="0 0 10 10" refX="9" refY="5" markerWidth="10"
    markerHeight="10" markerUnits="userSpaceOnUse" orient="auto">
    <path d="M0,0.5 L10,5 L0,9.5 z" />
  </marker>`;
