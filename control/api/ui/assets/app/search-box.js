// The search in the top bar, with results as one types: a combobox of the ARIA Authoring Practices.

import { html, useEffect, useRef, useState } from "../preact.js";
import { pause, useOnce } from "../api.js";
import { go } from "../look.js";
import { Icon } from "../components/icons.js";
import { find } from "./search.js";

/** @import { Hit } from "./search.js" */

const HITS_MAX = 8;
/** A search reads all names of a cluster, so it waits for a pause in typing. */
const TYPING_PAUSE_MS = 120;

/** @param {{ address: string }} props */
export function SearchBox({ address }) {
  const field = useRef(/** @type {HTMLInputElement | null} */ (null));
  const [typed, setTyped] = useState("");
  const [active, setActive] = useState(0);
  const text = typed.trim();
  const { data, problem } = useOnce(text || undefined, (signal) =>
    pause(TYPING_PAUSE_MS).then(() => find(text, signal)));
  useEffect(() => setTyped(""), [address]);
  useEffect(() => focusOnShortcut(field.current), []);

  // The results of the previous text stay in view until new ones come, but Enter does not lead to them.
  const previous = useRef(/** @type {Hit[]} */ ([]));
  previous.current = text ? data?.hits.slice(0, HITS_MAX) ?? previous.current : [];
  const everything = `/ui/search?q=${encodeURIComponent(text)}`;
  /** @type {Hit[]} */
  const hits = [...previous.current, { kind: "", icon: "search", title: "All results", detail: "", path: everything }];
  const selected = Math.min(active, hits.length - 1);

  /** @param {string} path */
  const open = (path) => { setTyped(""); go(path); };
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    if (!text || event.isComposing) return;
    if (event.key === "ArrowDown") setActive((selected + 1) % hits.length);
    else if (event.key === "ArrowUp") setActive((selected + hits.length - 1) % hits.length);
    else if (event.key === "Enter") open(data ? hits[selected].path : everything);
    else if (event.key === "Escape") setTyped("");
    else return;
    event.preventDefault();
  };
  /** @param {{ target: HTMLInputElement }} event */
  const onInput = ({ target }) => { setTyped(target.value); setActive(0); };
  return html`
    <div class="search-box" role="search">
      <${Icon} name="search" />
      <input ref=${field} role="combobox" aria-label="Search everything" placeholder="Search jobs, services, nodes, IDs"
        autocomplete="off" aria-autocomplete="list" aria-controls="hits" aria-expanded=${Boolean(text)}
        aria-activedescendant=${text ? `hit-${selected}` : undefined} value=${typed} onInput=${onInput}
        onKeyDown=${onKeyDown} />
      <kbd aria-hidden="true">/</kbd>
      ${text && html`
        <div class="hits" onMouseDown=${(/** @type {Event} */ event) => event.preventDefault()}>
          ${(problem || data?.hits.length === 0) && html`<p role="status">${problem?.message ?? "No results."}</p>`}
          <div id="hits" role="listbox" aria-label="Results" onClick=${() => setTimeout(setTyped, 0, "")}>
            ${hits.map((hit, i) => html`
              <a id="hit-${i}" role="option" tabindex="-1" aria-selected=${i === selected} href=${hit.path}>
                <${Icon} name=${hit.icon} /><span>${hit.title}</span>
                <small>${[hit.detail, hit.kind].filter(Boolean).join(" · ")}</small>
              </a>`)}
          </div>
        </div>`}
    </div>`;
}

/**
 * Lets `/` and Ctrl-K lead to the field. Returns how to end that.
 * @param {HTMLInputElement | null} field
 */
function focusOnShortcut(field) {
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    const isTyping = event.target instanceof Element && event.target.matches("input, textarea, select");
    const isShortcut = event.ctrlKey || event.metaKey ? event.key === "k" : event.key === "/" && !isTyping;
    if (!isShortcut) return;
    event.preventDefault();
    field?.focus();
  };
  addEventListener("keydown", onKeyDown);
  return () => removeEventListener("keydown", onKeyDown);
}
