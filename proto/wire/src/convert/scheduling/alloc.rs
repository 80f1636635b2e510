//! Conversions of allocations and of nodes' reports about them.
//!
//! Allocations refer to their jobs and metrics by `Arc`, and many share one. An `AllocationSet` contains each
//! only once; decoding restores the sharing.

use crate::convert::scalar::{ip, time, to_ip};
use crate::convert::{
    ConvertError, ConvertErrorKind, FieldContext, Result, ToModel, ToPb, all, enum_pairs, enumeration, list, message,
    optional, shared_list, to_uuid, uuid,
};
use crate::pb;
use model::alloc::preparation::{Preparation, PreparationState, Replacement};
use model::alloc::reload::Reload;
use model::{
    AllocUpdate, AllocatedPort, Allocation, ByName, CheckState, ClientStatus, DesiredStatus, Findings, Index, Job,
    JobId, PendingRestart, PlacementMetrics, RestartKind, TaskEvent, TaskExit, TaskPhase, TaskState,
};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

pub(crate) fn to_alloc_set<'a>(allocs: impl IntoIterator<Item = &'a Allocation>) -> pb::AllocationSet {
    WriteTables::default().next_part(allocs)
}

/// Splits a set into parts of at most this many allocations, at least one. Protobuf joins the parts of a
/// field again when it decodes them.
pub(crate) fn to_alloc_parts<'a>(
    allocs: impl Iterator<Item = &'a Allocation>,
    part_max: usize,
) -> impl Iterator<Item = pb::AllocationSet> {
    let mut allocs = allocs.peekable();
    let mut written = WriteTables::default();
    let mut first = true;
    std::iter::from_fn(move || {
        let has_more = std::mem::replace(&mut first, false) || allocs.peek().is_some();
        has_more.then(|| written.next_part(allocs.by_ref().take(part_max)))
    })
}

pub(crate) fn from_alloc_set(set: pb::AllocationSet) -> Result<Vec<Allocation>> {
    from_alloc_part(set, &mut ReadTables::default())
}

/// Decodes one part. `read` has the jobs and metrics of the previous parts; this part's are added to it.
pub(crate) fn from_alloc_part(part: pb::AllocationSet, read: &mut ReadTables) -> Result<Vec<Allocation>> {
    read.jobs.extend(shared_list(part.jobs, "jobs")?);
    read.metrics.extend(shared_list(part.metrics, "metrics")?);
    let convert = |(position, alloc)| from_allocation(alloc, read).at(&format!("allocations[{position}]"));
    part.allocations.into_iter().enumerate().map(convert).collect()
}

/// Jobs and metrics read so far, in the order in which they were written.
#[derive(Default)]
pub(crate) struct ReadTables {
    jobs: Vec<Arc<Job>>,
    metrics: Vec<Arc<PlacementMetrics>>,
}

/// Jobs and metrics written so far, to which allocations refer by position.
#[derive(Default)]
struct WriteTables {
    jobs: JobTable,
    metrics: MetricsTable,
}

impl WriteTables {
    /// Encodes allocations, with those jobs and metrics that no previous part contained.
    fn next_part<'a>(&mut self, allocs: impl IntoIterator<Item = &'a Allocation>) -> pb::AllocationSet {
        let jobs = self.jobs.jobs.len();
        let metrics = self.metrics.all.len();
        let allocations = allocs.into_iter().map(|alloc| self.write(alloc)).collect();
        pb::AllocationSet {
            jobs: self.jobs.jobs[jobs..].iter().map(|job| job.to_pb()).collect(),
            allocations,
            metrics: self.metrics.all[metrics..].iter().map(|metrics| metrics.to_pb()).collect(),
        }
    }

    fn write(&mut self, alloc: &Allocation) -> pb::Allocation {
        let metrics = alloc.metrics.as_ref().map(|metrics| self.metrics.position(metrics));
        pb::Allocation { metrics, ..to_allocation(alloc, self.jobs.position(&alloc.job)) }
    }
}

/// Metrics in the order of first use. They are compared by pointer, as no two plans have the same.
#[derive(Default)]
struct MetricsTable {
    all: Vec<Arc<PlacementMetrics>>,
    by_address: HashMap<*const PlacementMetrics, u32>,
}

impl MetricsTable {
    fn position(&mut self, metrics: &Arc<PlacementMetrics>) -> u32 {
        *self.by_address.entry(Arc::as_ptr(metrics)).or_insert_with(|| {
            self.all.push(Arc::clone(metrics));
            u32::try_from(self.all.len() - 1).unwrap_or(u32::MAX)
        })
    }
}

