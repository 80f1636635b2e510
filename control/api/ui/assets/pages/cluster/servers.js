// The page of all servers: who leads, who keeps up, and how many may fail.

import { html } from "../../preact.js";
import { Notice, PageHeader, Stats } from "../../components/page.js";
import { Loaded } from "../../components/states.js";
import { ServerHealthTable, useServers } from "./server-health.js";

export const Servers = () => html`
  <${PageHeader} title="Servers" description="A change of the cluster's state needs a majority of the voters." />
  <${Loaded} state=${useServers()} what="servers">
    ${(/** @type {import("./server-health.js").Servers} */ servers) => html`<${Summary} ...${servers} />`}
  <//>`;

/** @param {import("./server-health.js").Servers} props */
function Summary({ health: { Servers: servers, FailureTolerance: tolerance }, members }) {
  const healthy = servers.filter(({ Healthy }) => Healthy).length;
  const voters = servers.filter(({ Voter }) => Voter).length;
  return html`
    ${tolerance === 0 && voters > 1 && html`
      <${Notice} tone="warn" title="No further voter may fail">
        The cluster would stop accepting changes. Repair the unhealthy servers, or add some.
      <//>`}
    <${Stats} items=${[
      {
        label: "Healthy", value: `${healthy} of ${servers.length}`, tone: healthy < servers.length ? "bad" : undefined,
      },
      { label: "Leader", value: servers.find(({ Leader }) => Leader)?.Name ?? "none" },
      { label: "Failure tolerance", value: tolerance, detail: "voters that may fail" },
      { label: "Feature level", value: members?.MeshFeatureLevel, detail: "of the cluster" },
    ]} />
    <${ServerHealthTable} servers=${servers} />`;
}
