// Starts the interface, and shows the page of the address.

import { html, render, useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from "../preact.js";
import { exchange, followSignOuts } from "../api.js";
import { decoded, go } from "../look.js";
import { Notice, PageHeader } from "../components/page.js";
import { Empty, Skeleton } from "../components/states.js";
import { Frame } from "./frame.js";
import { PAGES } from "./pages.js";
import { scoped } from "./scope.js";
import { completeSignIn } from "./sso.js";
import { followTheme } from "./theme.js";
import { askBeforeUnload, mayLeave } from "./unsaved.js";

/** @typedef {(props: { name: string, rest: string }) => import("../preact.js").Child} Page */

const currentAddress = () => location.pathname + location.search;

function App() {
  const [address, setAddress] = useState(currentAddress);
  const shown = useRef(address);
  useLayoutEffect(() => {
    /** @param {Event} event */
    const moved = (event) => {
      // The browser's own buttons have changed the address already.
      if (event.isTrusted && currentAddress() !== shown.current && !mayLeave()) {
        history.pushState(null, "", shown.current);
        return;
      }
      setAddress(currentAddress());
    };
    addEventListener("popstate", moved);
    return () => removeEventListener("popstate", moved);
  }, []);
  useEffect(() => {
    // The link that had the focus may be gone, and screen readers say what gets it.
    const isPicking = document.activeElement?.matches(".top-bar select");
    if (address !== shown.current && !isPicking) document.querySelector("main")?.focus({ preventScroll: true });
    shown.current = address;
  }, [address]);
  // A terminal has the window to itself. Its styles need a policy that other pages do not have.
  if (location.pathname.startsWith("/ui/exec/")) return html`<${CurrentPage} />`;
  return html`<${Frame} address=${address}><main key=${address} tabindex="-1"><${CurrentPage} /></main><//>`;
}

/** @type {Map<RegExp, Page>} */
const loadedPages = new Map();

/** An error in a page must not take the menu away, too. */
function CurrentPage() {
  const [crash] = useErrorBoundary(console.error);
  const [{ failure }, setLoaded] = useState(/** @type {{ failure?: Error }} */ ({}));
  const [pattern, module, component = ""] = PAGES.find(([pattern]) => pattern.test(location.pathname)) ?? [];
  useLayoutEffect(() => {
    if (!pattern || loadedPages.has(pattern)) return;
    import(`../${module}`).then((exports) => loadedPages.set(pattern, exports[component]))
      .then(() => setLoaded({}), (failure) => setLoaded({ failure }));
  }, [pattern]);
  const error = crash ?? failure;
  if (error) {
    return html`
      <${PageHeader} title="Failed to show this page" />
      <${Notice} tone="bad">${error.message} <a href=${location.href} target="_self">Reload</a><//>`;
  }
  if (!pattern) {
    return html`
      <${PageHeader} title="Page not found" />
      <${Empty} icon="search" title="No page has this address"><a href="/ui/">Go to the overview</a><//>`;
  }
  const page = loadedPages.get(pattern);
  const [, name, rest] = pattern.exec(location.pathname) ?? [];
  return page ? html`<${page} name=${decoded(name)} rest=${decoded(rest)} />` : html`<${Skeleton} />`;
}

/** @param {Event} event */
const pageLink = ({ target }) => target instanceof Element ? target.closest("a[href^='/ui/']") : null;

/**
 * Shows the page that a link leads to without loading everything anew.
 * @param {MouseEvent} event
 */
function followLink(event) {
  const link = pageLink(event);
  if (!link || link.hasAttribute("target") || event.defaultPrevented) return;
  if (event.button || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  go(link.getAttribute("href") ?? "");
}

/**
 * A link that is copied or opened in another tab stays in the namespace and region. Links outside of `main` outlive
 * those, and are rendered with them.
 * @param {Event} event
 */
function scopeLink(event) {
  const link = pageLink(event);
  if (link?.closest("main")) link.setAttribute("href", scoped(link.getAttribute("href") ?? ""));
}

/** A link of `meshctl ui -authenticate` signs in, and leaves no trace of that in the address. */
async function signInByLink() {
  const address = new URL(location.href);
  const oneTime = address.searchParams.get("ott");
  if (!oneTime) return;
  address.searchParams.delete("ott");
  history.replaceState(null, "", address);
  await exchange(oneTime).catch(({ message }) => alert(`Sign-in failed: ${message}`));
}

followTheme();
followSignOuts();
addEventListener("beforeunload", askBeforeUnload);
addEventListener("click", followLink);
for (const name of ["pointerdown", "focusin"]) addEventListener(name, scopeLink);
await signInByLink();
await completeSignIn();
render(html`<${App} />`, document.body);
