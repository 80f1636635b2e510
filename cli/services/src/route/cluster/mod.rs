//! The routes of the whole cluster, as a server reports them. What needs attention comes last, next to the prompt.

use super::metrics::{self, percent};
use super::regions;
use super::scope::widest;
use crate::service_name::ServiceName;
use anyhow::{Result, bail};
use cli_base::client::{Endpoint, with_query};
use cli_base::output::{Reply, columns, lines, or_placeholder, row, short_id};
use model::namespace;
use nomad_api::routes::cluster::{ClusterRoutes, Edge, InstanceState, LaggingNode, Route, Service, Target};
use ordered::SharedSort;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;
use traffic::api::{Peer, PeerKind};

/// The rows of one table in the overview of all services.
const ROWS_MAX: usize = 10;

#[derive(Default)]
pub struct Query<'a> {
    pub service: Option<&'a str>,
    pub window: Option<&'a str>,
    pub omits_targets: bool,
}

pub fn fetch(endpoint: &Endpoint, query: &Query<'_>) -> Result<Reply<ClusterRoutes>> {
    let get = |endpoint: &Endpoint, service: Option<&str>| {
        let targets = query.omits_targets.then_some("false");
        let parameters = [("service", service), ("window", query.window), ("targets", targets)];
        endpoint.get::<Reply<_>>(&with_query("/v1/mesh/cluster/routes", parameters))
    };
    let Some(text) = query.service else { return get(&widest(endpoint), None) };
    for ServiceName { name, namespace } in ServiceName::readings(text).into_iter().filter(|it| !it.name.is_empty()) {
        let reply = get(&namespace.map_or_else(|| widest(endpoint), |it| endpoint.with_namespace(&it)), Some(&name))?;
        if reply.json()["Services"].as_array().is_some_and(|services| !services.is_empty()) {
            return Ok(reply);
        }
    }
    bail!("service {text} not found, or the token may not read it; see `meshctl route list`")
}

/// The routes of each service, by its namespace and name.
pub fn routes_by_service(report: &ClusterRoutes) -> BTreeMap<(&str, &str), Vec<&Route>> {
    let mut routes: BTreeMap<_, Vec<&Route>> = BTreeMap::new();
    for route in &report.routes {
        route.services.iter().for_each(|name| routes.entry((&*route.namespace, &**name)).or_default().push(route));
    }
    routes
}

/// A service's instances, each once, those that are out first.
pub fn instances_of<'a>(service: &Service, routes: &[&'a Route]) -> Vec<&'a Target> {
    let mut seen = HashSet::new();
    let targets = routes.iter().flat_map(|route| &route.targets).filter(|target| target.service == service.name);
    let mut instances: Vec<&Target> = targets.filter(|one| seen.insert((one.address, &one.alloc_id))).collect();
    instances.shared_sort_by_key(|target| (target.state.is_serving(), target.address));
    instances
}

pub fn key_of(service: &Service) -> String {
    namespace::key(&service.namespace, &service.name).into_owned()
}

pub fn render(report: &ClusterRoutes, is_complete: bool) -> String {
    let routes = routes_by_service(report);
    let limit = if is_complete { usize::MAX } else { ROWS_MAX };
    let window = humantime::format_duration(Duration::from_secs(report.window_seconds));
    let mut parts = vec![format!("Cluster, generation {}, traffic of the last {window}", report.generation)];
    if report.services.is_empty() {
        parts.push("No services. A job's `service` block registers one.".to_owned());
    }
    parts.extend(report.services.iter().map(|service| {
        render_service(service, routes.get(&(&*service.namespace, &*service.name)).map_or(&[], Vec::as_slice), limit)
    }));
    // Those of one service are listed with its routes.
    let overrides = report.overrides.iter().filter(|_| !is_complete);
    let overrides = overrides.map(|one| cells![one.key, one.line, one.command].into());
    parts.extend(section("Overrides", row(["Key", "Line", "Command"]), overrides.collect(), usize::MAX));
    parts.extend(render_attention(report));
    parts.join("\n\n")
}

