// The page of all routes: where requests and connections enter, who serves them, and how well.

import { html } from "../../preact.js";
import { Search, useKept } from "../../look.js";
import { currentNamespace } from "../../app/scope.js";
import { PageHeader, Section, Segmented } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";
import { Table } from "../../components/table.js";
import { Addresses } from "../addresses.js";
import { useRouteList } from "../queries.js";
import { RouteTable, RouteWarnings } from "../route-parts.js";
import { UrlTrace } from "../url-trace.js";

/** @import { ClusterRoutes, Route } from "../types.js" */

/** @type {Record<string, Route["Kind"][] | undefined>} */
const GROUPS = { ingress: ["http", "passthrough"], ports: ["port"], addresses: ["vip"] };
const CHOICES = [["all", "All"], ["ingress", "Ingress"], ["ports", "Ports"], ["addresses", "Virtual addresses"]];

/** @type {import("../../components/table.js").Column<ClusterRoutes["Overrides"][number]>[]} */
const OVERRIDE_COLUMNS = [
  { title: "Command", wrap: true, cell: ({ Command }) => html`<code>${Command}</code>` },
  { title: "Key", cell: ({ Key }) => html`<a href="/ui/keys/key/${encodeURIComponent(Key)}">${Key}</a>` },
  { title: "Line", numeric: true, secondary: true, cell: ({ Line }) => Line },
];

export function Routes() {
  const [wanted, want] = useKept("wanted", "");
  const [group, choose] = useKept("group", "all");
  const state = useRouteList(currentNamespace());
  /** @param {Route} route */
  const isWanted = ({ Kind, Name, Services }) => (GROUPS[group]?.includes(Kind) ?? true)
    && [Name, ...Services].some((text) => text.toLowerCase().includes(wanted.trim().toLowerCase()));
  const none = html`
    <${Empty} icon="route" title="No routes yet" command='tags = ["urlprefix-shop.example.com/"]'>
      Every service gets a virtual address. A tag in its <code>service</code> block adds a route to the ingress:
    <//>`;
  return html`
    <${PageHeader} title="Routes" description="Where traffic enters, with the figures of the last minute.">
      <${Search} wanted=${wanted} want=${want} what="Filter by route or service" />
      <${Segmented} label="Kind" value=${group} choices=${CHOICES} set=${choose} />
    <//>
    <${Loaded} state=${state} what="routes">${(/** @type {ClusterRoutes} */ all) => html`
      <${RouteWarnings} of=${all} />
      <${RouteTable} routes=${all.Routes.filter(isWanted)}
        empty=${all.Routes.length > 0 ? "No matching routes." : none} />
      <${UrlTrace} />
      <${Addresses} />
      ${all.Overrides.length > 0 && html`
        <${Section} title="Overrides" hint="applied in this order, after the services' tags">
          <${Table} label="Overrides" rows=${all.Overrides} columns=${OVERRIDE_COLUMNS} />
        <//>`}`}
    <//>`;
}