/// Distinct jobs in the order of first use.
#[derive(Default)]
struct JobTable {
    jobs: Vec<Arc<Job>>,
    /// Limits comparisons of whole jobs to those with the same name and version.
    by_version: BTreeMap<(JobId, u64), Vec<u32>>,
    /// The result of the last lookup. Allocations of one job are mostly consecutive.
    last: u32,
}

impl JobTable {
    fn position(&mut self, job: &Arc<Job>) -> u32 {
        if !self.jobs.get(self.last as usize).is_some_and(|last| Arc::ptr_eq(last, job)) {
            self.last = self.lookup(job);
        }
        self.last
    }

    fn lookup(&mut self, job: &Arc<Job>) -> u32 {
        let known = self.by_version.entry((job.id.clone(), job.version)).or_default();
        let same = |at: &&u32| {
            let stored = &self.jobs[**at as usize];
            Arc::ptr_eq(stored, job) || stored == job
        };
        if let Some(at) = known.iter().find(same) {
            return *at;
        }
        let at = u32::try_from(self.jobs.len()).unwrap_or(u32::MAX);
        known.push(at);
        self.jobs.push(job.clone());
        at
    }
}

fn to_allocation(alloc: &Allocation, job: u32) -> pb::Allocation {
    pb::Allocation {
        id: to_uuid(alloc.id.0),
        eval_id: to_uuid(alloc.eval_id.0),
        node_id: to_uuid(alloc.node_id.0),
        node_name: alloc.node_name.clone(),
        job,
        group: alloc.group.clone(),
        slot: alloc.slot,
        ports: all(&alloc.ports),
        previous: alloc.previous.map(|id| to_uuid(id.0)),
        reschedules: alloc.reschedules,
        no_shutdown_delay: alloc.no_shutdown_delay,
        restart_permit: alloc.restart_permit,
        has_unconfirmed_update: alloc.has_unconfirmed_update,
        has_served: alloc.has_served,
        preparation: alloc.preparation.as_deref().map(ToPb::to_pb),
        desired: alloc.desired.to_pb().into(),
        desired_description: alloc.desired_description.clone(),
        client: alloc.client.to_pb().into(),
        client_description: alloc.client_description.clone(),
        task_states: alloc.task_states.to_pb(),
        address: alloc.address.map(to_ip),
        checks: alloc.checks.to_pb(),
        created_at: alloc.created_at.0,
        modified_at: alloc.modified_at.0,
        created_at_index: alloc.created_at_index.0,
        modified_at_index: alloc.modified_at_index.0,
        deployment: alloc.deployment.as_ref().map(ToPb::to_pb),
        grants: alloc.grants.as_deref().map(ToPb::to_pb),
        metrics: None,
    }
}

fn from_allocation(alloc: pb::Allocation, read: &ReadTables) -> Result<Allocation> {
    let dangling = || ConvertError::new("job", ConvertErrorKind::Dangling(alloc.job));
    let metrics = |at: u32| {
        let known = read.metrics.get(at as usize).cloned();
        known.ok_or_else(|| ConvertError::new("metrics", ConvertErrorKind::Dangling(at)))
    };
    Ok(Allocation {
        id: uuid(&alloc.id, "id")?,
        eval_id: uuid(&alloc.eval_id, "eval_id")?,
        node_id: uuid(&alloc.node_id, "node_id")?,
        node_name: alloc.node_name,
        job: read.jobs.get(alloc.job as usize).cloned().ok_or_else(dangling)?,
        group: alloc.group,
        slot: alloc.slot,
        ports: list(alloc.ports, "ports")?,
        grants: optional(alloc.grants, "grants")?.map(Box::new),
        previous: alloc.previous.map(|id| uuid(&id, "previous")).transpose()?,
        reschedules: alloc.reschedules,
        no_shutdown_delay: alloc.no_shutdown_delay,
        restart_permit: alloc.restart_permit,
        has_unconfirmed_update: alloc.has_unconfirmed_update,
        has_served: alloc.has_served,
        preparation: optional(alloc.preparation, "preparation")?.map(Box::new),
        desired: enumeration::<pb::DesiredStatus, _>(alloc.desired, "desired")?,
        desired_description: alloc.desired_description,
        client: enumeration::<pb::ClientStatus, _>(alloc.client, "client")?,
        client_description: alloc.client_description,
        task_states: alloc.task_states.to_model()?,
        address: alloc.address.map(|bytes| ip(&bytes, "address")).transpose()?,
        checks: alloc.checks.to_model()?,
        deployment: optional(alloc.deployment, "deployment")?,
        metrics: alloc.metrics.map(metrics).transpose()?,
        created_at: time(alloc.created_at),
        modified_at: time(alloc.modified_at),
        created_at_index: Index(alloc.created_at_index),
        modified_at_index: Index(alloc.modified_at_index),
    })
}

