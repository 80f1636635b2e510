// The panel beside the map: the figures of the selected node or edge, why it fails, and where to go from there.

import { html } from "../../preact.js";
import { at } from "../../api.js";
import { jobPath, placed } from "../../look.js";
import { Prose } from "../../components/prose.js";
import { modeOf, refusalsOf } from "../encryption.js";
import { Encryption, ErrorRatio } from "../figures.js";
import { amount, errorClasses, latency, rate, throughput } from "../format.js";
import { livePath } from "../live/link.js";
import { useClusterRoutes } from "../queries.js";
import { byImportance } from "./graph.js";
import { explanationOf, isService, titleOf } from "./peers.js";
import { PeerLink } from "./table.js";

/** @typedef {import("./graph.js").Edge} Edge */
/** @typedef {import("../types.js").MapNode} MapNode */
/** @typedef {(id?: string) => void} Select */

/** Edges that are listed for each direction. */
const LISTED_MAX = 8;

/**
 * The address of the map of one service.
 * @param {string} service
 * @param {string} namespace
 */
export const focusPath = (service, namespace) => at("/ui/map", { focus: `${service}@${namespace}` });

/**
 * Nothing, if the selection has left the map.
 * @param {{ edges: Edge[], selected?: string, select: Select }} props
 */
export function Details({ edges, selected, select }) {
  const edge = edges.find(({ id }) => id === selected);
  const node = edges.flatMap(({ from, to }) => [from, to]).find(({ ID }) => ID === selected);
  if (!edge && !node) return null;
  return html`
    <aside class="map-details" aria-label="Details of the selection">
      <button type="button" class="close" aria-label="Close details" onClick=${() => select()}>✕</button>
      ${edge ? html`<${OfEdge} edge=${edge} />` : html`<${OfNode} node=${node} edges=${edges} select=${select} />`}
    </aside>`;
}

/** @param {{ edge: Edge }} props */
function OfEdge({ edge }) {
  const { from, to, sources, traffic } = edge;
  return html`
    <h3><${PeerLink} peer=${from} /> → <${PeerLink} peer=${to} /></h3>
    <p class="quiet">Observed by the ${sources.join(" and the ")}. <a href=${livePath(edge)}>Watch live</a></p>
    ${isService(to) && html`<${Instances} service=${to} caller=${from.ID} />`}
    <${Numbers} of=${traffic} />`;
}

/** @param {{ node: MapNode, edges: Edge[], select: Select }} props */
function OfNode({ node, edges, select }) {
  const callers = edges.filter(({ to }) => to.ID === node.ID);
  const callees = edges.filter(({ from }) => from.ID === node.ID);
  return html`
    <h3><${PeerLink} peer=${node} /></h3>
    ${explanationOf(node) && html`<p class="quiet">${explanationOf(node)}</p>`}
    ${isService(node) && html`<${Instances} service=${node} />`}
    ${callers.length > 0 && html`<${Numbers} of=${node.Traffic} />`}
    <${Neighbours} title="Called by" edges=${callers} end="from" select=${select} />
    <${Neighbours} title="Calls" edges=${callees} end="to" select=${select} />
    ${node.Kind === "ingress" && html`<div class="links"><a class="button" href="/ui/routes">Routes</a></div>`}`;
}

/** @param {{ service: MapNode, caller?: string }} props */
function Instances({ service: { Name, Namespace }, caller }) {
  const { data } = useClusterRoutes({ service: Name, namespace: Namespace, targets: false });
  const service = data?.Services.find((one) => one.Name === Name && one.Namespace === Namespace);
  const edge = service?.Callers.find(({ ID }) => ID === caller);
  const [cause, plainCause] = [service?.Cause || edge?.Cause, edge?.PlainCause];
  return html`
    ${cause && html`<p class="map-cause"><${Prose} text=${cause} /></p>`}
    ${service && !service.Cause && html`<p>${service.Active} of ${service.Instances} instances get traffic.</p>`}
    ${service && html`<p>Mode: ${modeOf(service)}.</p>`}
    ${plainCause && html`<p><${Prose} text=${`Not encrypted: ${plainCause}.`} /></p>`}
    <div class="links">
      ${service?.Jobs.map((job) => html`<a class="button" href=${jobPath(job, Namespace)}>Job ${job}</a>`)}
      <a class="button" href="/ui/services/${placed(Name, Namespace)}">Charts</a>
      <a class="button" href=${focusPath(Name, Namespace)}>Focus</a>
    </div>`;
}

/** @param {{ of: import("../types.js").Figures }} props */
function Numbers({ of }) {
  const rows = [
    ["Rate", rate(of)],
    ["Errors", html`<${ErrorRatio} of=${of} />`],
    ...[...errorClasses(of), ...refusalsOf(of)].map(([name, count]) => [name, amount(count)]),
    ...of.P50Ms === null ? [] : [["Latency, p50", latency(of.P50Ms)], ["Latency, p99", latency(of.P99Ms)]],
    ["Encryption", html`<${Encryption} of=${of} />`],
    ["Received", throughput(of.BytesInRate)],
    ["Sent", throughput(of.BytesOutRate)],
  ];
  return html`<dl class="numbers">${rows.map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;
}

/** @param {{ title: string, edges: Edge[], end: "from" | "to", select: Select }} props */
const Neighbours = ({ title, edges, end, select }) => edges.length > 0 && html`
  <h4>${title}</h4>
  <ul class="neighbours">
    ${byImportance(edges).slice(0, LISTED_MAX).map((edge) => html`
      <li key=${edge.id}>
        <button type="button" onClick=${() => select(edge.id)}>
          <span>${titleOf(edge[end])}</span><span>${rate(edge.traffic)}</span><${ErrorRatio} of=${edge.traffic} />
        </button>
      </li>`)}
    ${edges.length > LISTED_MAX && html`<li class="quiet">and ${edges.length - LISTED_MAX} more, in the table</li>`}
  </ul>`;
