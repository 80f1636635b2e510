// The address of the page of live traffic.

import { at } from "../../api.js";
import { ALL_NAMESPACES } from "../../app/scope.js";
import { filterOfEdge } from "./filter.js";

/** @param {import("../map/graph.js").Edge} edge */
export const livePath = (edge) => at("/ui/live", { ...filterOfEdge(edge), namespace: ALL_NAMESPACES });
