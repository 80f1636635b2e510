// Finds jobs, allocations, nodes and services by a part of their name, or by the first characters of their id.

import { html } from "./preact.js";
import { ask, at, useOnce } from "./api.js";
import { AllocationLink, JobLink, NodeLink, ServiceLink, Shown, Table } from "./look.js";

/** Hits are names, with the scope in which they are unique. */
const KINDS = [
  ["Jobs", "jobs", ["Job", "Namespace"], ({ Scope: [namespace, id] }) => [
    html`<${JobLink} id=${id} namespace=${namespace} />`, namespace,
  ]],
  ["Allocations", "allocs", ["Allocation", "Name", "Namespace"], ({ ID, Scope: [namespace, id] }) => [
    html`<${AllocationLink} id=${id} />`, ID, namespace,
  ]],
  ["Nodes", "nodes", ["Node"], ({ ID, Scope: [id] }) => [html`<${NodeLink} id=${id} name=${ID} />`]],
  ["Services", "services", ["Service", "Namespace", "Job"], ({ ID, Scope: [namespace, job] }) => [
    html`<${ServiceLink} name=${ID} namespace=${namespace} />`, namespace,
    html`<${JobLink} id=${job} namespace=${namespace} />`,
  ]],
];

export function Search() {
  const wanted = new URLSearchParams(location.search).get("q") ?? "";
  const state = useOnce(wanted, (signal) => find(wanted, signal));
  return html`
    <h1>“${wanted}”</h1>
    <${Shown} state=${state}>${(found) => html`<${Hits} ...${found} />`}<//>`;
}

function Hits({ of, isCut }) {
  const kinds = KINDS.filter(([, kind]) => of[kind]?.length);
  if (!kinds.length) return html`<p class="empty">No results.</p>`;
  return kinds.map(([title, kind, columns, row]) => html`
    <h2>${title}</h2>
    <${Table} columns=${columns} rows=${of[kind].map(row)} />
    ${isCut[kind] && html`<p>More results exist. Refine the search to see them.</p>`}`);
}

/** What has the text in its name, and before that what has an id that begins with it. */
async function find(text, signal) {
  const search = (path, body) => ask(at(path, { namespace: "*" }), { method: "POST", body, signal });
  const [byName, ...byId] = await Promise.all([
    search("/v1/search/fuzzy", { Text: text, Context: "all" }),
    ...["allocs", "nodes"].map((kind) => search("/v1/search", { Prefix: text, Context: kind })),
  ]);
  const [allocs, nodes] = byId.map(({ Matches }) => Object.values(Matches).flat());
  const known = byName.Matches;
  const of = {
    ...known,
    allocs: [...allocs.map((id) => ({ ID: "", Scope: ["", id] })), ...(known.allocs ?? [])],
    nodes: [...nodes.map((id) => ({ ID: "", Scope: [id] })), ...(known.nodes ?? [])],
  };
  return { of, isCut: byName.Truncations };
}
