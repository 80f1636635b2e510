//! Conversions of `multiregion` blocks, and of a region's state of such a job.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, message};
use crate::pb;
use cluster_state::RegionalState;
use model::{JobRegion, Multiregion, OnFailure, RegionalRollout, RolloutId, RolloutPhase, TakeoverPolicy};
use std::time::Duration;

message! { Multiregion = pb::Multiregion { max_parallel, on_failure, takeover, regions, counted_groups, rollout } }

message! { JobRegion = pb::JobRegion { name, count, datacenters, node_pool, meta } }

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

message! {
    RegionalRollout = pb::RegionalRollout { version, skipped, phase }
    to_pb(rollout) { id: rollout.id.0 }
    to_model(stored) { id: RolloutId(stored.id) }
}

message! { RegionalState = pb::RegionalState { rollout, taken_over } }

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
