// The page of the service map: the whole cluster, a namespace, or one service with its callers and callees.

import { html } from "../../preact.js";
import { Search, placeOf, useKept } from "../../look.js";
import { currentNamespace } from "../../app/scope.js";
import { PageHeader, Segmented } from "../../components/page.js";
import { LiveMap, useMapView } from "../map/map.js";

const WINDOWS = [["30s", "30 s"], ["5m", "5 min"], ["1h", "1 hour"]];

const EDGES = [["all", "All"], ["plain", "Plain only"]];

/** The most edges that are asked for. The picture has fewer; the filter and the table have all of these. */
const EDGES_MAX = 2000;

export function ServiceMap() {
  const focus = new URLSearchParams(location.search).get("focus");
  const service = focus ? placeOf(focus) : undefined;
  const [period, choose] = useKept("window", "30s");
  const [wanted, want] = useKept("wanted", "");
  const [shown, show] = useKept("edges", "all");
  const { view, choice } = useMapView();
  const namespace = service?.namespace ?? currentNamespace();
  const query = { namespace, service: service?.name, window: period, limit: EDGES_MAX };
  return html`
    <${PageHeader} title=${service?.name ?? "Service map"} parents=${service ? [["Service map", "/ui/map"]] : []}
      description=${service ? "Its callers, and what it calls." : "Who calls whom, from observed traffic."}>
      <${Search} wanted=${wanted} want=${want} />
      <${Segmented} label="Edges" value=${shown} choices=${EDGES} set=${show} />
      <${Segmented} label="Figures of the last" value=${period} choices=${WINDOWS} set=${choose} />
      ${choice}
    <//>
    <${LiveMap} query=${query} view=${view} wanted=${wanted} onlyPlain=${shown === "plain"} isPage />`;
}
