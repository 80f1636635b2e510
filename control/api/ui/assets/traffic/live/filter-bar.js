// The controls for the filter of a live view.

import { html } from "../../preact.js";
import { Segmented } from "../../components/page.js";
import { REQUEST_FIELDS, isIgnored } from "./filter.js";

/** @import { Filter } from "./filter.js" */

const KINDS = [["", "All"], ["requests", "Requests"], ["flows", "Flows"]];

/** @type {[name: keyof Filter, label: string, example: string][]} */
const TEXT_FIELDS = [
  ["caller", "Caller", "any"],
  ["service", "Service", "any"],
  ["client", "Client address", "10.0.0.0/8"],
  ["status", "Status", "404,5xx"],
  ["method", "Method", "GET"],
  ["path", "Path prefix", "/api"],
  ["min_duration_ms", "At least, in ms", "250"],
];

/**
 * A field takes effect with Enter or when it loses the focus, because each change opens another tap. The fields have
 * a `defaultValue`, so that arriving events do not reset what is being typed.
 * @param {{ filter: Filter, set: (filter: Filter) => void }} props
 */
export function FilterBar({ filter, set }) {
  const fields = TEXT_FIELDS.filter(([name]) => filter.only !== "flows" || !REQUEST_FIELDS.includes(name));
  return html`
    <div class="live-filter" role="group" aria-label="Filter">
      <${Segmented} label="Kind" value=${filter.only} choices=${KINDS}
        set=${(/** @type {string} */ only) => set({ ...filter, only })} />
      ${fields.map(([name, label, example]) => html`
        <label key=${name} class="text">
          <span>${label}</span>
          <input name=${name} defaultValue=${filter[name]} placeholder=${example} disabled=${isIgnored(filter, name)}
            autocomplete="off" autocapitalize="off" spellcheck=${false}
            onChange=${(/** @type {{ target: HTMLInputElement }} */ { target }) =>
              set({ ...filter, [name]: target.value.trim() })} />
        </label>`)}
      <label class="check">
        <input type="checkbox" name="failed" checked=${Boolean(filter.failed)}
          onChange=${() => set({ ...filter, failed: filter.failed ? "" : "true" })} />
        Failed only
      </label>
    </div>`;
}
