//! Job scaling: the policies that autoscalers read, their scale requests, and the history of scaling events.

use crate::errors::{check_same_id, if_not_found, refused};
use crate::jobs::blocking_query_job;
use acl::{Capability, Permission};
use api_core::lookup::find_job;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::identifiers::Name;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use api_core::views::jobs::JOB_TABLES;
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, Refusal, ScalingEvent, Table};
use model::{Allocation, ClientStatus, DesiredStatus, Index, Job, Scaling, TaskGroup, Timestamp};
use nomad_api::replies;
use ordered::CollectMap;
use serde_json::Value;
use server::raft::ProposeError;
use server::state::evals;

/// Maximum size of an event's message and metadata.
const EVENT_BYTES_MAX: usize = 16 << 10;
const MISSING_GROUP: &str = "missing task group name for scaling action; set Target.Group";

pub(crate) async fn scale(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: nomad_api::JobScaleRequest = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let target = request.target.get("Job").map_or("", String::as_str);
    check_same_id(&options, &id, target, "job ID in payload did not match URL")?;
    let has_group = request.target.get("Group").is_some_and(|name| !name.is_empty());
    let job = find_job(&catalog, &options, &id).map_err(|error| {
        // Nomad checks the request before it looks for the job.
        if options.compatibility_mode && !has_group {
            HttpError::bad_request(MISSING_GROUP)
        } else {
            if_not_found(&format!("job {:?} not found", &*id), error)
        }
    })?;

    // A `JobModifyIndex` of 0 means that the request has no condition.
    let expected = Index(request.job_modify_index);
    let current = catalog.jobs().indices(&job.id).map_or(Index(0), |indices| indices.job_modified);
    if expected != Index(0) && expected != current {
        let conflict = Refusal::JobIndexConflict { id: job.id.clone(), expected, current };
        return Err(refused(&options, ProposeError::Refused(conflict)));
    }

    // A request without a count only records an event. It has no evaluation to monitor, and is allowed even while the
    // cluster rejects job registrations.
    let event = to_scaling_event(job, request)?;
    let has_count = event.count.is_some();
    if has_count {
        crate::operator::scheduler::check_accepts_jobs(&catalog)?;
        super::operations::check_is_accepted(&catalog, job)?;
    }
    let eval = evals::for_job(job, EvalTrigger::JobRegister);
    let eval_id = if has_count { eval.id.to_string() } else { String::new() };
    // Another change of the job may have been proposed since the check above.
    let enforce_index = (expected != Index(0)).then_some(expected);
    let applied = state.propose(Command::ScaleJob { job_id: job.id.clone(), event, eval, enforce_index }).await;
    // Nomad's texts for these do not begin with the job's name.
    let index = match applied {
        Ok(applied) => applied.index,
        Err(ProposeError::Refused(Refusal::JobInvalid { reason, .. })) => return Err(HttpError::bad_request(reason)),
        Err(error @ ProposeError::Refused(Refusal::JobIndexConflict { .. })) => return Err(refused(&options, error)),
        Err(error) => return Err(error.into()),
    };

    let response = nomad_api::JobRegisterResponse {
        eval_create_index: if eval_id.is_empty() { 0 } else { index.0 },
        eval_id,
        job_modify_index: if has_count { index.0 } else { current.0 },
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json_response(&state, &options, index, &response))
}

