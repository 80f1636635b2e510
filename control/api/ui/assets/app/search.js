// Finds pages and objects by a part of their name, or by the first characters of their id.

import { ask, at } from "../api.js";
import { jobPath, placed, short } from "../look.js";
import { MENU } from "./pages.js";

/** @import { IconName } from "../components/icons.js" */
/** @typedef {{ kind: string, icon: IconName, title: string, detail: string, path: string }} Hit */
/** @typedef {{ ID: string, Scope: string[] }} Match A name, with the scope in which it is unique. */

/** The servers refuse to search names for less. */
const TEXT_LENGTH_MIN = 2;

/** @type {Record<string, (match: Match) => Hit>} */
const BY_NAME = {
  jobs: ({ Scope: [namespace, id] }) =>
    ({ kind: "Job", icon: "job", title: id, detail: namespace, path: jobPath(id, namespace) }),
  services: ({ ID, Scope: [namespace] }) =>
    ({ kind: "Service", icon: "service", title: ID, detail: namespace, path: `/ui/services/${placed(ID, namespace)}` }),
  nodes: ({ ID, Scope: [id] }) =>
    ({ kind: "Node", icon: "node", title: ID, detail: short(id), path: `/ui/clients/${id}` }),
  allocs: ({ ID, Scope: [, id] }) =>
    ({ kind: "Allocation", icon: "allocation", title: ID, detail: short(id), path: `/ui/allocations/${id}` }),
};

/** @type {Record<string, [kind: string, icon: IconName, page: string]>} */
const BY_ID = {
  allocs: ["Allocation", "allocation", "allocations"],
  nodes: ["Node", "node", "clients"],
  evals: ["Evaluation", "evaluation", "evaluations"],
  deployment: ["Deployment", "job", "deployments"],
};

/**
 * Searches all namespaces that the token may read.
 * @param {string} text
 * @param {AbortSignal} signal
 * @returns {Promise<{ hits: Hit[], isTruncated: boolean }>}
 */
export async function find(text, signal) {
  const pages = pagesNamed(text);
  if ([...text].length < TEXT_LENGTH_MIN) return { hits: pages, isTruncated: false };
  /** @type {<T>(path: string, body: object) => Promise<{ Matches: Record<string, T[]>, Truncations: object }>} */
  const search = (path, body) => ask(at(path, { namespace: "*" }), { method: "POST", body, signal });
  const [names, ids] = await Promise.all([
    search("/v1/search/fuzzy", { Text: text, Context: "all" }),
    /^[\da-f-]+$/.test(text) ? search("/v1/search", { Prefix: text, Context: "all" }) : undefined,
  ]);
  const named = Object.entries(BY_NAME).flatMap(([context, toHit]) => (names.Matches[context] ?? []).map(toHit));
  const identified = Object.entries(BY_ID).flatMap(([context, [kind, icon, page]]) => (ids?.Matches[context] ?? [])
    .map((id) => ({ kind, icon, title: short(id), detail: "", path: `/ui/${page}/${id}` })));
  // Several groups may have a service of one name.
  const hits = new Map([...named, ...identified, ...pages].map((hit) => [hit.path, hit]));
  const isTruncated = Object.entries(names.Truncations).some(([context, isCut]) => isCut && context in BY_NAME);
  return { hits: [...hits.values()], isTruncated };
}

/**
 * @param {string} text
 * @returns {Hit[]}
 */
const pagesNamed = (text) => MENU.flatMap(({ items }) => items)
  .filter(({ title }) => title.toLowerCase().startsWith(text.toLowerCase()))
  .map(({ title, icon, path }) => ({ kind: "Page", icon, title, detail: "", path }));
