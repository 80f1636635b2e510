// Variables: the list of their paths, and one of them with its items, to read and to change.

import { html, useState } from "./preact.js";
import { at, send, useAsked, useLive } from "./api.js";
import { currentNamespace, pickedNamespace } from "./app/scope.js";
import { forgetChanges, useUnsaved } from "./app/unsaved.js";
import { Act, Ago, Search, go, placed, placeOf, useKept } from "./look.js";
import { PageHeader, Section } from "./components/page.js";
import { Empty, Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { asShown, withLineEnds } from "./editor/line-ends.js";

const SHOWN_MAX = 500;

const pathOf = (path, namespace) => `/ui/variables/var/${placed(path, namespace)}`;

export function Variables() {
  const [prefix, want] = useKept("prefix", "");
  const query = { namespace: currentNamespace(), prefix, per_page: SHOWN_MAX };
  const state = useLive(prefix, (news) => news("/v1/vars", query));
  const none = html`
    <${Empty} icon="variable" title="No variables yet" command="meshctl var put nomad/jobs/web password=secret">
      Variables hold secrets and settings, which tasks read in templates.
    <//>`;
  return html`
    <${PageHeader} title="Variables"><a class="button main" href="/ui/variables/new">New variable</a><//>
    <div class="toolbar"><${Search} wanted=${prefix} want=${want} what="Path prefix" /></div>
    <${Loaded} what="variables" state=${state}>${(variables) => html`
      <${Table} label="Variables" rows=${variables} empty=${prefix ? "No matching variables." : none} columns=${[
        { title: "Path", value: ({ Path }) => Path,
          cell: ({ Path, Namespace }) => html`<a href=${pathOf(Path, Namespace)}>${Path}</a>` },
        { title: "Namespace", value: ({ Namespace }) => Namespace },
        { title: "Modified", numeric: true, value: ({ ModifyTime }) => ModifyTime,
          cell: ({ ModifyTime }) => html`<${Ago} time=${ModifyTime} />` },
        { title: "Modified by", secondary: true, value: ({ ModifiedBy }) => ModifiedBy?.Label ?? "" },
      ]} />
      ${variables.length === SHOWN_MAX && html`<p>Showing the first ${SHOWN_MAX}.</p>`}`}
    <//>`;
}

/** `name` is the path and namespace of a variable; a new one has none. */
export function Variable({ name }) {
  const header = (title) => html`<${PageHeader} title=${title} parents=${[["Variables", "/ui/variables"]]} />`;
  if (!name) return html`${header("New variable")}<${Editor} variable=${{ ModifyIndex: 0, Items: {} }} />`;
  const { name: path, namespace } = placeOf(name);
  const state = useAsked(at(addressOf(path), { namespace }));
  return html`
    ${header(path)}
    <${Loaded} what="this variable" state=${state}>${(variable) => html`
      <${Editor} variable=${variable} />
      <${History} path=${path} namespace=${namespace} />`}
    <//>`;
}

/** The versions that are kept, newest first. */
function History({ path, namespace }) {
  const { data: versions } = useLive(path, (news) => news(addressOf(path, "var-history"), { namespace }));
  // The editor holds the items that were replaced.
  const revert = (version) => () => send(at(addressOf(path, "var-revert"), { namespace, version }), { method: "PUT" })
    .catch(explained).then(() => location.reload());
  return versions && html`
    <${Section} title="History">
      <${Table} label="Versions" rows=${versions} columns=${[
        { title: "Version", numeric: true, cell: ({ Version }) => String(Version) },
        { title: "Modified", cell: ({ ModifyTime }) => html`<${Ago} time=${ModifyTime} />` },
        { title: "Modified by", cell: ({ ModifiedBy }) => ModifiedBy?.Label ?? "" },
        { title: "Action", cell: ({ Version }) => Version === versions[0].Version ? "current" : html`
          <${Act} question="Revert to version ${Version}?" act=${revert(Version)}>Revert<//>` },
      ]} />
    <//>`;
}

const addressOf = (path, route = "var") => `/v1/${route}/${path.split("/").map(encodeURIComponent).join("/")}`;

/** Items are pairs here, as two may have the same name while somebody edits them. */
function Editor({ variable }) {
  const isNew = !variable.Path;
  const [index, setIndex] = useState(variable.ModifyIndex);
  const [path, setPath] = useState(variable.Path ?? "");
  const [namespace, setNamespace] = useState(variable.Namespace ?? pickedNamespace() ?? "default");
  const [items, setItems] = useState(() => [...Object.entries(variable.Items), ...(isNew ? [["", ""]] : [])]);
  const [isShown, show] = useState(isNew);
  const [saved, setSaved] = useState(items);
  useUnsaved(JSON.stringify(items) !== JSON.stringify(saved));
  const leave = (page) => { forgetChanges(); go(page); };
  const edit = (at, item) => setItems(items.map((old, i) => i === at ? item : old));
  const address = (query) => at(addressOf(path), { namespace, cas: index, ...query });
  const save = async () => {
    const nameless = items.some(([name, value]) => !name && value);
    if (nameless) throw new Error("An item has a value but no name. Name or remove it.");
    const named = items.filter(([name]) => name);
    const names = named.map(([name]) => name);
    const doubled = names.find((name, i) => names.indexOf(name) < i);
    if (doubled) throw new Error(`Two items have the name ${doubled}. Rename or remove one.`);
    const body = { Items: Object.fromEntries(named) };
    const answer = await send(address(), { method: "PUT", body }).catch(explained);
    if (isNew) return leave(pathOf(path, namespace));
    setSaved(items);
    setIndex((await answer.json()).ModifyIndex);
  };
  const remove = () => send(address(), { method: "DELETE" }).catch(explained).then(() => leave("/ui/variables"));
  return html`
    ${isNew && html`
      <div class="fields">
        <label>Path
          <input value=${path} placeholder="nomad/jobs/web" onInput=${(event) => setPath(event.target.value)} />
        </label>
        <label>Namespace <input value=${namespace} onInput=${(event) => setNamespace(event.target.value)} /></label>
      </div>`}
    ${variable.Lock && html`<p>This variable is locked. Only the lock holder can change it.</p>`}
    <div class="items">${items.map(([name, value], i) => html`
      <div key=${i}>
        <input aria-label="Name" placeholder="Name" value=${name}
          onInput=${(event) => edit(i, [event.target.value, value])} />
        ${isShown
          ? html`
            <textarea aria-label="Value of ${name}" rows=${Math.min(value.split("\n").length, 12)}
              value=${asShown(value)} spellcheck=${false}
              onInput=${(event) => edit(i, [name, withLineEnds(value, event.target.value)])}></textarea>`
          : html`<span class="hidden">••••••••</span>`}
        <button type="button" aria-label="Remove ${name}"
          onClick=${() => setItems(items.filter((_, at) => at !== i))}>×</button>
      </div>`)}
    </div>
    <div class="actions">
      ${!isNew && html`
        <button type="button" onClick=${() => show(!isShown)}>${isShown ? "Hide" : "Show"} values</button>`}
      <button type="button" onClick=${() => { show(true); setItems([...items, ["", ""]]); }}>Add an item</button>
      <${Act} isMain act=${save}>Save<//>
      ${!isNew && html`<${Act} isDanger question="Delete ${path}?" act=${remove}>Delete<//>`}
    </div>`;
}

/** With status 409, the answer is the variable as it is now. */
function explained(problem) {
  if (problem.status === 409) throw new Error("The variable was modified concurrently. Reload the page to see it.");
  throw problem;
}
