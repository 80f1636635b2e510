//! What one region decides about the jobs that it shares with others: when its deployment starts, fails and succeeds,
//! and how many allocations it runs in place of lost regions.
//!
//! ```text
//!   own catalog ──questions──► other regions ──report──► Peers ──decide──► changes of the own catalog
//! ```
//!
//! No region commands another. Each one reads the others' [`Report`]s and changes only its own state. All times are
//! durations on the caller's monotonic clock.

mod peers;
mod report;
mod rollout;
mod takeover;
#[cfg(test)]
mod tests;

pub use peers::Peers;
pub use report::{Question, Report, questions, report};

use catalog::Catalog;
use cluster_state::{Command, DeploymentUpdate, Evaluation, JobRecord};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    UpdateDeployment(DeploymentUpdate),
    /// The new [`cluster_state::RegionalState::taken_over`].
    SetTakeover(BTreeMap<String, u32>),
}

/// The changes that are due for a job.
pub fn decide(catalog: &Catalog, stored: &JobRecord, peers: &Peers, now: Duration) -> Vec<Decision> {
    let update = rollout::next_update(catalog, stored, peers, now).map(Decision::UpdateDeployment);
    let shares = Some(takeover::shares(stored, peers, now)).filter(|shares| *shares != stored.regional.taken_over);
    update.into_iter().chain(shares.map(Decision::SetTakeover)).collect()
}

impl Decision {
    /// `eval` is a new evaluation of the job.
    pub fn into_command(self, eval: Evaluation) -> Command {
        match self {
            Decision::UpdateDeployment(update) => Command::UpdateDeployment { update, eval },
            Decision::SetTakeover(shares) => Command::SetTakeover { job_id: eval.job_id.clone(), shares, eval },
        }
    }
}
