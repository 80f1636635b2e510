// The top of a job's pages.

import { html } from "../preact.js";
import { at, usePolled } from "../api.js";
import { jobPath, placeOf } from "../look.js";
import { JobState } from "./job-state.js";
import { Badge, PageHeader } from "./page.js";

/** @import { Child } from "../preact.js" */

const TABS = [
  ["Overview", ""], ["Logs", "logs"], ["Deployments", "deployments"], ["Evaluations", "evaluations"],
  ["Versions", "versions"], ["Definition", "definition"],
];

/**
 * `name` is the job as it is written in addresses. The children are actions. The overview, which knows the job's
 * state already, passes it as `badge`.
 * @param {{ name: string, badge?: Child, children?: Child }} props
 */
export function JobHeader({ name, badge, children }) {
  const { name: id, namespace } = placeOf(name);
  const page = location.pathname.split("/")[4];
  const shown = page === "dispatch" || TABS.some(([, tab]) => tab === page) ? page : "";
  /** @type {import("../api.js").Loading<{ State: string }>} */
  const { data } = usePolled(shown ? at(`/v1/mesh/job/${encodeURIComponent(id)}/health`, { namespace }) : undefined);
  const badges = html`
    ${data ? html`<${JobState} state=${data.State} />` : badge}
    ${namespace !== "default" && html`<${Badge}>${namespace}<//>`}`;
  return html`
    <${PageHeader} title=${id} parents=${[["Jobs", "/ui/jobs"]]} badge=${badges}>${children}<//>
    <nav class="tabs" aria-label="Job pages">
      ${TABS.map(([title, tab]) => html`
        <a href=${jobPath(id, namespace) + (tab && `/${tab}`)} aria-current=${tab === shown ? "page" : undefined}>
          ${title}
        </a>`)}
    </nav>`;
}
