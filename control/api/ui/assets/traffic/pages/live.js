// The page of live requests and flows. Its filter is part of the address.

import { html, useState } from "../../preact.js";
import { at } from "../../api.js";
import { currentNamespace, scoped } from "../../app/scope.js";
import { Notice, PageHeader } from "../../components/page.js";
import { filterOf, unknownParameters } from "../live/filter.js";
import { LiveView } from "../live/view.js";

export function LiveTraffic() {
  const [filter, setFilter] = useState(() => filterOf(new URLSearchParams(location.search)));
  /** @param {import("../live/filter.js").Filter} changed */
  const change = (changed) => {
    history.replaceState(history.state, "", scoped(at("/ui/live", changed)));
    setFilter(changed);
  };
  const unknown = unknownParameters(new URLSearchParams(location.search));
  return html`
    <${PageHeader} title="Live traffic"
      description="Requests that the ingress answers, and flows that the kernel balances or refuses." />
    ${unknown.length > 0 && html`
      <${Notice} tone="warn" title="Unknown filter: ${unknown.join(", ")}">It has no effect. Use the fields below.<//>`}
    <${LiveView} filter=${filter} setFilter=${change} namespace=${currentNamespace()} />`;
}
