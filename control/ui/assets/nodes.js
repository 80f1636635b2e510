// The nodes, and one of them: what it has, what runs there, and whether it takes more.

import { html } from "./preact.js";
import { at, send, useLive, usePolled } from "./api.js";
import { Routes } from "./routes.js";
import {
  Act, AllocationLink, Facts, JobLink, NodeLink, Search, Shown, Status, Table, bytes, nodeStatus, useKept,
} from "./look.js";

/** Nanoseconds that allocations have to move before a drain stops them. */
const DRAIN_DEADLINE = 3600e9;

export function Nodes() {
  const [wanted, want] = useKept("wanted", "");
  const state = useLive("nodes", (news) => news("/v1/nodes"));
  const meant = (nodes) => nodes.filter(({ Name, Address }) => Name.includes(wanted) || Address.includes(wanted));
  return html`
    <div class="heading">
      <h1>Nodes</h1>
      <${Search} wanted=${wanted} want=${want} what="Filter by name or address" />
      <a class="button" href="/ui/topology">Utilization</a>
    </div>
    <${Shown} state=${state}>${(nodes) => html`
      <${Table} columns=${["Node", "Status", "Address", "Datacenter", "Pool", "Class", "Drivers", "Version"]}
        empty=${wanted ? "No matching nodes." : "No node has joined. \`meshctl agent join\` adds one."}
        rows=${meant(nodes).map((node) => [
          html`<${NodeLink} id=${node.ID} name=${node.Name} />`, html`<${Status} of=${nodeStatus(node)} />`,
          node.Address, node.Datacenter, node.NodePool, node.NodeClass, drivers(node).join(", "), node.Version,
        ])} />`}
    <//>`;
}

const drivers = (node) => Object.keys(node.Drivers ?? {}).filter((name) => node.Drivers[name].Healthy);

export function Node({ name }) {
  const state = useLive(name, async (news, read) => {
    const allocations = await news(`/v1/node/${name}/allocations`);
    return { allocations, node: await read(`/v1/node/${name}`) };
  });
  return html`<${Shown} state=${state}>${(data) => html`<${Details} ...${data} />`}<//>`;
}

function Details({ node, allocations }) {
  const isReady = node.Status === "ready";
  const { data: usage } = usePolled(isReady ? at("/v1/client/stats", { node_id: node.ID }) : undefined);
  const present = allocations.filter(({ ClientStatus }) => ClientStatus === "running" || ClientStatus === "pending");
  return html`
    <h1>${node.Name}</h1>
    <${Facts} of=${[
      ["Status", html`<${Status} of=${nodeStatus(node)} /> ${node.StatusDescription}`],
      ["Datacenter", node.Datacenter], ["Node pool", node.NodePool], ["Class", node.NodeClass],
      ["CPU", usage && `${Math.round(busy(usage))} % of ${node.NodeResources.Cpu.CpuShares} MHz`],
      ["Memory", usage && `${bytes(usage.Memory.Used)} of ${bytes(usage.Memory.Total)}`],
      ["Disk", usage?.AllocDirStats && `${bytes(usage.AllocDirStats.Used)} of ${bytes(usage.AllocDirStats.Size)}`],
    ]} />
    <${Switches} node=${node} />
    <h2>Allocations</h2>
    <${Table} columns=${["Allocation", "Job", "Namespace", "Group", "Status", "#CPU", "#Memory"]}
      empty="No running allocations." rows=${present.map((allocation) => [
        html`<${AllocationLink} id=${allocation.ID} />`,
        html`<${JobLink} id=${allocation.JobID} namespace=${allocation.Namespace} />`,
        allocation.Namespace, allocation.TaskGroup, html`<${Status} of=${allocation.ClientStatus} />`,
        `${taken(allocation, ({ Cpu }) => Cpu.CpuShares)} MHz`,
        `${taken(allocation, ({ Memory }) => Memory.MemoryMB)} MiB`,
      ])} />
    ${isReady && html`<${Routes} node=${node.ID} />`}
    <h2>Drivers</h2>
    <${Table} columns=${["Driver", "Status", ""]} rows=${Object.entries(node.Drivers).map(([name, driver]) => [
      name, html`<${Status} of=${driver.Healthy ? "healthy" : "unavailable"} />`, driver.HealthDescription,
    ])} />
    <details>
      <summary>Attributes and metadata</summary>
      <${Table} columns=${["Name", "Value"]} rows=${Object.entries({ ...node.Attributes, ...node.Meta })} />
    </details>`;
}

/** What the tasks of an allocation have reserved. */
function taken({ AllocatedResources }, of) {
  return Object.values(AllocatedResources?.Tasks ?? {}).reduce((sum, task) => sum + of(task), 0);
}

const busy = ({ CPU }) => CPU.reduce((sum, core) => sum + core.TotalPercent, 0) / CPU.length;

function Switches({ node }) {
  const set = (what, body) => () => send(`/v1/node/${node.ID}/${what}`, { method: "POST", body });
  const spec = { Deadline: DRAIN_DEADLINE, IgnoreSystemJobs: false };
  const isEligible = node.SchedulingEligibility === "eligible";
  return html`
    <div class="actions">
      ${node.Drain
        ? html`<${Act} act=${set("drain", { DrainSpec: null, MarkEligible: true })}>Stop draining<//>`
        : html`
          <${Act} question="Drain ${node.Name}, with a deadline of one hour?"
            act=${set("drain", { DrainSpec: spec })}>Drain<//>
          <${Act} act=${set("eligibility", { Eligibility: isEligible ? "ineligible" : "eligible" })}>
            ${isEligible ? "Mark ineligible" : "Mark eligible"}
          <//>`}
    </div>`;
}
