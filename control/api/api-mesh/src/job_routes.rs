//! Whether a job's kernel ports and HTTP routes are open. Only the nodes know that, so each request asks some of them.

use crate::cluster_routes::{ask_node, with_query};
use api_core::lookup::find_job;
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use futures::future::join_all;
use model::node::NodeMode;
use model::{Instance, NodeId, NodeStatus};
use nomad_api::replies::JobRoutes;
use nomad_api::routes::{FrontendSource, RouteReport};
use route_tags::tag::{Excerpt, Tag};
use route_tags::{Route, edge};
use server::ServerState;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

const NODES_MAX: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(5);
/// A node probes an address before it announces it.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPLY_BYTES_MAX: usize = 16 << 20;

/// A service, and one of its tags.
type Wanted<'a> = (&'a str, &'a str);

/// What one node makes of one tag.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Finding {
    Open,
    Closed(String),
    /// The tag is not for this node, as with another node's address or without an ingress.
    Elsewhere,
    /// The node has not answered or applied it, or an override removes it.
    Unconfirmed,
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let job = find_job(&catalog, &options, &id)?;
    let of_allocs = catalog.allocs().of_job(&job.id).flat_map(|alloc| catalog.services().instances_of_alloc(alloc.id));
    let instances: Vec<&Instance> = of_allocs.filter(|instance| instance.is_active()).collect();
    let mut wanted = BTreeSet::new();
    for instance in &instances {
        let routes = instance.tags.iter().filter(|tag| Tag::parse(tag).is_some());
        wanted.extend(routes.map(|tag| (instance.service.as_str(), tag.trim())));
    }

    // The nodes that a tag names come first, and then the job's own.
    let named: BTreeSet<_> = wanted.iter().filter_map(|(_, tag)| address_of(tag)).collect();
    let own: BTreeSet<NodeId> = instances.iter().map(|instance| instance.node_id).collect();
    let ready =
        catalog.nodes().iter().filter(|node| node.status == NodeStatus::Ready && node.mode() != NodeMode::NoTasks);
    let mut nodes: Vec<_> = if wanted.is_empty() { Vec::new() } else { ready.collect() };
    nodes.sort_by_key(|node| (!named.contains(&node.address), !own.contains(&node.id)));
    let asks_all = nodes.len() <= NODES_MAX;
    nodes.truncate(NODES_MAX);
    let generation = catalog.routing_generation().0;
    let findings = join_all(nodes.iter().map(|node| examine(&state, node.id, generation, &wanted))).await;

    let refusals = catalog.route_refusals(job).into_iter();
    let mut reply = JobRoutes { failures: refusals.map(|refusal| refusal.to_string()).collect(), warnings: Vec::new() };
    for (position, (_, tag)) in wanted.iter().enumerate() {
        let by_node = nodes.iter().zip(&findings).map(|(node, found)| (node.name.as_str(), &found[position]));
        summarize(tag, &by_node.collect::<Vec<_>>(), &mut reply);

        if let Some(address) = address_of(tag).filter(|address| catalog.addresses().pool_of(*address).is_none())
            && findings.iter().all(|found| found[position] == Finding::Elsewhere)
            && nodes.iter().any(|node| node.has_data_path())
        {
            if asks_all {
                reply.failures.push(format!("`{tag}` is not served: no ready node has the address {address}"));
            } else {
                reply.warnings.push(format!("`{tag}`: none of the {NODES_MAX} nodes asked has the address {address}"));
            }
        }
    }
    check_addresses(&state, &catalog, &wanted, &mut reply).await;
    Ok(json_response(&state, &options, catalog.index(), &reply))
}

/// Every node has the frontends of a pool's addresses, but clients arrive only while one announces them.
async fn check_addresses(state: &ServerState, catalog: &Catalog, wanted: &BTreeSet<Wanted<'_>>, reply: &mut JobRoutes) {
    let is_wanted = |name: &String| wanted.iter().any(|(service, _)| service == name);
    if !catalog.addresses().assigned.values().flatten().any(is_wanted) {
        return;
    }
    let deadline = Instant::now() + ANNOUNCEMENT_TIMEOUT;
    let unannounced = loop {
        let mut statuses = crate::addresses::statuses(state, catalog).await;
        statuses.retain(|status| status.holders.is_empty() && status.services.iter().any(is_wanted));
        if statuses.is_empty() || Instant::now() > deadline {
            break statuses;
        }
        sleep(POLL_INTERVAL * 5).await;
    };
    for status in unannounced {
        let address = status.address;
        if status.problems.is_empty() {
            reply.warnings.push(format!("no node announces the address {address} yet; see `meshctl address list`"));
        } else {
            reply.failures.push(format!("no node announces the address {address}: {}", status.problems.join("; ")));
        }
    }
}

