// Follows many logs. Browsers open only six connections to a server, so the logs are read in rounds, not streamed.

import { useEffect, useRef, useState } from "../../preact.js";
import { at, pause, send, useSeen } from "../../api.js";
import { appendBatches } from "./merge.js";
import { LogReader } from "./reader.js";

/** @import { Problem } from "../../api.js" */
/** @import { Source } from "./sources.js" */
/** @typedef {{ source: Source, problem: Problem }} Failure */
/** @typedef {{ reader: LogReader, isDone: boolean, retryAt: number, problem?: Problem }} Progress */

const CONCURRENT_READS = 3;
const ROUND_INTERVAL_MS = 1000;
/** Many logs are read less often: about 20 in a second. */
const INTERVAL_PER_LOG_MS = 50;
/** A node that does not answer holds up the round for so long, and is then left alone for a while. */
const READ_TIMEOUT_MS = 5000;
const RETRY_INTERVAL_MS = 15_000;

/**
 * The merged text, which is `undefined` until the first round has ended. Sources may come and go. Another `key`
 * starts anew.
 * @param {string} key
 * @param {Source[]} sources
 * @param {boolean} isPaused
 */
export function useMergedLogs(key, sources, isPaused) {
  const [state, setState] = useState(/** @type {{ text?: string, failures: Failure[] }} */ ({ failures: [] }));
  const isWanted = useSeen() && !isPaused;
  const current = useRef({ sources, isWanted });
  current.current = { sources, isWanted };
  useEffect(() => {
    let isCurrent = true;
    setState({ failures: [] });
    const follow = async () => {
      /** @type {Map<string, Progress>} */
      const progress = new Map();
      let text = "";
      while (isCurrent) {
        const { sources, isWanted } = current.current;
        if (isWanted) {
          const { batches, failures } = await readRound(sources, progress, () => isCurrent);
          text = appendBatches(text, batches);
          if (isCurrent) setState({ text, failures });
          // Only another token helps, and with that the page is loaded anew.
          if (failures.some(({ problem }) => problem.status === 403)) return;
        }
        await pause(Math.max(ROUND_INTERVAL_MS, sources.length * INTERVAL_PER_LOG_MS));
      }
    };
    follow();
    return () => { isCurrent = false; };
  }, [key]);
  return state;
}

/**
 * @param {Source[]} sources
 * @param {Map<string, Progress>} progress by the key of the source
 * @param {() => boolean} isWanted
 */
async function readRound(sources, progress, isWanted) {
  const keys = new Set(sources.map(({ key }) => key));
  for (const key of progress.keys()) {
    if (!keys.has(key)) progress.delete(key);
  }
  const logs = sources.map((source) => {
    const log = progress.get(source.key)
      ?? { reader: new LogReader((query) => fetchFrames(source, query)), isDone: false, retryAt: 0 };
    progress.set(source.key, log);
    return { source, log, lines: /** @type {string[]} */ ([]) };
  });
  const due = logs.filter(({ log }) => !log.isDone && log.retryAt <= performance.now());
  const work = async () => {
    for (let next = due.shift(); next && isWanted(); next = due.shift()) {
      next.lines = await readOne(next.source, next.log);
      // All logs of a job need the same permission.
      if (next.log.problem?.status === 403) return;
    }
  };
  await Promise.all(Array.from({ length: CONCURRENT_READS }, work));
  return {
    batches: logs.filter(({ lines }) => lines.length > 0),
    failures: logs.flatMap(({ source, log: { problem } }) => problem ? [{ source, problem }] : []),
  };
}

/**
 * @param {Source} source
 * @param {Progress} log
 */
async function readOne(source, log) {
  try {
    const lines = await log.reader.read();
    log.problem = undefined;
    log.isDone = source.hasEnded;
    return log.isDone ? [...lines, ...log.reader.finish()] : lines;
  } catch (problem) {
    log.problem = /** @type {Problem} */ (problem);
    log.retryAt = performance.now() + RETRY_INTERVAL_MS;
    return [];
  }
}

/**
 * @param {Source} source
 * @param {import("../../api.js").Query} query
 * @returns {Promise<import("./reader.js").Frame[]>}
 */
async function fetchFrames({ allocId, task, stream }, query) {
  const path = at(`/v1/client/fs/logs/${allocId}`, { task, type: stream, ...query });
  const signal = AbortSignal.timeout(READ_TIMEOUT_MS);
  try {
    const text = await (await send(path, { signal })).text();
    // Frames are flat JSON objects, one after the other.
    return (text.match(/\{(?:[^"}]|"[^"\\]*(?:\\.[^"\\]*)*")*\}/g) ?? []).map((frame) => JSON.parse(frame));
  } catch (problem) {
    // The task keeps no logs, or its files were garbage collected. As in Nomad, an absent node has the same status.
    const { status, message } = /** @type {Problem} */ (problem);
    if (status === 404 && !message.includes("is not connected")) return [];
    throw signal.aborted ? new Error(`its node has not answered within ${READ_TIMEOUT_MS / 1000} s`) : problem;
  }
}
