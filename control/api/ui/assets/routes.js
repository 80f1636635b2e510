// Where services are reached, as the kernel of a node sees it: what `meshctl route` shows there.

import { html } from "./preact.js";
import { at, usePolled } from "./api.js";
import { ServiceLink, placeOf } from "./look.js";
import { Notice, Section } from "./components/page.js";
import { Loaded } from "./components/states.js";
import { Table } from "./components/table.js";

const KINDS = { vip: "service", edge: "every node", port: "this node" };

/** Milliseconds between two looks into a node's kernel. */
const REST = 10_000;

const useRoutes = (node) => usePolled(node && at("/v1/client/routes", { node_id: node }), REST);

/** All services that the node leads to. */
export function Routes({ node }) {
  const state = useRoutes(node);
  return html`
    <${Section} title="Routes" hint="as this node's kernel has them">
      <${Loaded} state=${state} what="routes">${({ services, notices }) => html`
        ${notices.map((notice) => html`<${Notice} tone="warn">${notice}<//>`)}
        <${Table} label="Routes" empty="No services." rows=${services} columns=${[
          {
            title: "Service", value: ({ name }) => name,
            cell: ({ name }) => html`<${ServiceLink} ...${placeOf(name)} />`,
          },
          { title: "Frontends", cell: frontends },
          { title: "HTTP routes", cell: http },
          { title: "Instances", numeric: true, value: ({ backends }) => backends.length },
          { title: "Problems", wrap: true, value: ({ problems }) => problems.join("; ") },
        ]} />`}
      <//>
    <//>`;
}

/** Addresses that lead to a service. */
const frontends = ({ frontends }) => frontends.map(({ address, port, proto, source }) => {
  const host = address.includes(":") ? `[${address}]` : address;
  return html`<div>${host}:${port}/${proto} <span class="quiet">${KINDS[source]}</span></div>`;
});

const http = ({ http }) => http.map(({ route }) => html`<div>${route}</div>`);
