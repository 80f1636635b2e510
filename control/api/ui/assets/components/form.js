// Forms that create and change objects.

import { html, useState } from "../preact.js";
import { hasChanged } from "../api.js";
import { Notice } from "./page.js";

/** @import { Problem } from "../api.js" */
/** @import { Child } from "../preact.js" */

const CONFLICT = "It exists already, or was changed since this page was loaded";

/**
 * Submits once at a time, and keeps what was entered if the server refuses. `actions` stand beside the main button.
 * @param {{ submit: () => Promise<unknown>, verb: string, actions?: Child, children: Child }} props
 */
export function Form({ submit, verb, actions, children }) {
  const [state, setState] = useState(/** @type {{ isBusy?: boolean, isDone?: boolean, problem?: Problem }} */ ({}));
  /** @param {Event} event */
  const onSubmit = (event) => {
    event.preventDefault();
    if (state.isBusy) return;
    setState({ isBusy: true });
    submit().then(() => { setState({ isDone: true }); hasChanged(); }, (problem) => setState({ problem }));
  };
  return html`
    <form class="form card" onSubmit=${onSubmit} onInput=${() => state.isDone && setState({})}>
      ${children}
      ${state.problem && html`
        <${Notice} tone="bad" title=${state.problem.status === 409 && CONFLICT}>${state.problem.message}<//>`}
      <div class="actions">
        <button class="main" disabled=${state.isBusy}>${verb}</button>
        ${actions}
        <span class="quiet" role="status">${state.isDone && "Saved."}</span>
      </div>
    </form>`;
}

/**
 * A labelled text field: of several lines if it has `rows`. Other properties go to the element.
 * @param {{ label: string, hint?: Child, rows?: number, value: string, set: (value: string) => void }} props
 */
export const Field = ({ label, hint, set, ...rest }) => html`
  <label class="field">
    <span>${label}</span>
    <${rest.rows ? "textarea" : "input"} name=${label} autocomplete="off" spellcheck=${false} ...${rest}
      onInput=${(/** @type {{ target: HTMLInputElement }} */ { target }) => set(target.value)} />
    ${hint && html`<small>${hint}</small>`}
  </label>`;

/**
 * A label for controls that are no single field.
 * @param {{ label: string, hint?: Child, children: Child }} props
 */
export const FieldGroup = ({ label, hint, children }) => html`
  <div class="field" role="group" aria-label=${label}>
    <span>${label}</span>${children}${hint && html`<small>${hint}</small>`}
  </div>`;

/**
 * Any number of names.
 * @param {{ names: string[], chosen: string[], set: (chosen: string[]) => void }} props
 */
export const Checkboxes = ({ names, chosen, set }) => html`
  <div class="checkboxes">
    ${names.map((name) => html`
      <label key=${name}>
        <input type="checkbox" value=${name} checked=${chosen.includes(name)}
          onChange=${() => set(chosen.includes(name) ? chosen.filter((other) => other !== name) : [...chosen, name])} />
        ${name}
      </label>`)}
  </div>`;
