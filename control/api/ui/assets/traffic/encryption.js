// What protected an edge's calls, and what was refused on it, in words.

/** @import { Figures } from "./types.js" */
/** @typedef {{ label: string, tone: "good" | "warn" | "neutral", meaning: string }} Mark */

/** @type {Record<NonNullable<Figures["Encryption"]>, Mark>} */
const MARKS = {
  mtls: { label: "mTLS", tone: "good", meaning: "Every call between nodes was encrypted and authenticated." },
  same_node: { label: "same node", tone: "neutral", meaning: "No call left its node." },
  plain: { label: "plain", tone: "warn", meaning: "Calls crossed the network without the mesh's encryption." },
  mixed: { label: "mixed", tone: "warn", meaning: "Some calls were encrypted, and some were not." },
};

const REFUSALS = /** @type {const} */ ([
  ["Denied", "Denied by intentions"],
  ["WouldDeny", "Would be denied (audit)"],
  ["RefusedPlain", "Refused as plain"],
  ["ForgedSource", "Forged source address"],
  ["WrongIdentity", "Wrong certificate"],
  ["ExpiredCertificate", "Expired certificate"],
  ["UntrustedCertificate", "Untrusted certificate"],
]);

/**
 * Nothing if no call reached an instance.
 * @param {Figures | null | undefined} traffic
 * @returns {Mark | undefined}
 */
export function markOf(traffic) {
  if (!traffic?.Encryption) return undefined;
  const mark = MARKS[traffic.Encryption];
  const isUdp = traffic.Transports.includes("plain_udp") && !traffic.Transports.includes("plain");
  return isUdp ? { ...mark, label: `${mark.label} (UDP)` } : mark;
}

/** @param {Figures} traffic */
export const hasPlain = ({ Encryption }) => Encryption === "plain" || Encryption === "mixed";

/**
 * @param {Figures} traffic
 * @returns {[name: string, count: number][]}
 */
export const refusalsOf = (traffic) =>
  REFUSALS.filter(([key]) => traffic[key] > 0).map(([key, name]) => [name, traffic[key]]);

/** @param {import("./types.js").RoutedService} service */
export const modeOf = ({ MeshMode, MeshAudit }) => `mTLS ${MeshMode}${MeshAudit ? ", audit" : ""}`;
