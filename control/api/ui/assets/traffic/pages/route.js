// The page of one route: how it divides traffic among instances, what overrides it, and its figures.

import { html, useState } from "../../preact.js";
import { AllocationLink, Bar, Facts, NodeLink, ServiceLink } from "../../look.js";
import { Badge, Notice, PageHeader, Section } from "../../components/page.js";
import { Prose } from "../../components/prose.js";
import { Empty, Loaded } from "../../components/states.js";
import { Table } from "../../components/table.js";
import { Charts } from "../charts/charts.js";
import { TrafficStats, figureColumns } from "../figures.js";
import { percent } from "../format.js";
import { useClusterRoutes } from "../queries.js";
import { KINDS, RouteServices, RouteWarnings } from "../route-parts.js";

/** @import { ClusterRoutes, Route as Entry, Target } from "../types.js" */

/** @type {Record<string, string | undefined>} */
const TONES = { active: "good", static: "info", warning: "warn", draining: "warn", critical: "bad" };

/** Instances that are loaded until the user asks for all. Those that get no traffic come first. */
const TARGETS_MAX = 500;

/**
 * @param {string} namespace
 * @returns {import("../../components/table.js").Column<Target>[]}
 */
const columns = (namespace) => [
  {
    title: "Instance", value: (target) => target.Address,
    cell: ({ Address, Canary, Options, Overridden }) => html`
      <span class="id">${Address}</span>${Canary && html` <${Badge} tone="info">canary<//>`}
      <div class="quiet">${[Overridden && "overridden", Options].filter(Boolean).join(": ")}</div>`,
  },
  {
    title: "State", wrap: true, value: (target) => target.State,
    cell: ({ State, Reason }) => html`
      <${Badge} tone=${TONES[State]}>${State}<//>${Reason && html`<div><${Prose} text=${Reason} /></div>`}`,
  },
  {
    title: "Service", secondary: true, value: (target) => target.Service,
    cell: ({ Service }) => html`<${ServiceLink} name=${Service} namespace=${namespace} />`,
  },
  { title: "Allocation", secondary: true, cell: ({ AllocID }) => AllocID && html`<${AllocationLink} id=${AllocID} />` },
  {
    title: "Node", secondary: true, value: (target) => target.Node,
    cell: ({ NodeID, Node }) => NodeID ? html`<${NodeLink} id=${NodeID} name=${Node} />` : Node,
  },
  { title: "Weight", numeric: true, secondary: true, value: (target) => target.Weight },
  {
    title: "Share", numeric: true, value: (target) => target.Share,
    cell: ({ Share }) => html`
      <span class="share"><${Bar} label="Share" used=${Share} of=${1} /><span>${percent(Share)}</span></span>`,
  },
  ...figureColumns((/** @type {Target} */ target) => target.Traffic),
];

/**
 * The address is /ui/routes/KIND?name=NAME&in=NAMESPACE.
 * @param {{ name: string }} props
 */
export function Route({ name: kind }) {
  const query = new URLSearchParams(location.search);
  const [name, namespace] = [query.get("name") || "/", query.get("in") || "default"];
  const [hasAll, setHasAll] = useState(false);
  const state = useClusterRoutes({ route: name, namespace, ...hasAll ? {} : { targets_max: TARGETS_MAX } });
  /** @param {ClusterRoutes} all */
  const details = (all) => {
    const route = all.Routes.find(({ Kind, Name }) => Kind === kind && Name === name);
    return route
      ? html`<${RouteWarnings} of=${all} /><${Details} route=${route} loadAll=${() => setHasAll(true)} />`
      : html`<${Empty} icon="route" title="No such route">Its service may have stopped, or changed its tags.<//>`;
  };
  return html`
    <${PageHeader} title=${name} parents=${[["Routes", "/ui/routes"]]} />
    <${Loaded} state=${state} what="this route">${details}<//>`;
}

/** @param {NonNullable<Entry["Way"]>} way */
function wayText({ Kernel, IsUnused, Slot, Reason }) {
  if (Kernel && IsUnused) {
    return `The ingress, because no request reaches slot ${Slot}; update the load balancer's rules`;
  }
  return Kernel ? `The kernel, at slot ${Slot}` : `The ingress, because ${Reason}`;
}

/** @param {{ route: Entry, loadAll: () => void }} props */
function Details({ route, loadAll }) {
  const { Series, Namespace: namespace, Active, Instances, Redirects, Overrides, Way } = route;
  // A virtual address has no series of its own.
  const scope = Series ? { route: Series, namespace } : { service: route.Services[0], namespace };
  const instances = {
    label: "Active", value: Instances > 0 ? `${Active} of ${Instances}` : undefined, detail: "instances",
  };
  const shown = columns(namespace).filter(({ title }) => title !== "Service" || route.Services.length > 1);
  const targets = route.Targets ?? [];
  const more = targets.length < Instances && html`
    <button type="button" onClick=${loadAll}>Load all ${Instances.toLocaleString()}</button>`;
  return html`
    ${route.Cause && html`<${Notice} tone="bad" title="Nothing serves this route"><${Prose} text=${route.Cause} /><//>`}
    <${TrafficStats} scope=${scope} first=${[instances]} />
    <${Facts} of=${[
      ["Kind", KINDS[route.Kind]], ["Namespace", namespace], ["Services", html`<${RouteServices} route=${route} />`],
      ["Way", Way && html`<${Prose} text=${wayText(Way)} />`],
      ["Redirect", Redirects.length > 0 && Redirects.map(({ Status, URL }) => html`<div>${Status} to ${URL}</div>`)],
      ["Overrides", Overrides.length > 0 && Overrides.map((command) => html`<div><code>${command}</code></div>`)],
    ]} />
    <${Section} title="Instances" hint="with their traffic through all routes" actions=${more}>
      <${Table} label="Instances" rows=${targets} columns=${shown} empty="No instances." />
    <//>
    ${Way?.Slot && html`
      <${Section} title="Through the kernel" hint=${`all routes of slot ${Way.Slot}; other figures are the ingress's`}>
        <${TrafficStats} scope=${{ route: `tcp://:${Way.Slot}`, namespace }} />
      <//>`}
    <${Charts} scope=${scope} hint=${Series ? undefined : `of the whole service ${route.Services[0]}`} />`;
}
