// The parts that pages are laid out with.

import { html, useEffect } from "../preact.js";
import { Icon } from "./icons.js";

/** @import { Child } from "../preact.js" */
/** @typedef {"good" | "bad" | "warn" | "info" | "neutral"} Tone */

/**
 * The top of a page, which also names the browser's tab. Its children are the page's actions.
 * @param {{ title: string, parents?: [title: string, path: string][], badge?: Child, description?: Child,
 *   children?: Child }} props
 */
export function PageHeader({ title, parents = [], badge, description, children }) {
  useEffect(() => { document.title = `${title} – meshctl`; }, [title]);
  return html`
    <div class="page-header">
      <div>
        ${parents.length > 0 && html`
          <nav aria-label="Breadcrumb">${parents.map(([name, path]) => html`<a href=${path}>${name}</a>`)}</nav>`}
        <div class="title"><h1>${title}</h1>${badge}</div>
        ${description && html`<p>${description}</p>`}
      </div>
      ${children && html`<div class="actions">${children}</div>`}
    </div>`;
}

/** @param {{ title: string, hint?: Child, actions?: Child, children?: Child }} props */
export const Section = ({ title, hint, actions, children }) => html`
  <section class="section">
    <div class="section-header">
      <h2>${title}</h2>
      ${hint && html`<span class="quiet">${hint}</span>`}
      ${actions && html`<div class="actions">${actions}</div>`}
    </div>
    ${children}
  </section>`;

/** @param {{ title?: string, actions?: Child, children?: Child }} props */
export const Card = ({ title, actions, children }) => html`
  <div class="card">
    ${(title || actions) && html`
      <div class="card-header">
        ${title && html`<h3>${title}</h3>`}
        ${actions && html`<div class="actions">${actions}</div>`}
      </div>`}
    ${children}
  </div>`;

/** @typedef {{ label: string, value: Child, detail?: Child, tone?: Tone, href?: string }} Stat */

/**
 * Key figures. Those without a value are left out.
 * @param {{ items: Stat[] }} props
 */
export const Stats = ({ items }) => html`
  <div class="stats">
    ${items.filter(({ value }) => value !== undefined).map(({ label, value, detail, tone, href }) => html`
      <${href ? "a" : "div"} class="stat ${tone ?? ""}" href=${href}>
        <span>${label}</span><strong>${value}</strong>${detail && html`<small>${detail}</small>`}
      <//>`)}
  </div>`;

/** @param {{ tone?: Tone, children: Child }} props */
export const Badge = ({ tone = "neutral", children }) => html`<span class="badge ${tone}">${children}</span>`;

const NOTICE_ICONS = { good: "check", bad: "alert", warn: "alert", info: "info", neutral: "info" };

/** @param {{ tone?: Tone, title?: Child, children?: Child }} props */
export const Notice = ({ tone = "info", title, children }) => html`
  <div class="notice ${tone}" role=${tone === "bad" ? "alert" : "status"}>
    <${Icon} name=${NOTICE_ICONS[tone]} />
    <div>${title && html`<strong>${title}</strong>`}${children}</div>
  </div>`;

/**
 * One of a few values, all in view.
 * @template T
 * @param {{ label: string, value: T, choices: [value: T, title: Child][], set: (value: T) => void }} props
 */
export const Segmented = ({ label, value, choices, set }) => html`
  <div class="segmented" role="group" aria-label=${label}>
    ${choices.map(([choice, title]) => html`
      <button key=${choice} type="button" aria-pressed=${choice === value} onClick=${() => set(choice)}>
        ${title}
      </button>`)}
  </div>`;
