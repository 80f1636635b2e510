// How long certificates last, and which of those on the nodes are the same.

/**
 * @typedef {{ source: string, namespace: string, name: string, hosts: string[], expires_at: number | null,
 *   problems: string[] }} NodeCertificate As in `/v1/client/routes`. Without a name, it has the problems of a source.
 * @typedef {{ ID: string, Name: string }} Node
 * @typedef {NodeCertificate & { nodes: Node[] }} Certificate
 */

const HOUR_MS = 3600e3;
const DAY_MS = 24 * HOUR_MS;

/** From when the expiry of a certificate of the ingress is marked. The alert rule has the same. */
export const INGRESS_WARNING_MS = 7 * DAY_MS;
/** A rotation waits for all nodes, and makes join tokens invalid. */
export const AUTHORITY_WARNING_MS = 90 * DAY_MS;

/**
 * @param {number} leftMs negative after the expiry
 * @param {number} warningMs
 * @returns {{ text: string, tone: import("../../components/page.js").Tone }}
 */
export function expiryOf(leftMs, warningMs) {
  const span = Math.abs(leftMs);
  /** @type {[number, string][]} */
  const units = [[365 * DAY_MS, "years"], [DAY_MS, "days"], [HOUR_MS, "hours"]];
  const [size, unit] = units.find(([size]) => span >= 2 * size) ?? [60e3, "min"];
  const text = `${Math.floor(span / size)} ${unit}`;
  if (leftMs <= 0) return { text: `expired ${text} ago`, tone: "bad" };
  return { text: `in ${text}`, tone: leftMs < warningMs ? "warn" : "good" };
}

/**
 * One entry for each certificate, with the nodes that have it. A node that has missed a renewal has an entry of its
 * own. Those with problems come first, then those that expire first.
 * @param {{ node: Node, certificates: NodeCertificate[] }[]} reports
 */
export function mergeCertificates(reports) {
  /** @type {Map<string, Certificate>} */
  const merged = new Map();
  for (const { node, certificates } of reports) {
    for (const certificate of certificates) {
      const { source, namespace, name, hosts, expires_at, problems } = certificate;
      const key = JSON.stringify([source, namespace, name, hosts, expires_at, problems]);
      const entry = merged.get(key) ?? { ...certificate, nodes: [] };
      entry.nodes.push(node);
      merged.set(key, entry);
    }
  }
  const isFine = (/** @type {Certificate} */ { problems }) => Number(problems.length === 0);
  return [...merged.values()]
    .sort((one, other) => isFine(one) - isFine(other) || (one.expires_at ?? 0) - (other.expires_at ?? 0));
}
