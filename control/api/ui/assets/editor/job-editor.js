// The editor for job files, with line numbers, colours, and mistakes at their lines.

import { html, useEffect, useLayoutEffect, useRef, useState } from "../preact.js";
import { createEditor, defaultKeymap, editHistory, editorCommands, languages } from "../vendor/prism-code-editor.js";
import { JOB_GRAMMAR } from "./grammar.js";
import { problemsIn, rangeOf } from "./problems.js";

/** @import { Problem } from "../api.js" */
/** @import { PrismEditor } from "../vendor/prism-code-editor.js" */
/** @import { FileProblem } from "./problems.js" */

languages.hcl = JOB_GRAMMAR;

/** The pause in typing after which the file is checked. */
const CHECK_AFTER_MS = 700;

/**
 * `initial` is read once. `check` fails with the mistakes of the text, and is called again whenever `checkKey`, on
 * which its result depends, or the text has changed.
 * @param {{ initial: string, onInput: (text: string) => void, check: (text: string) => Promise<unknown>,
 *   checkKey: string }} props
 */
export function JobEditor({ initial, onInput, check, checkKey }) {
  const place = useRef(/** @type {HTMLElement | null} */ (null));
  const editor = useRef(/** @type {PrismEditor | null} */ (null));
  const [text, setText] = useState(initial);
  useLayoutEffect(() => {
    const options = { language: "hcl", value: initial };
    const created = createEditor(place.current, options, editorCommands(defaultKeymap, []), editHistory());
    created.textarea.setAttribute("aria-label", "Job file");
    created.textarea.setAttribute("aria-describedby", "editor-hint");
    created.on("update", (value) => {
      setText(value);
      onInput(value);
    });
    editor.current = created;
    return () => created.remove();
  }, []);

  const problems = useProblems(text, check, checkKey);
  useLayoutEffect(() => editor.current ? markLines(editor.current, problems) : undefined, [problems]);
  /** @param {FileProblem} problem */
  const goTo = (problem) => {
    editor.current?.textarea.focus({ preventScroll: true });
    editor.current?.textarea.setSelectionRange(...rangeOf(problem, text));
    editor.current?.lines[problem.line]?.scrollIntoView({ block: "center" });
  };
  return html`
    <link rel="stylesheet" href="/ui/assets/vendor/prism-code-editor.css" />
    <link rel="stylesheet" href="/ui/assets/styles/editor.css" />
    <div class="job-editor" ref=${place}></div>
    <p id="editor-hint" class="quiet">A job file, in HCL or JSON. Tab indents, and Esc leaves the editor.</p>
    <ul class="editor-problems" aria-label="Mistakes" aria-live="polite">
      ${problems.map((problem) => html`
        <li>
          <button type="button" onClick=${() => goTo(problem)}>Line ${problem.line}</button> ${problem.message}
        </li>`)}
    </ul>`;
}

/** @type {FileProblem[]} */
const NO_PROBLEMS = [];

/**
 * The mistakes that have a place in the text. The others, and failures to check, are left for the plan to report.
 * @param {string} text
 * @param {(text: string) => Promise<unknown>} check
 * @param {string} checkKey
 */
function useProblems(text, check, checkKey) {
  const [checked, setChecked] = useState({ text, problems: NO_PROBLEMS });
  // Each refusal is a line in the audit log.
  const isDenied = useRef(false);
  useEffect(() => {
    if (!text.trim() || isDenied.current) return;
    let isCurrent = true;
    const timer = setTimeout(async () => {
      const problems = await check(text).then(() => NO_PROBLEMS, (/** @type {Problem} */ { message, status }) => {
        isDenied.current = status === 403;
        return problemsIn(message, text);
      });
      if (isCurrent) setChecked({ text, problems });
    }, CHECK_AFTER_MS);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [text, checkKey]);
  // After a change, the mistakes may be on other lines.
  return checked.text === text ? checked.problems : NO_PROBLEMS;
}

/**
 * The style sheet shows the attribute after the line. Returns a function that removes the marks.
 * @param {PrismEditor} editor
 * @param {FileProblem[]} problems
 */
function markLines({ lines }, problems) {
  const marked = problems.map(({ line, message }) => {
    // The first element is no line, so a line's number is its index.
    const element = lines[Math.max(1, Math.min(line, lines.length - 1))];
    element.dataset.problem ??= message;
    element.style.setProperty("--line-length", String(element.textContent?.replaceAll("\t", "  ").length));
    return element;
  });
  return () => {
    for (const element of marked) delete element.dataset.problem;
  };
}
