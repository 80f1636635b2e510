//! The state of jobs, and the causes of failures of jobs, deployments and allocations.
//!
//! Replies name the task whose output may explain a cause, but have no log lines: clients read those from the route that
//! checks the permission for them.

use acl::{Capability, Permission};
use api_core::lookup::{find_alloc, find_deployment, find_job};
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Deployment;
use http_util::Offload;
use job_health::{Cause, Causes, RecentRequests, Requests, Severity};
use model::{AllocId, Job, JobId, Timestamp};
use nomad_api::replies;
use scheduler::{Analysis, Sample};
use server::ServerState;
use server::clock;
use server::leader::canary_analysis;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use traffic::{Family, SeriesKey, View};

/// Lists and large jobs take a look at many allocations.
static SURVEYS: Offload = Offload::new();
/// The requests of this time decide whether a job is failing. It is short, so that the verdict ends soon after the errors.
const REQUESTS_WINDOW: Duration = Duration::from_secs(20);

pub(crate) async fn jobs(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let with_children = options.is_true_by_default("include_children")?;

    // Listing a job takes `list-jobs`, but the cause of its failure is shown only with `read-job`.
    let scope = options.namespace_scope(&catalog, Capability::ListJobs)?;
    let mut listed = Vec::new();
    for job in catalog.jobs().iter() {
        let namespace = job.id.namespace();
        if (with_children || job.parent.is_none()) && scope.contains(namespace) && options.matches_prefix(job.id.name())
        {
            let may_read = options.may(Permission::Namespace { namespace, capability: Capability::ReadJob });
            listed.push((Arc::clone(job), may_read));
        }
    }

    let index = catalog.index();
    let now = clock::now();
    let view = state.traffic().view();
    let stubs = SURVEYS.run(move || {
        let recent = recent_requests(&view, |_| true);
        let stubs = listed.iter().map(|(job, may_read)| {
            let stub = to_stub(&catalog, job, &recent, now);
            if *may_read { stub } else { replies::JobHealthStub { cause: String::new(), ..stub } }
        });
        stubs.collect::<Vec<_>>()
    });
    Ok(json_response(&state, &options, index, &stubs.await?))
}

pub(crate) async fn job(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let job = Arc::clone(find_job(&catalog, &options, &id)?);
    let index = catalog.index();
    let latest = catalog.deployments().latest(&job.id).cloned();
    let analyses = match &latest {
        Some(latest) => analyses(&state, &catalog, latest).await,
        None => Vec::new(),
    };

    let view = state.traffic().view();
    let reply = SURVEYS.run(move || {
        let allocs: BTreeSet<AllocId> = catalog.allocs().of_job(&job.id).map(|alloc| alloc.id).collect();
        let recent = recent_requests(&view, |id| allocs.contains(&id));
        let health = job_health::job_health(&catalog, &job, &recent, clock::now());
        replies::JobHealth {
            id: job.id.name().to_owned(),
            namespace: job.id.namespace().to_owned(),
            version: job.version,
            state: health.state.as_str().to_owned(),
            desired: health.desired,
            healthy: health.healthy,
            deployment_id: latest.map(|latest| latest.id.to_string()).unwrap_or_default(),
            causes: to_causes(&health.causes),
            omitted_causes: health.causes.omitted,
            analyses,
        }
    });
    Ok(json_response(&state, &options, index, &reply.await?))
}

pub(crate) async fn deployment(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let deployment = Arc::clone(find_deployment(&catalog, &id)?);
    let index = catalog.index();
    let analyses = analyses(&state, &catalog, &deployment).await;
    let reply = SURVEYS.run(move || {
        let causes = job_health::deployment_causes(&catalog, &deployment, clock::now());
        let id = deployment.id.to_string();
        replies::DeploymentHealth { id, causes: to_causes(&causes), omitted_causes: causes.omitted, analyses }
    });
    Ok(json_response(&state, &options, index, &reply.await?))
}

pub(crate) async fn allocation(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let alloc = find_alloc(&catalog, &id)?;
    let causes = job_health::alloc_causes(&catalog, alloc, clock::now());
    let reply =
        replies::AllocHealth { id: alloc.id.to_string(), causes: to_causes(&causes), omitted_causes: causes.omitted };
    Ok(json_response(&state, &options, catalog.index(), &reply))
}

async fn analyses(
    state: &ServerState,
    catalog: &Catalog,
    deployment: &Arc<Deployment>,
) -> Vec<replies::CanaryAnalysis> {
    if !canary_analysis::is_analyzed(catalog, deployment) {
        return Vec::new();
    }
    let catalog = catalog.clone();
    let deployment = Arc::clone(deployment);
    let analyses = state.traffic().query(move |view| canary_analysis::analyze(&catalog, &deployment, &view)).await;
    analyses.into_iter().map(to_analysis).collect()
}

