// The rules of an intention that names paths, methods or headers, in words.

/**
 * @typedef {{ Name: string, Present?: boolean, Exact?: string, Prefix?: string, Suffix?: string, Contains?: string,
 *   Regex?: string, Invert?: boolean }} Header
 */
/**
 * @typedef {{ Action: string, HTTP?: { PathExact?: string, PathPrefix?: string, PathRegex?: string,
 *   Methods?: string[], Header?: Header[] } }} Permission
 */

/** @param {Header} header */
function headerRule({ Name, Exact, Prefix, Suffix, Contains, Regex, Invert }) {
  const tests = [["is", Exact], ["begins with", Prefix], ["ends with", Suffix], ["has", Contains], ["matches", Regex]];
  const test = tests.find(([, value]) => value)?.join(" ") ?? "is present";
  return `${Invert ? "unless" : "if"} ${Name} ${test}`;
}

/**
 * The requests that a permission matches.
 * @param {Permission} permission
 */
export function requestsOf({ HTTP: { PathExact, PathPrefix, PathRegex, Methods, Header } = {} }) {
  const path = PathExact || (PathPrefix && `${PathPrefix}…`) || (PathRegex && `paths that match ${PathRegex}`);
  return [Methods?.join(", "), path || "any path", ...(Header ?? []).map(headerRule)].filter(Boolean).join(" ");
}
