// Consul's keys: folder by folder, and one of them with its value, to read and to change.

import { html, useState } from "./preact.js";
import { ask, at, base64, bytesOf, send, useLive, useOnce } from "./api.js";
import { forgetChanges, useUnsaved } from "./app/unsaved.js";
import { Act, go } from "./look.js";
import { PageHeader } from "./components/page.js";
import { Empty, Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { asShown, withLineEnds } from "./editor/line-ends.js";

const escaped = (key) => key.split("/").map(encodeURIComponent).join("/");

/** Folders end with a `/`, and the outermost has no name. */
const pageOf = (key) => `/ui/keys/${!key || key.endsWith("/") ? "in" : "key"}/${escaped(key)}`;

/** `name` is the folder, with a `/` at its end. */
export function Keys({ name }) {
  // A folder without keys is unknown to the servers.
  const none = (refusal) => { if (refusal.status !== 404) throw refusal; return []; };
  const state = useLive(name, (news) => news(`/v1/kv/${escaped(name)}`, { keys: true, separator: "/" }).catch(none));
  const empty = html`
    <${Empty} icon="folder" title="No keys here" command="meshctl kv put app/color blue">
      This is Consul's key/value store. Templates read it with <code>key</code>.
    <//>`;
  return html`
    <${PageHeader} title="Keys">
      <a class="button main" href="/ui/keys/new?in=${encodeURIComponent(name)}">New key</a>
    <//>
    <${Folders} of=${name} />
    <${Loaded} what="keys" state=${state}>${(keys) => html`
      <${Table} label="Keys" rows=${keys} empty=${empty} columns=${[{ title: "Key", value: (key) => key,
        cell: (key) => html`<a href=${pageOf(key)}>${key.slice(name.length) || key}</a>` }]} />`}
    <//>`;
}

function Folders({ of }) {
  const parts = of.split("/").slice(0, -1);
  const link = (part, i) => html` / <a href=${pageOf(`${parts.slice(0, i + 1).join("/")}/`)}>${part}</a>`;
  return html`<nav class="path" aria-label="Folders"><a href="/ui/keys">keys</a>${parts.map(link)}</nav>`;
}

/** A key, or a new one without a name. */
export function Key({ name }) {
  const state = useOnce(name || undefined, (signal) => read(name, signal));
  if (!name) {
    const folder = new URLSearchParams(location.search).get("in") ?? "";
    return html`<${PageHeader} title="New key" /><${Editor} of=${{ Key: folder, ModifyIndex: 0 }} isNew />`;
  }
  return html`
    <${PageHeader} title=${name.split("/").at(-1)} />
    <${Folders} of=${name} />
    <${Loaded} what="this key" state=${state}>${(entry) => html`<${Editor} of=${entry} />`}<//>`;
}

/** The flags have 64 bits, which only a string holds exactly. */
async function read(key, signal) {
  const text = await (await send(`/v1/kv/${escaped(key)}`, { signal })).text();
  return JSON.parse(text.replace(/"Flags": ?(\d+)/, '"Flags":"$1"'))[0];
}

/** The data as text, unless saving that would change it. */
function textOf(data) {
  if (data.includes(0)) return undefined;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data);
  } catch {
    return undefined;
  }
}

function Editor({ of, isNew }) {
  const [index, setIndex] = useState(of.ModifyIndex);
  const [key, setKey] = useState(of.Key);
  const data = bytesOf(of.Value ?? "");
  const stored = textOf(data);
  const isText = stored !== undefined;
  const [value, write] = useState(stored ?? "");
  const [saved, setSaved] = useState(value);
  useUnsaved(value !== saved);
  const leave = (address) => { forgetChanges(); go(address); };
  // The answer is whether the key was still as it is shown here.
  const change = async (method, text) => {
    const query = { cas: index, flags: method === "PUT" ? of.Flags : undefined };
    const isDone = await ask(at(`/v1/kv/${escaped(key)}`, query), { method, text });
    if (!isDone) throw new Error("The key was modified concurrently. Reload the page to see the change.");
  };
  const save = async () => {
    await change("PUT", value);
    if (isNew) return leave(pageOf(key));
    setSaved(value);
    // Somebody else may have changed it again already, which the next save must not overwrite.
    const now = await read(key);
    if ((now.Value ?? "") === base64(value)) setIndex(now.ModifyIndex);
  };
  const folder = key.slice(0, key.lastIndexOf("/") + 1);
  const remove = () => change("DELETE").then(() => leave(pageOf(folder)));
  return html`
    ${isNew && html`
      <div class="fields">
        <label>Key
          <input value=${key} placeholder="folder/name" onInput=${(event) => setKey(event.target.value)} />
        </label>
      </div>`}
    ${of.Session && html`<p>Locked by session <code>${of.Session}</code>.</p>`}
    ${isText
      ? html`
        <textarea aria-label="Value" spellcheck=${false} value=${asShown(value)}
          onInput=${(event) => write(withLineEnds(value, event.target.value))}></textarea>`
      : html`<p>Binary value of ${data.length} bytes. Use \`meshctl kv get\` to save it to a file.</p>`}
    <div class="actions">
      ${isText && html`<${Act} isMain act=${save}>Save<//>`}
      ${!isNew && html`<${Act} isDanger question="Delete ${key}?" act=${remove}>Delete<//>`}
    </div>`;
}
