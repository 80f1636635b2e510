// The page of live requests and flows. Its filter is part of the address.

import { html, useState } from "../../preact.js";
import { at } from "../../api.js";
import { currentNamespace, scoped } from "../../app/scope.js";
import { PageHeader } from "../../components/page.js";
import { filterOf } from "../live/filter.js";
import { LiveView } from "../live/view.js";

export function LiveTraffic() {
  const [filter, setFilter] = useState(() => filterOf(new URLSearchParams(location.search)));
  /** @param {import("../live/filter.js").Filter} changed */
  const change = (changed) => {
    history.replaceState(history.state, "", scoped(at("/ui/live", changed)));
    setFilter(changed);
  };
  return html`
    <${PageHeader} title="Live traffic"
      description="Requests that the ingress answers, and flows that the kernel balances or refuses." />
    <${LiveView} filter=${filter} setFilter=${change} namespace=${currentNamespace()} />`;
}
