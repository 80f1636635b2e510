// How far a deployment has come in a group.

/** @import { GroupProgress } from "./types.js" */
/** @typedef {"healthy" | "unhealthy" | "starting" | "waiting"} SlotState */
/** @typedef {{ state: SlotState, isCanary: boolean, count: number }} Segment */

/** @param {GroupProgress} group */
export const hasCanaries = (group) => group.DesiredCanaries > 0 && !group.Promoted;

/**
 * The allocations that the group needs, by state. Before the promotion, those that are placed are the canaries, and the
 * others wait for it. An unhealthy allocation counts until a replacement takes its place.
 * @param {GroupProgress} group
 * @returns {Segment[]}
 */
export function segmentsOf(group) {
  const isCanary = hasCanaries(group);
  const wanted = isCanary ? group.DesiredCanaries : group.DesiredTotal;
  const healthy = Math.min(wanted, group.HealthyAllocs);
  const undecided = Math.max(0, group.PlacedAllocs - group.HealthyAllocs - group.UnhealthyAllocs);
  const starting = Math.min(wanted - healthy, undecided);
  const unhealthy = Math.min(wanted - healthy - starting, group.UnhealthyAllocs);
  /** @type {Segment[]} */
  const segments = [
    { state: "healthy", isCanary, count: healthy },
    { state: "unhealthy", isCanary, count: unhealthy },
    { state: "starting", isCanary, count: starting },
    { state: "waiting", isCanary, count: wanted - healthy - starting - unhealthy },
    { state: "waiting", isCanary: false, count: group.DesiredTotal - wanted },
  ];
  return segments.filter(({ count }) => count > 0);
}

/**
 * Whether there are canaries, and all are healthy. The servers refuse a promotion before that.
 * @param {GroupProgress[]} groups
 */
export function isPromotable(groups) {
  const waiting = groups.filter(hasCanaries);
  return waiting.length > 0 && waiting.every((group) => group.HealthyAllocs >= group.DesiredCanaries);
}