pub fn render_list(report: &ClusterRoutes) -> String {
    let routes = routes_by_service(report);
    let mut rows = vec![with_metrics(["Service", "VIP", "Routes", "Instances", "Mode", "Encryption"], "Problem")];
    for service in &report.services {
        let count = routes.get(&(&*service.namespace, &*service.name)).map_or(0, Vec::len);
        let vip = service.vip.map_or("<none>".to_owned(), |vip| vip.to_string());
        let instances = format!("{}/{}", service.active, service.instances);
        let mark = metrics::encryption(service.traffic.as_ref());
        let first = cells![key_of(service), vip, count, instances, mode(service), mark];
        let causes = service.callers.iter().map(|edge| &edge.cause);
        let mut problems = [&service.cause].into_iter().chain(causes).chain(&service.problems);
        let problem = problems.find(|text| !text.is_empty()).cloned().unwrap_or_default();
        let remote = service.remote.as_ref().map(regions::describe);
        let problem = remote.into_iter().chain((!problem.is_empty()).then_some(problem)).collect::<Vec<_>>().join("; ");
        rows.push([&first[..], &metrics::cells(service.traffic.as_ref()), &[problem]].concat());
    }
    [tidy(rows)].into_iter().chain(render_lagging(&report.lagging_nodes)).collect::<Vec<_>>().join("\n\n")
}

fn render_service(service: &Service, routes: &[&Route], limit: usize) -> String {
    let vip = service.vip.map_or("<none>".to_owned(), |vip| vip.to_string());
    let title = format!(
        "{}  VIP {vip}  {}/{} instances  mTLS {}{}",
        key_of(service),
        service.active,
        service.instances,
        mode(service),
        regions::suffix(service.remote.as_ref())
    );
    let instances = instances_of(service, routes);
    let route_row = |route: &&Route| {
        let instances = format!("{}/{}", route.active, route.instances);
        let mark = metrics::encryption(route.traffic.as_ref());
        let first = cells![route.name, route.kind.as_str(), instances, mark];
        [&first[..], &metrics::cells(route.traffic.as_ref())].concat()
    };
    let caller_row = |Edge { caller, traffic, .. }: &Edge| {
        [&[caller_name(caller), metrics::encryption(Some(traffic))][..], &metrics::cells(Some(traffic))].concat()
    };
    let tables = [
        table(
            with_metrics(["Route", "Kind", "Instances", "Encryption"], ""),
            routes.iter().map(route_row).chain(slot_rows(routes)).collect(),
            limit,
        ),
        table(
            with_metrics(["Instance", "Alloc", "Node", "State", "Weight", "Weight Share"], "Reason"),
            instance_rows(&instances),
            limit,
        ),
        table(with_metrics(["Caller", "Encryption"], ""), service.callers.iter().map(caller_row).collect(), limit),
    ];
    let mut notes: Vec<String> = routes.iter().take(limit).flat_map(|it| route_notes(it, &instances, limit)).collect();
    let problems = [&service.cause].into_iter().filter(|cause| !cause.is_empty()).chain(&service.problems);
    notes.extend(problems.map(|problem| format!("problem: {problem}")));
    // An invalid tag comes before the route that it leaves without instances.
    let unserved = routes.iter().filter(|route| !route.cause.is_empty() && service.cause.is_empty());
    notes.extend(unserved.map(|route| format!("problem: {} has no instance: {}", route.name, route.cause)));
    let body = tables.into_iter().flatten().chain((!notes.is_empty()).then(|| lines(&notes)));
    let body: Vec<String> = body.map(|part| format!("  {}", part.replace('\n', "\n  "))).collect();
    format!("{}\n{}", lines(&[title]), body.join("\n\n")).trim_end().to_owned()
}

