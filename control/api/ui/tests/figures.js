// Replies of the traffic API for tests.

/** @import { Figures, MapNode, ServiceMap } from "../assets/traffic/types.js" */

/**
 * @param {Partial<Figures>} given
 * @returns {Figures}
 */
export const figures = (given = {}) => ({
  Rate: 0, ErrorRate: 0, ErrorRatio: 0, RequestRate: 0, ConnectionRate: 0, BytesInRate: 0, BytesOutRate: 0,
  P50Ms: null, P90Ms: null, P99Ms: null, Requests: 0, Status4xx: 0, Status5xx: 0, Unavailable: 0, Timeouts: 0,
  Connections: 0, ConnectionsFailed: 0, Resets: 0, Drops: 0, Errors: 0, Denied: 0, WouldDeny: 0, RefusedPlain: 0,
  ForgedSource: 0, WrongIdentity: 0, ExpiredCertificate: 0, UntrustedCertificate: 0, Encryption: null, Transports: [],
  ...given,
});

/**
 * @param {[from: string, to: string, rate?: number, errorRatio?: number][]} calls
 * @returns {ServiceMap}
 */
export function mapOf(calls) {
  /** @type {(name: string) => MapNode} */
  const node = (name) => ({ ID: name, Kind: "service", Name: name, Namespace: "default", Traffic: figures() });
  return {
    Nodes: [...new Set(calls.flatMap(([from, to]) => [from, to]))].map(node),
    Edges: calls.map(([From, To, Rate = 1, ErrorRatio = 0]) =>
      ({ From, To, Sources: ["kernel"], Traffic: figures({ Rate, ErrorRatio }) })),
    Omitted: 0,
  };
}
