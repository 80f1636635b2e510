//! Nomad's status descriptions, which its clients match, for the ones that the catalog stores. A stored text without
//! an equivalent stays as it is.

use cluster_state::Deployment;
use model::{Allocation, ClientStatus, DeploymentStatus, TaskPhase};

pub(crate) const MIGRATING: &str = "alloc is being migrated";
pub(crate) const RESCHEDULED: &str = "alloc was rescheduled because it failed";

/// An allocation's `DesiredDescription`.
pub(crate) fn stop_reason(stored: &str) -> &str {
    match stored {
        "a newer version of the job replaces it" => "alloc is being updated due to job update",
        "the job is stopped"
        | "the job was removed"
        | "the job is periodic or parameterized now"
        | "its group is no longer part of the job"
        | "its version was never promoted"
        | "its deployment failed"
        | "not needed after scaling down"
        | "another allocation holds its slot"
        | "another allocation runs on its node"
        | "its node is not feasible for the job" => "alloc not needed due to job update",
        "its node is draining" | "moved to a better node by rebalancing" | "alloc was stopped by user" => MIGRATING,
        "its node is down" => "alloc is lost since its node is down",
        "not needed after a disconnected node reconnected" => "alloc not needed due to disconnected client reconnect",
        other => other,
    }
}

/// An allocation's `ClientDescription`.
pub(crate) fn client_status(alloc: &Allocation) -> &str {
    let has_started = || alloc.task_states.values().any(|state| state.phase != TaskPhase::Pending);
    match alloc.client {
        ClientStatus::Pending if !alloc.task_states.is_empty() && !has_started() => "No tasks have started",
        ClientStatus::Running => "Tasks are running",
        ClientStatus::Complete => "All tasks have completed",
        ClientStatus::Failed => "Failed tasks",
        ClientStatus::Pending | ClientStatus::Lost => &alloc.client_description,
    }
}

/// A deployment's `StatusDescription`, which also tells what a running one waits for.
pub(crate) fn deployment_progress(deployment: &Deployment) -> &str {
    if deployment.status != DeploymentStatus::Running || !deployment.awaits_promotion() {
        return &deployment.status_description;
    }
    let mut with_canaries = deployment.groups.values().filter(|group| group.desired_canaries > 0);
    if with_canaries.all(|group| group.auto_promote) {
        "Deployment is running pending automatic promotion"
    } else if deployment.groups.values().any(|group| group.awaits_promotion() && group.healthy < group.desired_canaries)
    {
        "Deployment is running and waiting for healthy canaries"
    } else {
        "Deployment is running but requires manual promotion"
    }
}

/// The `StatusDescription` of a cancelled deployment.
pub(crate) fn cancellation(stored: &str) -> &str {
    match stored {
        "the job was stopped" => "Cancelled because job is stopped",
        "a newer version of the job took its place" | "the job was restarted" | "the job was scaled" => {
            "Cancelled due to newer version of job"
        }
        other => other,
    }
}

/// An evaluation's `StatusDescription`.
pub(crate) fn evaluation(stored: &str) -> &str {
    match stored {
        "waits for capacity" => "created to place remaining allocations",
        _ if stored.starts_with("waits for room in quota") => "created to place remaining allocations",
        _ if stored.starts_with("canceled: evaluation ") => "canceled after more recent eval was processed",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::DeploymentGroup;
    use model::{DeploymentId, Job, Timestamp, UpdatePolicy};

    fn described(auto_promote: &[bool], canaries: u32, healthy: u32, status: DeploymentStatus) -> String {
        let group = |(number, &auto_promote): (usize, &bool)| {
            let policy = UpdatePolicy { auto_promote, ..UpdatePolicy::default() };
            (
                number.to_string(),
                DeploymentGroup { healthy, ..DeploymentGroup::new(&policy, 3, canaries, Timestamp(1)) },
            )
        };
        let groups = auto_promote.iter().enumerate().map(group).collect();
        let begun = Deployment::begin(DeploymentId::from_random(1), &Job::named("web"), groups, Timestamp(1));
        deployment_progress(&Deployment { status, status_description: "stored".to_owned(), ..begun }).to_owned()
    }

    #[test]
    fn a_running_deployment_says_who_promotes_its_canaries() {
        assert!(described(&[true, false], 1, 1, DeploymentStatus::Running).ends_with("but requires manual promotion"));
        assert!(described(&[true, true], 1, 1, DeploymentStatus::Running).ends_with("pending automatic promotion"));
        assert!(described(&[false], 2, 1, DeploymentStatus::Running).ends_with("waiting for healthy canaries"));
        assert_eq!(described(&[false], 0, 0, DeploymentStatus::Running), "stored");
        assert_eq!(described(&[false], 1, 1, DeploymentStatus::Paused), "stored");
    }
}
