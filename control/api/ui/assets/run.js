// Runs a job file, new or changed, after showing what it would change.

import { html, useEffect, useRef, useState } from "./preact.js";
import { ask, at, useOnce } from "./api.js";
import { pickedNamespace } from "./app/scope.js";
import { forgetChanges, useUnsaved } from "./app/unsaved.js";
import { Act, counted, go, jobPath, placeOf } from "./look.js";
import { JobHeader } from "./components/job-header.js";
import { PageHeader } from "./components/page.js";
import { Unplaced } from "./components/placement.js";
import { Loaded } from "./components/states.js";
import { Difference } from "./diff.js";
import { JobEditor } from "./editor/job-editor.js";
import { asShown, withLineEnds } from "./editor/line-ends.js";

export const Run = () => html`
  <${PageHeader} title="Run a job" parents=${[["Jobs", "/ui/jobs"]]} />
  <${Editor} source="" variables="" namespace=${pickedNamespace()} />`;

/** The file that a job was submitted as, to be changed and run again. */
export function Definition({ name }) {
  const { name: id, namespace } = placeOf(name);
  const state = useOnce(name, (signal) => open(id, namespace, signal));
  return html`
    <${JobHeader} name=${name} />
    <${Loaded} what="this job" state=${state}>${({ job, file }) => file
      ? html`<${Editor} source=${file.Source} variables=${variablesOf(file)} namespace=${namespace} job=${job} />`
      : html`
        <p>This job was registered without its source. This is its JSON definition:</p>
        <${Editor} source=${JSON.stringify(asWritten(job), null, 2)} variables="" namespace=${namespace} job=${job} />`}
    <//>`;
}

/** The job is read first, so that a change between the two requests is a conflict. */
async function open(id, namespace, signal) {
  const path = `/v1/job/${encodeURIComponent(id)}`;
  const job = await ask(at(path, { namespace }), { signal });
  // Programs that register jobs may send no file. The job itself says the same.
  const none = (problem) => { if (problem.status !== 404) throw problem; };
  return { job, file: await ask(at(`${path}/submission`, { namespace }), { signal }).catch(none) };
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
  const look = async () => show(await plan(source, variables, given));
  const edit = (text) => write((stored) => withLineEnds(stored, text));
  useUnsaved(source !== given.source || variables !== given.variables);
  return html`
    <${JobEditor} initial=${asShown(given.source)} onInput=${edit} checkKey=${variables}
      check=${(text) => parse(text, variables, given.namespace)} />
    <details open=${Boolean(given.variables)}>
      <summary>Variable values</summary>
      <textarea class="short" aria-label="Variable values" spellcheck=${false} value=${asShown(variables)}
        placeholder='version = "1.2"' onInput=${(event) => set(withLineEnds(variables, event.target.value))}></textarea>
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

/** `opened` is what the editor began with, and has the `job` as it was then unless the page is for a new one. */
async function plan(source, variables, opened) {
  const job = await parse(source, variables, opened.namespace);
  const isOpened = opened.job?.ID === job.ID && opened.job.Namespace === job.Namespace;
  if (isOpened) await keepCounts(job, opened);
  const path = at(`/v1/job/${encodeURIComponent(job.ID)}/plan`, { namespace: job.Namespace });
  const plan = await ask(path, { method: "POST", body: { Job: job, Diff: true } });
  if (isOpened && plan.JobModifyIndex !== opened.job.JobModifyIndex) {
    throw new Error("The job was changed after you opened it. Copy your changes, and reload the page.");
  }
  return { source, variables, job, plan };
}

/** A group that was scaled keeps its count, unless the edit changes that. */
async function keepCounts(job, opened) {
  // The stored file may not parse here, as if it reads other files. Then the plan shows each count that changes.
  const written = await parse(opened.source, opened.variables, opened.namespace).catch(() => ({}));
  const countIn = ({ TaskGroups }, name) => TaskGroups?.find((group) => group.Name === name)?.Count;
  for (const group of job.TaskGroups ?? []) {
    if (group.Count === countIn(written, group.Name)) group.Count = countIn(opened.job, group.Name) ?? group.Count;
  }
}

/** Runs what was planned. The server refuses if somebody else has changed the job since. */
async function run({ source, variables, job, plan }) {
  const submission = { Source: source, Format: isJson(source) ? "json" : "hcl2", Variables: variables };
  const body = { Job: job, EnforceIndex: true, JobModifyIndex: plan.JobModifyIndex, Submission: submission };
  await ask(at("/v1/jobs", { namespace: job.Namespace }), { method: "POST", body });
  forgetChanges();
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
