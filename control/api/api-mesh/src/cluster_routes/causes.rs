//! Why an instance gets no traffic, and why the calls of an edge fail.

use crate::traffic::access::job_permission;
use acl::Permission;
use api_core::request::identifiers::service_key_of;
use api_core::request::{AppState, offload};
use api_core::response::ApiResult;
use api_core::views::instances::failing_checks;
use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use catalog::Catalog;
use mesh_config::{ChainOptions, ConfigEntries};
use model::mesh::restrictions::closed_namespace_advice;
use model::service::connect::ANY;
use model::service::egress::EgressRule;
use model::{Allocation, Health, Instance, Timestamp};
use nomad_api::routes::FailingChecks;
use nomad_api::routes::cluster::InstanceState;
use traffic::MeshRefusal;
use traffic::api::TrafficMetrics;

/// The share of errors from which an edge counts as failing, here and on the service map.
const FAILING_RATIO: f64 = 0.05;
const NO_INTENTION: &str = "no intention allows these connections; see `meshctl intention check`";

/// What is known about the service that an edge leads to.
#[derive(Default)]
pub(super) struct Destination<'a> {
    /// Why it has no active instance; empty if it has one.
    pub cause: &'a str,
    /// Why some of its instances are out; empty if none is.
    pub degradation: &'a str,
    /// Why connections to one of its active instances fail, if that is known.
    pub unreachable: Option<&'a str>,
    /// What a node has observed about one of its failing instances.
    pub suspicion: Option<&'a str>,
    /// The instance that has all the errors, if there are others.
    pub only_failing: Option<&'a str>,
    pub denial: Denial<'a>,
    pub has_allow_list: bool,
    /// The options of its routes, such as `proto=https`.
    pub route_options: &'a [&'a str],
    /// The services to which its own calls fail.
    pub failing_dependencies: &'a [&'a str],
}

/// What the present intentions say about the caller of an edge.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Denial<'a> {
    /// The caller is no service, or was not refused.
    #[default]
    Unknown,
    Allowed,
    /// The caller may not call out to this service.
    ByEgress,
    /// The caller and the service, whose namespace is closed to it.
    ByNamespace((&'a str, &'a str)),
    /// The source and destination of the intention that keeps the caller out; two `*` for the default.
    ByRule((&'a str, &'a str)),
}

pub(super) fn is_failing(traffic: &TrafficMetrics) -> bool {
    traffic.error_ratio >= FAILING_RATIO
}

pub(super) fn state_of(instance: &Instance) -> InstanceState {
    match instance.health {
        _ if instance.draining => InstanceState::Draining,
        Health::Critical => InstanceState::Critical,
        Health::Warning => InstanceState::Warning,
        Health::Passing => InstanceState::Active,
    }
}

/// The reason for an instance's state. `job_time` is the current time if the caller may read the instance's job, whose
/// tasks then explain more than its checks.
pub(super) fn of_instance(
    catalog: &Catalog,
    instance: &Instance,
    state: InstanceState,
    job_time: Option<Timestamp>,
) -> String {
    match state {
        InstanceState::Critical | InstanceState::Warning => why_unhealthy(catalog, instance, job_time),
        InstanceState::Active if instance.weight == 0 => "its weight is 0".to_owned(),
        InstanceState::Active | InstanceState::Draining | InstanceState::Static => String::new(),
    }
}

fn why_unhealthy(catalog: &Catalog, instance: &Instance, job_time: Option<Timestamp>) -> String {
    if let Some(now) = job_time
        && let Some(alloc) = catalog.allocs().get(instance.alloc_id)
        && let Some(reason) = job_health::why_unhealthy(catalog, alloc, instance.service_name(), now)
    {
        return reason;
    }
    match failing_checks(catalog, instance).into_iter().max_by_key(|check| check.status == "critical") {
        // The output of a node's check is not the service's to read.
        Some(worst) if worst.service_id.is_empty() => FailingChecks::describe(&[worst.name]),
        Some(worst) if worst.name == "Service Maintenance Mode" => {
            "it is in maintenance; `meshctl maint -disable` ends that".to_owned()
        }
        Some(worst) => job_health::describe_check(&worst.name, &worst.output),
        None => FailingChecks::describe(&[]),
    }
}

