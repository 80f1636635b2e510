// Where services are reached, as the kernel of a node sees it: what `meshctl route` shows there.

import { html } from "./preact.js";
import { at, usePolled } from "./api.js";
import { ServiceLink, Shown, Table, placeOf } from "./look.js";

const KINDS = { vip: "service", edge: "every node", port: "this node" };

/** Milliseconds between two looks into a node's kernel. */
const REST = 10_000;

export const useRoutes = (node) => usePolled(node && at("/v1/client/routes", { node_id: node }), REST);

/** The routes as some node has them that is ready: every node leads to every service. */
export function useRoutesAnywhere() {
  const nodes = usePolled(at("/v1/nodes", { filter: 'Status == "ready"', per_page: 1 }), REST);
  return useRoutes(nodes.data?.[0]?.ID);
}

/** All services that the node leads to. */
export function Routes({ node }) {
  const state = useRoutes(node);
  return html`
    <h2>Routes</h2>
    <${Shown} state=${state}>${({ services, notices }) => html`
      ${notices.map((notice) => html`<div class="problem" role="status"><p>${notice}</p></div>`)}
      <${Table} columns=${["Service", "Frontends", "HTTP routes", "#Instances", "Problems"]}
        empty="No services." rows=${services.map((service) => [
          html`<${ServiceLink} ...${placeOf(service.name)} />`, frontends(service), http(service),
          service.backends.length, service.problems.join("; "),
        ])} />`}
    <//>`;
}

/** Addresses that lead to a service. */
export const frontends = ({ frontends }) => frontends.map(({ address, port, proto, source }) => {
  const host = address.includes(":") ? `[${address}]` : address;
  return html`<div>${host}:${port}/${proto} <span class="quiet">${KINDS[source]}</span></div>`;
});

export const http = ({ http }) => http.map(({ route }) => html`<div>${route}</div>`);
