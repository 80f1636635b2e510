// The addresses from pools: who holds each, and why it last moved.

import { html } from "../preact.js";
import { usePolled } from "../api.js";
import { Ago } from "../look.js";
import { Notice, Section } from "../components/page.js";
import { Table } from "../components/table.js";

/**
 * @typedef {{ Address: string, Pool: string, Services: string[], Holders: string[], Reason: string,
 *   Since: number | null, Problems: string[] }} Status
 */

const POLL_MS = 5000;

/** @type {import("../components/table.js").Column<Status>[]} */
const COLUMNS = [
  { title: "Address", cell: ({ Address }) => html`<code>${Address}</code>` },
  { title: "Pool", secondary: true, cell: ({ Pool }) => Pool },
  { title: "Service", cell: ({ Services }) => Services.join(", ") || "(ingress)" },
  { title: "Held by", wrap: true, cell: ({ Holders }) => Holders.join(", ") || "none" },
  { title: "Moved", secondary: true, cell: ({ Since }) => Since && html`<${Ago} time=${Since} />` },
  { title: "Reason", wrap: true, cell: ({ Reason }) => Reason },
];

/** Shows nothing in a cluster without such addresses, or to a user who may not read nodes. */
export function Addresses() {
  /** @type {Status[]} */
  const addresses = usePolled("/v1/mesh/addresses", POLL_MS).data ?? [];
  return addresses.length > 0 && html`
    <${Section} title="Addresses" hint="from address pools">
      ${addresses.flatMap(({ Address, Problems }) =>
        Problems.map((problem) => html`<${Notice} tone="warn">${Address}: ${problem}<//>`))}
      <${Table} label="Addresses" rows=${addresses} columns=${COLUMNS} />
    <//>`;
}
