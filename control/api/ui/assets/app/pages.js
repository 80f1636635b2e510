// Which page an address shows, and the menu. Addresses include those of Nomad's interface, so that links in alerts and
// notes still lead to the same things.

/**
 * The groups of a pattern are the page's `name` and `rest`. Ids have no escapes: an address with some could lead the
 * page's requests to other routes. A page's modules are loaded when it is first shown.
 * @type {[pattern: RegExp, module: string, component: string][]}
 */
export const PAGES = [
  [/^\/ui\/?$/, "cluster.js", "Cluster"],
  [/^\/ui\/map\/?$/, "traffic/pages/map.js", "ServiceMap"],
  [/^\/ui\/live\/?$/, "traffic/pages/live.js", "LiveTraffic"],
  [/^\/ui\/routes\/?$/, "traffic/pages/routes.js", "Routes"],
  [/^\/ui\/routes\/(.+)/, "traffic/pages/route.js", "Route"],
  [/^\/ui\/services\/?$/, "services.js", "Services"],
  [/^\/ui\/services\/([^/]+)/, "services.js", "Service"],

  [/^\/ui\/jobs\/?$/, "pages/workloads/jobs.js", "Jobs"],
  [/^\/ui\/jobs\/run$/, "run.js", "Run"],
  [/^\/ui\/jobs\/([^/]+)\/definition/, "run.js", "Definition"],
  [/^\/ui\/jobs\/([^/]+)\/dispatch/, "dispatch.js", "Dispatch"],
  [/^\/ui\/jobs\/([^/]+)\/versions/, "versions.js", "Versions"],
  [/^\/ui\/jobs\/([^/]+)\/deployments/, "job/deployments.js", "JobDeployments"],
  [/^\/ui\/jobs\/([^/]+)\/logs/, "job/logs/page.js", "JobLogs"],
  [/^\/ui\/jobs\/([^/]+)\/evaluations/, "pages/workloads/evaluations.js", "JobEvaluations"],
  [/^\/ui\/jobs\/([^/]+)/, "job.js", "Job"],
  [/^\/ui\/deployments\/([\w-]+)/, "job/deployment.js", "Deployment"],
  [/^\/ui\/allocations\/?$/, "pages/workloads/allocations.js", "AllAllocations"],
  [/^\/ui\/allocations\/([\w-]+)\/fs\/?(.*)/, "files.js", "Files"],
  [/^\/ui\/allocations\/([\w-]+)/, "allocation.js", "Allocation"],
  [/^\/ui\/exec\/([^/]+)\/?(.*)/, "terminal.js", "Terminal"],
  [/^\/ui\/evaluations\/?$/, "pages/workloads/evaluations.js", "Evaluations"],
  [/^\/ui\/evaluations\/([\w-]+)/, "pages/workloads/evaluation.js", "Evaluation"],

  [/^\/ui\/clients\/?$/, "nodes.js", "Nodes"],
  [/^\/ui\/clients\/([\w-]+)/, "nodes.js", "Node"],
  [/^\/ui\/servers\/?$/, "pages/cluster/servers.js", "Servers"],
  [/^\/ui\/servers\/([^/]+)/, "pages/cluster/server.js", "Server"],
  [/^\/ui\/certificates\/?$/, "pages/cluster/certificates.js", "Certificates"],
  [/^\/ui\/regions/, "pages/regions.js", "Regions"],
  [/^\/ui\/topology/, "topology.js", "Topology"],
  [/^\/ui\/(?:storage\/)?volumes\/csi\/(.+)/, "pages/storage/volume.js", "CsiVolume"],
  [/^\/ui\/(?:storage\/)?volumes\/host\/(.+)/, "pages/storage/volume.js", "HostVolume"],
  [/^\/ui\/(?:volumes|storage|csi)\b/, "pages/storage/volumes.js", "Volumes"],

  [/^\/ui\/variables\/(?:new|var\/(.+))/, "variables.js", "Variable"],
  [/^\/ui\/variables/, "variables.js", "Variables"],
  [/^\/ui\/keys\/(?:new$|key\/(.+))/, "keys.js", "Key"],
  [/^\/ui\/keys(?:\/in\/(.*))?/, "keys.js", "Keys"],

  [/^\/ui\/namespaces\/(?:new$|name\/(.+))/, "pages/access/namespaces.js", "Namespace"],
  [/^\/ui\/(?:administration\/)?namespaces/, "pages/access/namespaces.js", "Namespaces"],
  [/^\/ui\/intentions\/(?:new$|([\w-]+))/, "pages/access/intentions.js", "Intention"],
  [/^\/ui\/intentions\/?$/, "pages/access/intentions.js", "Intentions"],
  [/^\/ui\/tokens\/(?:new$|([\w-]+))/, "pages/access/token.js", "Token"],
  [/^\/ui\/(?:administration\/)?tokens/, "pages/access/tokens.js", "Tokens"],
  [/^\/ui\/policies\/(?:new$|name\/(.+))/, "pages/access/policies.js", "Policy"],
  [/^\/ui\/(?:administration\/)?policies/, "pages/access/policies.js", "Policies"],
  [/^\/ui\/audit\/?$/, "pages/access/audit.js", "Audit"],

  [/^\/ui\/search/, "pages/search.js", "SearchResults"],
  [/^\/ui\/(?:sign-in|settings\/tokens)$/, "pages/sign-in.js", "SignInPage"],
];

