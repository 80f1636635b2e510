// Runs a job file, new or changed, after showing what it would change.

import { html, useEffect, useRef, useState } from "./preact.js";
import { ask, at, useAsked } from "./api.js";
import { pickedNamespace } from "./app/scope.js";
import { Act, counted, go, jobPath, placeOf } from "./look.js";
import { JobHeader } from "./components/job-header.js";
import { PageHeader } from "./components/page.js";
import { Unplaced } from "./components/placement.js";
import { Loaded } from "./components/states.js";
import { Difference } from "./diff.js";
import { JobEditor } from "./editor/job-editor.js";

export const Run = () => html`
  <${PageHeader} title="Run a job" parents=${[["Jobs", "/ui/jobs"]]} />
  <${Editor} source="" variables="" namespace=${pickedNamespace()} />`;

/** The file that a job was submitted as, to be changed and run again. */
export function Definition({ name }) {
  const { name: id, namespace } = placeOf(name);
  const path = `/v1/job/${encodeURIComponent(id)}`;
  const submission = useAsked(at(`${path}/submission`, { namespace }));
  // Programs that register jobs may send no file. The job itself says the same.
  const hasFile = submission.problem?.status !== 404;
  const job = useAsked(hasFile ? undefined : at(path, { namespace }));
  return html`
    <${JobHeader} name=${name} />
    <${Loaded} what="this job" state=${hasFile ? submission : job}>${(data) => hasFile
      ? html`<${Editor} source=${data.Source} variables=${variablesOf(data)} namespace=${namespace} />`
      : html`
        <p>This job was registered without its source. This is its JSON definition:</p>
        <${Editor} source=${JSON.stringify(asWritten(data), null, 2)} variables="" namespace=${namespace} />`}
    <//>`;
}

/** All values that a job was submitted with, as the lines of a file. */
function variablesOf({ Variables, VariableFlags }) {
  const isCollection = (value) => /^\s*[[{]/.test(value);
  // `${` and `%{` begin expressions in HCL, and are doubled to mean themselves.
  const quoted = (value) => JSON.stringify(value).replace(/([$%])(?=\{)/g, "$1$1");
  const flags = Object.entries(VariableFlags ?? {})
    .map(([name, value]) => `${name} = ${isCollection(value) ? value : quoted(value)}`);
  return [Variables, ...flags].filter(Boolean).join("\n");
}

/** What the servers add to a job. */
const THEIRS = [
  "CreateIndex", "JobModifyIndex", "ModifyIndex", "Stable", "Status", "StatusDescription", "Stop", "SubmitTime",
  "Version",
];

const asWritten = (job) => Object.fromEntries(Object.entries(job).filter(([name]) => !THEIRS.includes(name)));

/** Where the file names no namespace, as the command may have named it, the job stays in `namespace`. */
function Editor(given) {
  const [source, write] = useState(given.source);
  const [variables, set] = useState(given.variables);
  const [last, show] = useState();
  // A plan holds only for the text that it was made from.
  const planned = last?.source === source && last.variables === variables && last;
  const look = async () => show(await plan(source, variables, given.namespace));
  return html`
    <${JobEditor} initial=${given.source} onInput=${write} checkKey=${variables}
      check=${(text) => parse(text, variables, given.namespace)} />
    <details open=${Boolean(given.variables)}>
      <summary>Variable values</summary>
      <textarea class="short" aria-label="Variable values" spellcheck=${false} value=${variables}
        placeholder='version = "1.2"' onInput=${(event) => set(event.target.value)}></textarea>
    </details>
    <div class="actions">
      <${Act} act=${look}>Plan<//>
      ${planned && html`<${Act} isMain act=${() => run(planned)}>Run<//>`}
    </div>
    ${planned && html`<${Changes} of=${planned.plan} />`}`;
}

const isJson = (source) => source.trimStart().startsWith("{");

async function parse(source, variables, namespace) {
  if (!isJson(source)) {
    const body = { JobHCL: source, Variables: variables, Canonicalize: true };
    return ask(at("/v1/jobs/parse", { namespace }), { method: "POST", body });
  }
  const value = JSON.parse(source);
  const job = value.Job ?? value;
  return { ...job, Namespace: job.Namespace || namespace };
}

async function plan(source, variables, namespace) {
  const job = await parse(source, variables, namespace);
  const path = at(`/v1/job/${encodeURIComponent(job.ID)}/plan`, { namespace: job.Namespace });
  return { source, variables, job, plan: await ask(path, { method: "POST", body: { Job: job, Diff: true } }) };
}

/** Runs what was planned. The server refuses if somebody else has changed the job since. */
async function run({ source, variables, job, plan }) {
  const submission = { Source: source, Format: isJson(source) ? "json" : "hcl2", Variables: variables };
  const body = { Job: job, EnforceIndex: true, JobModifyIndex: plan.JobModifyIndex, Submission: submission };
  await ask(at("/v1/jobs", { namespace: job.Namespace }), { method: "POST", body });
  go(jobPath(job.ID, job.Namespace ?? "default"));
}

function Changes({ of }) {
  const preempted = of.Annotations.PreemptedAllocs.map(({ Name }) => Name);
  const place = useRef();
  useEffect(() => place.current.scrollIntoView({ block: "nearest" }), [of]);
  return html`
    <div ref=${place}>
      ${of.Warnings && html`<div class="problem" role="status">${of.Warnings}</div>`}
      <${Unplaced} groups=${Object.entries(of.FailedTGAllocs ?? {})} />
      ${preempted.length > 0 && html`
        <div class="problem" role="status">
          ${counted(preempted.length, "allocation")} of other jobs would be preempted: ${preempted.join(", ")}
        </div>`}
      <${Difference} of=${of.Diff} />
    </div>`;
}
