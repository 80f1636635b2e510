// What surrounds every page: the menu, the search, the namespace and region pickers, and the session.

import { html, useEffect, useState } from "../preact.js";
import { send, signOut, token, useLive, useOnce } from "../api.js";
import { go } from "../look.js";
import { Icon } from "../components/icons.js";
import { MENU, currentSection } from "./pages.js";
import { ALL_NAMESPACES, currentNamespace, currentRegion, scoped } from "./scope.js";
import { SearchBox } from "./search-box.js";
import { toggleTheme } from "./theme.js";

/** @import { Loading } from "../api.js" */
/** @import { Child } from "../preact.js" */

/** @param {{ address: string, children: Child }} props */
export function Frame({ address, children }) {
  const [isMenuOpen, openMenu] = useState(false);
  useEffect(() => openMenu(false), [address]);
  /** @param {KeyboardEvent} event */
  const closeOnEscape = ({ key }) => key === "Escape" && openMenu(false);
  return html`
    <div class="frame ${isMenuOpen ? "menu-open" : ""}" onKeyDown=${closeOnEscape}>
      <button type="button" class="skip" onClick=${focusPage}>Skip to content</button>
      <div class="brand">
        <a href=${scoped("/ui/")}><img src="/ui/assets/icon.svg" alt="" width="26" height="26" />meshctl</a>
        <button type="button" class="plain menu-toggle" aria-label="Menu" aria-expanded=${isMenuOpen}
          onClick=${() => openMenu(!isMenuOpen)}><${Icon} name=${isMenuOpen ? "close" : "menu"} /></button>
      </div>
      <${Menu} address=${address} />
      <header class="top-bar">
        <${SearchBox} address=${address} />
        <${RegionPicker} address=${address} />
        <${NamespacePicker} address=${address} />
      </header>
      ${children}
    </div>`;
}

const focusPage = () => document.querySelector("main")?.focus();

function Menu() {
  const section = currentSection();
  return html`
    <nav class="menu" aria-label="Pages">
      ${MENU.map(({ group, items }) => html`
        <div role="group" aria-label=${group}>
          <span aria-hidden="true">${group}</span>
          ${items.map(({ title, path, icon }) => html`
            <a href=${scoped(path)} aria-current=${path === section ? "page" : undefined}>
              <${Icon} name=${icon} />${title}
            </a>`)}
        </div>`)}
      <div class="session">
        ${token.read()
          ? html`<button type="button" class="plain" onClick=${leave}><${Icon} name="user" />Sign out</button>`
          : html`<a href=${scoped("/ui/sign-in")}><${Icon} name="user" />Sign in</a>`}
        <button type="button" class="plain" aria-label="Switch between light and dark" onClick=${toggleTheme}>
          <${Icon} name="theme" />
        </button>
      </div>
    </nav>`;
}

/** A token that was made for this browser is of the server's own region, so that is where it is revoked. */
async function leave() {
  history.replaceState(null, "", "/ui/");
  await signOut().catch(({ message }) => alert(message));
  location.assign("/ui/");
}

const NAMESPACES_POLL_MS = 10_000;

/**
 * An object belongs to its namespace and region, so a change of them leads to the list above its page.
 * @param {Record<string, string>} scope
 */
const switchTo = (scope) => go(`${currentSection() ?? "/ui/"}?${new URLSearchParams(scope)}`);

function NamespacePicker() {
  /** @type {Loading<{ Name: string }[]>} */
  const { data = [] } = useLive(currentRegion(), (_, read) => read("/v1/namespaces"), () => NAMESPACES_POLL_MS);
  const current = currentNamespace();
  const names = new Set([ALL_NAMESPACES, ...data.map(({ Name }) => Name), current]);
  /** @param {string} name */
  const pick = (name) => switchTo({ namespace: name === ALL_NAMESPACES ? "" : name });
  return html`<${Picker} label="Namespace" value=${current} names=${[...names]} pick=${pick} />`;
}

/** Shown only if there is a choice. Regions have namespaces of their own. */
function RegionPicker() {
  const { data } = useOnce("regions", async (signal) => {
    const answer = await send("/v1/regions?region=", { signal, secret: "" });
    return { local: answer.headers.get("X-Meshctl-Region") ?? "", all: /** @type {string[]} */ (await answer.json()) };
  });
  if (!data) return null;
  const current = currentRegion() || data.local;
  const names = new Set([...data.all, current].filter(Boolean));
  /** @param {string} name */
  const pick = (name) => switchTo({ namespace: "", region: name === data.local ? "" : name });
  return names.size > 1 && html`<${Picker} label="Region" value=${current} names=${[...names]} pick=${pick} />`;
}

/** @param {{ label: string, value: string, names: string[], pick: (name: string) => void }} props */
const Picker = ({ label, value, names, pick }) => html`
  <label class="picker">
    <span>${label}</span>
    <select aria-label=${label} value=${value}
      onChange=${(/** @type {{ target: HTMLSelectElement }} */ { target }) => pick(target.value)}>
      ${names.map((name) => html`<option key=${name} value=${name}>${name === ALL_NAMESPACES ? "All" : name}</option>`)}
    </select>
  </label>`;
