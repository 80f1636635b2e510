// The audit log of all servers. They search it, so the page asks once for each search and does not poll.

import { html, useState } from "../../preact.js";
import { ask, at, useOnce } from "../../api.js";
import { Choice, Search, short } from "../../look.js";
import { pickedNamespace } from "../../app/scope.js";
import { Badge, Notice, PageHeader } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";
import { PAGE_ROWS, Table } from "../../components/table.js";

/**
 * @typedef {{ seq: number, time: string, server: string, kind: string, result: string, status?: number,
 *   identity?: { kind: string, name?: string, id?: string, auth_method?: string }, source?: string, via?: string,
 *   method?: string, route?: string, namespace?: string, object?: string, parameters?: string, reason?: string,
 *   count?: number }} Line
 * @typedef {{ Lines: Line[], Next: string | null, Unanswered: { Server: string, Reason: string }[] }} Reply
 */

const KINDS = ["any kind", "write", "login", "secret_read", "exec", "read", "summary", "log"];
const RESULTS = ["any result", "ok", "refused", "failed", "received", "unknown"];

/** @type {Record<string, import("../../components/page.js").Tone>} */
const TONES = { ok: "good", refused: "bad", failed: "warn", unknown: "warn" };

/**
 * @param {import("../../preact.js").Child} main
 * @param {(string | false | undefined)[]} details
 */
const withDetails = (main, details) => html`${main}<div class="quiet">${details.filter(Boolean).join(" · ")}</div>`;

/** Whoever creates a token chooses its name, so its ID is shown too. @param {Line} line */
function caller({ identity }) {
  if (!identity) return "";
  const { kind, name, id, auth_method: method } = identity;
  const holder = `${kind} ${short(id ?? "")}`;
  return name ? html`${withDetails(name, [holder])}${method && html`<div class="quiet">via ${method}</div>`}` : holder;
}

/** @param {Line} line */
function outcome({ result, status = 0, count, reason }) {
  const badge = html`<${Badge} tone=${TONES[result]}>${result}${count ? ` ${count.toLocaleString()} times` : ""}<//>`;
  return withDetails(badge, [reason ?? (status >= 400 && `status ${status}`)]);
}

/** @type {import("../../components/table.js").Column<Line>[]} */
const COLUMNS = [
  {
    title: "Time",
    cell: ({ time, server }) => withDetails(
      html`<span title=${time}>
        ${new Date(time).toLocaleString(undefined, { dateStyle: "short", timeStyle: "medium" })}
      </span>`, [server]),
  },
  { title: "Identity", cell: caller },
  { title: "Source", secondary: true, cell: ({ source, via }) => withDetails(source, [via && `via ${via}`]) },
  {
    title: "Request", wrap: true,
    cell: ({ kind, method, route }) => route ? withDetails(`${method} ${route}`, [kind]) : kind,
  },
  {
    title: "Object", wrap: true,
    cell: ({ object, namespace, parameters }) =>
      withDetails(object, [namespace && `namespace ${namespace}`, parameters]),
  },
  { title: "Result", wrap: true, cell: outcome },
];

export function Audit() {
  const [typed, type] = useState("");
  // `pages` has the time at which each older page begins.
  const [search, setSearch] = useState({
    text: "", kind: KINDS[0], result: RESULTS[0], pages: /** @type {string[]} */ ([]), round: 0,
  });
  const path = at("/v1/mesh/audit", {
    text: search.text, namespace: pickedNamespace(), limit: PAGE_ROWS, until: search.pages.at(-1),
    kind: search.kind === KINDS[0] ? "" : search.kind, result: search.result === RESULTS[0] ? "" : search.result,
  });
  const state = useOnce(`${search.round} ${path}`, (signal) => ask(path, { signal }));
  /** @param {{ kind?: string, result?: string }} change */
  const restart = (change) =>
    setSearch({ ...search, ...change, text: typed.trim(), pages: [], round: search.round + 1 });
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    restart({});
  };
  const turn = (/** @type {string[]} */ pages) => setSearch({ ...search, pages });
  return html`
    <${PageHeader} title="Audit log" description="Writes, logins, secret reads, commands in tasks and refusals." />
    <form class="toolbar" onSubmit=${submit}>
      <${Search} what="Identity, object, route or address" wanted=${typed} want=${type} />
      <${Choice} name="Kind" value=${search.kind} choices=${KINDS}
        set=${(/** @type {string} */ kind) => restart({ kind })} />
      <${Choice} name="Result" value=${search.result} choices=${RESULTS}
        set=${(/** @type {string} */ result) => restart({ result })} />
      <button class="main">Search</button>
    </form>
    <${Loaded} state=${state} what="the audit log">
      ${(/** @type {Reply} */ reply) => html`<${Results} reply=${reply} pages=${search.pages} turn=${turn} />`}
    <//>`;
}

/** @param {{ reply: Reply, pages: string[], turn: (pages: string[]) => void }} props */
function Results({ reply: { Lines, Next, Unanswered }, pages, turn }) {
  const empty = html`
    <${Empty} icon="search" title="No lines found">${Next && "Older lines have not been searched yet."}<//>`;
  return html`
    ${Unanswered.map(({ Server, Reason }) => html`
      <${Notice} key=${Server} tone="warn" title="The log of server ${Server} was not read">${Reason}<//>`)}
    <${Table} label="Audit log" rows=${Lines} columns=${COLUMNS} empty=${empty}
      rowKey=${(/** @type {Line} */ { server, seq }) => `${server} ${seq}`} />
    ${(Next || pages.length > 0) && html`
      <div class="actions">
        <button type="button" disabled=${!pages.length} onClick=${() => turn(pages.slice(0, -1))}>Newer</button>
        <button type="button" disabled=${!Next} onClick=${() => Next && turn([...pages, Next])}>Older</button>
      </div>`}`;
}
