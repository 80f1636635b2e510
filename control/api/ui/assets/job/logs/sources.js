// Which logs of a job are read.

/**
 * @typedef {{ ID: string, Name: string, TaskGroup: string, ClientStatus: string, CreateIndex: number,
 *   TaskStates: Record<string, { StartedAt: string | null }> | null }} Allocation
 * @typedef {{ key: string, allocId: string, slot: string, task: string, stream: string, hasEnded: boolean }} Source
 *   One stream of one task. `slot` is `GROUP[INDEX]`.
 * @typedef {{ group: string, task: string, stream: string }} Selection An empty field selects all.
 */

export const STREAMS = ["stdout", "stderr"];

/** Each log costs a request in every round. */
export const SOURCES_MAX = 60;

/** @param {Allocation} allocation */
const hasEnded = ({ ClientStatus }) => ["complete", "failed", "lost"].includes(ClientStatus);

/**
 * A task that has not started has no log.
 * @param {Allocation} allocation
 */
export const startedTasks = ({ TaskStates }) =>
  Object.entries(TaskStates ?? {}).filter(([, state]) => state.StartedAt).map(([name]) => name);

/**
 * The ids of the allocations that are only of the past: those that have ended, unless nothing else has a log.
 * @param {Allocation[]} allocations
 */
export function pastAllocations(allocations) {
  const hasOthers = allocations.some((one) => !hasEnded(one) && startedTasks(one).length > 0);
  return new Set(hasOthers ? allocations.filter(hasEnded).map(({ ID }) => ID) : []);
}

/**
 * Those of running allocations come first, and among them the newest.
 * @param {Allocation[]} allocations
 * @param {Selection} selection
 * @returns {Source[]}
 */
export function sourcesOf(allocations, selection) {
  /** @type {(wanted: string) => (name: string) => boolean} */
  const matches = (wanted) => (name) => !wanted || name === wanted;
  return allocations.filter(({ TaskGroup }) => matches(selection.group)(TaskGroup))
    .sort((one, other) => Number(hasEnded(one)) - Number(hasEnded(other)) || other.CreateIndex - one.CreateIndex)
    .flatMap((allocation) => startedTasks(allocation).filter(matches(selection.task)).flatMap((task) =>
      STREAMS.filter(matches(selection.stream)).map((stream) => ({
        key: `${allocation.ID}/${task}/${stream}`,
        allocId: allocation.ID,
        slot: allocation.TaskGroup + (/\[\d+\]$/.exec(allocation.Name)?.[0] ?? ""),
        task,
        stream,
        hasEnded: hasEnded(allocation),
      }))));
}
