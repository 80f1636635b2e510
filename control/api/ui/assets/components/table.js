// Tables that sort by a column and show one page of rows at a time.

import { html, useMemo } from "../preact.js";
import { useKept } from "../look.js";

/** @import { Child } from "../preact.js" */

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title Empty for a column of buttons.
 * @property {(row: Row) => string | number | null | undefined} [value] What it sorts by, and shows without `cell`.
 * @property {(row: Row) => Child} [cell]
 * @property {string} [sort] For lists that the server sorts: the column's name there.
 * @property {boolean} [numeric] Aligned to the right, and sorted from the largest at first.
 * @property {boolean} [secondary] Hidden on narrow screens.
 * @property {"medium" | "wide"} [shownFrom] Hidden in tables that are narrower, which would push others out of view.
 * @property {boolean} [wrap] For long text.
 */

/** @typedef {{ sort: string, descending: boolean, page: number }} View `sort` is the title of a column. */

export const PAGE_ROWS = 50;

/**
 * A table of rows that are all in the browser. Without `sort`, they are in the given order at first.
 * @template Row
 * @param {{ label: string, rows: Row[], columns: Column<Row>[], rowKey?: (row: Row) => unknown, sort?: string,
 *   descending?: boolean, empty?: Child }} props
 */
export function Table({ label, rows, columns, rowKey, sort = "", descending = false, empty }) {
  const [view, setView] = useKept(`table ${label}`, { sort, descending, page: 0 });
  const sorted = useMemo(() => {
    const value = columns.find(({ title }) => title === view.sort)?.value;
    return value ? sortedBy(rows, value, view.descending) : rows;
  }, [rows, view.sort, view.descending]);
  const page = Math.min(view.page, lastPage(rows.length));
  return html`
    <${TablePage} label=${label} columns=${columns} rowKey=${rowKey} empty=${empty} total=${rows.length}
      rows=${sorted.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS)} view=${{ ...view, page }} setView=${setView} />`;
}

/** @param {number} total */
export const lastPage = (total) => Math.max(0, Math.ceil(total / PAGE_ROWS) - 1);

/**
 * One page of `total` rows, already sorted.
 * @template Row
 * @param {{ label: string, rows: Row[], total: number, columns: Column<Row>[], rowKey?: (row: Row) => unknown,
 *   view: View, setView: (view: View) => void, empty?: Child }} props
 */
export function TablePage({ label, rows, total, columns, rowKey, view, setView, empty = "None." }) {
  if (!total) return typeof empty === "string" ? html`<p class="empty">${empty}</p>` : empty;
  const classes = columns.map(({ numeric, secondary, shownFrom, wrap }) =>
    [numeric && "number", secondary && "secondary", shownFrom && `from-${shownFrom}`, wrap && "wrap"]
      .filter(Boolean).join(" "));
  return html`
    <div class="table">
      <div class="scroller">
        <table aria-label=${label}>
          <thead><tr>${columns.map((column, i) => heading(column, classes[i], view, setView))}</tr></thead>
          <tbody>
            ${rows.map((row) => html`
              <tr key=${rowKey?.(row)}>
                ${columns.map(({ cell, value }, i) => html`<td class=${classes[i]}>${(cell ?? value)?.(row)}</td>`)}
              </tr>`)}
          </tbody>
        </table>
      </div>
      ${total > PAGE_ROWS && html`<${Pager} total=${total} page=${view.page} turn=${
        (/** @type {number} */ page) => setView({ ...view, page })} />`}
    </div>`;
}

/**
 * @template Row
 * @param {Column<Row>} column
 * @param {string} classes
 * @param {View} view
 * @param {(view: View) => void} setView
 */
function heading({ title, value, sort, numeric = false }, classes, view, setView) {
  if (!title) return html`<td class=${classes}></td>`;
  if (!value && !sort) return html`<th scope="col" class=${classes}>${title}</th>`;
  const isSorted = view.sort === title;
  const direction = view.descending ? "descending" : "ascending";
  const resort = () => setView({ sort: title, descending: isSorted ? !view.descending : numeric, page: 0 });
  return html`
    <th scope="col" class=${classes} aria-sort=${isSorted ? direction : undefined}>
      <button type="button" onClick=${resort}>${title}</button>
    </th>`;
}

/** @param {{ total: number, page: number, turn: (page: number) => void }} props */
function Pager({ total, page, turn }) {
  const [first, last] = [page * PAGE_ROWS + 1, Math.min((page + 1) * PAGE_ROWS, total)];
  return html`
    <div class="pager">
      <span role="status">${first.toLocaleString()}–${last.toLocaleString()} of ${total.toLocaleString()}</span>
      <button type="button" disabled=${page === 0} onClick=${() => turn(page - 1)}>Previous</button>
      <button type="button" disabled=${last === total} onClick=${() => turn(page + 1)}>Next</button>
    </div>`;
}

/** Puts `web-2` before `web-10`. */
const collator = new Intl.Collator(undefined, { numeric: true });

/**
 * Rows without a value come last in both directions.
 * @template Row
 * @param {Row[]} rows
 * @param {NonNullable<Column<Row>["value"]>} value
 * @param {boolean} descending
 */
function sortedBy(rows, value, descending) {
  const keyed = rows.map((row) => ({ row, key: value(row) ?? "" }));
  keyed.sort(({ key: one }, { key: other }) => {
    if (one === "" || other === "") return Number(one === "") - Number(other === "");
    const isNumeric = typeof one === "number" && typeof other === "number";
    const order = isNumeric ? one - other : collator.compare(String(one), String(other));
    return descending ? -order : order;
  });
  return keyed.map(({ row }) => row);
}
