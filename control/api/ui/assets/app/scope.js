// The namespace and the region that pages show. Both are parameters of the address, as in Nomad's interface, so a
// copied link shows the same, and each tab has its own.

export const ALL_NAMESPACES = "*";

/** @param {string} name */
const parameter = (name) => new URLSearchParams(location.search).get(name) ?? "";

/** Where new objects go. Without one, lists show all namespaces. */
export const pickedNamespace = () => parameter("namespace").replace(ALL_NAMESPACES, "") || undefined;

export const currentNamespace = () => pickedNamespace() ?? ALL_NAMESPACES;

/** Empty for the region of the server that sent the page. */
export const currentRegion = () => parameter("region");

/**
 * The address of a page, in the current namespace and region unless it names others. An empty parameter resets one.
 * @param {string} address
 */
export const scoped = (address) => inherit(address, ["namespace", "region"]);

/**
 * The path of a request, for the current region. An empty `region` parameter keeps it at this server.
 * @param {string} path
 */
export const inRegion = (path) => currentRegion() ? inherit(path, ["region"]) : path;

/**
 * @param {string} address
 * @param {string[]} names
 */
function inherit(address, names) {
  const url = new URL(address, location.href);
  for (const name of names) {
    const value = url.searchParams.get(name) ?? parameter(name);
    if (value) url.searchParams.set(name, value);
    else url.searchParams.delete(name);
  }
  return url.pathname + url.search + url.hash;
}
