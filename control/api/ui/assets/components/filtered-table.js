// A table with a field that filters its rows as one types.

import { html } from "../preact.js";
import { Search, useKept } from "../look.js";
import { Table } from "./table.js";

/**
 * Keeps the rows that have the text in the `value` of any column that is not numeric.
 * @template Row
 * @param {Parameters<typeof Table<Row>>[0]} props
 */
export function FilteredTable(props) {
  const { label, rows, columns } = props;
  const [wanted, want] = useKept(`filter ${label}`, "");
  if (!rows.length) return html`<${Table} ...${props} />`;
  const text = wanted.trim().toLowerCase();
  const matching = rows.filter((row) =>
    columns.some(({ value, numeric }) => !numeric && String(value?.(row) ?? "").toLowerCase().includes(text)));
  return html`
    <div class="toolbar"><${Search} what="Filter" wanted=${wanted} want=${want} /></div>
    <${Table} ...${props} rows=${matching} empty="Nothing matches the filter." />`;
}
