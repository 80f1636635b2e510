// The services, and one of them: its instances, their health, and where they run.

import { html } from "./preact.js";
import { useLive } from "./api.js";
import { frontends, http, useRoutesAnywhere } from "./routes.js";
import {
  AllocationLink, Facts, JobLink, NodeLink, Search, ServiceLink, Shown, Status, Table, placeOf, useKept,
} from "./look.js";

export function Services() {
  const [wanted, want] = useKept("wanted", "");
  const state = useLive("services", (news) => news("/v1/services", { namespace: "*" }));
  return html`
    <div class="heading">
      <h1>Services</h1>
      <${Search} wanted=${wanted} want=${want} />
    </div>
    <${Shown} state=${state}>${(namespaces) => html`
      <${Table} columns=${["Service", "Status", "Namespace", "Tags"]}
        rows=${namespaces.flatMap(({ Namespace, Services }) =>
          Services.filter((service) => service.ServiceName.includes(wanted)).map((service) => [
            html`<${ServiceLink} name=${service.ServiceName} namespace=${Namespace} />`,
            html`<${Status} of=${service.MeshStatus} />`, Namespace, service.Tags.join(", "),
          ]))} />`}
    <//>`;
}

export function Service({ name }) {
  const service = placeOf(name);
  const { namespace } = service;
  const path = encodeURIComponent(service.name);
  const state = useLive(name, async (news, read) => {
    const instances = await news(`/v1/service/${path}`, { namespace });
    const isWell = instances.every(({ MeshStatus }) => MeshStatus === "passing");
    const failing = { namespace, filter: 'Status != "passing"' };
    return { instances, checks: isWell ? [] : await read(`/v1/mesh/service/${path}/checks`, failing) };
  });
  const routes = useRoutesAnywhere();
  // Nodes name services of other namespaces with their namespace.
  const own = routes.data?.services.find((one) => {
    const known = placeOf(one.name);
    return known.name === service.name && known.namespace === namespace;
  });
  return html`
    <h1>${service.name}</h1>
    ${own && html`<${Facts} of=${[
      ["Namespace", namespace], ["Frontends", frontends(own)], ["HTTP routes", own.http.length > 0 && http(own)],
      ["Problems", own.problems.join("; ")],
    ]} />`}
    <${Shown} state=${state}>${({ instances, checks }) => html`
      <${Table} columns=${["Address", "Status", "Job", "Allocation", "Node", "Tags"]} rows=${instances.map(row)}
        empty="No instances." />
      ${checks.length > 0 && html`
        <h2>Failing checks</h2>
        <${Table} columns=${["Check", "Node", "Status", ""]} rows=${checks.map((check) => [
          check.Name || check.CheckID, check.Node, html`<${Status} of=${check.Status} />`, check.Output,
        ])} />`}`}
    <//>`;
}

/** Instances outside the mesh have no job. */
const row = (instance) => [
  `${instance.Address}:${instance.Port}`, html`<${Status} of=${instance.MeshStatus} />`,
  instance.JobID && html`<${JobLink} id=${instance.JobID} namespace=${instance.Namespace} />`,
  instance.JobID && html`<${AllocationLink} id=${instance.AllocID} />`,
  instance.JobID && html`<${NodeLink} id=${instance.NodeID} />`, instance.Tags.join(", "),
];
