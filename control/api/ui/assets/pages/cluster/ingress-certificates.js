// Asks the nodes which certificates their ingress serves. Only they know those in their own directories.

import { ask, at, useOnce } from "../../api.js";
import { mergeCertificates } from "./expiry.js";

/** @import { Certificate, Node, NodeCertificate } from "./expiry.js" */

/**
 * @typedef {object} IngressCertificates
 * @property {Certificate[]} certificates
 * @property {{ node: Node, message: string }[]} failures
 * @property {number} asked
 * @property {number} ready
 * @property {number} absent Nodes whose agent is not connected.
 */

/** Browsers open only six connections to a server. */
const CONCURRENT_REQUESTS = 3;
const TIMEOUT_MS = 10_000;

/**
 * A node's answer has all of its routes, so it is asked once.
 * @param {number} nodesMax the first by name
 * @returns {import("../../api.js").Loading<IngressCertificates>}
 */
export const useIngressCertificates = (nodesMax) => useOnce(nodesMax, async (signal) => {
  /** @type {(Node & { MeshStatus: string })[]} */
  const nodes = await ask("/v1/mesh/nodes", { signal });
  const ready = nodes.filter(({ MeshStatus }) => MeshStatus === "ready")
    .sort((one, other) => one.Name.localeCompare(other.Name));
  const waiting = ready.slice(0, nodesMax);
  const asked = waiting.length;
  /** @type {{ node: Node, certificates: NodeCertificate[] }[]} */
  const reports = [];
  /** @type {IngressCertificates["failures"]} */
  const failures = [];
  const work = async () => {
    for (let node = waiting.shift(); node && !signal.aborted; node = waiting.shift()) {
      const timeout = AbortSignal.timeout(TIMEOUT_MS);
      try {
        const { certificates = [] } = await ask(at("/v1/client/routes", { node_id: node.ID }), { signal: timeout });
        reports.push({ node, certificates });
      } catch (problem) {
        const { message } = /** @type {Error} */ (problem);
        failures.push({ node, message: timeout.aborted ? `no answer within ${TIMEOUT_MS / 1000} s` : message });
      }
    }
  };
  await Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, work));
  const absent = nodes.length - ready.length;
  return { certificates: mergeCertificates(reports), failures, asked, ready: ready.length, absent };
});