fn to_scaling_event(job: &Job, request: nomad_api::JobScaleRequest) -> Result<ScalingEvent, HttpError> {
    // The request may leave out the group if the job has only one.
    let group = match (request.target.get("Group"), job.groups.as_slice()) {
        (Some(name), _) if !name.is_empty() => name.clone(),
        (_, [only]) => only.name.clone(),
        _ => return Err(HttpError::bad_request(MISSING_GROUP)),
    };
    if job.group(&group).is_none() {
        return Err(HttpError::bad_request(format!(
            "task group {group:?} specified for scaling does not exist in job"
        )));
    }

    let count = match (request.count, request.error) {
        (Some(_), true) => {
            return Err(HttpError::bad_request("scaling action should not contain count if error is true"));
        }
        (None, false) if request.message.is_empty() && request.meta.is_none() => {
            return Err(HttpError::bad_request("either Count or Message must be specified"));
        }
        (wanted, _) => wanted.map(checked_count).transpose()?,
    };

    let meta = request.meta.map(|meta| Value::Object(meta).to_string()).unwrap_or_default();
    if meta.len() + request.message.len() > EVENT_BYTES_MAX {
        return Err(HttpError::bad_request(format!("Message and Meta exceed {EVENT_BYTES_MAX} bytes")));
    }

    // The catalog fills in the previous count, the evaluation, the time and the index.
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

fn checked_count(count: i64) -> Result<u32, HttpError> {
    let problem = if count < 0 { "can't be negative" } else { "is too large" };
    u32::try_from(count).map_err(|_| HttpError::bad_request(format!("scaling action count {problem}: {count}")))
}

/// Sets the counts of a job to those it currently has. Returns the index at which the job was last changed.
pub(super) fn keep_counts(catalog: &Catalog, job: &mut Job) -> Index {
    let Some(existing) = catalog.jobs().get(&job.id) else { return Index(0) };
    for group in job.groups.iter_mut().filter(|_| !existing.stopped) {
        let Some(count) = existing.group(&group.name).map(|existing| existing.count) else { continue };
        group.count = group.scaling.as_ref().map_or(count, |scaling| count.clamp(scaling.min, scaling.max));
    }
    catalog.jobs().indices(&job.id).map_or(Index(0), |indices| indices.job_modified)
}

/// Like [`keep_counts`], for the resources of the tasks.
pub(super) fn keep_resources(catalog: &Catalog, job: &mut Job) -> Index {
    let Some(existing) = catalog.jobs().get(&job.id) else { return Index(0) };
    for group in &mut job.groups {
        let Some(existing_group) = existing.group(&group.name) else { continue };
        for before in &existing_group.tasks {
            for task in group.tasks.iter_mut().filter(|task| task.name == before.name) {
                task.resources = before.resources;
            }
        }
    }
    catalog.jobs().indices(&job.id).map_or(Index(0), |indices| indices.job_modified)
}

pub(crate) async fn status(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    blocking_query_job(&state, &options, &id, &JOB_TABLES, |catalog| {
        Ok(job_status(catalog, find_job(catalog, &options, &id)?))
    })
    .await
}

fn job_status(catalog: &Catalog, job: &Job) -> replies::JobScaleStatus {
    let indices = catalog.jobs().indices(&job.id);
    replies::JobScaleStatus {
        job_id: job.id.name().to_owned(),
        namespace: job.id.namespace().to_owned(),
        job_create_index: indices.map_or(0, |indices| indices.created.0),
        job_modify_index: indices.map_or(0, |indices| indices.job_modified.0),
        job_stopped: job.stopped,
        task_groups: job
            .groups
            .iter()
            .map(|group| (group.name.clone(), group_status(catalog, job, group)))
            .collect_map(),
    }
}

fn group_status(catalog: &Catalog, job: &Job, group: &TaskGroup) -> replies::TaskGroupScaleStatus {
    let count = |wanted: fn(&Allocation) -> bool| {
        let allocs = catalog.allocs().of_job(&job.id).filter(|alloc| alloc.group == group.name);
        allocs.filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run && wanted(alloc)).count()
    };
    let events = catalog.jobs().scaling_events(&job.id).iter().filter(|event| event.group == group.name);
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
        // Nomad's community edition lists only the policies of groups, and its autoscaler expects no others.
        let kind = options.get("type").unwrap_or(HORIZONTAL);
        let listed = all_policies(catalog).filter(|policy| {
            scope.contains(policy.job.id.namespace())
                && policy.kind.starts_with(kind)
                && options.get("job").is_none_or(|id| policy.job.id.name() == id)
                && options.matches_prefix(&policy.id())
        });
        Ok(listed.map(|policy| policy.stub(catalog)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn policy(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Jobs], |catalog| {
        // The path names no namespace, so the route cannot check the capability. A policy that the caller may not read
        // is reported as not found.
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

const HORIZONTAL: &str = "horizontal";

/// The scaling policy of a group or a task. Its id is derived from its target.
pub(crate) struct Policy<'c> {
    pub job: &'c Job,
    group: &'c TaskGroup,
    task: Option<&'c str>,
    kind: &'static str,
    min: u32,
    max: Option<u32>,
    enabled: bool,
    policy: &'c str,
}

pub(crate) fn all_policies(catalog: &Catalog) -> impl Iterator<Item = Policy<'_>> {
    let groups = catalog
        .jobs()
        .iter()
        .filter(|job| !job.stopped)
        .flat_map(|job| job.groups.iter().map(move |group| (job, group)));
    groups.flat_map(|(job, group)| Policy::of_group(job, group).into_iter().chain(Policy::of_tasks(job, group)))
}

/// Adds the ids and indexes of the groups' policies to the JSON of their job.
pub(super) fn identify_policies(catalog: &Catalog, job: &Job, reply: &mut nomad_api::Job) {
    for (converted, group) in reply.task_groups.iter_mut().flatten().zip(&job.groups) {
        let Some((scaling, policy)) = converted.scaling.as_mut().zip(Policy::of_group(job, group)) else { continue };
        let replies::ScalingPolicy { id, create_index, modify_index, .. } = policy.stub(catalog);
        let fields = [("ID", id.into()), ("CreateIndex", create_index.into()), ("ModifyIndex", modify_index.into())];
        scaling.others.extend(fields.map(|(name, value): (&str, Value)| (name.to_owned(), value)));
    }
}

impl<'c> Policy<'c> {
    fn of_group(job: &'c Job, group: &'c TaskGroup) -> Option<Self> {
        let Scaling { min, max, enabled, policy, .. } = group.scaling.as_ref()?;
        Some(Self { job, group, task: None, kind: HORIZONTAL, min: *min, max: Some(*max), enabled: *enabled, policy })
    }

    fn of_tasks(job: &'c Job, group: &'c TaskGroup) -> impl Iterator<Item = Self> {
        let all = group.tasks.iter().flat_map(|task| task.scaling.iter().map(|scaling| (task.name.as_str(), scaling)));
        all.map(move |(task, model::TaskScaling { resource, min, max, enabled, policy })| {
            let kind = resource.policy_type();
            Self { job, group, task: Some(task), kind, min: *min, max: *max, enabled: *enabled, policy }
        })
    }

    pub fn id(&self) -> String {
        let mut target = [self.job.id.namespace(), self.job.id.name(), &self.group.name].join("\n");
        target.extend(self.task.into_iter().flat_map(|task| ["\0", task, "\0", self.kind]));
        let digest = pki::sha256(target.as_bytes());
        let bits = digest.iter().take(16).fold(0, |bits: u128, byte| (bits << 8) | u128::from(*byte));
        uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid().to_string()
    }

    fn stub(&self, catalog: &Catalog) -> replies::ScalingPolicy {
        let indices = catalog.jobs().indices(&self.job.id);
        replies::ScalingPolicy {
            id: self.id(),
            enabled: self.enabled,
            kind: self.kind.to_owned(),
            target: replies::ScalingTarget {
                namespace: self.job.id.namespace().to_owned(),
                job: self.job.id.name().to_owned(),
                group: self.group.name.clone(),
                task: self.task.map(str::to_owned),
            },
            create_index: indices.map_or(0, |indices| indices.created.0),
            modify_index: indices.map_or(0, |indices| indices.job_modified.0),
            ..replies::ScalingPolicy::default()
        }
    }

    fn full(&self, catalog: &Catalog) -> replies::ScalingPolicy {
        replies::ScalingPolicy {
            min: Some(self.min),
            max: self.max,
            policy: Some(serde_json::from_str(self.policy).unwrap_or(Value::Null)),
            ..self.stub(catalog)
        }
    }
}
