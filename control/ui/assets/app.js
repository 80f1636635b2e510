// Decides which page an address shows, and frames it. Addresses are those of Nomad's interface, so that links in
// alerts and notes still lead to the same things.

import { html, render, useEffect, useErrorBoundary, useRef, useState } from "./preact.js";
import { exchange, signOut, token } from "./api.js";
import { SIGN_IN, SignIn, decoded, go } from "./look.js";
import { Allocation } from "./allocation.js";
import { Cluster } from "./cluster.js";
import { Dispatch } from "./dispatch.js";
import { Files } from "./files.js";
import { Job } from "./job.js";
import { Jobs } from "./jobs.js";
import { Key, Keys } from "./keys.js";
import { Node, Nodes } from "./nodes.js";
import { Definition, Run } from "./run.js";
import { Search } from "./search.js";
import { Service, Services } from "./services.js";
import { Terminal } from "./terminal.js";
import { Topology } from "./topology.js";
import { Variable, Variables } from "./variables.js";
import { Versions } from "./versions.js";

/**
 * What a pattern finds in the address is the page's `name` and `rest`. Ids have no escapes: an address with some could
 * lead the page's requests to other routes.
 */
const PAGES = [
  [/^\/ui\/?$/, Cluster],
  [/^\/ui\/servers/, Cluster],
  [/^\/ui\/jobs\/?$/, Jobs],
  [/^\/ui\/jobs\/run$/, Run],
  [/^\/ui\/jobs\/([^/]+)\/definition/, Definition],
  [/^\/ui\/jobs\/([^/]+)\/dispatch/, Dispatch],
  [/^\/ui\/jobs\/([^/]+)\/versions/, Versions],
  [/^\/ui\/jobs\/([^/]+)/, Job],
  [/^\/ui\/allocations\/([\w-]+)\/fs\/?(.*)/, Files],
  [/^\/ui\/allocations\/([\w-]+)/, Allocation],
  [/^\/ui\/exec\/([^/]+)\/?(.*)/, Terminal],
  [/^\/ui\/clients\/?$/, Nodes],
  [/^\/ui\/clients\/([\w-]+)/, Node],
  [/^\/ui\/topology/, Topology],
  [/^\/ui\/services\/?$/, Services],
  [/^\/ui\/services\/([^/]+)/, Service],
  [/^\/ui\/variables\/(?:new|var\/(.+))/, Variable],
  [/^\/ui\/variables/, Variables],
  [/^\/ui\/keys\/(?:new$|key\/(.+))/, Key],
  [/^\/ui\/keys(?:\/in\/(.*))?/, Keys],
  [/^\/ui\/search/, Search],
  [/^\/ui\/sign-in$/, SignIn],
];

const MENU = [
  ["Cluster", "/ui/"], ["Jobs", "/ui/jobs"], ["Nodes", "/ui/clients"], ["Topology", "/ui/topology"],
  ["Services", "/ui/services"], ["Variables", "/ui/variables"], ["Keys", "/ui/keys"],
];

function App() {
  const [address, show] = useState(location.pathname + location.search);
  useEffect(() => {
    const moved = () => show(location.pathname + location.search);
    addEventListener("popstate", moved);
    addEventListener("click", follow);
    return () => { removeEventListener("popstate", moved); removeEventListener("click", follow); };
  }, []);
  const title = decoded(location.pathname.slice("/ui/".length)) || "cluster";
  const last = useRef(address);
  useEffect(() => {
    document.title = `${title} – meshctl`;
    // The link that had the focus may be gone, and screen readers say what gets it.
    if (address !== last.current) document.querySelector("main")?.focus({ preventScroll: true });
    last.current = address;
  }, [address]);
  // A terminal has the window to itself. Its styles need a policy that other pages do not have.
  if (location.pathname.startsWith("/ui/exec/")) return html`<${Page} />`;
  const link = ([name, path]) => html`<a href=${path} aria-current=${isIn(path) ? "page" : undefined}>${name}</a>`;
  return html`
    <header>
      <nav aria-label="Pages">${MENU.map(link)}</nav>
      <${SearchField} />
      ${token.read()
        ? html`<button type="button" onClick=${leave}>Sign out</button>`
        : html`<a href=${SIGN_IN}>Sign in</a>`}
    </header>
    <main key=${address} tabindex="-1" aria-label=${title}><${Page} /></main>`;
}

/** The page of the address. A mistake in it must not take the menu away, too. */
function Page() {
  const [error] = useErrorBoundary(console.error);
  if (error) {
    return html`
      <h1>Failed to render this page</h1>
      <div class="problem" role="alert"><p>${error.message}</p></div>
      <p><a href=${location.href} target="_self">Reload</a></p>`;
  }
  for (const [pattern, Shown] of PAGES) {
    const match = pattern.exec(location.pathname);
    if (match) return html`<${Shown} name=${decoded(match[1])} rest=${decoded(match[2])} />`;
  }
  return html`<h1>Page not found</h1><p><a href="/ui/">Go to the cluster overview</a></p>`;
}

const isIn = (path) => path === "/ui/" ? location.pathname === path : location.pathname.startsWith(path);

/** Finds anything by name or id. The key `/` leads here from everywhere. */
function SearchField() {
  const field = useRef();
  useEffect(() => {
    const press = (event) => {
      const isText = event.target.matches?.("input, textarea, select");
      if (event.key !== "/" || event.ctrlKey || event.metaKey || isText) return;
      event.preventDefault();
      field.current.focus();
    };
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
  const submit = (event) => {
    event.preventDefault();
    go(`/ui/search?q=${encodeURIComponent(field.current.value.trim())}`);
  };
  return html`
    <form role="search" onSubmit=${submit}>
      <input ref=${field} type="search" placeholder="Search  /" aria-label="Search everything" />
    </form>`;
}

/** Shows the page that a link leads to without loading everything anew. */
function follow(event) {
  const link = event.target.closest?.("a[href^='/ui/']:not([target])");
  if (!link || event.button || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  go(link.href);
}

async function leave() {
  await signOut().catch(({ message }) => alert(message));
  location.assign("/ui/");
}

/** A link of `meshctl ui -authenticate` signs in, and leaves no trace of that in the address. */
async function start() {
  const address = new URL(location.href);
  const oneTime = address.searchParams.get("ott");
  if (oneTime) {
    address.searchParams.delete("ott");
    history.replaceState(null, "", address);
    await exchange(oneTime).catch(({ message }) => alert(`Sign-in failed: ${message}`));
  }
  render(html`<${App} />`, document.body);
}

start();
