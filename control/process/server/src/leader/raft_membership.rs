//! Keeps Raft's membership in line with the servers that the catalog lists, and raises the feature
//! level once all servers support the next one.

use super::autopilot::HealthTracker;
use crate::cluster::membership::Membership;
use catalog::Catalog;
use cluster_state::features::BASELINE;
use cluster_state::{Autopilot, Command, FEATURE_LEVEL};
use consensus::{ChangeError, MembershipChange};
use futures::future::join_all;
use model::{Index, ServerId};
use server_core::raft::Replica;
use std::time::Duration;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(500);

/// Maintains the membership. Runs while this server leads.
pub(crate) async fn run(
    replica: &Replica,
    membership: &Membership,
    initial_autopilot: Option<&Autopilot>,
    scheduler_defaults: Option<&config::SchedulerDefaults>,
) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let began = Instant::now();
    let mut tracker = HealthTracker::default();
    loop {
        ticks.tick().await;
        let catalog = replica.snapshot();

        // The settings from the configuration are tried at every tick, because they may need a higher feature level.
        raise_feature_level(replica, membership, &catalog).await;
        if let Some(autopilot) = initial_autopilot {
            apply_initial_autopilot(replica, &catalog, autopilot).await;
        }
        if let Some(defaults) = scheduler_defaults {
            super::initial_settings::apply_scheduler_defaults(replica, defaults).await;
        }

        // Autopilot removes a dead server only from the catalog. `reconcile` then removes it from Raft, at the next
        // tick.
        let Ok(peers) = replica.raft_peers().await else { continue };
        let (health, actions) =
            tracker.evaluate(began.elapsed(), replica.id().0, &peers, catalog.cluster().autopilot());
        membership.set_health(health);
        if let Some(dead) = actions.remove.map(ServerId).filter(|id| catalog.cluster().server(*id).is_some()) {
            tracing::warn!(server = dead.0, "autopilot is removing a dead server");
            if let Err(error) = membership.deregister_server(dead).await {
                tracing::warn!(server = dead.0, %error, "failed to remove a dead server");
            }
        }
        reconcile(replica, membership, &catalog, &actions.promote).await;
    }
}

/// Raises the feature level, which enables new commands; see [`next_level`].
async fn raise_feature_level(replica: &Replica, membership: &Membership, catalog: &Catalog) {
    let level = catalog.feature_level();
    if level >= FEATURE_LEVEL || catalog.cluster().bootstrap_record().is_none() {
        return;
    }

    let others = catalog.cluster().servers().filter(|server| server.id != replica.id());
    let hellos = join_all(others.map(|server| membership.hello_of(server.id))).await;
    let levels: Vec<Option<u32>> = hellos.into_iter().map(|hello| Some(hello?.feature_level)).collect();
    let Some(next) = next_level(level, &levels) else { return };
    match replica.propose(Command::SetFeatureLevel { level: next }).await {
        Ok(_) => tracing::info!(level = next, "raised the cluster's feature level"),
        Err(error) => tracing::warn!(%error, "failed to raise the feature level; will retry"),
    }
}

/// The level to rise to, given those of the other servers that respond. One that does not may run the previous release,
/// so the level passes the baseline only when all respond. The baseline itself needs only a majority, because the cluster
/// accepts no writes below it.
fn next_level(current: u32, others: &[Option<u32>]) -> Option<u32> {
    let responding = others.iter().flatten().count() + 1;
    let servers = others.len() + 1;
    let common = others.iter().flatten().fold(FEATURE_LEVEL, |common, level| common.min(*level));
    if common < BASELINE || responding <= servers / 2 {
        return None;
    }
    let next = if responding == servers { common } else { BASELINE };
    (next > current).then_some(next)
}

