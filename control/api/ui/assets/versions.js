// The versions of a job: what each of them changed, and a way back to it.

import { html } from "./preact.js";
import { at, send, useLive } from "./api.js";
import { Act, Ago, Status, placeOf } from "./look.js";
import { Changes } from "./components/changes.js";
import { JobHeader } from "./components/job-header.js";
import { Loaded } from "./components/states.js";
import { Difference } from "./diff.js";

export function Versions({ name }) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/job/${encodeURIComponent(id)}`;
  const state = useLive(name, (news) => news(`${path}/versions`, { namespace, diffs: true }));
  const revert = (version) => () =>
    send(at(`${path}/revert`, { namespace }), { method: "POST", body: { JobID: id, JobVersion: version } });
  return html`
    <${JobHeader} name=${name} />
    <${Loaded} what="this job" state=${state}>${({ Versions, Diffs, Changes: changes }) => Versions.map((one, i) => html`
      <section class="version" key=${one.Version}>
        <div class="heading">
          <h2>Version ${one.Version}</h2>
          <span><${Ago} time=${one.SubmitTime} /></span>
          ${i === 0 && html`<${Status} of=${one.Stop ? "stopped" : "current"} />`}
          ${one.Stable && html`<span>stable</span>`}
          ${(i > 0 || one.Stop) && html`
            <${Act} question="Revert to version ${one.Version}?" act=${revert(one.Version)}>Revert<//>`}
        </div>
        <${Changes} of=${changes?.filter(({ Version }) => Version === one.Version)} />
        ${Diffs?.[i] && html`<${Difference} of=${Diffs[i]} />`}
      </section>`)}
    <//>`;
}