/// What the instances of the wanted allocations have lately been asked, and how that went.
pub(crate) fn recent_requests(view: &View, is_wanted: impl Fn(AllocId) -> bool) -> RecentRequests {
    let totals = view.group(Family::Instances, REQUESTS_WINDOW, |key| match key {
        SeriesKey::Instance { service, alloc: Some(id), .. } if is_wanted(*id) => Some((*id, Arc::clone(service))),
        _ => None,
    });
    let failing = totals.iter().filter(|(_, total)| total.stats.counters.connections_failed > 0);
    let failing: std::collections::BTreeSet<_> = failing.map(|((_, service), _)| Arc::clone(service)).collect();
    let by_service = view.group(Family::Paths, REQUESTS_WINDOW, |key| match key {
        SeriesKey::Path(path) => failing.get(&path.service).cloned(),
        _ => None,
    });
    let mut recent = RecentRequests::new();
    for ((id, service), total) in totals {
        let counters = total.stats.counters;
        let unanswered = counters.timeouts + counters.unavailable;
        // A caller cannot tell what a policy has refused, which is no fault of the instance.
        let has_refusals = by_service
            .get(&service)
            .is_some_and(|all| all.stats.counters.denied + all.stats.counters.refused_plain > 0);
        let unconnected = if has_refusals { 0 } else { counters.connections_failed };
        let requests = Requests { total: counters.calls(), errors: counters.status_5xx, unanswered, unconnected };
        recent.entry(id).or_default().push((service, requests));
    }
    recent
}

fn to_stub(catalog: &Catalog, job: &Job, recent: &RecentRequests, now: Timestamp) -> replies::JobHealthStub {
    let health = job_health::job_health(catalog, job, recent, now);
    let summary = |cause: &Cause| match cause.severity {
        Severity::Past => format!("earlier: {}", cause.message),
        Severity::Error | Severity::Waiting => cause.message.clone(),
    };
    replies::JobHealthStub {
        id: job.id.name().to_owned(),
        namespace: job.id.namespace().to_owned(),
        name: job.name.clone(),
        kind: job.kind.as_str().to_owned(),
        priority: job.priority,
        node_pool: job.node_pool.clone(),
        version: job.version,
        submit_time: job.submitted_at.0,
        parent_id: job.parent.as_ref().map_or("", JobId::name).to_owned(),
        periodic: job.periodic.is_some(),
        parameterized_job: job.parameterized.is_some(),
        state: health.state.as_str().to_owned(),
        desired: health.desired,
        healthy: health.healthy,
        cause: health.causes.first().map(summary).unwrap_or_default(),
    }
}

fn to_causes(causes: &Causes) -> Vec<replies::Cause> {
    let to_cause = |cause: &Cause| {
        let origin = cause.origin.as_ref();
        replies::Cause {
            kind: cause.kind.as_str().to_owned(),
            severity: cause.severity.as_str().to_owned(),
            message: cause.message.clone(),
            hint: cause.hint.clone(),
            group: cause.group.clone(),
            task: cause.task.clone(),
            count: cause.count,
            alloc_id: origin.map(|origin| origin.alloc_id.to_string()).unwrap_or_default(),
            node_name: origin.map(|origin| origin.node_name.clone()).unwrap_or_default(),
            job_version: origin.map_or(0, |origin| origin.job_version),
            time: cause.at.0,
            has_logs: origin.is_some_and(|origin| origin.has_logs),
        }
    };
    causes.listed.iter().map(to_cause).collect()
}

fn to_analysis(
    Analysis { group, policy, verdict, message, observed, comparison }: Analysis,
) -> replies::CanaryAnalysis {
    let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    let millis = |duration: Duration| duration.as_secs_f64() * 1000.0;
    let to_sample = |sample: Sample| replies::TrafficSample {
        requests: sample.calls,
        errors: sample.errors,
        error_rate: sample.error_rate(),
        latency_ms: sample.latency.map(millis),
    };
    replies::CanaryAnalysis {
        group,
        verdict: verdict.as_str().to_owned(),
        message,
        unit: comparison.unit.as_str().to_owned(),
        observed: nanos(observed),
        window: nanos(policy.window),
        min_requests: policy.min_requests,
        latency_percentile: policy.latency_percentile,
        canary: to_sample(comparison.canary),
        stable: to_sample(comparison.stable),
        error_rate_limit: comparison.error_rate_limit,
        latency_limit_ms: comparison.latency_limit.map(millis),
    }
}
