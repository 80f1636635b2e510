// Which requests and flows a live view shows, and how the tap of the cluster is asked for them.

import { isService } from "../map/peers.js";

/** @import { Peer } from "../types.js" */
/** @import { TapEvent } from "./types.js" */

/**
 * An empty field matches everything. All but `caller` are parameters of `/v1/mesh/cluster/tap`.
 * @typedef {Record<(typeof FIELDS)[number], string>} Filter
 */

const FIELDS = /** @type {const} */ ([
  "only", "failed", "caller", "service", "client", "status", "method", "path", "min_duration_ms",
]);

/** Flows have none of these. */
export const REQUEST_FIELDS = ["status", "method", "path", "min_duration_ms"];

/** As a caller: clients whose address is not that of a service. */
const UNNAMED = "(none)";

/** Events per second. The tap cannot select by caller, so with that filter it must also send those of the others. */
const RATES = { usual: 100, withCaller: 1000 };

/**
 * @param {URLSearchParams | Partial<Filter>} given
 * @returns {Filter}
 */
export function filterOf(given) {
  const values = given instanceof URLSearchParams ? Object.fromEntries(given) : given;
  return /** @type {Filter} */ (Object.fromEntries(FIELDS.map((name) => [name, values[name] ?? ""])));
}

/**
 * The parameters of an address that are neither fields nor the scope of all pages.
 * @param {URLSearchParams} given
 */
export const unknownParameters = (given) =>
  [...given.keys()].filter((name) => ![...FIELDS, "namespace", "region"].includes(name));

/**
 * The tap's name of a service: `web` in the default namespace, and `web@team` in others.
 * @param {string} name
 * @param {string} namespace for a name that has none
 */
function serviceKey(name, namespace) {
  const qualified = name.includes("@") || namespace === "*" ? name : `${name}@${namespace}`;
  return qualified.replace(/@default$/, "");
}

/**
 * The ingress reports requests. All other calls are seen by the kernel, as flows.
 * @param {{ from: Peer, to: Peer }} edge
 */
export function filterOfEdge({ from, to }) {
  const service = isService(to) ? serviceKey(to.Name, to.Namespace) : "";
  if (from.Kind === "ingress" || to.Kind === "ingress") return filterOf({ only: "requests", service });
  const caller = isService(from) ? serviceKey(from.Name, from.Namespace) : UNNAMED;
  return filterOf({ only: "flows", service, caller });
}

/**
 * Whether a field has no effect, because the tap would refuse it together with another one.
 * @param {Filter} filter
 * @param {string} name
 */
export const isIgnored = (filter, name) =>
  (filter.only === "flows" && REQUEST_FIELDS.includes(name)) || (Boolean(filter.failed) && name === "status");

/**
 * @param {Filter} filter
 * @param {string} namespace
 */
export function tapQuery(filter, namespace) {
  const fields = Object.entries(filter)
    .filter(([name, value]) => value && name !== "caller" && !isIgnored(filter, name));
  return {
    ...Object.fromEntries(fields),
    ...filter.service && { service: serviceKey(filter.service, namespace) },
    namespace,
    rate: filter.caller ? RATES.withCaller : RATES.usual,
  };
}

/**
 * @param {TapEvent} event
 * @param {string} caller
 * @param {string} namespace
 */
export const isFromCaller = (event, caller, namespace) =>
  !caller || event.Caller === (caller === UNNAMED ? "" : serviceKey(caller, namespace));
