//! Conversions of `multiregion` blocks, and of a region's state of such a job.

use crate::convert::{Result, ToModel, ToPb, all, enum_pairs, enumeration, list, optional};
use crate::pb;
use cluster_state::RegionalState;
use model::{JobRegion, Multiregion, OnFailure, RegionalRollout, RolloutId, RolloutPhase, TakeoverPolicy};
use std::time::Duration;

impl ToPb<pb::Multiregion> for Multiregion {
    fn to_pb(&self) -> pb::Multiregion {
        pb::Multiregion {
            max_parallel: self.max_parallel,
            on_failure: self.on_failure.to_pb().into(),
            takeover: self.takeover.as_ref().map(ToPb::to_pb),
            regions: all(&self.regions),
            counted_groups: self.counted_groups.iter().cloned().collect(),
            rollout: self.rollout.as_ref().map(ToPb::to_pb),
        }
    }
}

impl ToModel<Multiregion> for pb::Multiregion {
    fn to_model(self) -> Result<Multiregion> {
        Ok(Multiregion {
            max_parallel: self.max_parallel,
            on_failure: enumeration::<pb::OnFailure, _>(self.on_failure, "on_failure")?,
            takeover: optional(self.takeover, "takeover")?,
            regions: list(self.regions, "regions")?,
            counted_groups: self.counted_groups.into_iter().collect(),
            rollout: optional(self.rollout, "rollout")?,
        })
    }
}

impl ToPb<pb::JobRegion> for JobRegion {
    fn to_pb(&self) -> pb::JobRegion {
        let Self { name, count, datacenters, node_pool, meta } = self.clone();
        pb::JobRegion { name, count, datacenters, node_pool, meta }
    }
}

impl ToModel<JobRegion> for pb::JobRegion {
    fn to_model(self) -> Result<JobRegion> {
        let Self { name, count, datacenters, node_pool, meta } = self;
        Ok(JobRegion { name, count, datacenters, node_pool, meta })
    }
}

impl ToPb<pb::TakeoverPolicy> for TakeoverPolicy {
    fn to_pb(&self) -> pb::TakeoverPolicy {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        pb::TakeoverPolicy { after_nanos: nanos(self.after), return_after_nanos: nanos(self.return_after) }
    }
}

impl ToModel<TakeoverPolicy> for pb::TakeoverPolicy {
    fn to_model(self) -> Result<TakeoverPolicy> {
        let [after, return_after] = [self.after_nanos, self.return_after_nanos].map(Duration::from_nanos);
        Ok(TakeoverPolicy { after, return_after })
    }
}

impl ToPb<pb::RegionalRollout> for RegionalRollout {
    fn to_pb(&self) -> pb::RegionalRollout {
        pb::RegionalRollout {
            id: self.id.0,
            version: self.version,
            skipped: self.skipped.iter().cloned().collect(),
            phase: self.phase.to_pb().into(),
        }
    }
}

impl ToModel<RegionalRollout> for pb::RegionalRollout {
    fn to_model(self) -> Result<RegionalRollout> {
        Ok(RegionalRollout {
            id: RolloutId(self.id),
            version: self.version,
            skipped: self.skipped.into_iter().collect(),
            phase: enumeration::<pb::RolloutPhase, _>(self.phase, "phase")?,
        })
    }
}

impl ToPb<pb::RegionalState> for RegionalState {
    fn to_pb(&self) -> pb::RegionalState {
        pb::RegionalState { rollout: self.rollout.as_ref().map(ToPb::to_pb), taken_over: self.taken_over.clone() }
    }
}

impl ToModel<RegionalState> for pb::RegionalState {
    fn to_model(self) -> Result<RegionalState> {
        Ok(RegionalState { rollout: optional(self.rollout, "rollout")?, taken_over: self.taken_over })
    }
}

impl From<RolloutPhase> for pb::RolloutPhase {
    fn from(phase: RolloutPhase) -> Self {
        phase.to_pb()
    }
}

impl pb::RolloutPhase {
    /// `None` for a phase that this release does not know.
    pub fn known(self) -> Option<RolloutPhase> {
        self.to_model().ok()
    }
}

enum_pairs!(OnFailure, pb::OnFailure, FailLater, FailAll, FailLocal);
enum_pairs!(RolloutPhase, pb::RolloutPhase, Pending, Running, Blocked, Unblocking, Successful, Failed, Aborted);