/// The most likely cause of a failing edge's errors. The catalog's knowledge comes before what the counters say.
pub(super) fn of_edge(traffic: &TrafficMetrics, destination: &Destination<'_>) -> String {
    if !destination.cause.is_empty() {
        return destination.cause.to_owned();
    }

    // An intention that keeps the caller out explains the errors, and so does a denial that the nodes have counted.
    let counters = &traffic.counters;
    let was_denied = counters.denied > 0 && counters.connections_failed > 0;
    match destination.denial {
        Denial::ByEgress => return "`mesh.egress` in the caller's `meta` does not list this service".to_owned(),
        Denial::ByNamespace((source, service)) => return closed_namespace_advice(source, service),
        Denial::ByRule((ANY, ANY)) => return NO_INTENTION.to_owned(),
        Denial::ByRule((source, target)) => {
            return format!("intention `{source} => {target}` denies these connections");
        }
        _ if was_denied && destination.has_allow_list => {
            return "`mesh.allow` in the service's `meta` does not list the caller's address".to_owned();
        }
        Denial::Unknown if was_denied => return NO_INTENTION.to_owned(),
        Denial::Allowed if was_denied => return "connections were denied earlier, and are allowed now".to_owned(),
        Denial::Unknown | Denial::Allowed => {}
    }

    // Next come the mesh's other refusals, and an instance that is known to be unreachable.
    let refusals =
        traffic.refusals().filter(|(reason, _)| !matches!(reason, MeshRefusal::Denied | MeshRefusal::WouldDeny));
    if let Some((reason, _)) = refusals.max_by_key(|(_, count)| *count) {
        return reason.explanation().to_owned();
    }
    if let Some(reason) = destination.unreachable.filter(|_| counters.connections_failed + counters.unavailable > 0) {
        return reason.to_owned();
    }

    // Otherwise name the most frequent symptom, and add the most specific hint that there is.
    let symptoms = [
        (counters.timeouts, "requests time out"),
        (counters.unavailable, "requests get no response from an instance"),
        (counters.connections_failed, "connections are refused or time out"),
        (counters.status_5xx, "instances answer with 5xx"),
    ];
    let symptom = symptoms.iter().max_by_key(|(count, _)| *count).map_or("", |(_, text)| text);
    for option in destination.route_options {
        match option.split_once('=') {
            Some(("response_timeout", _)) if counters.timeouts > 0 => {
                return format!("{symptom}; a route has `{option}`");
            }
            Some(("proto", "https" | "grpcs")) if counters.unavailable > 0 && destination.only_failing.is_none() => {
                return format!("{symptom}; a route has `{option}`, so they must speak TLS with a trusted certificate");
            }
            _ => {}
        }
    }
    match destination {
        Destination { suspicion: Some(suspicion), .. } if counters.status_5xx + counters.timeouts > 0 => {
            format!("{symptom}; {suspicion}")
        }
        Destination { only_failing: Some(instance), .. } => format!("{symptom}; only {instance} fails"),
        Destination { failing_dependencies: names @ [_, ..], .. } if counters.status_5xx + counters.timeouts > 0 => {
            format!("{symptom}; their own calls to `{}` fail", names.join("`, `"))
        }
        Destination { degradation: "", .. } => symptom.to_owned(),
        Destination { degradation, .. } => format!("{symptom}; {degradation}"),
    }
}

/// Whether the caller's egress policy keeps it from the instance.
pub(super) fn is_outside_egress(caller: &Allocation, instance: &Instance) -> bool {
    let admits = |rule: &EgressRule| match rule {
        EgressRule::Service(key) => key.eq_ignore_ascii_case(&instance.service),
        EgressRule::Range { range, .. } => range.contains(&instance.address),
        EgressRule::Name { .. } => false,
    };
    let policy = caller.task_group().and_then(|group| group.egress_policy(caller.job_id().namespace()));
    policy.is_some_and(|policy| !policy.rules.iter().any(admits))
}

/// Names a target of the service's config entries that has no instance to go to.
pub(super) fn empty_target(catalog: &Catalog, key: &str) -> Option<String> {
    let routing = catalog.routing();
    let chain = ConfigEntries::from_mesh(&routing.mesh)
        .0
        .chain(key, &ChainOptions::default())
        .ok()
        .filter(|chain| !chain.is_default)?;
    let is_empty = |target: &&mesh_config::Target| {
        let active = catalog.services().instances_of(&target.service).filter(|instance| instance.is_active());
        let is_local = target.region.is_none() && target.datacenter.is_none() && target.failover.is_empty();
        is_local && target.select(active, |id| Some(&catalog.nodes().get(id)?.meta)).is_empty()
    };
    let target = chain.targets.iter().find(is_empty)?;
    Some(match &target.subset {
        Some(subset) => format!(
            "the subset `{}` in the service-resolver of `{}` has no healthy instance; its filter is `{}`",
            subset.name, target.service, subset.filter
        ),
        None => format!("its config entries send calls to `{}`, which has no healthy instance", target.service),
    })
}

/// Nodes know only the tags of instances. This finds a job that has a route for `host/path`, but no instance.
pub(super) fn of_absent_route(catalog: &Catalog, url: &str, may: &dyn Fn(Permission<'_>) -> bool) -> Option<String> {
    let (host, path) = url.split_at(url.find('/')?);
    let url = format!("{}{path}", host.split(':').next()?);
    for job in catalog.jobs().iter().filter(|job| may(job_permission(job.id.namespace()))) {
        for service in job.groups.iter().flat_map(|group| group.all_services()) {
            let mut places = service.tags.iter().filter_map(|tag| tag.strip_prefix("urlprefix-")?.split(' ').next());
            let key = service_key_of(&job.id, service);
            let matches = |place: &str| {
                place.contains('/') && (url.starts_with(place) || (path.starts_with(place) && !job.stopped))
            };
            if places.any(matches) && catalog.services().instances_of(&key).next().is_none() {
                let health =
                    job_health::job_health(catalog, job, &job_health::RecentRequests::new(), server::clock::now());
                let otherwise = if job.stopped { "its job is stopped" } else { "its job runs none; check its `count`" };
                let cause = health.causes.first().map_or(otherwise, |cause| &cause.message);
                return Some(format!("`{key}` has this route, but no instance: {cause}"));
            }
        }
    }
    None
}

/// Serves [`nomad_api::routes::FAILING_CHECKS_PATH`] to nodes, whose routing says which instances are critical but not
/// why.
pub(crate) async fn answer_node(State(state): AppState) -> ApiResult {
    let catalog = state.snapshot();
    let list = move || {
        let mut failing = Vec::new();
        for instance in catalog.services().instances().filter(|instance| instance.health == Health::Critical) {
            let critical = failing_checks(&catalog, instance).into_iter().filter(|check| check.status == "critical");
            failing.push(FailingChecks {
                service: instance.service.clone(),
                alloc_id: instance.alloc_id.to_string(),
                port: instance.port,
                checks: critical.map(|check| check.name).collect(),
            });
        }
        failing
    };
    Ok(Json(offload::ROUTES.run(list).await?).into_response())
}