/** @typedef {{ title: string, path: string, icon: import("../components/icons.js").IconName }} MenuItem */

/** @type {{ group: string, items: MenuItem[] }[]} */
export const MENU = [
  {
    group: "Traffic",
    items: [
      { title: "Overview", path: "/ui/", icon: "overview" },
      { title: "Service map", path: "/ui/map", icon: "map" },
      { title: "Live traffic", path: "/ui/live", icon: "live" },
      { title: "Routes", path: "/ui/routes", icon: "route" },
      { title: "Services", path: "/ui/services", icon: "service" },
    ],
  },
  {
    group: "Workloads",
    items: [
      { title: "Jobs", path: "/ui/jobs", icon: "job" },
      { title: "Allocations", path: "/ui/allocations", icon: "allocation" },
      { title: "Evaluations", path: "/ui/evaluations", icon: "evaluation" },
      { title: "Variables", path: "/ui/variables", icon: "variable" },
      { title: "Keys", path: "/ui/keys", icon: "folder" },
    ],
  },
  {
    group: "Infrastructure",
    items: [
      { title: "Nodes", path: "/ui/clients", icon: "node" },
      { title: "Servers", path: "/ui/servers", icon: "server" },
      { title: "Topology", path: "/ui/topology", icon: "topology" },
      { title: "Regions", path: "/ui/regions", icon: "service" },
      { title: "Volumes", path: "/ui/volumes", icon: "volume" },
    ],
  },
  {
    group: "Access",
    items: [
      { title: "Namespaces", path: "/ui/namespaces", icon: "namespace" },
      { title: "Intentions", path: "/ui/intentions", icon: "intention" },
      { title: "Tokens", path: "/ui/tokens", icon: "token" },
      { title: "Policies", path: "/ui/policies", icon: "policy" },
      { title: "Certificates", path: "/ui/certificates", icon: "lock" },
      { title: "Audit log", path: "/ui/audit", icon: "evaluation" },
    ],
  },
];

/** The path of the menu item that the current page is under, if any. */
export function currentSection() {
  const path = location.pathname.replace(/^\/ui\/deployments/, "/ui/jobs").replace(/\/(administration|storage)\//, "/");
  const isAbove = (/** @type {MenuItem} */ item) => item.path === "/ui/" ? path === "/ui/" : path.startsWith(item.path);
  return MENU.flatMap(({ items }) => items).find(isAbove)?.path;
}
