//! Job scaling: the policies that autoscalers read, their scale requests, and the history of scaling events.

use crate::nomad::jobs::{JOB_TABLES, blocking_query_job, find};
use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::identifiers::Name;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, blocking_query, json_response};
use acl::{Capability, Permission};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::{
    Allocation, ClientStatus, Command, DesiredStatus, EvalTrigger, Index, Job, Scaling, ScalingEvent, Table, TaskGroup,
    Timestamp,
};
use nomad_api::replies;
use serde_json::Value;
use server::state::evals;

/// Maximum size of an event's message and metadata.
const EVENT_BYTES_MAX: usize = 16 << 10;

pub(crate) async fn scale(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::JobScaleRequest = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let job = find(&catalog, &options, &id)?;
    let event = to_scaling_event(job, request)?;
    if event.count.is_some() {
        crate::nomad::operator::scheduler::check_accepts_jobs(&catalog)?;
    }
    let eval = evals::for_job(job, EvalTrigger::JobRegister);
    let eval_id = if event.count.is_some() { eval.id.to_string() } else { String::new() };
    let index = state.propose(Command::ScaleJob { job_id: job.id.clone(), event, eval }).await?.index;
    let response = nomad_api::JobRegisterResponse {
        eval_create_index: if eval_id.is_empty() { 0 } else { index.0 },
        eval_id,
        job_modify_index: index.0,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json_response(&state, &options, index, &response))
}

fn to_scaling_event(job: &Job, request: nomad_api::JobScaleRequest) -> Result<ScalingEvent, HttpError> {
    let count =
        |count: i64| u32::try_from(count).map_err(|_| HttpError::bad_request(format!("Count {count} is out of range")));
    let count = match (request.count, request.error) {
        (Some(_), true) => return Err(HttpError::bad_request("Count must not be set together with Error")),
        (None, false) if request.message.is_empty() => {
            return Err(HttpError::bad_request("either Count or Message must be specified"));
        }
        (wanted, _) => wanted.map(count).transpose()?,
    };
    let group = match (request.target.get("Group"), job.groups.as_slice()) {
        (Some(name), _) if !name.is_empty() => name.clone(),
        (_, [only]) => only.name.clone(),
        _ => return Err(HttpError::bad_request("Target.Group must name one of the job's groups")),
    };
    let meta = request.meta.map(|meta| Value::Object(meta).to_string()).unwrap_or_default();
    if meta.len() + request.message.len() > EVENT_BYTES_MAX {
        return Err(HttpError::bad_request(format!("Message and Meta exceed {EVENT_BYTES_MAX} bytes")));
    }
    Ok(ScalingEvent {
        group,
        count,
        previous_count: 0,
        message: request.message,
        is_error: request.error,
        meta,
        eval_id: None,
        at: Timestamp::NEVER,
        index: Index(0),
    })
}

/// Sets the counts of a job to those it currently has. Returns the index at which the job was last changed.
pub(super) fn keep_counts(catalog: &Catalog, job: &mut Job) -> Index {
    let Some(existing) = catalog.job(&job.id) else { return Index(0) };
    for group in job.groups.iter_mut().filter(|_| !existing.stopped) {
        let Some(count) = existing.group(&group.name).map(|existing| existing.count) else { continue };
        group.count = group.scaling.as_ref().map_or(count, |scaling| count.clamp(scaling.min, scaling.max));
    }
    catalog.job_indices(&job.id).map_or(Index(0), |indices| indices.job_modified)
}

pub(crate) async fn status(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &JOB_TABLES, |catalog| {
        Ok(job_status(catalog, find(catalog, &options, &id)?))
    })
    .await
}

fn job_status(catalog: &Catalog, job: &Job) -> replies::JobScaleStatus {
    let indices = catalog.job_indices(&job.id);
    replies::JobScaleStatus {
        job_id: job.id.name().to_owned(),
        namespace: job.id.namespace().to_owned(),
        job_create_index: indices.map_or(0, |indices| indices.created.0),
        job_modify_index: indices.map_or(0, |indices| indices.job_modified.0),
        job_stopped: job.stopped,
        task_groups: job.groups.iter().map(|group| (group.name.clone(), group_status(catalog, job, group))).collect(),
    }
}