/// The kernel counts all routes of a slot together.
fn slot_rows(routes: &[&Route]) -> impl Iterator<Item = Vec<String>> {
    let ways = routes.iter().filter_map(|route| route.way.as_ref());
    let slots: BTreeMap<u16, _> = ways.filter_map(|way| Some((way.slot?, way.slot_traffic.as_ref()))).collect();
    slots.into_iter().map(|(port, traffic)| {
        let first = cells![format!(":{port}"), "slot", metrics::NOTHING, metrics::encryption(traffic)];
        [&first[..], &metrics::cells(traffic)].concat()
    })
}

fn mode(service: &Service) -> String {
    format!("{}{}", service.mesh_mode, if service.mesh_audit { ", audit" } else { "" })
}

fn instance_rows(instances: &[&Target]) -> Vec<Vec<String>> {
    let total = total_weight(instances);
    let instance_row = |target: &&Target| {
        let state = format!("{}{}", target.state.as_str(), if target.canary { " (canary)" } else { "" });
        let [alloc, node] = [short_id(&target.alloc_id), target.node.clone()].map(|it| or_placeholder(it, "-"));
        let share =
            if is_weighted(target) { percent(weight_share(target, total)) } else { metrics::NOTHING.to_owned() };
        let first = cells![target.address, alloc, node, state, target.weight, share];
        [&first[..], &metrics::cells(target.traffic.as_ref()), std::slice::from_ref(&target.reason)].concat()
    };
    instances.iter().map(instance_row).collect()
}

/// An address that an override has added belongs to that route alone.
fn is_weighted(target: &Target) -> bool {
    target.state != InstanceState::Static
}

fn weight(target: &Target) -> f64 {
    if target.state.is_serving() && is_weighted(target) { f64::from(target.weight) } else { 0.0 }
}

fn total_weight(instances: &[&Target]) -> f64 {
    instances.iter().map(|target| weight(target)).sum()
}

fn weight_share(target: &Target, total_weight: f64) -> f64 {
    weight(target) / total_weight.max(1.0)
}

/// What sets a route apart from one that balances all of the service's instances by their weights.
fn route_notes(route: &Route, instances: &[&Target], limit: usize) -> Vec<String> {
    let total = total_weight(instances);
    let serving: Vec<&Target> = route.targets.iter().filter(|target| target.share > 0.0).collect();
    let is_shared = route.services.len() > 1;
    let mut notes = Vec::new();
    if is_shared || serving.iter().any(|target| (target.share - weight_share(target, total)).abs() > 0.0005) {
        let share = |target: &&Target| {
            let service = if is_shared { format!(" ({})", target.service) } else { String::new() };
            format!("{}{service} {}", target.address, percent(target.share))
        };
        notes.extend((!serving.is_empty()).then(|| format!("shares: {}", listed(serving.iter().map(share), limit))));
    }
    let mut by_options: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for target in route.targets.iter().filter(|target| !target.options.is_empty()) {
        by_options.entry(&target.options).or_default().push(target.address.to_string());
    }
    notes.extend(by_options.into_iter().take(limit).map(|(options, addresses)| {
        if addresses.len() == route.targets.len() {
            format!("options: {options}")
        } else {
            format!("options of {}: {options}", listed(addresses.into_iter(), limit))
        }
    }));
    notes.extend(route.way.iter().map(|way| match way.slot.filter(|_| way.kernel) {
        Some(port) if way.is_unused => {
            format!("way: the ingress, because no request reaches slot {port}; update the load balancer's rules")
        }
        Some(port) => format!("way: the kernel, at slot {port}"),
        None => format!("way: the ingress, because {}", way.reason),
    }));
    notes.extend(route.redirects.iter().map(|to| format!("redirect: {} to {}", to.status, to.url)));
    notes.extend(route.overrides.iter().map(|command| format!("override: {command}")));
    notes.into_iter().map(|note| format!("{} {note}", route.name)).collect()
}

