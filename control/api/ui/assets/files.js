// The files of an allocation: directories, the end of a file as it grows, and downloads.

import { html, useEffect, useState } from "./preact.js";
import { at, send, token, useAsked, usePolled } from "./api.js";
import { inRegion } from "./app/scope.js";
import { Act, Ago, bytes, short } from "./look.js";
import { LogView } from "./components/log-view.js";
import { PageHeader } from "./components/page.js";
import { Loaded } from "./components/states.js";
import { Table } from "./components/table.js";

/** Bytes at the end of a file that are shown. */
const SHOWN_MAX = 100_000;

/** `name` is the allocation's id, `rest` the path of a directory or file there. */
export function Files({ name, rest }) {
  const parts = rest.split("/").filter(Boolean);
  const path = `/${parts.join("/")}`;
  const state = useAsked(at(`/v1/client/fs/stat/${name}`, { path }));
  return html`
    <${PageHeader} title="Files"
      parents=${[["Allocations", "/ui/allocations"], [short(name), `/ui/allocations/${name}`]]} />
    <nav class="path" aria-label="Directories">
      <a href=${pathOf(name, [])}>files</a>
      ${parts.map((part, i) => html` / <a href=${pathOf(name, parts.slice(0, i + 1))}>${part}</a>`)}
    </nav>
    <${Loaded} what="files" state=${state}>${(entry) => entry.IsDir
      ? html`<${Directory} id=${name} path=${path} parts=${parts} />`
      : html`<${File} id=${name} path=${path} name=${parts.at(-1)} />`}
    <//>`;
}

const pathOf = (id, parts) => `/ui/allocations/${id}/fs/${parts.map(encodeURIComponent).join("/")}`;

function Directory({ id, path, parts }) {
  const state = usePolled(at(`/v1/client/fs/ls/${id}`, { path }));
  const inOrder = (one, other) => other.IsDir - one.IsDir || one.Name.localeCompare(other.Name);
  return html`<${Loaded} what="files" state=${state}>${(entries) => html`
    <${Table} label="Files" rows=${[...entries].sort(inOrder)} empty="The directory is empty." columns=${[
      { title: "Name", value: (entry) => entry.Name, cell: (entry) => html`
        <a href=${pathOf(id, [...parts, entry.Name])}>${entry.Name}${entry.IsDir ? "/" : ""}</a>` },
      { title: "Size", numeric: true, value: (entry) => entry.IsDir ? "" : entry.Size,
        cell: (entry) => entry.IsDir ? "" : bytes(entry.Size) },
      { title: "Mode", secondary: true, value: (entry) => entry.FileMode,
        cell: (entry) => html`<code>${entry.FileMode}</code>` },
      { title: "Modified", numeric: true, value: (entry) => Date.parse(entry.ModTime),
        cell: (entry) => html`<${Ago} time=${entry.ModTime} />` },
    ]} />`}
  <//>`;
}

function File({ id, path, name }) {
  const state = usePolled(at(`/v1/client/fs/stat/${id}`, { path }));
  const [content, show] = useState();
  const { Size, ModTime } = state.data ?? {};
  useEffect(() => {
    if (Size === undefined) return;
    const asked = performance.now();
    // Answers may overtake each other. Ending older requests instead would show nothing of a file that always grows.
    const answer = (text) => show((shown) => shown?.asked > asked ? shown : { asked, text });
    const end = { path, offset: Math.max(0, Size - SHOWN_MAX), limit: SHOWN_MAX };
    send(at(`/v1/client/fs/readat/${id}`, end)).then((answer) => answer.arrayBuffer())
      .then((data) => answer(asText(data)), ({ message }) => answer(message));
  }, [Size, ModTime]);
  return html`<${Loaded} what="files" state=${state}>${() => html`
    <div class="actions">
      <${Act} act=${() => download(id, path, name)}>Download<//>
      <span>${bytes(Size)}, modified <${Ago} time=${ModTime} /></span>
      ${Size > SHOWN_MAX && html`<span>Only the end is shown.</span>`}
    </div>
    ${content && html`<${LogView} text=${content.text || "The file is empty."} label=${name} />`}`}
  <//>`;
}

function asText(data) {
  return new Uint8Array(data).includes(0) ? "Binary file. Download it to view it." : new TextDecoder().decode(data);
}

/** Only requests of this page can show the token, so with one the file passes through it. */
async function download(id, path, name) {
  const source = inRegion(at(`/v1/client/fs/cat/${id}`, { path }));
  const address = token.read() ? URL.createObjectURL(await (await send(source)).blob()) : source;
  Object.assign(document.createElement("a"), { href: address, download: name }).click();
  if (address !== source) setTimeout(() => URL.revokeObjectURL(address), 60_000);
}
