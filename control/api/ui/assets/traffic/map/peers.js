// What the ends of an edge are called.

/** @typedef {import("../types.js").Peer} Peer */

/** Titles and explanations of the callers that have no name. */
const KINDS = {
  outside: ["Outside", "Clients outside the cluster."],
  ingress: ["Ingress", "The HTTP proxy on every node."],
  node: ["Nodes", "Processes on nodes, outside allocations."],
  other: ["Other", "Callers that are unknown, or past the limit of series."],
  hidden: ["Hidden", "Callers in namespaces that your token may not read."],
};

/** The names under which the servers count what belongs to no single service. */
const PLACEHOLDERS = new Map([
  ["(none)", ["No route", "Requests that matched no route."]],
  ["(other)", ["Other services", "Services past the limit of series."]],
]);

/** @param {Peer} peer */
function wording({ Kind, Name }) {
  if (Kind === "region") return [`Region ${Name}`, "Another region, which is reached through gateways."];
  return Kind === "service" || Kind === "job" ? PLACEHOLDERS.get(Name) : KINDS[Kind];
}

/**
 * Whether it is a service or a job, and so has a page.
 * @param {Peer} peer
 */
export const isNamed = (peer) => wording(peer) === undefined;

/** @param {Peer} peer */
export const isService = (peer) => peer.Kind === "service" && isNamed(peer);

/** @param {Peer} peer */
export const titleOf = (peer) =>
  wording(peer)?.[0] ?? (peer.Namespace === "default" ? peer.Name : `${peer.Name}@${peer.Namespace}`);

/** @param {Peer} peer */
export const explanationOf = (peer) =>
  wording(peer)?.[1] ?? (peer.Kind === "job" ? "A job that calls from allocations without a service." : undefined);
