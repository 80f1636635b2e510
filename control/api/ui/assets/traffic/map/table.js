// The map's edges as a table: all of them, also those that the picture folds.

import { html } from "../../preact.js";
import { JobLink, ServiceLink } from "../../look.js";
import { Table } from "../../components/table.js";
import { encryptionColumn, figureColumns } from "../figures.js";
import { throughput } from "../format.js";
import { livePath } from "../live/link.js";
import { byImportance } from "./graph.js";
import { isNamed, titleOf } from "./peers.js";

/** @typedef {import("./graph.js").Edge} Edge */

/** @param {{ peer: import("../types.js").Peer }} props */
export function PeerLink({ peer }) {
  if (!isNamed(peer)) return titleOf(peer);
  const link = peer.Kind === "job"
    ? html`<${JobLink} id=${peer.Name} namespace=${peer.Namespace} />`
    : html`<${ServiceLink} name=${peer.Name} namespace=${peer.Namespace} />`;
  return html`${link}${peer.Namespace !== "default" && html`<span class="quiet">@${peer.Namespace}</span>`}`;
}

/** @param {Edge} edge */
const bytesOf = ({ traffic }) => traffic.BytesInRate + traffic.BytesOutRate;

/** @type {import("../../components/table.js").Column<Edge>[]} */
const COLUMNS = [
  {
    title: "Caller", wrap: true, value: ({ from }) => titleOf(from),
    cell: ({ from }) => html`<${PeerLink} peer=${from} />`,
  },
  { title: "Calls", wrap: true, value: ({ to }) => titleOf(to), cell: ({ to }) => html`<${PeerLink} peer=${to} />` },
  { ...encryptionColumn((/** @type {Edge} */ edge) => edge.traffic), secondary: true },
  ...figureColumns((/** @type {Edge} */ edge) => edge.traffic, "medium"),
  {
    title: "Throughput", numeric: true, shownFrom: "medium", value: bytesOf,
    cell: (edge) => throughput(bytesOf(edge)),
  },
  { title: "Observed by", shownFrom: "wide", value: ({ sources }) => sources.join(", ") },
  { title: "", secondary: true, cell: (edge) => html`<a href=${livePath(edge)}>Live</a>` },
];

/** @param {{ edges: Edge[] }} props */
export const EdgeTable = ({ edges }) => html`
  <${Table} label="Calls between services" rows=${byImportance(edges)} columns=${COLUMNS}
    rowKey=${(/** @type {Edge} */ edge) => edge.id} />`;
