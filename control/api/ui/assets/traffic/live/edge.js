// The live view of the edge that is selected on the map.

import { html, useState } from "../../preact.js";
import { ALL_NAMESPACES } from "../../app/scope.js";
import { Section } from "../../components/page.js";
import { titleOf } from "../map/peers.js";
import { filterOfEdge } from "./filter.js";
import { LiveView } from "./view.js";

/**
 * It asks for all namespaces, because the tap names only callers in those that it was asked for.
 * @param {{ edge: import("../map/graph.js").Edge }} props
 */
export function EdgeTraffic({ edge }) {
  const [filter, setFilter] = useState(filterOfEdge(edge));
  return html`
    <${Section} title="Live traffic" hint="${titleOf(edge.from)} → ${titleOf(edge.to)}">
      <${LiveView} filter=${filter} setFilter=${setFilter} namespace=${ALL_NAMESPACES} />
    <//>`;
}
