//! Scaling of jobs without a job file: the policies that autoscalers read, their requests, and the
//! history of those.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::identifiers::Name;
use super::jobs::{JOB_TABLES, find, show_of};
use super::options::Options;
use crate::raft::replica::ServerState;
use crate::state::evals;
use acl::{Ask, Capability};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::{
    Allocation, ClientStatus, Command, DesiredStatus, EvalTrigger, Index, Job, Scaling, ScalingEvent, Table, TaskGroup,
    Timestamp,
};
use serde_json::{Map, Value, json as json_value};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Maximum size of an event's message and metadata.
const WORDS_BYTES_MAX: usize = 16 << 10;

pub(super) async fn scale(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    let request: nomad_api::JobScaleRequest = read_body(&body)?;
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let job = find(&catalog, &options, &id)?;
    let event = event_of(job, request)?;
    if event.count.is_some() {
        super::scheduler::check_accepts_jobs(&catalog)?;
    }
    let eval = evals::for_job(job, EvalTrigger::JobRegister);
    let eval_id = if event.count.is_some() { eval.id.to_string() } else { String::new() };
    let index = member.propose(Command::ScaleJob { job_id: job.id.clone(), event, eval }).await?.index;
    let answer = nomad_api::JobRegisterResponse {
        eval_create_index: if eval_id.is_empty() { 0 } else { index.0 },
        eval_id,
        job_modify_index: index.0,
        index: index.0,
        known_leader: true,
        ..Default::default()
    };
    Ok(json(&member, &options, index, &answer))
}

fn event_of(job: &Job, request: nomad_api::JobScaleRequest) -> Result<ScalingEvent, HttpError> {
    let count =
        |count: i64| u32::try_from(count).map_err(|_| HttpError::bad_request(format!("Count {count} is out of range")));
    let count = match (request.count, request.error) {
        (Some(_), true) => return Err(HttpError::bad_request("an event with Error changes nothing: leave Count out")),
        (None, false) if request.message.is_empty() => {
            return Err(HttpError::bad_request("Count must be specified, or a Message alone"));
        }
        (wanted, _) => wanted.map(count).transpose()?,
    };
    let group = match (request.target.get("Group"), job.groups.as_slice()) {
        (Some(name), _) if !name.is_empty() => name.clone(),
        (_, [only]) => only.name.clone(),
        _ => return Err(HttpError::bad_request("Target.Group must name one of the job's groups")),
    };
    let meta = request.meta.map(|meta| Value::Object(meta).to_string()).unwrap_or_default();
    if meta.len() + request.message.len() > WORDS_BYTES_MAX {
        return Err(HttpError::bad_request(format!("Message and Meta have more than {WORDS_BYTES_MAX} bytes")));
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
    let Some(known) = catalog.job(&job.id) else { return Index(0) };
    for group in job.groups.iter_mut().filter(|_| !known.stopped) {
        let Some(count) = known.group(&group.name).map(|known| known.count) else { continue };
        group.count = group.scaling.as_ref().map_or(count, |scaling| count.clamp(scaling.min, scaling.max));
    }
    catalog.job_indices(&job.id).map_or(Index(0), |indices| indices.job_modified)
}

pub(super) async fn status(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    show_of(&member, &options, &id, &JOB_TABLES, |catalog| Ok(status_of(catalog, find(catalog, &options, &id)?))).await
}

fn status_of(catalog: &Catalog, job: &Job) -> Value {
    let groups = job.groups.iter().map(|group| (group.name.clone(), status_of_group(catalog, job, group)));
    let indices = catalog.job_indices(&job.id);
    json_value!({
        "JobID": job.id.name(),
        "Namespace": job.id.namespace(),
        "JobCreateIndex": indices.map_or(0, |indices| indices.created.0),
        "JobModifyIndex": indices.map_or(0, |indices| indices.job_modified.0),
        "JobStopped": job.stopped,
        "TaskGroups": groups.collect::<Map<String, Value>>(),
    })
}

fn status_of_group(catalog: &Catalog, job: &Job, group: &TaskGroup) -> Value {
    let count = |wanted: fn(&Allocation) -> bool| {
        let of_group = catalog.allocs_of_job(&job.id).filter(|alloc| alloc.group == group.name);
        of_group.filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run && wanted(alloc)).count()
    };
    let events = catalog.scaling_events(&job.id).iter().filter(|event| event.group == group.name);
    json_value!({
        "Desired": group.count,
        "Placed": count(|_| true),
        "Running": count(|alloc| alloc.client == ClientStatus::Running),
        "Healthy": count(|alloc| health(alloc) == Some(true)),
        "Unhealthy": count(|alloc| health(alloc) == Some(false)),
        "Events": events.map(shown_event).collect::<Vec<_>>(),
    })
}

