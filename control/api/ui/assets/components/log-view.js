// Output of tasks, with its colours and a search.

import { html, useLayoutEffect, useMemo, useRef, useState } from "../preact.js";
import { Search, counted } from "../look.js";
import { parseAnsi } from "./ansi.js";

/** @import { Child } from "../preact.js" */
/** @import { Run } from "./ansi.js" */

/** More lines make the page slow while output streams. The search covers all. */
const LINES_MAX = 2000;
/** Pixels from the end within which the view follows new output. */
const FOLLOW_WITHIN = 50;

/**
 * Text that grows. It follows the end unless somebody has scrolled up. The children are further controls.
 * @param {{ text: string, label: string, children?: Child }} props
 */
export function LogView({ text, label, children }) {
  const [wanted, want] = useState("");
  const [isFiltered, setFiltered] = useState(true);
  const lines = useMemo(() => parseAnsi(text), [text]);
  const pattern = wanted ? new RegExp(wanted.replace(/[$()*+.?[\\\]^{|}]/g, "\\$&"), "gi") : undefined;
  const matching = pattern && lines.filter((runs) => plain(runs).search(pattern) >= 0);
  const shown = matching && isFiltered ? matching : lines;

  const view = useRef(/** @type {HTMLElement | null} */ (null));
  const { scrollHeight = 0, scrollTop = 0, clientHeight = 0 } = view.current ?? {};
  const isAtEnd = scrollHeight - scrollTop - clientHeight < FOLLOW_WITHIN;
  useLayoutEffect(() => {
    if (isAtEnd) view.current?.scrollTo(0, view.current.scrollHeight);
  }, [text]);
  useLayoutEffect(() => {
    const newest = [...view.current?.querySelectorAll("mark") ?? []].at(-1);
    view.current?.scrollTo(0, newest ? newest.offsetTop - view.current.clientHeight / 2 : view.current.scrollHeight);
  }, [wanted, isFiltered]);

  return html`
    <div class="toolbar">
      <${Search} what="Search the output" wanted=${wanted} want=${want} />
      ${children}
      ${matching && html`
        <label>
          <input type="checkbox" checked=${!isFiltered} onChange=${() => setFiltered(!isFiltered)} /> All lines
        </label>
        <span class="quiet" role="status">${counted(matching.length, "matching line")}</span>`}
      ${shown.length > LINES_MAX && html`<span class="quiet">Showing the last ${LINES_MAX} lines.</span>`}
    </div>
    <pre class="output log" ref=${view} tabindex="0" role="log" aria-live="off" aria-label=${label}>
      ${shown.slice(-LINES_MAX).map((runs) => line(runs, pattern))}
    </pre>`;
}

/**
 * A few lines of output, for a `<pre class="output">`.
 * @param {{ text: string }} props
 */
export const AnsiText = ({ text }) => parseAnsi(text).map((runs) => line(runs));

/** @param {Run[]} runs */
const plain = (runs) => runs.map(({ text }) => text).join("");

/**
 * A line, with the matches of a pattern marked. A match may span several runs.
 * @param {Run[]} runs
 * @param {RegExp} [pattern]
 */
function line(runs, pattern) {
  const matches = pattern ? [...plain(runs).matchAll(pattern)] : [];
  // Text is marked between the first and second edge, the third and fourth, and so on.
  const edges = matches.flatMap(({ 0: found, index }) => [index, index + found.length]);
  let [offset, edge] = [0, 0];
  const spans = runs.map(({ text, style }) => {
    const parts = [];
    for (let start = 0; start < text.length;) {
      const end = Math.min((edges[edge] ?? Infinity) - offset, text.length);
      const part = text.slice(start, end);
      parts.push(edge % 2 ? html`<mark>${part}</mark>` : part);
      if (offset + end === edges[edge]) edge += 1;
      start = end;
    }
    offset += text.length;
    return Object.keys(style).length ? html`<span style=${style}>${parts}</span>` : parts;
  });
  return html`<span class="line">${spans}</span>`;
}
