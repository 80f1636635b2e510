// The nodes, and one of them: what it has, what runs there, and whether it takes more.

import { html } from "./preact.js";
import { at, send, useLive, usePolled } from "./api.js";
import { Routes } from "./routes.js";
import { Act, Facts, NodeLink, Search, Status, bytes, nodeStatus, useKept } from "./look.js";
import { Allocations } from "./components/allocations.js";
import { PageHeader, Section } from "./components/page.js";
import { Empty, Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { Conditions } from "./pages/cluster/node-conditions.js";
import { Charts } from "./traffic/charts/charts.js";

/** Nanoseconds that allocations have to move before a drain stops them. */
const DRAIN_DEADLINE = 3600e9;

export function Nodes() {
  const [wanted, want] = useKept("wanted", "");
  const state = useLive("nodes", (news) => news("/v1/nodes"));
  const meant = (nodes) => nodes.filter(({ Name, Address }) => Name.includes(wanted) || Address.includes(wanted));
  const empty = wanted ? "No matching nodes." : html`
    <${Empty} icon="node" title="No node has joined" command="meshctl token create -role agent">
      Create a join token, and pass it to <code>meshctl agent join</code> on the new node:
    <//>`;
  return html`
    <${PageHeader} title="Nodes">
      <${Search} wanted=${wanted} want=${want} what="Filter by name or address" />
      <a class="button" href="/ui/topology">Utilization</a>
    <//>
    <${Loaded} state=${state} what="nodes">${(nodes) => html`
      <${Table} label="Nodes" rows=${meant(nodes)} rowKey=${(node) => node.ID} sort="Node" empty=${empty} columns=${[
        {
          title: "Node", value: (node) => node.Name,
          cell: (node) => html`<${NodeLink} id=${node.ID} name=${node.Name} />`,
        },
        { title: "Status", value: nodeStatus, cell: (node) => html`<${Status} of=${nodeStatus(node)} />` },
        { title: "Address", value: (node) => node.Address },
        { title: "Datacenter", secondary: true, value: (node) => node.Datacenter },
        { title: "Pool", secondary: true, value: (node) => node.NodePool },
        { title: "Class", secondary: true, value: (node) => node.NodeClass },
        { title: "Drivers", secondary: true, value: (node) => drivers(node).join(", ") },
        { title: "Version", secondary: true, value: (node) => node.Version },
      ]} />`}
    <//>`;
}

const drivers = (node) => Object.keys(node.Drivers ?? {}).filter((name) => node.Drivers[name].Healthy);

export function Node({ name }) {
  const state = useLive(name, (news) => news(`/v1/node/${name}`));
  return html`<${Loaded} state=${state} what="this node">${(node) => html`<${Details} node=${node} />`}<//>`;
}

function Details({ node }) {
  const isReady = node.Status === "ready";
  const { data: usage } = usePolled(isReady ? at("/v1/client/stats", { node_id: node.ID }) : undefined);
  return html`
    <${PageHeader} title=${node.Name} parents=${[["Nodes", "/ui/clients"]]} description=${node.StatusDescription}
      badge=${html`<${Status} of=${nodeStatus(node)} />`}>
      <${Switches} node=${node} />
    <//>
    <${Facts} of=${[
      ["Datacenter", node.Datacenter], ["Node pool", node.NodePool], ["Class", node.NodeClass],
      ["Conditions", node.MeshPressure && html`<${Conditions} of=${node} />`],
      ["Last drain", node.LastDrain?.Status], ["Drain started by", node.LastDrain?.StartedBy?.Label],
      ["Drain changed by", node.LastDrain?.UpdatedBy?.Label],
      ["CPU", usage && `${Math.round(busy(usage))} % of ${node.NodeResources.Cpu.CpuShares} MHz`],
      ["Memory", usage && `${bytes(usage.Memory.Used)} of ${bytes(usage.Memory.Total)}`],
      ["Disk", usage?.AllocDirStats && `${bytes(usage.AllocDirStats.Used)} of ${bytes(usage.AllocDirStats.Size)}`],
    ]} />
    <${Charts} title="Traffic and usage" hint="the traffic that this node observed"
      scope=${{ node: node.ID, namespace: "*" }} />
    <${Section} title="Allocations"><${Allocations} node=${node.ID} /><//>
    ${isReady && html`<${Routes} node=${node.ID} />`}
    <${Section} title="Drivers">
      <${Table} label="Drivers" rows=${Object.entries(node.Drivers)} columns=${[
        { title: "Driver", value: ([name]) => name },
        { title: "Status", cell: ([, driver]) => html`<${Status} of=${driver.Healthy ? "healthy" : "unavailable"} />` },
        { title: "Description", wrap: true, cell: ([, driver]) => driver.HealthDescription },
      ]} />
    <//>
    <details>
      <summary>Attributes and metadata</summary>
      <${Table} label="Attributes" rows=${Object.entries({ ...node.Attributes, ...node.Meta })} columns=${[
        { title: "Name", value: ([name]) => name }, { title: "Value", wrap: true, value: ([, value]) => value },
      ]} />
    </details>`;
}

const busy = ({ CPU }) => CPU.reduce((sum, core) => sum + core.TotalPercent, 0) / CPU.length;

function Switches({ node }) {
  const set = (what, body) => () => send(`/v1/node/${node.ID}/${what}`, { method: "POST", body });
  const spec = { Deadline: DRAIN_DEADLINE, IgnoreSystemJobs: false };
  const isEligible = node.SchedulingEligibility === "eligible";
  return html`
    <div class="actions">
      ${node.Drain
        ? html`
          <${Act} act=${set("drain", { DrainSpec: null, MarkEligible: true })}>Stop draining, and mark eligible<//>
          <${Act} act=${set("drain", { DrainSpec: null, MarkEligible: false })}>Stop draining, and stay ineligible<//>`
        : html`
          <${Act} question="Drain ${node.Name}, with a deadline of one hour?"
            act=${set("drain", { DrainSpec: spec })}>Drain<//>
          <${Act} act=${set("eligibility", { Eligibility: isEligible ? "ineligible" : "eligible" })}>
            ${isEligible ? "Mark ineligible" : "Mark eligible"}
          <//>`}
    </div>`;
}
