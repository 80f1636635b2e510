// The page of certificates: those that the ingress serves, and those with which the cluster identifies itself.

import { html, useState } from "../../preact.js";
import { useAsked, usePolled } from "../../api.js";
import { NodeLink, counted } from "../../look.js";
import { FilteredTable } from "../../components/filtered-table.js";
import { Badge, Notice, PageHeader, Section } from "../../components/page.js";
import { Prose } from "../../components/prose.js";
import { Empty, Loaded } from "../../components/states.js";
import { Table } from "../../components/table.js";
import { AUTHORITY_WARNING_MS, INGRESS_WARNING_MS, expiryOf } from "./expiry.js";
import { useIngressCertificates } from "./ingress-certificates.js";

/** @import { Column } from "../../components/table.js" */
/** @import { Certificate } from "./expiry.js" */
/** @import { IngressCertificates } from "./ingress-certificates.js" */

/**
 * @typedef {{ Authorities: { Digest: string, ValidUntil: string | null }[], Rotation: string | null,
 *   OldUntil: string | null, WaitingFor: string[] | null }} AuthorityStatus The first authority signs.
 * @typedef {{ name: string, digest?: string, expiresMs: number | null, warningMs: number }} OwnCertificate
 */

/** Nodes that are asked until the user wants all. */
const NODES_MAX = 20;
/** Hosts, nodes and failures that are named. Others are counted. */
const NAMED_MAX = 3;
const AUTHORITY_POLL_MS = 10_000;

export function Certificates() {
  const [nodesMax, setNodesMax] = useState(NODES_MAX);
  const state = useIngressCertificates(nodesMax);
  const { asked = 0, ready = 0, absent = 0 } = state.data ?? {};
  const coverage = `asked ${counted(asked, "node")}${absent > 0 ? `; left out ${absent} not connected` : ""}`;
  const askAll = asked < ready && html`
    <button type="button" onClick=${() => setNodesMax(Infinity)}>Ask all ${ready.toLocaleString()} nodes</button>`;
  return html`
    <${PageHeader} title="Certificates" />
    <${Section} title="Ingress" hint=${state.data && coverage} actions=${askAll}>
      <${Loaded} state=${state} what="the nodes' certificates">
        ${(/** @type {IngressCertificates} */ data) => html`<${OfIngress} ...${data} />`}
      <//>
    <//>
    <${Section} title="Cluster" hint="servers and nodes renew their own certificates"><${OfCluster} /><//>`;
}

/** @param {{ atMs: number | null, warningMs: number }} props */
function Expiry({ atMs, warningMs }) {
  if (atMs === null) return html`<span class="quiet">–</span>`;
  const { text, tone } = expiryOf(atMs - Date.now(), warningMs);
  const date = new Date(atMs);
  return html`
    <${Badge} tone=${tone}>${text}<//>${" "}
    <time class="secondary" datetime=${date.toISOString()}>
      ${date.toLocaleString([], { dateStyle: "medium", timeStyle: "short" })}
    </time>`;
}

/** @param {import("../../preact.js").Child[]} items */
const firstOf = (items) => html`
  ${items.slice(0, NAMED_MAX).map((item, position) => html`${position > 0 && ", "}${item}`)}
  ${items.length > NAMED_MAX && ` and ${items.length - NAMED_MAX} more`}`;

