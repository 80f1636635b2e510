//! Builds the report of `meshctl route` from the compiled routes and the kernel's counters.

use crate::maps::usage::Tables;
use dataplane::{BackendRoute, Compilation, FrontendRoute, FrontendSource, Proto, RouteProblem, ServiceRoutes};
use nomad_api::routes;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Counters read from the kernel.
pub struct Counters<'a> {
    /// Traffic by backend id.
    pub backends: BTreeMap<u32, bpf_loader::BackendCounters>,
    /// Connections that the data path has reset or refused, by frontend.
    pub resets: &'a dyn Fn(u32) -> u64,
    /// Connections that this node's instances have reset, or that were cut off on their way from this node.
    pub backend_resets: BTreeMap<SocketAddr, u64>,
    pub drops: BTreeMap<bpf_loader::Reason, u64>,
}

pub fn report(
    node: &str,
    generation: u64,
    compilation: Option<&Compilation>,
    counters: &Counters<'_>,
    tables: Tables,
) -> routes::RouteReport {
    let services = compilation.map(|compilation| services(compilation, counters)).unwrap_or_default();
    let named = |(reason, count): (&bpf_loader::Reason, &u64)| (reason.name().to_owned(), *count);
    let kind = |reason: &bpf_loader::Reason| (reason.name().to_owned(), kind_name(reason.kind()).to_owned());
    routes::RouteReport {
        node: node.to_owned(),
        generation,
        services,
        drops: counters.drops.iter().map(named).collect_map(),
        drop_kinds: counters.drops.keys().map(kind).collect_map(),
        tables,
        ..routes::RouteReport::default()
    }
}

pub fn mode_name(mode: bpf_loader::UplinkMode) -> &'static str {
    match mode {
        bpf_loader::UplinkMode::Native => "native",
        bpf_loader::UplinkMode::Tc => "tc",
        bpf_loader::UplinkMode::Absent => "",
    }
}

/// A message about pinned objects that this version does not know.
pub fn unknown_pins(pins: &[PathBuf]) -> Option<String> {
    let first = pins.first()?.display();
    let count = pins.len();
    Some(format!(
        "found {count} pinned objects of another version, such as {first}; unless that version will run again, stop \
         the agent and run `meshctl agent detach`, which closes connections"
    ))
}

pub fn kind_name(kind: bpf_loader::ReasonKind) -> &'static str {
    match kind {
        bpf_loader::ReasonKind::Passed => "passed",
        bpf_loader::ReasonKind::Dropped => "dropped",
        bpf_loader::ReasonKind::Answered => "answered",
        bpf_loader::ReasonKind::Noted => "noted",
    }
}

/// The [counter ids](Compilation::counter_ids) of each of a report's backends, in its order.
pub fn backend_ids(compilation: &Compilation) -> Vec<Vec<u32>> {
    let backends = compilation.services.iter().flat_map(|service| &service.backends);
    backends.map(|backend| compilation.counter_ids(backend).collect()).collect()
}

fn services(compilation: &Compilation, counters: &Counters<'_>) -> Vec<routes::RouteService> {
    let registered = compilation.services.iter().map(|service| report_service(service, compilation, counters));
    registered.chain(unregistered_problems(compilation)).collect()
}

fn report_service(service: &ServiceRoutes, compilation: &Compilation, counters: &Counters<'_>) -> routes::RouteService {
    let backend = |backend| report_backend(service, backend, compilation, counters);
    // A frontend has the id of its ring. One that serves both address families appears twice.
    let frontends: BTreeSet<u32> = service.frontends.iter().map(|frontend| frontend.ring).collect();
    routes::RouteService {
        name: service.name.clone(),
        vip: Some(service.vip),
        frontends: compilation.frontends_of(service).map(report_frontend).collect(),
        backends: service.backends.iter().map(backend).collect(),
        resets: frontends.into_iter().map(counters.resets).sum(),
        problems: problems_of(&compilation.problems, &service.name),
        ..routes::RouteService::default()
    }
}

fn report_frontend(frontend: &FrontendRoute) -> routes::RouteFrontend {
    let source = match frontend.source {
        FrontendSource::Vip => routes::FrontendSource::Vip,
        FrontendSource::KernelPort => routes::FrontendSource::Edge,
        FrontendSource::HostPort => routes::FrontendSource::Port,
    };
    routes::RouteFrontend {
        address: frontend.address,
        port: frontend.port,
        proto: frontend.proto.as_str().to_owned(),
        source,
    }
}

fn report_backend(
    service: &ServiceRoutes,
    backend: &BackendRoute,
    compilation: &Compilation,
    counters: &Counters<'_>,
) -> routes::RouteBackend {
    let counted: Vec<_> = compilation.counter_ids(backend).filter_map(|id| counters.backends.get(&id)).collect();
    // Where it serves every port, the kernel's table has none.
    let port = compilation.image().backends.get(&backend.id).map_or(backend.port, |entry| entry.port.get());
    let resets = counters.backend_resets.get(&SocketAddr::new(backend.address, port)).copied();
    routes::RouteBackend {
        alloc_id: backend.alloc_id.to_string(),
        // External backends have no node.
        node: if backend.node.is_empty() { "<outside>".to_owned() } else { backend.node.clone() },
        address: backend.address,
        port: backend.port,
        proto: backend.proto.as_str().to_owned(),
        weight: backend.weight,
        state: backend.state.as_str().to_owned(),
        reason: String::new(),
        ring_share: service.ring_share(backend, compilation.image()),
        packets: counted.iter().map(|one| one.packets).sum(),
        bytes: counted.iter().map(|one| one.bytes).sum(),
        flows: counted.iter().map(|one| one.flows).sum(),
        resets: resets.filter(|_| backend.proto == Proto::Tcp).unwrap_or_default(),
        connections: None,
        moved: None,
    }
}

/// Problems that belong to no registered service, such as a port mapping of an allocation that did not fit into the
/// maps.
fn unregistered_problems(compilation: &Compilation) -> Vec<routes::RouteService> {
    let registered = |name: &str| compilation.services.iter().any(|service| service.name == name);
    let mut names: Vec<&str> = compilation.problems.iter().map(|problem| problem.service.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    let orphan = |name: &str| routes::RouteService {
        name: name.to_owned(),
        problems: problems_of(&compilation.problems, name),
        ..routes::RouteService::default()
    };
    names.into_iter().filter(|name| !registered(name)).map(orphan).collect()
}

fn problems_of(problems: &[RouteProblem], service: &str) -> Vec<String> {
    problems.iter().filter(|problem| problem.service == service).map(|problem| problem.kind.to_string()).collect()
}
