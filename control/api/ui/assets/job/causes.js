// Why a job or a deployment is not well, with the last log lines of the tasks that failed.

import { html, useRef } from "../preact.js";
import { at, send, useOnce } from "../api.js";
import { Ago, AllocationLink, counted } from "../look.js";
import { AnsiText } from "../components/log-view.js";
import { Notice } from "../components/page.js";
import { Prose } from "../components/prose.js";
import { TAIL_BYTES, lastLines } from "./log-tail.js";

/** @import { Cause, Health } from "./types.js" */

const TONES = { error: "bad", waiting: "warn", past: "neutral" };

/** Each log is two requests to a node. */
const LOGS_MAX = 3;

/** A node that does not answer must not occupy the page's connections. */
const LOG_TIMEOUT_MS = 4000;

/** @param {{ of: Health }} props */
export function Causes({ of }) {
  // The deployment itself says that it awaits promotion, beside the button for it.
  const causes = of.Causes.filter(({ Kind }) => Kind !== "promotion");
  const withLogs = causes.filter(({ HasLogs }) => HasLogs).slice(0, LOGS_MAX);
  if (causes.length === 0) return null;
  return html`
    <div class="causes">
      ${causes.map((cause) => html`
        <${Notice} key=${[cause.Kind, cause.Group, cause.Message].join()} tone=${TONES[cause.Severity]}
          title=${html`${cause.Severity === "past" && "Earlier: "}<${Prose} text=${cause.Message} />`}>
          ${cause.Hint && html`<p><${Prose} text=${cause.Hint} /></p>`}
          <${Where} cause=${cause} />
          ${withLogs.includes(cause) && html`<${LastLines} cause=${cause} />`}
        <//>`)}
      ${of.OmittedCauses > 0 && html`<p class="quiet">And ${counted(of.OmittedCauses, "more cause")}.</p>`}
    </div>`;
}

/** @param {{ cause: Cause }} props */
const Where = ({ cause: { Group, Count, AllocID, NodeName, Time } }) => html`
  <p class="where quiet">
    ${Group && html`<span>group ${Group}</span>`}
    ${Count > 1 && html`<span>${counted(Count, "allocation")}</span>`}
    ${AllocID && html`
      <span>
        ${Count > 1 ? "newest" : "allocation"} <${AllocationLink} id=${AllocID} />${NodeName && ` on ${NodeName}`}
      </span>`}
    ${Time > 0 && html`<${Ago} time=${Time} />`}
  </p>`;

/**
 * The lines are read again when the cause recurs, and stay in place meanwhile.
 * @param {{ cause: Cause }} props
 */
function LastLines({ cause }) {
  const { data, problem } = useOnce([cause.AllocID, cause.Task, cause.Time].join(), () =>
    Promise.all(["stderr", "stdout"].map(async (type) => ({ type, text: await tail(cause, type) }))));
  const kept = useRef(data);
  kept.current = data ?? kept.current;
  if (problem && !kept.current) {
    const reason = problem.status === 403 ? "your token may not read logs" : problem.message;
    return html`<p class="quiet">Failed to read the log: ${reason}</p>`;
  }
  const streams = kept.current?.filter(({ text }) => text);
  if (streams?.length === 0) return html`<p class="quiet">The task wrote no output.</p>`;
  return streams?.map(({ type, text }) => html`
    <figure class="last-lines">
      <figcaption>${type}</figcaption>
      <pre class="output"><${AnsiText} text=${text} /></pre>
    </figure>`);
}

/** @param {Cause} cause @param {string} type */
async function tail({ AllocID, Task }, type) {
  const query = { task: Task, type, origin: "end", offset: TAIL_BYTES, plain: true };
  const path = at(`/v1/client/fs/logs/${AllocID}`, query);
  const signal = AbortSignal.timeout(LOG_TIMEOUT_MS);
  try {
    return lastLines(new Uint8Array(await (await send(path, { signal })).arrayBuffer()));
  } catch (problem) {
    throw signal.aborted ? new Error("the node did not answer in time") : problem;
  }
}
