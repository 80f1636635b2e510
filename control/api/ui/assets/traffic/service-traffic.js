// The page of a service around its list of instances: figures, callers, charts and routes.

import { html } from "../preact.js";
import { jobPath } from "../look.js";
import { Badge, Notice, PageHeader, Section } from "../components/page.js";
import { Prose } from "../components/prose.js";
import { Loaded } from "../components/states.js";
import { Charts } from "./charts/charts.js";
import { modeOf } from "./encryption.js";
import { TrafficStats } from "./figures.js";
import { focusPath } from "./map/details.js";
import { MapSection } from "./map/map.js";
import { useClusterRoutes } from "./queries.js";
import { FailingCalls, RouteTable, RouteWarnings } from "./route-parts.js";

/** @import { ClusterRoutes } from "./types.js" */

const MODE_TONES = { off: "neutral", permissive: "info", strict: "good" };

/** @param {{ name: string, namespace: string, children: import("../preact.js").Child }} props */
export function ServiceTraffic({ name, namespace, children }) {
  const scope = { service: name, namespace };
  const routes = useClusterRoutes({ ...scope, targets: false });
  const service = routes.data?.Services.find(({ Name }) => Name === name);
  const instances = service && {
    label: "Active", value: `${service.Active} of ${service.Instances}`, detail: "instances",
    tone: service.Active === 0 ? "bad" : service.Active < service.Instances ? "warn" : undefined,
  };
  const badges = html`
    ${namespace !== "default" && html`<${Badge}>${namespace}<//>`}
    ${service && html`<${Badge} tone=${MODE_TONES[service.MeshMode]}>${modeOf(service)}<//>`}`;
  return html`
    <${PageHeader} title=${name} parents=${[["Services", "/ui/services"]]} badge=${badges}>
      ${service?.Jobs.map((job) => html`<a class="button" href=${jobPath(job, namespace)}>Job ${job}</a>`)}
    <//>
    ${service?.Cause && html`
      <${Notice} tone="bad" title="No instance gets traffic"><${Prose} text=${service.Cause} /><//>`}
    ${service && !service.Cause && html`<${FailingCalls} of=${service} />`}
    ${routes.data && html`<${RouteWarnings} of=${routes.data} />`}
    <${TrafficStats} scope=${scope} first=${instances ? [instances] : []} />
    <${Charts} scope=${scope} />
    <${MapSection} title="Callers and dependencies" query=${scope} link=${focusPath(name, namespace)} />
    ${children}
    <${Section} title="Routes">
      <${Loaded} state=${routes} what="routes">${(/** @type {ClusterRoutes} */ all) => html`
        <${RouteTable} routes=${all.Routes} empty="No routes." />`}
      <//>
    <//>`;
}
