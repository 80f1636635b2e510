//! The state of a job's autoscaled groups. Decisions come from the catalog; the present load and its history from the
//! leader's memory.

use api_core::lookup::find_job;
use api_core::operator::forwarding;
use api_core::request::AppState;
use api_core::request::identifiers::{Name, NamespaceName};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response};
use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::IntoResponse;
use model::JobId;
use nomad_api::replies::{AutoscalingDecision, AutoscalingPoint, GroupAutoscaling, JobAutoscaling};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use server::ServerState;

/// Where the leader answers other servers.
pub(crate) const LEADER_PATH: &str = "/v1/internal/autoscaling";

#[derive(Deserialize)]
pub(crate) struct LeaderQuery {
    namespace: String,
    job: Name,
}

pub(crate) async fn job(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let job = find_job(&catalog, &options, &id)?;

    // If the leader does not answer, the response still has what the catalog knows.
    let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    let query = format!("namespace={}&job={}", encode(job.id.namespace()), encode(job.id.name()));
    let live = forwarding::ask_leader(&state, &format!("{LEADER_PATH}?{query}"), |state| own(state, &job.id)).await;

    let mut groups = Vec::new();
    for group in &job.groups {
        let Some(scaling) = &group.scaling else { continue };
        let Some(auto) = &scaling.auto else { continue };
        let known = live.iter().flatten().find(|known| known.name == group.name).cloned();
        let fallback = match &live {
            _ if job.stopped => "the job is stopped",
            _ if !scaling.enabled => "scaling is not enabled",
            Ok(_) => "no decision yet",
            Err(_) => "unknown: the leader has not answered",
        };
        let events = catalog.jobs().scaling_events(&job.id).iter().filter(|event| event.group == group.name);
        groups.push(GroupAutoscaling {
            name: group.name.clone(),
            count: group.count,
            min: scaling.min,
            max: scaling.max,
            dry_run: auto.dry_run,
            decisions: events.map(to_decision).collect(),
            ..known.unwrap_or_else(|| GroupAutoscaling { status: fallback.to_owned(), ..GroupAutoscaling::default() })
        });
    }
    Ok(json_response(&state, &options, catalog.index(), &JobAutoscaling { groups }))
}

/// Serves [`LEADER_PATH`].
pub(crate) async fn answer_server(State(state): AppState, Query(query): Query<LeaderQuery>) -> ApiResult {
    let job = NamespaceName::parse(&query.namespace)?.job_id(&query.job);
    Ok(Json(own(&state, &job)).into_response())
}

/// The groups with only their status and history.
fn own(state: &ServerState, job: &JobId) -> Vec<GroupAutoscaling> {
    let mut groups = Vec::new();
    for status in state.autoscaling().status(job) {
        let points = status.history.iter();
        let history = points.map(|at| AutoscalingPoint { time: at.time.into(), load: at.load, count: at.count });
        groups.push(GroupAutoscaling {
            name: status.group,
            status: status.message,
            history: history.collect(),
            ..GroupAutoscaling::default()
        });
    }
    groups
}

/// The autoscaler's messages begin with the two counts. Those of people do not.
fn to_decision(event: &cluster_state::ScalingEvent) -> AutoscalingDecision {
    let counts = event.count.map(|count| format!("{} to {count}: ", event.previous_count));
    let message = match counts.filter(|counts| !event.message.starts_with(counts)) {
        Some(counts) => format!("{counts}set through the API. {}", event.message).trim_end().to_owned(),
        None => event.message.clone(),
    };
    AutoscalingDecision { time: event.at.0, message }
}
