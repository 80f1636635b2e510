//! The steps of a region's deployment that depend on other regions.
//!
//! ```text
//! pending ──its turn──► running ──healthy here──► blocked ──complete everywhere──► unblocking ──► successful
//!    └──────────────────────┴────────────────────────┴──► failed, here or in a region that `on_failure` selects
//! ```

use crate::peers::Peers;
use catalog::Catalog;
use cluster_state::{DeploymentUpdate, JobRecord};
use model::{DeploymentStatus, Multiregion, OnFailure, RolloutPhase};
use std::time::Duration;

/// Another region's part in the same rollout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Participant<'a> {
    pub name: &'a str,
    pub is_earlier: bool,
    /// `None`: the region does not answer, or has not got this submission.
    pub phase: Option<RolloutPhase>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step<'a> {
    Become(DeploymentStatus),
    FailBecauseOf(&'a str),
}

pub(crate) fn next_update(
    catalog: &Catalog,
    stored: &JobRecord,
    peers: &Peers,
    now: Duration,
) -> Option<DeploymentUpdate> {
    let job = stored.newest();
    let block = job.multiregion.as_deref()?;
    let rollout = stored.regional.rollout.as_ref()?;
    let deployment =
        catalog.deployments().latest(&job.id).filter(|latest| latest.is_multiregion && latest.is_active())?;
    let position = block.regions.iter().position(|region| region.name == job.region)?;
    let others = block.regions.iter().enumerate();
    let others = others.filter(|(at, region)| *at != position && !rollout.skipped.contains(&region.name));
    let others = others.map(|(at, region)| {
        let reported = peers.report(&region.name, &job.id, now).and_then(|report| report.rollout);
        let phase = reported.filter(|(id, _)| *id == rollout.id).map(|(_, phase)| phase);
        Participant { name: &region.name, is_earlier: at < position, phase }
    });
    let mut update = DeploymentUpdate::of(deployment.id);
    match next_step(block, rollout.phase, &others.collect::<Vec<_>>())? {
        Step::Become(status) => update.set_status(status),
        Step::FailBecauseOf(region) => {
            update.status = Some(DeploymentStatus::Failed);
            update.status_description = format!("Failed due to an error in peer region {region}");
            scheduler::roll_back(deployment, &stored.versions, &mut update);
        }
    }
    Some(update)
}

pub(crate) fn next_step<'a>(block: &Multiregion, own: RolloutPhase, others: &[Participant<'a>]) -> Option<Step<'a>> {
    let any_is = |phase| others.iter().any(|other| other.phase == Some(phase));
    let failed = others.iter().find(|other| other.fails_this_region(block.on_failure));
    let status = match (own, failed) {
        (RolloutPhase::Pending | RolloutPhase::Running | RolloutPhase::Blocked, Some(failed)) => {
            return Some(Step::FailBecauseOf(failed.name));
        }
        (RolloutPhase::Pending, _) if has_turn(block, others) => DeploymentStatus::Running,
        // That region has seen all others complete, perhaps also some that this one cannot reach.
        (RolloutPhase::Blocked, _) if any_is(RolloutPhase::Unblocking) => DeploymentStatus::Successful,
        (RolloutPhase::Blocked, _) if !others.iter().all(Participant::is_complete) => return None,
        (RolloutPhase::Blocked, _) if any_is(RolloutPhase::Blocked) => DeploymentStatus::Unblocking,
        (RolloutPhase::Blocked | RolloutPhase::Unblocking, _) if !any_is(RolloutPhase::Blocked) => {
            DeploymentStatus::Successful
        }
        _ => return None,
    };
    Some(Step::Become(status))
}

/// Whether all regions have got the job, and this one is among the first `max_parallel` that still have to deploy it.
fn has_turn(block: &Multiregion, others: &[Participant<'_>]) -> bool {
    let is_ahead = |other: &&Participant<'_>| {
        other.is_earlier && matches!(other.phase, Some(RolloutPhase::Pending | RolloutPhase::Running))
    };
    others.iter().all(|other| other.phase.is_some())
        && (block.max_parallel == 0 || others.iter().filter(is_ahead).count() < block.max_parallel as usize)
}

impl Participant<'_> {
    fn is_complete(&self) -> bool {
        matches!(self.phase, Some(RolloutPhase::Blocked | RolloutPhase::Unblocking | RolloutPhase::Successful))
    }

    fn fails_this_region(&self, rule: OnFailure) -> bool {
        let applies = match rule {
            OnFailure::FailLater => self.is_earlier,
            OnFailure::FailAll => true,
            OnFailure::FailLocal => false,
        };
        applies && self.phase.is_some_and(RolloutPhase::has_failed)
    }
}
