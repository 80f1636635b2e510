//! Keeps Raft's membership in line with the servers that the catalog lists, and raises the feature
//! level once all servers support the next one.

use crate::leader::autopilot::HealthTracker;
use crate::raft::replica::ServerState;
use catalog::Catalog;
use consensus::{ChangeError, MembershipChange};
use futures::future::join_all;
use model::{Command, Index, ServerId};
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(500);

/// Maintains the membership. Runs while this server leads.
pub(crate) async fn run(member: &ServerState) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (began, mut tracker) = (Instant::now(), HealthTracker::default());
    loop {
        ticks.tick().await;
        let catalog = member.snapshot();
        raise_feature_level(member, &catalog).await;
        apply_initial_autopilot(member, &catalog).await;
        let Ok(peers) = member.raft.peers().await else { continue };
        let (health, actions) = tracker.evaluate(began.elapsed(), member.id.0, &peers, catalog.autopilot());
        *member.autopilot.lock().unwrap_or_else(PoisonError::into_inner) = health;
        if let Some(dead) = actions.remove.map(ServerId).filter(|id| catalog.server(*id).is_some()) {
            tracing::warn!(server = dead.0, "a server has been dead for long: autopilot removes it");
            if let Err(error) = member.deregister_server(dead).await {
                tracing::warn!(server = dead.0, %error, "the dead server stays");
            }
        }
        reconcile(member, &catalog, &actions.promote).await;
    }
}

/// Raises the feature level, which enables new commands, once every server supports it. A server
/// that does not answer may run an older release, so all have to answer.
async fn raise_feature_level(member: &ServerState, catalog: &Catalog) {
    let level = catalog.feature_level();
    if level >= model::FEATURE_LEVEL || catalog.bootstrap_record().is_none() {
        return;
    }
    let others = catalog.servers().filter(|server| server.id != member.id);
    let levels = join_all(others.map(|server| member.feature_level_of(server.id))).await;
    let Some(common) = levels.into_iter().chain([Some(model::FEATURE_LEVEL)]).min().flatten() else { return };
    if common > level {
        match member.propose(Command::SetFeatureLevel { level: common }).await {
            Ok(_) => tracing::info!(level = common, "every server speaks the new feature level"),
            Err(error) => tracing::warn!(%error, "the feature level stays"),
        }
    }
}

/// Applies the settings from this server's configuration, unless somebody has changed them before.
async fn apply_initial_autopilot(member: &ServerState, catalog: &Catalog) {
    let Some(autopilot) = &member.autopilot_at_first else { return };
    let command = Command::SetAutopilot { autopilot: autopilot.clone(), cas: Some(Index(0)) };
    let is_untouched = catalog.bootstrap_record().is_some() && catalog.autopilot().modified_at_index == Index(0);
    if is_untouched && command.feature_level() <= catalog.feature_level() {
        match member.propose(command).await {
            Ok(_) => tracing::info!("autopilot is set as this server's configuration says"),
            Err(error) => tracing::warn!(%error, "autopilot is not set as this server's configuration says"),
        }
    }
}

/// Adjusts Raft's members to the catalog's list, in one change if possible: new servers become learners,
/// learners that have caught up become voters, and servers that are no longer listed are removed.
async fn reconcile(member: &ServerState, catalog: &Catalog, promotable: &[u64]) {
    if member.is_recovering.load(Ordering::Acquire) {
        return;
    }
    let changes = wanted_changes(catalog, &member.raft.status(), promotable);
    if changes.contains(&MembershipChange::Remove(member.id.0)) {
        return member.step_down().await;
    }
    // If the combined change fails, try each on its own, so that one server that is not ready does
    // not hold up the others.
    if !changes.is_empty() && !change_membership(member, &changes).await && changes.len() > 1 {
        for change in changes {
            change_membership(member, &[change]).await;
        }
    }
}

fn wanted_changes(catalog: &Catalog, status: &consensus::Status, promotable: &[u64]) -> Vec<MembershipChange> {
    let is_listed = |id: &u64| catalog.server(ServerId(*id)).is_some();
    let is_member = |id: &u64| status.voters.contains(id) || status.learners.contains(id);
    let new = catalog.servers().map(|server| server.id.0).filter(|id| !is_member(id)).map(MembershipChange::AddLearner);
    let ready = status.learners.iter().filter(|id| is_listed(id) && promotable.contains(id));
    // The founder is a member before it is listed.
    let is_founded = catalog.servers().next().is_some();
    let gone = status.voters.iter().chain(&status.learners).filter(|id| is_founded && !is_listed(id));
    let ready = ready.copied().map(MembershipChange::Promote);
    new.chain(ready).chain(gone.copied().map(MembershipChange::Remove)).collect()
}

/// Makes a membership change. Returns whether it succeeded.
async fn change_membership(member: &ServerState, changes: &[MembershipChange]) -> bool {
    // A change waits for a quorum, and must not block the next tick indefinitely.
    match tokio::time::timeout(Duration::from_secs(5), member.raft.change(changes.to_vec())).await {
        Ok(Ok(_)) => {
            tracing::info!(?changes, "membership changed");
            return true;
        }
        Ok(Err(ChangeError::NotCaughtUp { id, behind })) => tracing::debug!(id, behind, "learner has not caught up"),
        Ok(Err(ChangeError::Busy)) => tracing::debug!(?changes, "another change of membership is under way"),
        Ok(Err(error)) => tracing::warn!(?changes, %error, "membership not changed"),
        Err(_) => tracing::warn!(?changes, "membership change takes long"),
    }
    false
}
