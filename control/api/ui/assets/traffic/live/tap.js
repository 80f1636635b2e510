// Follows the tap of the cluster for as long as somebody looks at it.

import { useEffect, useRef, useState } from "../../preact.js";
import { at, pause, send, useSeen } from "../../api.js";
import { LineSplitter } from "../../components/lines.js";
import { isFromCaller, tapQuery } from "./filter.js";
import { emptyHistory, withLines } from "./history.js";

/** @import { Problem } from "../../api.js" */
/** @import { TapLine } from "./types.js" */
/** @typedef {{ history: import("./history.js").TapHistory, isOpen?: boolean, problem?: Problem }} TapState */

/** A server has few taps, and one of flows makes nodes load programs. So passing over an edge opens none. */
const OPEN_AFTER_MS = 300;
/** Reading does not wait for rendering, or the view would fall behind on a slow machine. */
const RENDER_INTERVAL_MS = 300;
const RETRY_INTERVAL_MS = 3000;
/** A tap sends a line every second. */
const SILENCE_MAX_MS = 15_000;
/** More than a server passes on. */
const LINE_LENGTH_MAX = 128 * 1024;

/** An invalid filter and a missing permission stay as they are. */
const FINAL_STATUSES = [400, 401, 403, 404];

/**
 * Another filter starts with an empty history. A pause, or a tab in the background, closes the tap and keeps it.
 * @param {import("./filter.js").Filter} filter
 * @param {string} namespace
 * @param {boolean} isPaused
 */
export function useTap(filter, namespace, isPaused) {
  const path = at("/v1/mesh/cluster/tap", tapQuery(filter, namespace));
  const [state, setState] = useState(/** @type {TapState} */ ({ history: emptyHistory() }));
  const history = useRef(state.history);
  const isWanted = useSeen() && !isPaused;
  useEffect(() => {
    history.current = emptyHistory();
    setState({ history: history.current });
  }, [path, filter.caller]);
  useEffect(() => {
    if (!isWanted) return;
    const stop = new AbortController();
    /** @type {Omit<TapState, "history"> | undefined} */
    let unrendered;
    const renderer = setInterval(() => {
      if (unrendered) setState({ ...unrendered, history: history.current });
      unrendered = undefined;
    }, RENDER_INTERVAL_MS);
    /** @param {TapLine[]} lines */
    const onLines = (lines) => {
      history.current = withLines(history.current, lines, (event) => isFromCaller(event, filter.caller, namespace));
      unrendered = { isOpen: true };
    };
    follow(path, onLines, (problem) => { unrendered = { problem }; }, stop.signal);
    return () => {
      stop.abort();
      clearInterval(renderer);
      setState({ history: history.current });
    };
  }, [path, filter.caller, isWanted]);
  return state;
}

/**
 * @param {string} path
 * @param {(lines: TapLine[]) => void} onLines
 * @param {(problem: Problem) => void} onProblem
 * @param {AbortSignal} signal
 */
async function follow(path, onLines, onProblem, signal) {
  await pause(OPEN_AFTER_MS);
  while (!signal.aborted) {
    const problem = await read(path, onLines, signal).catch((/** @type {Problem} */ problem) => problem);
    if (signal.aborted) return;
    onProblem(problem);
    if (FINAL_STATUSES.includes(problem.status ?? 0)) return;
    await pause(RETRY_INTERVAL_MS);
  }
}

/**
 * Reads one stream, and returns why it has ended.
 * @param {string} path
 * @param {(lines: TapLine[]) => void} onLines
 * @param {AbortSignal} signal
 * @returns {Promise<Problem>}
 */
async function read(path, onLines, signal) {
  const { body } = await send(path, { signal });
  const reader = /** @type {ReadableStream<Uint8Array>} */ (body).getReader();
  const decoder = new TextDecoder();
  const splitter = new LineSplitter(LINE_LENGTH_MAX);
  try {
    for (;;) {
      const silence = setTimeout(() => reader.cancel(), SILENCE_MAX_MS);
      const { value } = await reader.read().catch(() => ({ value: undefined })).finally(() => clearTimeout(silence));
      if (!value || signal.aborted) return new Error("The stream was interrupted, or no node is left. Trying again.");
      onLines(splitter.push(decoder.decode(value, { stream: true })).map((line) => JSON.parse(line)));
    }
  } finally {
    // It fails if the stream has failed, and then there is nothing left to close.
    reader.cancel().catch(() => {});
  }
}
