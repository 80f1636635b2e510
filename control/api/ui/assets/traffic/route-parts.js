// What the pages of routes and services share: the table of routes, and the warnings about them.

import { html } from "../preact.js";
import { at } from "../api.js";
import { NodeLink, ServiceLink, counted } from "../look.js";
import { Badge, Notice } from "../components/page.js";
import { Prose } from "../components/prose.js";
import { Table } from "../components/table.js";
import { encryptionColumn, figureColumns } from "./figures.js";
import { duration, split } from "./format.js";
import { titleOf } from "./map/peers.js";

/** @import { ClusterRoutes, Route, RoutedService, Target } from "./types.js" */

export const KINDS = { http: "HTTP", passthrough: "Passthrough", port: "Port", vip: "Virtual address" };

/** Lagging nodes and problems that are listed. */
const LISTED_MAX = 10;

/**
 * The name is in the query, where browsers leave its slashes and dots alone.
 * @param {Route} route
 */
const routePath = ({ Kind, Name, Namespace }) => at(`/ui/routes/${Kind}`, { name: Name, in: Namespace });

/** @param {{ route: Route }} props */
export const RouteServices = ({ route }) => route.Services.map((name, position) => html`
  ${position > 0 && ", "}<${ServiceLink} name=${name} namespace=${route.Namespace} />`);

/** @param {{ route: Route }} props */
function Instances({ route: { Active, Instances: all, Redirects } }) {
  if (all === 0 && Redirects.length > 0) return html`<span class="quiet">redirect</span>`;
  const text = `${Active} of ${all}`;
  return Active === all && all > 0 ? text : html`<${Badge} tone=${Active === 0 ? "bad" : "warn"}>${text}<//>`;
}

/** Shares that are drawn one by one. */
const SEGMENTS_MAX = 20;

/** @param {{ targets: Target[] }} props */
function Weights({ targets }) {
  const serving = targets.filter(({ Share }) => Share > 0).sort((one, other) => other.Share - one.Share);
  return html`
    ${serving.length > 0 && serving.length <= SEGMENTS_MAX && html`
      <span class="split" aria-hidden="true">
        ${serving.map(({ Share, Canary }) => html`
          <span class=${Canary ? "canary" : ""} style=${{ flexGrow: 100 * Share }}></span>`)}
      </span>`}
    ${split(serving.map(({ Share }) => Share))}`;
}

/** @type {import("../components/table.js").Column<Route>[]} */
const COLUMNS = [
  {
    title: "Route", wrap: true, value: (route) => route.Name,
    cell: (route) => html`
      <a class="id route-name" href=${routePath(route)}>${route.Name}</a>
      ${route.Overrides.length > 0 && html` <${Badge} tone="info">overridden<//>`}
      ${route.Way?.Kernel && !route.Way.IsUnused && html` <${Badge} tone="info">kernel<//>`}
      ${route.Cause && html`<div class="route-cause"><${Prose} text=${route.Cause} /></div>`}`,
  },
  { title: "Kind", shownFrom: "medium", value: (route) => KINDS[route.Kind] },
  {
    title: "Service", secondary: true, wrap: true, value: (route) => route.Services.join(),
    cell: (route) => html`
      <${RouteServices} route=${route} />
      ${route.Namespace !== "default" && html` <${Badge}>${route.Namespace}<//>`}`,
  },
  {
    title: "Instances", numeric: true, secondary: true, value: (route) => route.Active,
    cell: (route) => html`<${Instances} route=${route} />`,
  },
  {
    title: "Weights", shownFrom: "medium", cell: (route) => html`<${Weights} targets=${route.Targets ?? []} />`,
  },
  { ...encryptionColumn((/** @type {Route} */ route) => route.Traffic), shownFrom: "medium" },
  ...figureColumns((/** @type {Route} */ route) => route.Traffic, "wide"),
];

/** @param {{ routes: Route[], empty: import("../preact.js").Child }} props */
export function RouteTable({ routes, empty }) {
  const columns = COLUMNS.filter(({ title }) => title !== "Weights" || routes.some(({ Targets }) => Targets?.length));
  return html`<${Table} label="Routes" rows=${routes} columns=${columns} rowKey=${routePath} empty=${empty} />`;
}

/** @param {import("../preact.js").Child[]} items */
const list = (items) => html`
  <ul>
    ${items.slice(0, LISTED_MAX).map((item) => html`<li>${item}</li>`)}
    ${items.length > LISTED_MAX && html`<li>and ${items.length - LISTED_MAX} more</li>`}
  </ul>`;

/** @param {{ of: RoutedService }} props */
export function FailingCalls({ of: { Callers } }) {
  const failing = Callers.filter(({ Cause }) => Cause);
  return failing.length > 0 && html`
    <${Notice} tone="bad" title="Calls fail">
      ${list(failing.map((caller) => html`From ${titleOf(caller)}: <${Prose} text=${caller.Cause} />`))}
    <//>`;
}

/** @param {{ of: ClusterRoutes }} props */
export function RouteWarnings({ of: { LaggingNodes: nodes, Problems, Services } }) {
  const ofServices = Services.flatMap((service) => service.Problems.map((text) => `${service.Name}: ${text}`));
  const problems = [...Problems, ...ofServices];
  return html`
    ${nodes.length > 0 && html`
      <${Notice} tone="warn" title="${counted(nodes.length, "node")} with outdated routes">
        ${list(nodes.map(({ ID, Name, Seconds, Reason }) => html`
          <${NodeLink} id=${ID} name=${Name} />${Seconds !== null && `, for ${duration(Seconds)}`}${": "}
          <${Prose} text=${Reason} />`))}
      <//>`}
    ${problems.length > 0 && html`
      <${Notice} tone="warn" title="${counted(problems.length, "problem")} with routes or instances">
        ${list(problems.map((text) => html`<${Prose} text=${text} />`))}
      <//>`}`;
}