/** @type {Column<Certificate>[]} */
const INGRESS_COLUMNS = [
  {
    title: "Certificate", wrap: true, value: ({ name }) => name,
    cell: ({ name, source, namespace, problems }) => html`
      ${name || `Source ${source}`}${namespace && namespace !== "default" && html` <${Badge}>${namespace}<//>`}
      ${problems.map((text) => html`<div class="route-cause"><${Prose} text=${text} /></div>`)}`,
  },
  {
    title: "Hosts", wrap: true, secondary: true, value: ({ hosts }) => hosts.join(" "),
    cell: ({ hosts }) => html`<span title=${hosts.join("\n")}>${firstOf(hosts)}</span>`,
  },
  { title: "Source", secondary: true, value: ({ source }) => source },
  {
    title: "Nodes", wrap: true, secondary: true,
    cell: ({ nodes }) => firstOf(nodes.map(({ ID, Name }) => html`<${NodeLink} id=${ID} name=${Name} />`)),
  },
  {
    title: "Expires", value: ({ expires_at }) => expires_at,
    cell: ({ expires_at }) => html`
      <${Expiry} atMs=${expires_at === null ? null : expires_at * 1000} warningMs=${INGRESS_WARNING_MS} />`,
  },
];

/** @param {IngressCertificates} props */
function OfIngress({ certificates, failures }) {
  const none = html`
    <${Empty} icon="lock" title="No node has reported a certificate"
      command="meshctl var put meshctl/certificates/shop cert=@fullchain.pem key=@privkey.pem">
      A node serves HTTPS once it has <code>ports.ingress_tls</code>, a route and a certificate:
    <//>`;
  return html`
    ${failures.length > 0 && html`
      <${Notice} tone="warn" title="Failed to ask ${counted(failures.length, "node")}">
        ${failures.slice(0, NAMED_MAX).map(({ node, message }) => html`
          <p><${NodeLink} id=${node.ID} name=${node.Name} />: ${message}</p>`)}
      <//>`}
    <${FilteredTable} label="Certificates of the ingress" rows=${certificates} columns=${INGRESS_COLUMNS}
      empty=${none} />`;
}

/** @type {Column<OwnCertificate>[]} */
const CLUSTER_COLUMNS = [
  { title: "Certificate", wrap: true, cell: ({ name }) => name },
  {
    title: "Digest", secondary: true,
    cell: ({ digest }) => digest && html`<span class="id" title=${digest}>${digest.slice(0, 16)}</span>`,
  },
  { title: "Expires", cell: (row) => html`<${Expiry} atMs=${row.expiresMs} warningMs=${row.warningMs} />` },
];

/** @type {Record<string, string | undefined>} */
const ROTATIONS = {
  announced: "The new authority signs certificates once all servers and nodes trust it.",
  issuing: "The new authority signs certificates, and the servers are renewing theirs.",
};

function OfCluster() {
  /** @type {import("../../api.js").Loading<{ Gauges: { Name: string, Value: number }[] }>} */
  const metrics = useAsked("/v1/metrics");
  const seconds = metrics.data?.Gauges.find(({ Name }) => Name === "meshctl_certificate_valid_until")?.Value;
  // Its validity is a setting, so no time that is left is too short for certain.
  const server = seconds ? [{ name: "The server that sent this page", expiresMs: seconds * 1000, warningMs: 0 }] : [];
  /** @param {AuthorityStatus} status */
  const show = ({ Authorities, Rotation, WaitingFor }) => {
    const authorities = Authorities.map(({ Digest, ValidUntil }, position) => ({
      name: position === 0 ? "Certificate authority" : "Other trusted authority",
      digest: Digest,
      expiresMs: ValidUntil ? Date.parse(ValidUntil) : null,
      warningMs: position === 0 ? AUTHORITY_WARNING_MS : 0,
    }));
    return html`
      ${Rotation && html`
        <${Notice} title="The certificate authority is being rotated">
          ${ROTATIONS[Rotation] ?? "The old authority is trusted until its last certificate has expired."}
          ${WaitingFor && WaitingFor.length > 0 && html` Waiting for ${firstOf(WaitingFor)}.`}
        <//>`}
      <${Table} label="Certificates of the cluster" rows=${[...authorities, ...server]} columns=${CLUSTER_COLUMNS} />`;
  };
  return html`
    <${Loaded} state=${usePolled("/v1/operator/ca", AUTHORITY_POLL_MS)} what="the certificate authority">${show}<//>`;
}
