// Requests for traffic figures. They have no index to wait for, so they are polled.

import { at, useLive } from "../api.js";

/** @import { ClusterRoutes, Scope, Series, ServiceMap, Summary, Top } from "./types.js" */
/** @import { Loading, Query } from "../api.js" */

/** Milliseconds between two requests. Nodes report every five seconds. */
const REST = 2000;

/** Long lists are asked for less often: a millisecond more for each of their rows. */
const restFor = (/** @type {number} */ rows) => REST + rows;

/**
 * Unlike `usePolled`, this keeps the last reply while the servers elect a leader.
 * @template T
 * @param {string} path
 * @param {Query} query
 * @param {(data: T) => number} rest
 * @returns {Loading<T>}
 */
const useRepeated = (path, query, rest) => useLive(at(path, query), (_, read) => read(path, query), rest);

/**
 * @param {Scope} scope
 * @returns {Loading<Summary>}
 */
export const useSummary = (scope) => useRepeated("/v1/mesh/traffic/summary", { ...scope }, () => REST);

/**
 * @param {Scope} scope
 * @param {string} range
 * @returns {Loading<Series>}
 */
export const useSeries = (scope, range) =>
  useRepeated("/v1/mesh/traffic/series", { ...scope, range }, ({ StepSeconds }) => StepSeconds > 10 ? 15_000 : REST);

/**
 * @param {Query} query
 * @returns {Loading<ServiceMap>}
 */
export const useMap = (query) => useRepeated("/v1/mesh/traffic/map", query, ({ Edges }) => restFor(Edges.length));

/** The most rows that the servers list. */
const TOP_MAX = 10_000;

/**
 * @param {"service" | "instance" | "node"} by
 * @param {Scope} scope
 * @returns {Loading<Top>}
 */
export const useTop = (by, scope) =>
  useRepeated("/v1/mesh/traffic/top", { ...scope, by, limit: TOP_MAX }, ({ Rows }) => restFor(Rows.length));

const ROUTES = "/v1/mesh/cluster/routes";

/** @param {ClusterRoutes} all */
const restForRoutes = ({ Routes }) =>
  restFor(Routes.reduce((rows, { Targets }) => rows + 1 + (Targets?.length ?? 0), 0));

/**
 * @param {Query} query
 * @returns {Loading<ClusterRoutes>}
 */
export const useClusterRoutes = (query) => useRepeated(ROUTES, query, restForRoutes);

/** Up to so many instances of all routes, a list of routes comes with them. */
const TARGETS_MAX = 2000;

/**
 * The routes of a namespace, with their instances unless that would make the reply large.
 * @param {string} namespace
 * @returns {Loading<ClusterRoutes>}
 */
export const useRouteList = (namespace) => useLive(namespace, async (_, read) => {
  /** @type {ClusterRoutes} */
  const brief = await read(ROUTES, { namespace, targets: false });
  const targets = brief.Routes.reduce((sum, { Instances }) => sum + Instances, 0);
  return targets > TARGETS_MAX ? brief : read(ROUTES, { namespace });
}, restForRoutes);
