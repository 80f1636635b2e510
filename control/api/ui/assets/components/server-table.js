// A table for lists that may be too long for the browser: the server searches, sorts and pages them.

import { html, useEffect, useRef } from "../preact.js";
import { at, useLive } from "../api.js";
import { Search, useKept } from "../look.js";
import { Segmented } from "./page.js";
import { Loaded } from "./states.js";
import { PAGE_ROWS, TablePage, lastPage } from "./table.js";

/** @import { Loading, Query } from "../api.js" */
/** @import { Child } from "../preact.js" */
/** @import { Column } from "./table.js" */

/**
 * @template Row
 * @typedef {{ Total: number, Statuses: Record<string, number>, Rows: Row[] }} List
 */

/** Lists are polled, because browsers have few connections, and the page around a list may hold one already. */
const POLL_MS = 2000;

/**
 * `kind` and `query` select a list under /v1/mesh/list/. `empty` is shown if it has no rows at all.
 * @template {{ ID: string, Namespace: string }} Row
 * @param {{ kind: string, query: Query, columns: Column<Row>[], sort: string, descending?: boolean, status?: string,
 *   placeholder: string, empty: Child }} props
 */
export function ServerTable({ kind, query, columns, placeholder, empty, ...initial }) {
  const [view, setView] = useKept(kind, { descending: false, status: "", search: "", page: 0, ...initial });
  /** @param {Partial<typeof view>} change */
  const update = (change) => setView({ ...view, page: 0, ...change });
  const { search, status, page } = view;
  const path = at(`/v1/mesh/list/${kind}`, {
    ...query, search: search.trim(), status, sort: columns.find(({ title }) => title === view.sort)?.sort,
    reverse: view.descending, offset: page * PAGE_ROWS, limit: PAGE_ROWS,
  });
  /** @type {Loading<List<Row>>} */
  const { data: newest, problem } = useLive(path, (_, read) => read(path), () => POLL_MS);
  // The rows stay in view while others load.
  const shown = useRef(newest);
  shown.current = newest ?? shown.current;
  useEffect(() => {
    if (newest && page > lastPage(newest.Total)) update({ page: lastPage(newest.Total) });
  }, [newest]);

  /** @param {List<Row>} list */
  const content = (list) => {
    const counts = Object.entries({ ...(status && { [status]: 0 }), ...list.Statuses }).sort();
    const all = counts.reduce((sum, [, count]) => sum + count, 0);
    const isFiltered = Boolean(search || status);
    const choices = [
      ["", withCount("All", all)], ...counts.map(([name, count]) => [name, withCount(capitalized(name), count)]),
    ];
    return html`
      ${(all > 0 || isFiltered || !newest) && html`
        <div class="toolbar">
          <${Search} what=${placeholder} wanted=${search}
            want=${(/** @type {string} */ search) => update({ search })} />
          <${Segmented} label="Status" value=${status} choices=${choices}
            set=${(/** @type {string} */ status) => update({ status })} />
        </div>`}
      <${TablePage} label=${capitalized(kind)} columns=${columns} rows=${list.Rows} total=${list.Total} view=${view}
        setView=${update} rowKey=${(/** @type {Row} */ row) => `${row.Namespace}/${row.ID}`}
        empty=${isFiltered || !newest ? `No matching ${kind}.` : empty} />`;
  };
  return html`<${Loaded} state=${{ data: shown.current, problem }} what=${kind}>${content}<//>`;
}

/** @param {string} text */
const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @type {(title: string, count: number) => Child} */
const withCount = (title, count) => html`${title} <small>${count.toLocaleString()}</small>`;
