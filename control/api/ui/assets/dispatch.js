// Runs a parameterized job once, with values and a payload.

import { html, useState } from "./preact.js";
import { ask, at, base64, useAsked } from "./api.js";
import { Act, go, jobPath, placeOf } from "./look.js";
import { JobHeader } from "./components/job-header.js";
import { Loaded } from "./components/states.js";

export function Dispatch({ name }) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/job/${encodeURIComponent(id)}`;
  const run = async (body) => {
    const { DispatchedJobID } = await ask(at(`${path}/dispatch`, { namespace }), { method: "POST", body });
    go(jobPath(DispatchedJobID, namespace));
  };
  return html`
    <${JobHeader} name=${name} />
    <${Loaded} what="this job" state=${useAsked(at(path, { namespace }))}>${(job) => job.ParameterizedJob
      ? html`<${Form} of=${job.ParameterizedJob} run=${run} />`
      : html`<p>Only parameterized jobs can be dispatched.</p>`}
    <//>`;
}

function Form({ of: { Payload, MetaRequired, MetaOptional }, run }) {
  const [meta, setMeta] = useState({});
  const [payload, setPayload] = useState("");
  const field = (isRequired) => (key) => html`
    <label>${key}${isRequired ? "" : " (optional)"}
      <input value=${meta[key] ?? ""} onInput=${(event) => setMeta({ ...meta, [key]: event.target.value })} />
    </label>`;
  const takeFile = async (event) => {
    const [file] = event.target.files;
    if (file) setPayload(new Uint8Array(await file.arrayBuffer()));
  };
  const isText = typeof payload === "string";
  return html`
    <div class="fields">${(MetaRequired ?? []).map(field(true))}${(MetaOptional ?? []).map(field(false))}</div>
    ${Payload !== "forbidden" && html`
      <h2>Payload${Payload === "required" ? "" : " (optional)"}</h2>
      <textarea class="short" aria-label="Payload" spellcheck=${false} disabled=${!isText}
        value=${isText ? payload : `${payload.length} bytes from a file`}
        onInput=${(event) => setPayload(event.target.value)}></textarea>
      <label>From a file <input type="file" onChange=${takeFile} /></label>`}
    <div class="actions">
      <${Act} isMain act=${() => run({ Payload: base64(payload), Meta: given(meta) })}>Dispatch<//>
    </div>`;
}

const given = (meta) => Object.fromEntries(Object.entries(meta).filter(([, value]) => value !== ""));