fn group_status(catalog: &Catalog, job: &Job, group: &TaskGroup) -> replies::TaskGroupScaleStatus {
    let count = |wanted: fn(&Allocation) -> bool| {
        let allocs = catalog.allocs_of_job(&job.id).filter(|alloc| alloc.group == group.name);
        allocs.filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run && wanted(alloc)).count()
    };
    let events = catalog.scaling_events(&job.id).iter().filter(|event| event.group == group.name);
    replies::TaskGroupScaleStatus {
        desired: group.count,
        placed: count(|_| true),
        running: count(|alloc| alloc.client == ClientStatus::Running),
        healthy: count(|alloc| health(alloc) == Some(true)),
        unhealthy: count(|alloc| health(alloc) == Some(false)),
        events: events.map(to_api_event).collect(),
    }
}

fn health(alloc: &Allocation) -> Option<bool> {
    alloc.deployment.as_ref()?.healthy
}

fn to_api_event(event: &ScalingEvent) -> replies::ScalingEvent {
    replies::ScalingEvent {
        time: event.at.0,
        count: event.count,
        previous_count: event.previous_count,
        message: event.message.clone(),
        error: event.is_error,
        meta: serde_json::from_str(&event.meta).unwrap_or(Value::Null),
        eval_id: event.eval_id.map(|id| id.to_string()),
        create_index: event.index.0,
    }
}

pub(crate) async fn policies(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Jobs], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadScaling)?;
        let is_for_job = |policy: &Policy<'_>| options.get("job").is_none_or(|id| policy.job.id.name() == id);
        let is_horizontal = options.get("type").is_none_or(|kind| "horizontal".starts_with(kind));
        let visible = all_policies(catalog).filter(|policy| scope.contains(policy.job.id.namespace()));
        let listed =
            visible.filter(|policy| is_horizontal && is_for_job(policy) && options.matches_prefix(&policy.id()));
        Ok(listed.map(|policy| policy.stub(catalog)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn policy(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Jobs], |catalog| {
        let may_read = |policy: &Policy<'_>| {
            options.may(Permission::Namespace {
                namespace: policy.job.id.namespace(),
                capability: Capability::ReadScaling,
            })
        };
        let found = all_policies(catalog).find(|policy| policy.id() == id && may_read(policy));
        found.map(|policy| policy.full(catalog)).ok_or_else(|| HttpError::not_found("policy not found"))
    })
    .await
}

/// The scaling policy of a group. Its id is derived from namespace, job and group.
pub(crate) struct Policy<'c> {
    pub job: &'c Job,
    group: &'c TaskGroup,
    scaling: &'c Scaling,
}

pub(crate) fn all_policies(catalog: &Catalog) -> impl Iterator<Item = Policy<'_>> {
    let jobs = catalog.jobs().filter(|job| !job.stopped);
    jobs.flat_map(|job| {
        job.groups.iter().filter_map(|group| Some(Policy { job, group, scaling: group.scaling.as_ref()? }))
    })
}

impl Policy<'_> {
    pub fn id(&self) -> String {
        let target = [self.job.id.namespace(), self.job.id.name(), &self.group.name].join("\n");
        let digest = pki::sha256(target.as_bytes());
        let bits = digest.iter().take(16).fold(0, |bits: u128, byte| (bits << 8) | u128::from(*byte));
        uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid().to_string()
    }

    fn stub(&self, catalog: &Catalog) -> replies::ScalingPolicy {
        let indices = catalog.job_indices(&self.job.id);
        replies::ScalingPolicy {
            id: self.id(),
            enabled: self.scaling.enabled,
            kind: "horizontal".to_owned(),
            target: replies::ScalingTarget {
                namespace: self.job.id.namespace().to_owned(),
                job: self.job.id.name().to_owned(),
                group: self.group.name.clone(),
            },
            create_index: indices.map_or(0, |indices| indices.created.0),
            modify_index: indices.map_or(0, |indices| indices.job_modified.0),
            ..replies::ScalingPolicy::default()
        }
    }

    fn full(&self, catalog: &Catalog) -> replies::ScalingPolicy {
        replies::ScalingPolicy {
            min: Some(self.scaling.min),
            max: Some(self.scaling.max),
            policy: Some(serde_json::from_str(&self.scaling.policy).unwrap_or(Value::Null)),
            ..self.stub(catalog)
        }
    }
}
