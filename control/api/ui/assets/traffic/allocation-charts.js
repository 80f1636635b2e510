// What one allocation has served and used.

import { html } from "../preact.js";
import { Charts } from "./charts/charts.js";

/** @param {{ allocation: { ID: string, Namespace: string } }} props */
export const AllocationCharts = ({ allocation }) => html`
  <${Charts} title="Traffic and usage" scope=${{ alloc: allocation.ID, namespace: allocation.Namespace }} />`;
