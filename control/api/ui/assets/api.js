// Requests to the server that sent this page: once, again after each change, or again and again.

import { useEffect, useState } from "./preact.js";
import { currentRegion, inRegion } from "./app/scope.js";

const TOKEN = "meshctl-token";
/** The accessor of a token that was made for this browser alone, or `BY_LOGIN`. */
const MADE = "meshctl-token-made";
export const BY_LOGIN = "login";

/** The token for the API. It is kept for this tab only. Other regions have tokens of their own. */
export const token = {
  read: () => sessionStorage.getItem(TOKEN + regionSuffix()) ?? "",
  write: (secret, made = "") => {
    sessionStorage.setItem(TOKEN + regionSuffix(), secret);
    sessionStorage.setItem(MADE + regionSuffix(), made);
  },
};

const regionSuffix = () => currentRegion() && `@${currentRegion()}`;

/** Signs in with a one-time token. A token that this tab still has may have expired, and would be refused. */
export async function exchange(oneTime) {
  const path = "/v1/acl/token/onetime/exchange";
  const body = { OneTimeSecretID: oneTime };
  const { Token, MeshForBrowser } = await ask(path, { method: "POST", body, secret: "" });
  token.write(Token.SecretID, MeshForBrowser ? Token.AccessorID : "");
}

let signOuts;

const secretsIn = (stored) => Object.keys(stored)
  .filter((key) => key.startsWith(TOKEN) && !key.startsWith(MADE)).map((key) => stored[key]).filter(Boolean);

/** Signs this tab out with any other that has one of its tokens. That also ends its terminal. */
export function followSignOuts() {
  signOuts = new BroadcastChannel("meshctl-sign-out");
  signOuts.addEventListener("message", ({ data }) => {
    if (!secretsIn({ ...sessionStorage }).some((secret) => data.includes(secret))) return;
    sessionStorage.clear();
    location.assign("/ui/");
  });
}

/** Forgets all tokens. Those that were made for this browser end; others are people's own. */
export async function signOut() {
  const stored = { ...sessionStorage };
  sessionStorage.clear();
  signOuts?.postMessage(secretsIn(stored));
  const suffixes = Object.keys(stored).filter((key) => key.startsWith(MADE)).map((key) => key.slice(MADE.length));
  await Promise.all(suffixes.map((suffix) => revoke(stored[TOKEN + suffix], stored[MADE + suffix], suffix.slice(1))));
}

async function revoke(secret, made, region) {
  if (!made) return;
  const [method, path] = made === BY_LOGIN ? ["POST", "/v1/acl/logout"] : ["DELETE", `/v1/acl/token/${made}`];
  const options = { method, secret, signal: AbortSignal.timeout(5000) };
  await send(at(path, { region }), options).catch(({ status, message }) => {
    // It has ended already.
    if (status === 403) return;
    const help = `\`meshctl acl token delete ${made === BY_LOGIN ? "ACCESSOR-ID" : made}\` revokes it`;
    throw new Error(`The token may still be valid for some hours; ${help}: ${message}`);
  });
}

/** What the server said when it refused a request. It has an index if it may say something else later. */
export class Refusal extends Error {
  constructor(status, text, index) {
    super(text || `the server responded with status ${status}`);
    this.status = status;
    this.index = index;
  }
}

/** Text is sent as UTF-8. */
export function base64(data) {
  const bytes = typeof data === "string" ? new TextEncoder().encode(data) : data;
  let text = "";
  for (const byte of bytes) text += String.fromCharCode(byte);
  return btoa(text);
}

export const bytesOf = (text) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));

/** A path with a query. Values that are not there, or empty, are left out. */
export function at(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => (value ?? "") !== "");
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

const INDEX = "X-Nomad-Index";

/** `body` is sent as JSON, `text` as it is. */
export async function send(path, { method = "GET", body, text, signal, secret = token.read() } = {}) {
  const headers = secret ? { "X-Nomad-Token": secret } : {};
  const answer = await fetch(inRegion(path), { method, headers, signal, body: text ?? (body && JSON.stringify(body)) })
    .catch(unreached);
  if (!answer.ok) throw new Refusal(answer.status, (await answer.text()).trim(), answer.headers.get(INDEX));
  return answer;
}

/** Browsers say no more than that it failed. */
function unreached() {
  throw new Error("Failed to reach this server. Try again, or open the web interface on another server.");
}

