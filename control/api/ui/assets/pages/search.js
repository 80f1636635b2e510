// All results of a search.

import { html } from "../preact.js";
import { useOnce } from "../api.js";
import { find } from "../app/search.js";
import { PageHeader } from "../components/page.js";
import { Empty, Loaded } from "../components/states.js";
import { Table } from "../components/table.js";

/** @import { Hit } from "../app/search.js" */

/** @type {import("../components/table.js").Column<Hit>[]} */
const COLUMNS = [
  { title: "Name", value: (hit) => hit.title, cell: (hit) => html`<a href=${hit.path}>${hit.title}</a>` },
  { title: "Kind", value: (hit) => hit.kind },
  { title: "Namespace or ID", value: (hit) => hit.detail },
];

export function SearchResults() {
  const text = new URLSearchParams(location.search).get("q") ?? "";
  const state = useOnce(text, (signal) => find(text, signal));
  const empty = html`
    <${Empty} icon="search" title="No results">Enter two or more characters of a name, or the beginning of an ID.<//>`;
  return html`
    <${PageHeader} title="Results for “${text}”"
      description=${state.data?.isTruncated && "More results exist. Refine the search to see them."} />
    <${Loaded} state=${state} what="search results">${(/** @type {{ hits: Hit[] }} */ { hits }) => html`
      <${Table} label="Results" rows=${hits} columns=${COLUMNS} empty=${empty} />`}
    <//>`;
}
