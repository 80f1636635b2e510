// The volumes of CSI plugins, and the host volumes that were created through the API.

import { html } from "../../preact.js";
import { at, usePolled } from "../../api.js";
import { NodeLink, Status, bytes, placed } from "../../look.js";
import { currentNamespace } from "../../app/scope.js";
import { FilteredTable } from "../../components/filtered-table.js";
import { Badge, PageHeader, Section } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";

/** @import { Loading } from "../../api.js" */
/** @import { Column } from "../../components/table.js" */

/** @typedef {{ ID: string, Name: string, Namespace: string, PluginID: string }} Volume */
/**
 * @typedef {Volume & { Schedulable: boolean, Capacity: number, CurrentReaders: number, CurrentWriters: number,
 *   NodesHealthy: number, NodesExpected: number }} CsiStub
 */
/** @typedef {Volume & { State: string, NodeID: string, NodePool: string, CapacityBytes: number }} HostStub */
/**
 * @typedef {{ ID: string, NodeName: string,
 *   Condition: { UsedBytes: number | null, FreeBytes: number | null, IsFull: boolean } | null }} HostStatus
 */

/** @param {{ volume: CsiStub }} props */
export const Schedulable = ({ volume }) =>
  volume.Schedulable ? html`<${Badge} tone="good">schedulable<//>` : html`<${Badge} tone="bad">unschedulable<//>`;

/** @type {(type: string, volume: Volume, title: string) => import("../../preact.js").Child} */
const link = (type, { ID, Namespace }, title) => html`
  <a href="/ui/volumes/${type}/${placed(ID, Namespace)}">${title}</a>`;

/** @type {Column<Volume>[]} */
const SHARED = [
  { title: "Namespace", secondary: true, value: (volume) => volume.Namespace },
  { title: "Plugin", secondary: true, value: (volume) => volume.PluginID },
];

/** @type {Column<CsiStub>[]} */
const CSI_COLUMNS = [
  { title: "Volume", value: (volume) => volume.ID, cell: (volume) => link("csi", volume, volume.ID) },
  {
    title: "Status", value: (volume) => Number(volume.Schedulable),
    cell: (volume) => html`<${Schedulable} volume=${volume} />`,
  },
  ...SHARED,
  { title: "Claims", numeric: true, value: (volume) => volume.CurrentReaders + volume.CurrentWriters },
  { title: "Capacity", numeric: true, value: ({ Capacity }) => Capacity, cell: ({ Capacity }) => capacity(Capacity) },
];

/** @type {(statusOf: (volume: Volume) => HostStatus | undefined) => Column<HostStub>[]} */
const hostColumns = (statusOf) => [
  { title: "Volume", value: (volume) => volume.Name, cell: (volume) => link("host", volume, volume.Name) },
  { title: "Status", value: (volume) => volume.State, cell: (volume) => html`<${Status} of=${volume.State} />` },
  ...SHARED,
  {
    title: "Node", value: (volume) => statusOf(volume)?.NodeName ?? volume.NodeID,
    cell: (volume) => html`<${NodeLink} id=${volume.NodeID} name=${statusOf(volume)?.NodeName} />`,
  },
  {
    title: "Used", numeric: true, value: (volume) => statusOf(volume)?.Condition?.UsedBytes ?? 0,
    cell: (volume) => used(statusOf(volume)),
  },
  {
    title: "Free", numeric: true, value: (volume) => statusOf(volume)?.Condition?.FreeBytes ?? 0,
    cell: (volume) => free(statusOf(volume)),
  },
  {
    title: "Capacity", numeric: true, secondary: true, value: (volume) => volume.CapacityBytes,
    cell: (volume) => capacity(volume.CapacityBytes),
  },
];

/** Each request makes the server ask the volumes' nodes. */
const STATUS_INTERVAL_MS = 10_000;

/**
 * Follows what the nodes say about their host volumes, and returns a function that finds one's.
 * @param {{ namespace: string, volume?: string }} query
 * @returns {(volume: Volume) => HostStatus | undefined}
 */
export function useHostStatus(query) {
  const path = at("/v1/volumes/status", query);
  const { data } = /** @type {Loading<HostStatus[]>} */ (usePolled(path, STATUS_INTERVAL_MS));
  const byId = new Map(data?.map((status) => [status.ID, status]));
  return (volume) => byId.get(volume.ID);
}

/** @param {HostStatus | undefined} status */
export function used(status) {
  const size = status?.Condition?.UsedBytes;
  return typeof size === "number" ? bytes(size) : "";
}

/** @param {HostStatus | undefined} status */
export function free(status) {
  if (status?.Condition?.IsFull) return html`<${Badge} tone="bad">full<//>`;
  const size = status?.Condition?.FreeBytes;
  return typeof size === "number" ? bytes(size) : "";
}

/** Plugins report 0 if they do not know. @param {number} size */
export const capacity = (size) => size > 0 ? bytes(size) : "";

export const Volumes = () => html`
  <${PageHeader} title="Volumes" />
  <${List} type="csi" title="CSI volumes" columns=${CSI_COLUMNS} empty=${html`
    <${Empty} icon="volume" title="No CSI volumes" command="meshctl volume create volume.hcl">
      A CSI volume follows its allocation from node to node. It needs a running CSI plugin.
    <//>`} />
  <${HostVolumes} />`;

function HostVolumes() {
  const statusOf = useHostStatus({ namespace: currentNamespace() });
  return html`
    <${List} type="host" title="Host volumes" columns=${hostColumns(statusOf)} empty=${html`
      <${Empty} icon="volume" title="No host volumes" command="meshctl volume create host-volume.hcl">
        A host volume is a directory of one node. Those in a node's own configuration are not listed here.
      <//>`} />`;
}

/**
 * Each kind needs its own permission, so each loads by itself.
 * @template {Volume} Row
 * @param {{ type: string, title: string, columns: Column<Row>[], empty: import("../../preact.js").Child }} props
 */
function List({ type, title, columns, empty }) {
  const state = usePolled(at("/v1/volumes", { type, namespace: currentNamespace() }));
  return html`
    <${Section} title=${title}>
      <${Loaded} state=${state} what=${title.replace("Host", "host")}>${(/** @type {Row[]} */ volumes) => html`
        <${FilteredTable} label=${title} rows=${volumes} columns=${columns} sort="Volume" empty=${empty} />`}
      <//>
    <//>`;
}