export async function ask(path, options) {
  return (await send(path, options)).json();
}

const CHANGED = "meshctl-changed";

/** To be called after the user has changed something, so that the page shows it at once. */
export const hasChanged = () => dispatchEvent(new Event(CHANGED));

/**
 * The data of a page, and again after each change: `{ data, problem }`.
 *
 * `load(news, read)` fetches it. `news(path, query)` answers at once the first time, and then waits until that list has
 * changed, or ten seconds, after which the rest of the page may have changed. Use it once: browsers open only six
 * connections to a server for all tabs. `read(path, query)` never waits: what it reads before the news is old when they
 * come. `key` names what the page is about, and `rest(data)` is the least time between two requests.
 */
export function useLive(key, load, rest = () => 1000) {
  const [state, show] = useState({});
  useEffect(() => {
    let end = new AbortController();
    const again = () => {
      end.abort();
      end = new AbortController();
      follow(load, rest, show, end.signal);
    };
    show({});
    again();
    addEventListener(CHANGED, again);
    return () => { removeEventListener(CHANGED, again); end.abort(); };
  }, [key]);
  return state;
}

/** The way to a server may end without a word. Browsers notice after minutes, in which a page would look up to date. */
const ANSWER_WITHIN = 60_000;

/** Ends with `signal`, or after so many milliseconds. `AbortSignal.any` needs browsers of 2024. */
function within(ms, signal) {
  const end = new AbortController();
  const abort = () => { signal.removeEventListener("abort", abort); end.abort(); };
  signal.addEventListener("abort", abort);
  setTimeout(abort, ms);
  if (signal.aborted) abort();
  return end.signal;
}

async function follow(load, rest, show, signal) {
  let index;
  const soon = () => ({ signal: within(ANSWER_WITHIN, signal) });
  const read = (path, query) => ask(at(path, query), soon());
  const news = async (path, query) => {
    const answer = await send(at(path, { ...query, index, wait: index && "10s" }), soon())
      .catch((refusal) => { index = refusal.index; throw refusal; });
    index = answer.headers.get(INDEX);
    return answer.json();
  };
  while (!signal.aborted) {
    await untilSeen();
    try {
      const data = await load(news, read);
      if (!signal.aborted) show({ data });
      await pause(rest(data));
    } catch (problem) {
      if (signal.aborted) return;
      show(({ data }) => ({ data, problem }));
      // Without permission, only another token helps, and with that the page is loaded anew.
      if (problem.status === 403) return;
      index = undefined;
      await pause(5000);
    }
  }
}

/** What `load` gives: `{ data, problem }`. It is asked again if `key` changes, and not at all without one. */
export function useOnce(key, load) {
  const [state, show] = useState({});
  useEffect(() => {
    const end = new AbortController();
    show({});
    if (key === undefined) return;
    load(end.signal).then((data) => ({ data }), (problem) => ({ problem }))
      .then((state) => end.signal.aborted || show(state));
    return () => end.abort();
  }, [key]);
  return state;
}

/** The answer for a path, which is asked for once. */
export const useAsked = (path) => useOnce(path, (signal) => ask(path, { signal }));

/** The answer for a path, asked again after `rest` milliseconds, for what has no index to wait for. */
export function usePolled(path, rest = 3000) {
  const [state, show] = useState({});
  useEffect(() => {
    const end = new AbortController();
    show({});
    poll(path, rest, show, end.signal);
    return () => end.abort();
  }, [path]);
  return state;
}

async function poll(path, rest, show, signal) {
  while (path && !signal.aborted) {
    await untilSeen();
    const state = await ask(path, { signal }).then((data) => ({ data }), (problem) => ({ problem }));
    if (!signal.aborted) show(state);
    if (state.problem?.status === 403) return;
    await pause(rest);
  }
}

/** Whether somebody may be looking at the page. Streams that go on in the background keep other tabs from the server. */
export function useSeen() {
  const [isSeen, see] = useState(!document.hidden);
  useEffect(() => {
    const look = () => see(!document.hidden);
    document.addEventListener("visibilitychange", look);
    return () => document.removeEventListener("visibilitychange", look);
  }, []);
  return isSeen;
}

export const pause = (ms) => new Promise((go) => setTimeout(go, ms));

/** Tabs in the background ask for nothing. */
async function untilSeen() {
  while (document.hidden) {
    await new Promise((go) => document.addEventListener("visibilitychange", go, { once: true }));
  }
}
