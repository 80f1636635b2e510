// Signs in through an OIDC provider: leaves for its page, and exchanges the code that the browser comes back with.

import { BY_LOGIN, ask, token } from "../api.js";
import { scoped } from "./scope.js";

/** As in Nomad, so that providers and auth methods need no new redirect URI. */
const CALLBACK = "/ui/settings/tokens";
const PENDING = "meshctl-sign-in";

/** @typedef {{ AuthMethodName: string, RedirectURI: string, ClientNonce: string }} Flow */

/** Why the sign-in that has led to this page failed, if it did. */
export const lastSignIn = { failure: "" };

/**
 * @param {string} method
 * @param {string} next The page to show afterwards.
 */
export async function beginSignIn(method, next) {
  const nonce = crypto.getRandomValues(new Uint32Array(8)).join("-");
  /** @type {Flow} */
  const flow = { AuthMethodName: method, RedirectURI: location.origin + CALLBACK, ClientNonce: nonce };
  const { AuthURL } = await ask("/v1/acl/oidc/auth-url", { method: "POST", body: flow, secret: "" });
  sessionStorage.setItem(PENDING, JSON.stringify({ flow, next }));
  location.assign(AuthURL);
}

/** Does nothing unless the provider has sent the browser here. Leaves no trace of the code in the address. */
export async function completeSignIn() {
  const returned = new URLSearchParams(location.search);
  if (location.pathname !== CALLBACK || !returned.has("state")) return;
  /** @type {{ flow?: Flow, next?: string }} */
  const { flow, next = "/ui/" } = JSON.parse(sessionStorage.getItem(PENDING) ?? "{}");
  sessionStorage.removeItem(PENDING);
  // The request goes to the region of that page.
  history.replaceState(null, "", next);
  await exchangeCode(flow, returned).catch(({ message }) => {
    lastSignIn.failure = message;
    history.replaceState(null, "", scoped("/ui/sign-in"));
  });
}

/**
 * @param {Flow | undefined} flow
 * @param {URLSearchParams} returned
 */
async function exchangeCode(flow, returned) {
  if (!flow) throw new Error("This tab has not begun a sign-in. Try again.");
  const refusal = returned.get("error_description") ?? returned.get("error");
  if (refusal) throw new Error(`The provider says: ${refusal}`);
  const body = { ...flow, State: returned.get("state"), Code: returned.get("code"), Iss: returned.get("iss") };
  const { SecretID } = await ask("/v1/acl/oidc/complete-auth", { method: "POST", body, secret: "" });
  token.write(SecretID, BY_LOGIN);
}
