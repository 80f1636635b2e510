// Elements that the pages share, and how values are written.

import { html, useState } from "./preact.js";
import { hasChanged } from "./api.js";
import { scoped } from "./app/scope.js";
import { mayLeave } from "./app/unsaved.js";

/** State that is still there when somebody comes back to the page. */
export function useKept(name, initial) {
  const [value, set] = useState(history.state?.[name] ?? initial);
  const keep = (value) => {
    history.replaceState({ ...history.state, [name]: value }, "");
    set(value);
  };
  return [value, keep];
}

const GOOD = "running ready successful passing alive healthy";
const BAD = "failed lost down critical unhealthy cancelled disconnected";
const WAITING = "pending suspect initializing warning draining paused blocked unknown ineligible";

function tone(word) {
  const is = (words) => words.split(" ").includes(word);
  return is(GOOD) ? "good" : is(BAD) ? "bad" : is(WAITING) ? "waiting" : "";
}

export const Status = ({ of }) => html`<span class="status ${tone(of)}">${of}</span>`;

/** The first characters of an id, which every command takes for the whole. */
export const short = (id) => id.slice(0, 8);

export const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function bytes(count) {
  const power = Math.min(Math.floor(Math.log2(count || 1) / 10), UNITS.length - 1);
  return `${(count / 1024 ** power).toFixed(power > 1 ? 1 : 0)} ${UNITS[power]}`;
}

const AGES = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

/** How long ago something was. The API has times as text, and as nanoseconds since 1970. */
export function Ago({ time }) {
  if (!time) return null;
  const then = new Date(typeof time === "number" ? time / 1e6 : time);
  const seconds = Math.max(0, (Date.now() - then) / 1000);
  const [size, unit] = AGES.find(([size]) => seconds >= size) ?? [1, "s"];
  const age = `${Math.floor(seconds / size)} ${unit} ago`;
  return html`<time datetime=${then.toISOString()} title=${then.toLocaleString()}>${age}</time>`;
}

/** A part of an address as text. People write addresses by hand, where a `%` may mean itself. */
export function decoded(part = "") {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** Shows another page. */
export function go(address) {
  if (!mayLeave()) return;
  history.pushState(null, "", scoped(address));
  dispatchEvent(new PopStateEvent("popstate"));
  scrollTo(0, 0);
}

/** Jobs and services are written as NAME@NAMESPACE in addresses. */
export const placed = (name, namespace) => `${encodeURIComponent(name)}@${encodeURIComponent(namespace)}`;

export function placeOf(text) {
  const [, name, namespace] = /^(.+?)(?:@([^@]*))?$/s.exec(text) ?? ["", text];
  return { name, namespace: namespace || "default" };
}

export const jobPath = (id, namespace) => `/ui/jobs/${placed(id, namespace)}`;

export const JobLink = ({ id, namespace }) => html`<a href=${jobPath(id, namespace)}>${id}</a>`;
export const ServiceLink = ({ name, namespace }) => html`
  <a href="/ui/services/${placed(name, namespace)}">${name}</a>`;
export const AllocationLink = ({ id }) => html`<a class="id" href="/ui/allocations/${id}">${short(id)}</a>`;
export const NodeLink = ({ id, name }) => html`<a href="/ui/clients/${id}">${name || short(id)}</a>`;

/** How much of something is used, as a bar. */
export function Bar({ label, used, of }) {
  const share = of > 0 ? Math.min(used / of, 1) : 0;
  return html`
    <span class=${`bar ${share > .9 ? "full" : ""}`} role="img" aria-label=${`${label}: ${Math.round(share * 100)} %`}>
      <span style=${{ width: `${share * 100}%` }}></span>
    </span>`;
}

/** Names and values, without those that are empty. */
export function Facts({ of }) {
  const known = of.filter(([, value]) => value || value === 0);
  return html`<dl>${known.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}

/** A field that tells `want` which part of a name is looked for. */
export const Search = ({ wanted, want, what = "Filter by name" }) => html`
  <input type="search" placeholder=${what} aria-label=${what} value=${wanted}
    onInput=${(event) => want(event.target.value)} />`;

/** One of a few values. */
export const Choice = ({ name, value, choices, set }) => html`
  <select aria-label=${name} onChange=${(event) => set(event.target.value)}>
    ${choices.map((choice) => html`<option value=${choice} selected=${choice === value}>${choice}</option>`)}
  </select>`;

/** What a node is up to, in one word. */
export function nodeStatus({ Drain, MeshStatus, SchedulingEligibility }) {
  if (Drain) return "draining";
  return MeshStatus === "ready" ? (SchedulingEligibility === "eligible" ? "ready" : "ineligible") : MeshStatus;
}

/**
 * A button for a request. It asks `question` first, and shows why the server refused. `label` names a sign, and
 * `isMain` is for what the page is there for. `isDanger` marks what cannot be undone.
 */
export function Act({ children, label, question, isMain, isDanger, act }) {
  const [{ busy, problem }, set] = useState({});
  const click = async () => {
    if (question && !confirm(question)) return;
    set({ busy: true });
    await act().then(() => { set({}); hasChanged(); }, (problem) => set({ problem }));
  };
  return html`
    <button type="button" class=${isMain ? "main" : isDanger ? "danger" : undefined} aria-label=${label}
      disabled=${busy} onClick=${click}>${children}</button>
    ${problem && html`<span class="problem" role="alert">${problem.message}</span>`}`;
}
