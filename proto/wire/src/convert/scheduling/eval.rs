//! Conversions of evaluations and plans.

use super::compact_placements::{from_compact, to_compact};
use crate::convert::scalar::time;
use crate::convert::{
    FieldContext, Result, ToModel, ToPb, all, all_by_name, enum_pairs, from_alloc_set, list, map, message, optional,
    present, to_alloc_set, to_uuid, uuid,
};
use crate::pb;
use cluster_state::{EvalStatus, EvalTrigger, Evaluation, PlacementFailure, Plan, PlannedStop};
use model::{AllocId, Index, JobId, NodeCounts};

message! {
    Evaluation = pb::Evaluation {
        id, job_id, priority, trigger, node_id, previous, status, status_description, wait_until, failures, queued,
        rebalance_allocs as moving, force_reschedule as retries_failed, snapshot_index, created_at, modified_at,
        created_at_index, modified_at_index,
    }
}

impl ToPb<pb::PlacementFailure> for PlacementFailure {
    fn to_pb(&self) -> pb::PlacementFailure {
        let nodes = self.nodes.clone();
        pb::PlacementFailure {
            nodes_evaluated: nodes.evaluated,
            nodes_filtered: nodes.filtered,
            nodes_exhausted: nodes.exhausted,
            classes_filtered: nodes.classes_filtered,
            constraints_filtered: nodes.constraints_filtered,
            classes_exhausted: nodes.classes_exhausted,
            dimensions_exhausted: nodes.dimensions_exhausted,
            coalesced: self.coalesced,
            over_quota: self.over_quota.as_ref().map(ToPb::to_pb),
        }
    }
}

impl ToModel<PlacementFailure> for pb::PlacementFailure {
    fn to_model(self) -> Result<PlacementFailure> {
        let nodes = NodeCounts {
            evaluated: self.nodes_evaluated,
            filtered: self.nodes_filtered,
            exhausted: self.nodes_exhausted,
            classes_filtered: self.classes_filtered,
            constraints_filtered: self.constraints_filtered,
            classes_exhausted: self.classes_exhausted,
            dimensions_exhausted: self.dimensions_exhausted,
        };
        Ok(PlacementFailure { nodes, coalesced: self.coalesced, over_quota: optional(self.over_quota, "over_quota")? })
    }
}

/// Encodes a plan without the parts that its reader can derive.
pub(crate) fn to_compact_plan(plan: &Plan) -> pb::Plan {
    match to_compact(plan.eval_id, &plan.placements) {
        Some((jobs, compact)) => to_plan(plan, pb::AllocationSet { jobs, ..Default::default() }, compact),
        None => plan.to_pb(),
    }
}

impl ToPb<pb::Plan> for Plan {
    fn to_pb(&self) -> pb::Plan {
        to_plan(self, to_alloc_set(&self.placements), Vec::new())
    }
}

fn to_plan(plan: &Plan, placements: pb::AllocationSet, compact: Vec<pb::CompactAllocations>) -> pb::Plan {
    pb::Plan {
        eval_id: to_uuid(plan.eval_id.0),
        job_id: plan.job_id.to_text(),
        snapshot_index: plan.snapshot_index.0,
        is_partial: plan.is_partial,
        preemption_evals: all(&plan.preemption_evals),
        stops: all(&plan.stops),
        placements: Some(placements),
        in_place: plan.in_place.iter().map(|id| to_uuid(id.0)).collect(),
        restarts: plan.restarts.iter().map(|id| to_uuid(id.0)).collect(),
        preparations: all(&plan.preparations),
        failures: all_by_name(&plan.failures),
        queued: plan.queued.clone(),
        follow_up_at: plan.follow_up_at.map(|at| at.0),
        deployment: plan.deployment.as_ref().map(ToPb::to_pb),
        compact,
    }
}

impl ToModel<Plan> for pb::Plan {
    fn to_model(self) -> Result<Plan> {
        let in_place = |(position, id): (usize, &Vec<u8>)| uuid::<AllocId>(id, &format!("in_place[{position}]"));
        let eval_id = uuid(&self.eval_id, "eval_id")?;
        let placements = present(self.placements, "placements")?;
        let placements = if self.compact.is_empty() {
            from_alloc_set(placements)
        } else {
            from_compact(placements.jobs, self.compact, eval_id)
        };
        Ok(Plan {
            eval_id,
            job_id: JobId::from_text(self.job_id),
            snapshot_index: Index(self.snapshot_index),
            is_partial: self.is_partial,
            preemption_evals: list(self.preemption_evals, "preemption_evals")?,
            stops: list(self.stops, "stops")?,
            placements: placements.at("placements")?,
            in_place: self.in_place.iter().enumerate().map(in_place).collect::<Result<_>>()?,
            preparations: list(self.preparations, "preparations")?,
            restarts: self.restarts.iter().map(|id| uuid(id, "restarts")).collect::<Result<_>>()?,
            failures: map(self.failures, "failures")?,
            queued: self.queued,
            deployment: optional(self.deployment, "deployment")?,
            follow_up_at: self.follow_up_at.map(time),
        })
    }
}

message! { PlannedStop = pb::PlannedStop { alloc_id, reason, client } }

enum_pairs!(
    EvalTrigger,
    pb::EvalTrigger,
    JobRegister,
    JobDeregister,
    NodeUpdate,
    AllocUpdate,
    DeploymentWatcher,
    NodeDrain,
    PeriodicJob,
    AllocStop,
    FailedFollowUp,
    MaxPlanAttempts,
    Preemption
);
enum_pairs!(EvalStatus, pb::EvalStatus, Pending, Blocked, Complete, Failed, Canceled);
