// Why the scheduler could not place allocations.

import { html } from "../preact.js";
import { counted } from "../look.js";
import { Notice } from "./page.js";

/**
 * @typedef {{ NodesEvaluated: number, CoalescedFailures: number, ConstraintFiltered: Record<string, number> | null,
 *   DimensionExhausted: Record<string, number> | null, QuotaExhausted: string[] | null }} Failure
 */

/** @param {{ groups: [group: string, failure: Failure][] }} props */
export const Unplaced = ({ groups }) => groups.map(([group, failure]) => html`
  <${Notice} tone="warn" title="${counted(failure.CoalescedFailures + 1, "allocation")} of ${group} cannot be placed">
    <ul>${reasons(failure).map((reason) => html`<li>${reason}</li>`)}</ul>
  <//>`);

/** @param {Failure} failure */
function reasons({ NodesEvaluated, ConstraintFiltered, DimensionExhausted, QuotaExhausted }) {
  const known = [
    ...Object.entries(ConstraintFiltered ?? {}).map(([rule, nodes]) => `${rule} excludes ${counted(nodes, "node")}`),
    ...Object.entries(DimensionExhausted ?? {})
      .map(([what, nodes]) => `${what} exhausted on ${counted(nodes, "node")}`),
    ...(QuotaExhausted ?? []).map((limit) => `quota reached: ${limit}`),
  ];
  if (known.length) return known;
  return [NodesEvaluated ? `${counted(NodesEvaluated, "node")} evaluated` : "no node is ready in its datacenters"];
}