message! { AllocUpdate = pb::AllocUpdate { alloc_id, client, client_description, task_states, address, checks } }

/// Defines the conversions of states by name. As in protobuf's maps, a state that is left out is the default one.
macro_rules! named_states {
    ($model:ty, $pb:ident, $field:literal) => {
        impl ToPb<Vec<pb::$pb>> for ByName<$model> {
            fn to_pb(&self) -> Vec<pb::$pb> {
                self.iter().map(|(name, state)| pb::$pb { name: name.clone(), state: Some(state.to_pb()) }).collect()
            }
        }

        impl ToModel<ByName<$model>> for Vec<pb::$pb> {
            fn to_model(self) -> Result<ByName<$model>> {
                let convert = |pb::$pb { name, state }| match state.unwrap_or_default().to_model() {
                    Ok(state) => Ok((name, state)),
                    Err(error) => Err(error.within(&format!("{}[{name:?}]", $field))),
                };
                self.into_iter().map(convert).collect()
            }
        }
    };
}

named_states!(TaskState, NamedTaskState, "task_states");
named_states!(CheckState, NamedCheckState, "checks");

message! { AllocatedPort = pb::AllocatedPort { label, host_port, to, address } }

message! {
    TaskState = pb::TaskState {
        phase, failed, restarts, oom_kills, last_restart, started_at, finished_at, events, pending_restart, reload,
        findings, leaving, address,
    }
}

message! {
    Findings = pb::Findings {
        listeners, is_throttled, denied_egress, missing_keys, killed_processes, full_volume, has_image_volumes,
        has_written_image_volumes, listening_since, udp_ports, keep_alive_ports,
    }
    to_pb(findings) {
        stalled_port: findings.stalled_port.unwrap_or(0).into(),
        awaited_port: findings.awaited_port.unwrap_or(0).into(),
    }
    to_model(stored) {
        stalled_port: u16::try_from(stored.stalled_port).ok().filter(|port| *port != 0),
        awaited_port: u16::try_from(stored.awaited_port).ok().filter(|port| *port != 0),
    }
}

impl ToPb<pb::PendingRestart> for PendingRestart {
    fn to_pb(&self) -> pb::PendingRestart {
        let kind = match self.kind {
            RestartKind::Reload | RestartKind::Task => pb::RestartKind::Task,
            RestartKind::Allocation => pb::RestartKind::Allocation,
            RestartKind::Reschedule => pb::RestartKind::Reschedule,
        };
        let is_reload = self.kind == RestartKind::Reload;
        pb::PendingRestart { kind: kind.into(), is_reload, reason: self.reason.clone(), deadline: self.deadline.0 }
    }
}

impl ToModel<PendingRestart> for pb::PendingRestart {
    fn to_model(self) -> Result<PendingRestart> {
        let kind = match self.kind() {
            pb::RestartKind::Task if self.is_reload => RestartKind::Reload,
            pb::RestartKind::Task => RestartKind::Task,
            pb::RestartKind::Allocation => RestartKind::Allocation,
            pb::RestartKind::Reschedule => RestartKind::Reschedule,
            pb::RestartKind::Unspecified => return Err(ConvertError::new("kind", ConvertErrorKind::Missing)),
        };
        Ok(PendingRestart { kind, reason: self.reason, deadline: time(self.deadline) })
    }
}

message! { Preparation = pb::Preparation { target, state, error, changed_at } }

message! { Replacement = pb::Replacement { node_id, job_version, group, is_rebalancing } }

message! { cluster_state::PlannedPreparation = pb::PlannedPreparation { alloc_id, target } }

message! { Reload = pb::Reload { count, job_version, verified_at } }

message! { TaskEvent = pb::TaskEvent { at, kind, message, exit } }

message! { TaskExit = pb::TaskExit { code, signal, out_of_memory } }

message! { CheckState = pb::CheckState { health, output, changed_at } }

enum_pairs!(DesiredStatus, pb::DesiredStatus, Run, Stop);
enum_pairs!(ClientStatus, pb::ClientStatus, Pending, Running, Complete, Failed, Lost);
enum_pairs!(TaskPhase, pb::TaskPhase, Pending, Running, Dead);
enum_pairs!(PreparationState, pb::PreparationState, Pending, Ready, Failed, Abandoned);
