// One volume: where it is, who claims it, and its removal.

import { html } from "../../preact.js";
import { at, send, useLive } from "../../api.js";
import { Act, Ago, AllocationLink, Facts, JobLink, NodeLink, Status, go, placeOf, short } from "../../look.js";
import { PageHeader, Section } from "../../components/page.js";
import { Loaded } from "../../components/states.js";
import { Table } from "../../components/table.js";
import { Schedulable, capacity, free, useHostStatus, used } from "./volumes.js";

/** @import { Loading } from "../../api.js" */
/** @import { CsiStub, HostStub } from "./volumes.js" */

/**
 * @typedef {{ ID: string, JobID: string, Namespace: string, NodeID: string, NodeName: string, ClientStatus: string,
 *   CreateTime: number }} Claim
 */
/**
 * @typedef {{ Allocations: Claim[] | null, Parameters: Record<string, string> | null,
 *   RequestedCapabilities: { AccessMode: string, AttachmentMode: string }[] | null }} Details
 */
/**
 * @typedef {CsiStub & Details & { ExternalID: string, Provider: string, ProviderVersion: string,
 *   ControllerRequired: boolean, ControllersHealthy: number, ControllersExpected: number }} Csi
 */
/** @typedef {HostStub & Details & { HostPath: string, CreateTime: number }} Host */

const LIST = "/ui/volumes";

/**
 * Follows the volume of an address. `remove` deletes at a path below the volume's.
 * @param {string} type
 * @param {string} name
 */
function useVolume(type, name) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/volume/${type}/${encodeURIComponent(id)}`;
  const state = useLive(name, (news) => news(path, { namespace }));
  const remove = (below = "") => send(at(path + below, { namespace }), { method: "DELETE" }).then(() => go(LIST));
  return { id, state, remove };
}

/** @param {{ name: string }} props */
export function CsiVolume({ name }) {
  const { id, state, remove } = useVolume("csi", name);
  const { data } = /** @type {Loading<Csi>} */ (state);
  return html`
    <${PageHeader} title=${id} parents=${[["Volumes", LIST]]} badge=${data && html`<${Schedulable} volume=${data} />`}>
      ${data && html`
        <${Act} question="Deregister ${id}? Its data stays with the provider." act=${() => remove()}>Deregister<//>
        <${Act} isDanger question="Delete ${id} and all its data?" act=${() => remove("/delete")}>Delete<//>`}
    <//>
    <${Loaded} state=${state} what="this volume">${(/** @type {Csi} */ volume) => details(volume, [
      ["Name", volume.Name],
      ["Provider", `${volume.Provider} ${volume.ProviderVersion}`.trim()],
      ["External ID", volume.ExternalID],
      ["Capacity", capacity(volume.Capacity)],
      ["Healthy nodes", `${volume.NodesHealthy} of ${volume.NodesExpected}`],
      ["Healthy controllers",
        volume.ControllerRequired && `${volume.ControllersHealthy} of ${volume.ControllersExpected}`],
    ])}<//>`;
}

/** @param {{ name: string }} props */
export function HostVolume({ name }) {
  const { id, state, remove } = useVolume("host", name);
  const { data } = /** @type {Loading<Host>} */ (state);
  const statusOf = useHostStatus({ namespace: placeOf(name).namespace, volume: id });
  return html`
    <${PageHeader} title=${data?.Name ?? short(id)} parents=${[["Volumes", LIST]]}
      badge=${data && html`<${Status} of=${data.State} />`}>
      ${data && html`
        <${Act} isDanger question="Delete ${data.Name} and all its data?" act=${() => remove()}>Delete<//>`}
    <//>
    <${Loaded} state=${state} what="this volume">${(/** @type {Host} */ volume) => details(volume, [
      ["Node", html`<${NodeLink} id=${volume.NodeID} name=${statusOf(volume)?.NodeName} />`],
      ["Node pool", volume.NodePool],
      ["Path", volume.HostPath && html`<code>${volume.HostPath}</code>`],
      ["Used", used(statusOf(volume))],
      ["Free", free(statusOf(volume))],
      ["Capacity", capacity(volume.CapacityBytes)],
      ["Created", html`<${Ago} time=${volume.CreateTime} />`],
    ])}<//>`;
}

/** @type {import("../../components/table.js").Column<Claim>[]} */
const CLAIM_COLUMNS = [
  { title: "Allocation", value: ({ ID }) => ID, cell: ({ ID }) => html`<${AllocationLink} id=${ID} />` },
  {
    title: "Job", value: (claim) => claim.JobID,
    cell: (claim) => html`<${JobLink} id=${claim.JobID} namespace=${claim.Namespace} />`,
  },
  {
    title: "Status", value: (claim) => claim.ClientStatus,
    cell: (claim) => html`<${Status} of=${claim.ClientStatus} />`,
  },
  {
    title: "Node", value: (claim) => claim.NodeName,
    cell: (claim) => html`<${NodeLink} id=${claim.NodeID} name=${claim.NodeName} />`,
  },
];

/**
 * @param {Csi | Host} volume
 * @param {[string, import("../../preact.js").Child][]} facts
 */
function details({ Namespace, PluginID, RequestedCapabilities, Parameters, Allocations }, facts) {
  const access = RequestedCapabilities?.map((one) => `${one.AccessMode} (${one.AttachmentMode})`).join(", ");
  const parameters = Object.entries(Parameters ?? {}).map((pair) => pair.join(" = ")).join(", ");
  return html`
    <${Facts} of=${[
      ["Namespace", Namespace], ["Plugin", PluginID], ...facts, ["Access", access], ["Parameters", parameters],
    ]} />
    <${Section} title="Claims">
      <${Table} label="Claims" rows=${Allocations ?? []} columns=${CLAIM_COLUMNS}
        empty="No allocation uses this volume." />
    <//>`;
}
