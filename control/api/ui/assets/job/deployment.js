// The page of one deployment, running or past.

import { html } from "../preact.js";
import { useLive } from "../api.js";
import { jobPath, short } from "../look.js";
import { Allocations } from "../components/allocations.js";
import { PageHeader, Section } from "../components/page.js";
import { Loaded } from "../components/states.js";
import { Charts } from "../traffic/charts/charts.js";
import { Causes } from "./causes.js";
import { Rollout, isActive } from "./rollout.js";

/** @typedef {{ deployment: import("./types.js").Deployment, health: import("./types.js").Health }} Data */

/** @param {{ name: string }} props */
export function Deployment({ name }) {
  /** @type {import("../api.js").Loading<Data>} */
  const state = useLive(name, async (_, read) => {
    const deployment = await read(`/v1/deployment/${name}`);
    return { deployment, health: await read(`/v1/mesh/deployment/${deployment.ID}/health`) };
  }, ({ deployment }) => isActive(deployment) ? 2000 : 30_000);
  const known = state.data?.deployment;
  const job = known ? [[known.JobID, `${jobPath(known.JobID, known.Namespace)}/deployments`]] : [];
  return html`
    <${PageHeader} title="Deployment ${short(name)}" parents=${[["Jobs", "/ui/jobs"], ...job]} />
    <${Loaded} state=${state} what="this deployment">${(/** @type {Data} */ { deployment, health }) => html`
      <${Causes} of=${health} />
      <${Rollout} deployment=${deployment} analyses=${health.Analyses} />
      <${Section} title="Allocations">
        <${Allocations} deployment=${deployment.ID} namespace=${deployment.Namespace} />
      <//>
      <${Charts} title="Traffic and usage of the job"
        scope=${{ job: deployment.JobID, namespace: deployment.Namespace }} />`}
    <//>`;
}
