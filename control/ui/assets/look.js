// Elements that the pages share, and how values are written.

import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { hasChanged, token } from "./api.js";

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
  history.pushState(null, "", address);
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

const JOB_PAGES = [["Overview", ""], ["Versions", "versions"], ["Definition", "definition"]];

/** The pages of a job. */
export function JobTabs({ name }) {
  const { name: id, namespace } = placeOf(name);
  const [, , , , shown = ""] = location.pathname.split("/");
  const link = ([title, page]) => {
    const path = [jobPath(id, namespace), page].filter(Boolean).join("/");
    return html`<a href=${path} aria-current=${page === shown ? "page" : undefined}>${title}</a>`;
  };
  return html`<nav class="tabs" aria-label="Job pages">${JOB_PAGES.map(link)}</nav>`;
}

/** How much of something is used, as a bar. */
export function Bar({ label, used, of }) {
  const share = of > 0 ? Math.min(used / of, 1) : 0;
  return html`
    <span class=${`bar ${share > .9 ? "full" : ""}`} role="img" aria-label=${`${label}: ${Math.round(share * 100)} %`}>
      <span style=${{ width: `${share * 100}%` }}></span>
    </span>`;
}

const [CHART_WIDTH, CHART_HEIGHT] = [120, 24];
/** Fewer readings leave room on the left. */
const CHART_VALUES_MIN = 20;

/** Readings from left to right, below a line for the most that is allowed. */
export function Chart({ label, values, most }) {
  const top = Math.max(most, ...values) || 1;
  const y = (value) => (1 + (CHART_HEIGHT - 2) * (1 - value / top)).toFixed(1);
  const step = CHART_WIDTH / Math.max(values.length - 1, CHART_VALUES_MIN);
  const x = (i) => (CHART_WIDTH - step * (values.length - 1 - i)).toFixed(1);
  return html`
    <svg class="chart" viewBox="0 0 ${CHART_WIDTH} ${CHART_HEIGHT}" role="img"
      aria-label="${label} over the last minutes: ${Math.round(100 * values.at(-1) / most)} % now">
      <line x1="0" x2=${CHART_WIDTH} y1=${y(most)} y2=${y(most)} />
      <polyline points=${values.map((value, i) => `${x(i)},${y(value)}`).join(" ")} />
    </svg>`;
}

/** More rows are shown only if somebody wants them. */
const ROWS_MAX = 300;

/** A table; `columns` are headings, those of numbers with a `#` in front. */
export function Table({ columns, rows, empty = "None." }) {
  const [isWhole, showAll] = useState(false);
  if (!rows.length) return html`<p class="empty">${empty}</p>`;
  const kinds = columns.map((name) => name.startsWith("#") ? "number" : undefined);
  const heading = (name, i) => html`<th scope="col" class=${kinds[i]}>${name.replace("#", "")}</th>`;
  const shown = isWhole ? rows : rows.slice(0, ROWS_MAX);
  const cell = (value, i) => html`<td class=${kinds[i]}>${value}</td>`;
  return html`
    <div class="wide">
      <table>
        <thead><tr>${columns.map(heading)}</tr></thead>
        <tbody>${shown.map((row) => html`<tr>${row.map(cell)}</tr>`)}</tbody>
      </table>
    </div>
    ${shown.length < rows.length && html`
      <p><button type="button" onClick=${() => showAll(true)}>Show all ${rows.length}</button></p>`}`;
}

/** Text that grows. It follows the end unless somebody has scrolled up. */
export function Tail({ text, label }) {
  const place = useRef();
  const { scrollHeight, scrollTop, clientHeight } = place.current ?? {};
  const isAtEnd = !place.current || scrollHeight - scrollTop - clientHeight < 50;
  useLayoutEffect(() => {
    if (isAtEnd) place.current.scrollTop = place.current.scrollHeight;
  }, [text]);
  return html`
    <pre class="log" ref=${place} tabindex="0" role="log" aria-live="off" aria-label=${label}>${text}</pre>`;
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
 * `isMain` is for what the page is there for.
 */
export function Act({ children, label, question, isMain, act }) {
  const [{ busy, problem }, set] = useState({});
  const click = async () => {
    if (question && !confirm(question)) return;
    set({ busy: true });
    await act().then(() => { set({}); hasChanged(); }, (problem) => set({ problem }));
  };
  return html`
    <button type="button" class=${isMain ? "main" : undefined} aria-label=${label} disabled=${busy}
      onClick=${click}>${children}</button>
    ${problem && html`<span class="problem" role="alert">${problem.message}</span>`}`;
}

/** What a page shows of its data: the page itself, that it is loading, or why there is nothing. */
export function Shown({ state: { data, problem }, children }) {
  return html`
    ${problem && html`<${Problem} of=${problem} />`}
    ${data ? children(data) : !problem && html`<p class="empty">Loading …</p>`}`;
}

function Problem({ of }) {
  const lacksPermission = of.status === 401 || of.status === 403;
  return html`
    <div class="problem" role="alert"><p>${of.message}</p></div>
    ${lacksPermission && html`<${SignIn} />`}`;
}

export const SIGN_IN = "/ui/sign-in";

export function SignIn() {
  const submit = (event) => {
    event.preventDefault();
    token.write(event.target.elements.secret.value.trim());
    if (location.pathname === SIGN_IN) location.assign("/ui/");
    else location.reload();
  };
  return html`
    <form class="sign-in" onSubmit=${submit}>
      <label>Token <input name="secret" type="password" autocomplete="off" required autofocus /></label>
      <button>Sign in</button>
      <p>
        The token is kept until this tab is closed. \`meshctl acl token create\` creates one, and
        \`meshctl ui -authenticate\` prints a link that signs you in.
      </p>
    </form>`;
}
