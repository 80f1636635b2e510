// The services, and one of them: its traffic, its instances, their health, and where they run.

import { html, useMemo } from "./preact.js";
import { useLive } from "./api.js";
import { AllocationLink, JobLink, NodeLink, Search, ServiceLink, Status, placeOf, useKept } from "./look.js";
import { currentNamespace } from "./app/scope.js";
import { PageHeader, Section } from "./components/page.js";
import { Empty, Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { encryptionColumn, figureColumns } from "./traffic/figures.js";
import { useTop } from "./traffic/queries.js";
import { ServiceTraffic } from "./traffic/service-traffic.js";

export function Services() {
  const [wanted, want] = useKept("wanted", "");
  const namespace = currentNamespace();
  const state = useLive("services", (news) => news("/v1/services", { namespace, held: "true" }));
  const { data: top } = useTop("service", { namespace });
  const rows = useMemo(() => {
    const figures = new Map(top?.Rows.map((row) => [`${row.Service}@${row.Namespace}`, row.Traffic]));
    return state.data?.flatMap(({ Namespace, Services }) =>
      Services.filter((service) => service.ServiceName.includes(wanted)).map((service) => {
        const key = `${service.ServiceName}@${Namespace}`;
        return { ...service, Namespace, key, traffic: figures.get(key) };
      }));
  }, [state.data, top, wanted]);
  const empty = wanted ? "No matching services." : html`
    <${Empty} icon="service" title="No services yet" command="meshctl job init">
      A <code>service</code> block in a job gives its allocations a name and an address. This writes an example:
    <//>`;
  return html`
    <${PageHeader} title="Services" description="With the traffic that they received in the last minute.">
      <${Search} wanted=${wanted} want=${want} />
    <//>
    <${Loaded} state=${state} what="services">${() => html`
      <${Table} label="Services" rows=${rows} rowKey=${(row) => row.key} columns=${SERVICE_COLUMNS} empty=${empty} />`}
    <//>`;
}

const STATUS = {
  title: "Status", value: (row) => row.MeshStatus, cell: (row) => html`<${Status} of=${row.MeshStatus} />`,
};
const TAGS = { title: "Tags", secondary: true, wrap: true, value: (row) => row.Tags.join(", ") };

const SERVICE_COLUMNS = [
  {
    title: "Service", value: (row) => row.ServiceName,
    cell: (row) => html`<${ServiceLink} name=${row.ServiceName} namespace=${row.Namespace} />`,
  },
  STATUS,
  { title: "Namespace", secondary: true, value: (row) => row.Namespace },
  { ...encryptionColumn((row) => row.traffic), secondary: true },
  ...figureColumns((row) => row.traffic),
  TAGS,
];

export function Service({ name }) {
  const service = placeOf(name);
  const { namespace } = service;
  const path = encodeURIComponent(service.name);
  const state = useLive(name, async (news, read) => {
    const instances = await news(`/v1/service/${path}`, { namespace });
    const isWell = instances.every(({ MeshStatus }) => MeshStatus === "passing");
    const failing = { namespace, filter: 'Status != "passing"' };
    return { instances, checks: isWell ? [] : await read(`/v1/mesh/service/${path}/checks`, failing) };
  }, ({ instances }) => Math.max(1000, instances.length));
  const { data: top } = useTop("instance", { service: service.name, namespace });
  const rows = useMemo(() => {
    const figures = new Map(top?.Rows.map((row) => [row.AllocID, row.Traffic]));
    return state.data?.instances.map((instance) => ({ ...instance, traffic: figures.get(instance.AllocID) }));
  }, [state.data, top]);
  return html`
    <${ServiceTraffic} name=${service.name} namespace=${namespace}>
      <${Loaded} state=${state} what="instances">${({ checks }) => html`
        ${checks.length > 0 && html`
          <${Section} title="Failing checks">
            <${Table} label="Failing checks" rows=${checks} columns=${CHECK_COLUMNS} />
          <//>`}
        <${Section} title="Instances">
          <${Table} label="Instances" rows=${rows} columns=${INSTANCE_COLUMNS} empty="No instances." />
        <//>`}
      <//>
    <//>`;
}

const CHECK_COLUMNS = [
  { title: "Check", value: (check) => check.Name || check.CheckID },
  { title: "Node", value: (check) => check.Node },
  { title: "Status", value: (check) => check.Status, cell: (check) => html`<${Status} of=${check.Status} />` },
  { title: "Output", wrap: true, value: (check) => check.Output },
];

/** Instances outside the mesh have no job. */
const INSTANCE_COLUMNS = [
  { title: "Address", value: ({ Address, Port }) => `${Address.includes(":") ? `[${Address}]` : Address}:${Port}` },
  STATUS,
  {
    title: "Job", secondary: true, value: (row) => row.JobID,
    cell: (row) => row.JobID && html`<${JobLink} id=${row.JobID} namespace=${row.Namespace} />`,
  },
  { title: "Allocation", cell: (row) => row.JobID && html`<${AllocationLink} id=${row.AllocID} />` },
  { title: "Node", secondary: true, cell: (row) => row.JobID && html`<${NodeLink} id=${row.NodeID} />` },
  ...figureColumns((row) => row.traffic),
  TAGS,
];
