// The live service map as a part of a page: as a picture with details, or as a table.

import { html, useEffect, useMemo, useRef } from "../../preact.js";
import { counted, useKept } from "../../look.js";
import { lazy } from "../../components/lazy.js";
import { Section, Segmented } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";
import { hasPlain } from "../encryption.js";
import { SIGNS } from "../figures.js";
import { conditionOf, percent } from "../format.js";
import { useMap } from "../queries.js";
import { Details } from "./details.js";
import { byImportance, edgesOf, fold } from "./graph.js";
import { titleOf } from "./peers.js";
import { EdgeTable } from "./table.js";

/** @typedef {import("../types.js").ServiceMap} ServiceMap */
/** @typedef {import("./graph.js").Edge} Edge */

const Canvas = lazy(async () => (await import("./canvas.js")).Canvas);
const EdgeTraffic = lazy(async () => (await import("../live/edge.js")).EdgeTraffic);

const VIEWS = [["map", "Map"], ["table", "Table"]];

/** Origins of failures that are named above the map. */
const NAMED_MAX = 3;

const isNarrow = () => matchMedia("(max-width: 56rem)").matches;

/**
 * About the size of the map's frame, as traffic.css makes it. It is needed before there is a frame to measure. A map
 * with a page of its own leaves room for the details, so that it need not turn when they open.
 * @param {boolean} isPage
 */
function roomFor(isPage) {
  const width = document.querySelector("main")?.clientWidth ?? innerWidth;
  if (isNarrow()) return { width, height: innerHeight * 0.7 };
  return isPage ? { width: width - 340, height: innerHeight - 230 } : { width: width - 60, height: 416 };
}

/** The choice between picture and table. Narrow screens begin with the table. */
export function useMapView() {
  const [view, choose] = useKept("map", isNarrow() ? "table" : "map");
  return { view, choice: html`<${Segmented} label="View" value=${view} choices=${VIEWS} set=${choose} />` };
}

/**
 * The map among other sections. `link` leads to the same map on a page of its own.
 * @param {{ title: string, query: import("../../api.js").Query, link: string }} props
 */
export function MapSection({ title, query, link }) {
  const { view, choice } = useMapView();
  return html`
    <${Section} title=${title} hint="last minute" actions=${html`${choice}<a class="button" href=${link}>Open</a>`}>
      <${LiveMap} query=${query} view=${view} />
    <//>`;
}

/**
 * `wanted` keeps the edges of the nodes whose name contains it, and `onlyPlain` those with unencrypted calls.
 * @param {{ query: import("../../api.js").Query, view: string, wanted?: string, onlyPlain?: boolean,
 *   isPage?: boolean }} props
 */
export function LiveMap({ query, view, wanted = "", onlyPlain = false, isPage = false }) {
  return html`
    <${Loaded} state=${useMap(query)} what="traffic">
      ${(/** @type {ServiceMap} */ map) => map.Edges.length > 0
        ? html`
          <${Graph} map=${map} view=${view} wanted=${wanted.trim().toLowerCase()} onlyPlain=${onlyPlain}
            isPage=${isPage} />`
        : html`
          <${Empty} icon="map" title="No traffic observed">
            Services appear within seconds of a request through the ingress or the mesh, or a connection to a name such
            as <code>web.cluster</code>.
          <//>`}
    <//>`;
}

/** @param {{ map: ServiceMap, view: string, wanted: string, onlyPlain: boolean, isPage: boolean }} props */
function Graph({ map, view, wanted, onlyPlain, isPage }) {
  const [selected, select] = useKept("selected", /** @type {string | undefined} */ (undefined));
  const shown = useRef(/** @type {Set<string>} */ (new Set()));
  const { all, edges, picture } = useMemo(() => {
    const all = edgesOf(map);
    const edges = all.filter(({ from, to }) => [from, to].some((end) => titleOf(end).toLowerCase().includes(wanted)))
      .filter(({ traffic }) => !onlyPlain || hasPlain(traffic));
    const picture = fold(edges, shown.current);
    shown.current = new Set(picture.edges.map(({ id }) => id));
    return { all, edges, picture };
  }, [map, wanted, onlyPlain]);
  useEffect(() => {
    // On a narrow screen the details are below the picture, and so out of sight.
    if (isNarrow()) document.querySelector(".map-details")?.scrollIntoView({ block: "nearest" });
  }, [selected]);
  const total = edges.length + map.Omitted;
  /** @param {number} count @param {string} advice */
  const note = (count, advice) => count < total && html`
    <p class="quiet map-note">Showing ${count} of ${total} edges, failing and busy ones first. ${advice}</p>`;
  if (edges.length === 0 && onlyPlain && !wanted) {
    return html`<${Empty} icon="lock" title="No plain traffic">Every call between nodes used mTLS.<//>`;
  }
  if (edges.length === 0) return html`<${Empty} icon="map" title="No match">Nothing on the map has this name.<//>`;
  if (view === "table") {
    return html`<${EdgeTable} edges=${edges} />${note(edges.length, "Choose a namespace or a service to see others.")}`;
  }
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => event.key === "Escape" && select(undefined);
  const followed = isPage && all.find(({ id }) => id === selected);
  return html`
    <div class="map ${isPage ? "page" : ""} ${followed ? "above-live" : ""}" onKeyDown=${onKeyDown}>
      <div class="map-main">
        <${Failures} edges=${edges} origins=${picture.origins} select=${select} />
        <${Canvas} picture=${picture} room=${roomFor(isPage)} selected=${selected} select=${select} />
      </div>
      <${Details} edges=${all} selected=${selected} select=${select} />
    </div>
    ${note(picture.edges.length, "Select a service and choose Focus to see its own, or switch to the table.")}
    ${followed && html`<${EdgeTraffic} key=${followed.id} edge=${followed} />`}`;
}

/** @param {{ edges: Edge[], origins: Set<string>, select: (id: string) => void }} props */
function Failures({ edges, origins, select }) {
  const failing = byImportance(edges.filter(({ traffic }) => conditionOf(traffic) === "failing"));
  // In the order of their ids, so that they stay in place under the pointer.
  const named = failing.filter(({ id }) => origins.has(id)).slice(0, NAMED_MAX)
    .sort((one, other) => one.id.localeCompare(other.id));
  return html`
    <div class="map-status ${failing.length > 0 ? "failing" : ""}">
      <b role="status">
        ${failing.length > 0 ? `${SIGNS.failing} ${counted(failing.length, "failing edge")}` : "✓ No failing edges"}
      </b>
      ${named.length < failing.length && html`<span>Start with</span>`}
      ${named.map(({ id, from, to, traffic }) => html`
        <button type="button" key=${id} onClick=${() => select(id)}>
          ${titleOf(from)} → ${titleOf(to)} <b>${percent(traffic.ErrorRatio)}</b>
        </button>`)}
    </div>`;
}