fn listed(items: impl ExactSizeIterator<Item = String>, limit: usize) -> String {
    let more = items.len().checked_sub(limit).filter(|more| *more > 0).map(|more| format!("and {more} more"));
    items.take(limit).chain(more).collect::<Vec<_>>().join(", ")
}

fn render_attention(report: &ClusterRoutes) -> impl Iterator<Item = String> {
    let edges = report.services.iter().flat_map(|service| service.callers.iter().map(move |edge| (service, edge)));
    let refused = edges.clone().flat_map(|(service, edge)| {
        let name = format!("{} -> {}", caller_name(&edge.caller), key_of(service));
        edge.traffic
            .refusals()
            .map(move |(reason, count)| cells![name, reason.as_str(), count, reason.explanation()].into())
    });
    let refused = section("Refusals", row(["Edge", "Reason", "Count", "Meaning"]), refused.collect(), usize::MAX);
    let failing = edges.filter(|(_, edge)| edge.failing).map(|(service, edge)| {
        let name = format!("{} -> {}", caller_name(&edge.caller), key_of(service));
        let traffic = &edge.traffic;
        cells![name, metrics::rate(traffic.error_rate), percent(traffic.error_ratio), edge.cause].into()
    });
    let failing = section("Failing calls", row(["Edge", "Errors/s", "Errors", "Cause"]), failing.collect(), usize::MAX);
    let problems: Vec<String> = report.problems.iter().map(|problem| format!("problem: {problem}")).collect();
    (!problems.is_empty())
        .then(|| lines(&problems))
        .into_iter()
        .chain(render_lagging(&report.lagging_nodes))
        .chain(refused)
        .chain(failing)
}

fn render_lagging(nodes: &[LaggingNode]) -> Option<String> {
    let node_row = |node: &LaggingNode| {
        let generation = node.generation.map_or("-".to_owned(), |generation| generation.to_string());
        let lag = node.seconds.map(|seconds| humantime::format_duration(Duration::from_secs(seconds)).to_string());
        cells![node.name, short_id(&node.id), generation, lag.as_deref().unwrap_or("-"), node.reason].into()
    };
    let heading = row(["Node", "ID", "Generation", "Lag", "Reason"]);
    section("Nodes whose kernel lags behind the catalog", heading, nodes.iter().map(node_row).collect(), ROWS_MAX)
}

pub fn caller_name(Peer { id, kind, name, namespace }: &Peer) -> String {
    match kind {
        PeerKind::Service => namespace::key(namespace, name).into_owned(),
        PeerKind::Job => format!("job {}", namespace::key(namespace, name)),
        _ => format!("<{id}>"),
    }
}

fn with_metrics<const N: usize>(first: [&str; N], last: &str) -> Vec<String> {
    [row(first), row(metrics::HEADING), row([last])].concat()
}

fn section(title: &str, heading: Vec<String>, rows: Vec<Vec<String>>, limit: usize) -> Option<String> {
    table(heading, rows, limit).map(|table| format!("{title}\n{table}"))
}

/// `None` without rows.
fn table(heading: Vec<String>, rows: Vec<Vec<String>>, limit: usize) -> Option<String> {
    let more = match rows.len().saturating_sub(limit) {
        _ if rows.is_empty() => return None,
        0 => String::new(),
        more => format!("\nand {more} more; see `meshctl route SERVICE` or -json"),
    };
    Some(tidy([heading].into_iter().chain(rows.into_iter().take(limit)).collect()) + &more)
}

/// The columns, without the heading of a last one that is empty.
fn tidy(mut rows: Vec<Vec<String>>) -> String {
    let last = rows[0].len() - 1;
    if rows.len() > 1 && rows[1..].iter().all(|row| row.get(last).is_none_or(String::is_empty)) {
        rows[0].pop();
    }
    columns(&rows)
}

#[cfg(test)]
pub(super) mod tests;