/// Applies the settings from this server's configuration, unless somebody has changed them before.
async fn apply_initial_autopilot(replica: &Replica, catalog: &Catalog, autopilot: &Autopilot) {
    let command = Command::SetAutopilot { autopilot: autopilot.clone(), cas: Some(Index(0)) };
    let is_untouched =
        catalog.cluster().bootstrap_record().is_some() && catalog.cluster().autopilot().modified_at_index == Index(0);
    if is_untouched && command.feature_level() <= catalog.feature_level() {
        match replica.propose(command).await {
            Ok(_) => tracing::info!("applied the autopilot settings from the configuration"),
            Err(error) => {
                tracing::warn!(%error, "failed to apply the autopilot settings from the configuration; will retry")
            }
        }
    }
}

/// Adjusts Raft's members to the catalog's list, in one change if possible: new servers become learners,
/// learners that have caught up become voters, and servers that are no longer listed are removed.
async fn reconcile(replica: &Replica, membership: &Membership, catalog: &Catalog, promotable: &[u64]) {
    // After a recovery, the catalog still lists the lost servers, which must not be added to Raft again.
    if membership.is_recovering() {
        return;
    }

    let changes = wanted_changes(catalog, &replica.raft().status(), promotable);
    // A leader that is no longer listed leaves its removal to its successor.
    if changes.contains(&MembershipChange::Remove(replica.id().0)) {
        return membership.step_down().await;
    }

    // If the combined change fails, try each on its own, so that one server that is not ready does
    // not hold up the others.
    if !changes.is_empty() && !change_membership(replica, &changes).await && changes.len() > 1 {
        for change in changes {
            change_membership(replica, &[change]).await;
        }
    }
}

fn wanted_changes(catalog: &Catalog, status: &consensus::Status, promotable: &[u64]) -> Vec<MembershipChange> {
    let mut changes = Vec::new();
    for server in catalog.cluster().servers() {
        let id = server.id.0;
        if !status.voters.contains(&id) && !status.learners.contains(&id) {
            changes.push(MembershipChange::AddLearner(id));
        }
    }
    for &id in &status.learners {
        if catalog.cluster().server(ServerId(id)).is_some() && promotable.contains(&id) {
            changes.push(MembershipChange::Promote(id));
        }
    }

    // The first server is a member before it is listed.
    let is_founded = catalog.cluster().servers().next().is_some();
    for &id in status.voters.iter().chain(&status.learners) {
        if is_founded && catalog.cluster().server(ServerId(id)).is_none() {
            changes.push(MembershipChange::Remove(id));
        }
    }
    changes
}

/// Makes a membership change. Returns whether it succeeded.
async fn change_membership(replica: &Replica, changes: &[MembershipChange]) -> bool {
    let described = changes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    // A change waits for a quorum, and must not block the next tick indefinitely.
    match tokio::time::timeout(Duration::from_secs(5), replica.raft().change(changes.to_vec())).await {
        Ok(Ok(_)) => {
            tracing::info!(changes = described, "Raft membership changed");
            return true;
        }
        Ok(Err(ChangeError::NotCaughtUp { id, behind })) => tracing::debug!(id, behind, "learner has not caught up"),
        Ok(Err(ChangeError::Busy)) => tracing::debug!(changes = described, "another membership change is in progress"),
        Ok(Err(error)) => {
            tracing::warn!(changes = described, %error, "failed to change the Raft membership; will retry")
        }
        Err(_) => tracing::warn!(changes = described, "timed out waiting for a membership change"),
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_passes_the_baseline_only_when_all_servers_respond() {
        let newest = Some(FEATURE_LEVEL);
        assert_eq!(next_level(BASELINE, &[newest, newest]), newest);
        assert_eq!(next_level(BASELINE, &[newest, None]), None);
        assert_eq!(next_level(BASELINE, &[newest, Some(BASELINE)]), None);
    }

    #[test]
    fn an_old_cluster_reaches_the_baseline_without_a_lost_server_but_not_beside_an_old_one() {
        let newest = Some(FEATURE_LEVEL);
        assert_eq!(next_level(8, &[newest, None]), Some(BASELINE));
        assert_eq!(next_level(8, &[None, None]), None);
        assert_eq!(next_level(8, &[newest, Some(BASELINE - 1)]), None);
    }
}
