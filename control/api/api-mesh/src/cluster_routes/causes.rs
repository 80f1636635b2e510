//! Why an instance gets no traffic, and why the calls of an edge fail.

use api_core::request::{AppState, offload};
use api_core::response::ApiResult;
use api_core::views::instances::failing_checks;
use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use catalog::Catalog;
use model::service::connect::ANY;
use model::{Health, Instance, Timestamp};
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
        Denial::ByRule((ANY, ANY)) => return NO_INTENTION.to_owned(),
        Denial::ByRule((source, target)) => {
            return format!("intention `{source} => {target}` denies these connections");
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
