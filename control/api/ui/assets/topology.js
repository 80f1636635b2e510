// All nodes at once: how much of each is taken, by datacenter and pool.

import { html, useMemo, useState } from "./preact.js";
import { useLive } from "./api.js";
import { Bar, Choice, Facts, NodeLink, Search, Status, bytes, counted, nodeStatus, useKept } from "./look.js";
import { PageHeader } from "./components/page.js";
import { Loaded } from "./components/states.js";

/** Up to this many nodes are shown with their figures. More are small fields in their order. */
const DETAILED_MAX = 120;

/** Allocations change all the time in large clusters, and each node is 300 bytes: that is 60 kB/s at most. */
const rest = (nodes) => Math.max(5000, 5 * nodes.length);

const gib = (mib) => bytes(mib * 2 ** 20);
const ghz = (mhz) => `${(mhz / 1000).toFixed(1)} GHz`;

const MEASURES = {
  Memory: { title: "Memory", used: (node) => node.MemoryMBUsed, of: (node) => node.MemoryMB, text: gib },
  CPU: { title: "CPU", used: (node) => node.CpuSharesUsed, of: (node) => node.CpuShares, text: ghz },
};

export function Topology() {
  const [wanted, want] = useKept("wanted", "");
  const [measure, choose] = useState("Memory");
  const state = useLive("topology", (news) => news("/v1/mesh/nodes"), rest);
  return html`
    <${PageHeader} title="Topology" description="How much of each node is allocated." />
    <div class="toolbar">
      <${Search} wanted=${wanted} want=${want} />
      <${Choice} name="Resource" value=${measure} choices=${Object.keys(MEASURES)} set=${choose} />
    </div>
    <${Loaded} what="nodes" state=${state}>${(nodes) => html`
      <${Groups} nodes=${nodes} wanted=${wanted} measure=${MEASURES[measure]} />`}
    <//>`;
}

function Groups({ nodes, wanted, measure }) {
  const shown = useMemo(() => nodes.filter(({ Name }) => Name.includes(wanted)), [nodes, wanted]);
  const groups = useMemo(() => [...grouped(shown)].sort(([one], [other]) => one.localeCompare(other)), [shown]);
  const isDetailed = shown.length <= DETAILED_MAX;
  return html`
    <${Facts} of=${[
      ["Nodes", shown.length], ["Allocations", sum(shown, (node) => node.Allocations)],
      ...Object.values(MEASURES).map(({ title, used, of, text }) =>
        [`${title} allocated`, `${text(sum(shown, used))} of ${text(sum(shown, of))}`]),
    ]} />
    ${shown.length === 0 && html`<p class="empty">No matching nodes.</p>`}
    ${groups.map(([name, nodes]) => html`
      <section key=${name}>
        <div class="heading">
          <h2>${name}</h2>
          <span class="quiet">
            ${counted(nodes.length, "node")}, ${percent(sum(nodes, measure.used), sum(nodes, measure.of))} allocated
          </span>
        </div>
        <div class=${isDetailed ? "cards" : "fields-of-nodes"}>
          ${nodes.map((node) => isDetailed
            ? html`<${Card} key=${node.ID} node=${node} />`
            : field(node, measure))}
        </div>
      </section>`)}
    ${!isDetailed && html`<p class="quiet">Each cell is a node. Filter by name to see details.</p>`}`;
}

const sum = (nodes, value) => nodes.reduce((total, node) => total + value(node), 0);
const percent = (used, of) => `${Math.round(100 * used / (of || 1))} %`;

function grouped(nodes) {
  const groups = new Map();
  for (const node of nodes) {
    const name = `${node.Datacenter} · ${node.NodePool}`;
    if (!groups.has(name)) groups.set(name, []);
    groups.get(name).push(node);
  }
  return groups;
}

function Card({ node }) {
  const status = nodeStatus(node);
  return html`
    <article>
      <${NodeLink} id=${node.ID} name=${node.Name} />
      ${status !== "ready" && html` <${Status} of=${status} />`}
      <span class="quiet">${counted(node.Allocations, "allocation")}</span>
      ${Object.values(MEASURES).map(({ title, used, of, text }) => html`
        <div title="${text(used(node))} of ${text(of(node))}">
          <small>${title}</small> <${Bar} label="${title} allocated" used=${used(node)} of=${of(node)} />
          <small>${percent(used(node), of(node))}</small>
        </div>`)}
    </article>`;
}

/** Thousands of these are drawn again and again, so they are no components, and the keyboard passes them by. */
function field(node, { title, used, of }) {
  const status = nodeStatus(node);
  const share = percent(used(node), of(node));
  return html`<a key=${node.ID} href="/ui/clients/${node.ID}" tabindex="-1" class=${status === "ready" ? "" : "away"}
    title="${node.Name}: ${status}, ${title} ${share} allocated, ${counted(node.Allocations, "allocation")}"
    style=${{ "--taken": share.replace(" ", "") }}></a>`;
}
