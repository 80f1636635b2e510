// What a page shows instead of data: that it is loading, that there is none, or why it cannot be read.

import { html, useEffect, useState } from "../preact.js";
import { ask, token, useOnce } from "../api.js";
import { currentRegion, scoped } from "../app/scope.js";
import { beginSignIn } from "../app/sso.js";
import { Icon } from "./icons.js";
import { Notice } from "./page.js";

/** @import { Loading, Problem } from "../api.js" */
/** @import { Child } from "../preact.js" */

/**
 * Calls its child with the data, once there is some. `what` names it in errors, such as "jobs".
 * @template T
 * @param {{ state: Loading<T>, what?: string, children: (data: T) => Child }} props
 */
export function Loaded({ state: { data, problem }, what = "this page", children }) {
  if (problem?.status === 401 || problem?.status === 403) return html`<${Denied} problem=${problem} what=${what} />`;
  if (isAccessControlOff(problem)) {
    return html`
      <${Empty} icon="lock" title="Access control is off" command="meshctl acl bootstrap">
        Set <code>acl { enabled = true }</code> in the servers' configuration, and then create the first token:
      <//>`;
  }
  if (problem?.status === 404) return html`<${Empty} icon="search" title="Not found">${problem.message}<//>`;
  if (data === undefined && !problem) return html`<${Skeleton} />`;
  const title = data === undefined ? `Failed to load ${what}` : `Failed to refresh ${what}`;
  return html`
    ${problem && html`<${Notice} tone="bad" title=${title}>${problem.message}<//>`}
    ${data !== undefined && children(data)}`;
}

/** @param {Problem} [problem] */
export const isAccessControlOff = (problem) =>
  problem?.status === 400 && problem.message.includes("ACL support disabled");

export const Skeleton = () => html`
  <div class="skeleton" role="status" aria-busy="true" aria-label="Loading"><span /><span /><span /></div>`;

/**
 * Says why there is nothing, and which command changes that.
 * @param {{ icon?: import("./icons.js").IconName, title: string, command?: string, children?: Child }} props
 */
export const Empty = ({ icon = "info", title, command, children }) => html`
  <div class="empty-state">
    <${Icon} name=${icon} />
    <strong>${title}</strong>
    ${children && html`<div>${children}</div>`}
    ${command && html`<${Copyable} text=${command} />`}
  </div>`;

const COPIED_MS = 2000;

/**
 * A command or secret, with a button that copies it. Browsers offer the clipboard only on HTTPS and loopback.
 * @param {{ text: string }} props
 */
export function Copyable({ text }) {
  const [outcome, setOutcome] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setOutcome(""), COPIED_MS);
    return () => clearTimeout(timer);
  }, [outcome]);
  const copy = () => navigator.clipboard.writeText(text).then(() => "Copied", () => "Not allowed").then(setOutcome);
  return html`
    <div class="copyable">
      <code>${text}</code>
      ${navigator.clipboard && html`<button type="button" class="plain" onClick=${copy}>${outcome || "Copy"}</button>`}
    </div>`;
}

/** @param {{ problem: Problem, what: string }} props */
const Denied = ({ problem, what }) => html`
  <div class="empty-state" role="alert">
    <${Icon} name="lock" />
    <strong>${token.read() ? `Your token may not read ${what}` : `Sign in to see ${what}`}</strong>
    ${token.read() && html`<div>${problem.message}</div>`}
    ${currentRegion() && html`<div>Each region has its own tokens. Enter one for “${currentRegion()}”.</div>`}
    <${SignIn} />
  </div>`;

/** @typedef {{ Name: string, Type: string, DisplayName?: string, Default: boolean }} AuthMethod */

/**
 * A button for each provider, the default one first.
 * @param {{ methods: AuthMethod[], next?: string }} props
 */
function Providers({ methods, next }) {
  const [failure, setFailure] = useState("");
  /** @param {string} name */
  const begin = (name) => beginSignIn(name, scoped(next ?? location.href)).catch(({ message }) => setFailure(message));
  const sorted = [...methods].sort((one, other) => Number(other.Default) - Number(one.Default));
  return html`
    <div class="providers">
      ${sorted.map(({ Name, DisplayName }) => html`
        <button type="button" class="main" onClick=${() => begin(Name)}>Sign in with ${DisplayName ?? Name}</button>`)}
    </div>
    ${failure && html`<${Notice} tone="bad" title="Failed to sign in">${failure}<//>`}
    <p>Or enter a token:</p>`;
}

/**
 * Gets or stores a token, and loads the page again with it, or else the page `next`.
 * @param {{ next?: string }} props
 */
export function SignIn({ next }) {
  const { data = [] } = useOnce("auth-methods", (signal) => ask("/v1/acl/auth-methods", { signal, secret: "" }));
  const methods = /** @type {AuthMethod[]} */ (data).filter(({ Type }) => Type === "OIDC");
  const [secret, setSecret] = useState("");
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    token.write(secret.trim());
    if (next) location.assign(scoped(next));
    else location.reload();
  };
  return html`
    ${methods.length > 0 && html`<${Providers} methods=${methods} next=${next} />`}
    <form class="sign-in" onSubmit=${submit}>
      <input name="secret" type="password" aria-label="Token" placeholder="Secret ID of a token" autocomplete="off"
        required pattern="[ -~]+"
        onInput=${(/** @type {{ target: HTMLInputElement }} */ { target }) => setSecret(target.value)} />
      <button class=${methods.length ? "" : "main"}>Sign in</button>
    </form>`;
}