fn health(alloc: &Allocation) -> Option<bool> {
    alloc.deployment.as_ref()?.healthy
}

fn shown_event(event: &ScalingEvent) -> Value {
    json_value!({
        "Time": event.at.0,
        "Count": event.count,
        "PreviousCount": event.previous_count,
        "Message": event.message,
        "Error": event.is_error,
        "Meta": serde_json::from_str::<Value>(&event.meta).unwrap_or(Value::Null),
        "EvalID": event.eval_id.map(|id| id.to_string()),
        "CreateIndex": event.index.0,
    })
}

pub(super) async fn policies(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Jobs], |catalog| {
        let reach = options.reach(catalog, Capability::ReadScaling)?;
        let of_job = |policy: &Policy<'_>| options.get("job").is_none_or(|id| policy.job.id.name() == id);
        let of_type = options.get("type").is_none_or(|kind| "horizontal".starts_with(kind));
        let visible = policies_of(catalog).filter(|policy| reach.has(policy.job.id.namespace()));
        let listed = visible.filter(|policy| of_type && of_job(policy) && options.admits(&policy.id()));
        Ok(listed.map(|policy| policy.stub(catalog)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn policy(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Jobs], |catalog| {
        let may_read = |policy: &Policy<'_>| {
            options.may(Ask::In { namespace: policy.job.id.namespace(), capability: Capability::ReadScaling })
        };
        let found = policies_of(catalog).find(|policy| policy.id() == id && may_read(policy));
        found.map(|policy| policy.whole(catalog)).ok_or_else(|| HttpError::not_found("policy not found"))
    })
    .await
}

/// The scaling policy of a group. Its id is derived from namespace, job and group.
pub(super) struct Policy<'c> {
    pub job: &'c Job,
    group: &'c TaskGroup,
    scaling: &'c Scaling,
}

pub(super) fn policies_of(catalog: &Catalog) -> impl Iterator<Item = Policy<'_>> {
    let jobs = catalog.jobs().filter(|job| !job.stopped);
    jobs.flat_map(|job| {
        job.groups.iter().filter_map(|group| Some(Policy { job, group, scaling: group.scaling.as_ref()? }))
    })
}

impl Policy<'_> {
    pub fn id(&self) -> String {
        let whose = [self.job.id.namespace(), self.job.id.name(), &self.group.name].join("\n");
        let digest = pki::sha256(whose.as_bytes());
        let bits = digest.iter().take(16).fold(0, |bits: u128, byte| (bits << 8) | u128::from(*byte));
        uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid().to_string()
    }

    fn stub(&self, catalog: &Catalog) -> Map<String, Value> {
        let target =
            json_value!({ "Namespace": self.job.id.namespace(), "Job": self.job.id.name(), "Group": self.group.name });
        let indices = catalog.job_indices(&self.job.id);
        Map::from_iter([
            ("ID".to_owned(), self.id().into()),
            ("Enabled".to_owned(), self.scaling.enabled.into()),
            ("Type".to_owned(), "horizontal".into()),
            ("Target".to_owned(), target),
            ("CreateIndex".to_owned(), indices.map_or(0, |indices| indices.created.0).into()),
            ("ModifyIndex".to_owned(), indices.map_or(0, |indices| indices.job_modified.0).into()),
        ])
    }

    fn whole(&self, catalog: &Catalog) -> Map<String, Value> {
        let mut policy = self.stub(catalog);
        policy.insert("Min".to_owned(), self.scaling.min.into());
        policy.insert("Max".to_owned(), self.scaling.max.into());
        policy.insert("Policy".to_owned(), serde_json::from_str(&self.scaling.policy).unwrap_or(Value::Null));
        policy
    }
}