/// The one address that a kernel port is limited to.
fn address_of(tag: &str) -> Option<IpAddr> {
    edge::parse(tag)?.ok()?.address
}

/// Returns one finding for each of `wanted`, once the node has applied the routing of this generation.
async fn examine(state: &ServerState, node: NodeId, generation: u64, wanted: &BTreeSet<Wanted<'_>>) -> Vec<Finding> {
    let services: BTreeSet<&str> = wanted.iter().map(|(service, _)| *service).collect();
    let target = with_query("/v1/client/routes", [("services", Some(Vec::from_iter(services).join(",")))]);
    let deadline = Instant::now() + TIMEOUT;
    let mut findings = vec![Finding::Unconfirmed; wanted.len()];
    while let Ok(Some(report)) = timeout_at(deadline, ask(state, node, &target)).await {
        if report.generation >= generation {
            findings = wanted.iter().map(|one| finding(&report, *one)).collect();
        }
        if !findings.contains(&Finding::Unconfirmed) {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    findings
}

async fn ask(state: &ServerState, node: NodeId, target: &str) -> Option<RouteReport> {
    let response = ask_node(state, node, target).await;
    let response = response.inspect_err(|error| tracing::debug!(%node, %error, "failed to ask for routes")).ok()?;
    if !response.status().is_success() {
        // It has neither a data path nor an ingress.
        return Some(RouteReport { generation: u64::MAX, ..RouteReport::default() });
    }
    serde_json::from_slice(&axum::body::to_bytes(response.into_body(), REPLY_BYTES_MAX).await.ok()?).ok()
}

/// The texts that this looks for are those of all releases' agents.
fn finding(report: &RouteReport, (service, tag): Wanted<'_>) -> Finding {
    let Some(service) = report.services.iter().find(|one| one.name == service) else { return Finding::Elsewhere };
    let about_tag = format!("tag `{}`: ", Excerpt::of(tag));
    if let Some(problem) = service.problems.iter().find_map(|problem| problem.strip_prefix(&about_tag)) {
        return Finding::Closed(problem.to_owned());
    }

    if let Some(Ok(route)) = Route::parse(tag) {
        // The node does not report this while an override removes the route.
        if let Err(problem) = &route.rules {
            return Finding::Closed(problem.to_string());
        }
        let is_about_ingress = |text: &&String| text.starts_with("HTTP routes: ");
        let mut served = service.http.iter().filter(|one| !one.instances.is_empty());
        return if served.any(|one| one.route.starts_with(&route.name()) || tag.contains('$')) {
            Finding::Open
        } else if service.problems.iter().any(|problem| is_about_ingress(&problem)) {
            Finding::Elsewhere
        } else {
            report.notices.iter().find(is_about_ingress).cloned().map_or(Finding::Unconfirmed, Finding::Closed)
        };
    }

    let Some(Ok(edge::KernelPortRoute { port, address })) = edge::parse(tag) else { return Finding::Elsewhere };
    let is_open = service.frontends.iter().any(|one| {
        (one.source, one.port, one.proto.as_str()) == (FrontendSource::Edge, port.port, port.proto.as_str())
            && address.is_none_or(|only| only == one.address)
    });
    let mentions = [format!("port {} ", port.port), format!(":{} is ", port.port), "table is full".to_owned()];
    let problem = service.problems.iter().find(|problem| mentions.iter().any(|text| problem.contains(text)));
    if is_open { Finding::Open } else { problem.cloned().map_or(Finding::Elsewhere, Finding::Closed) }
}

fn summarize(tag: &str, by_node: &[(&str, &Finding)], reply: &mut JobRoutes) {
    let names = |is_meant: fn(&Finding) -> bool| {
        by_node.iter().filter(|(_, found)| is_meant(found)).map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
    };
    let is_open = by_node.iter().any(|(_, found)| **found == Finding::Open);
    let is_closed = |found: &Finding| matches!(found, Finding::Closed(_));
    if let Some((_, Finding::Closed(reason))) = by_node.iter().find(|(_, found)| is_closed(found)) {
        let list = if is_open { &mut reply.warnings } else { &mut reply.failures };
        list.push(format!("`{tag}` is not served on {}: {reason}", names(is_closed)));
    }
    let unconfirmed = names(|found| *found == Finding::Unconfirmed);
    if !unconfirmed.is_empty() {
        reply.warnings.push(format!("`{tag}` was not confirmed by {unconfirmed}; see `meshctl route` there"));
    }
}
