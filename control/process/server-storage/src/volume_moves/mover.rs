//! Takes one move to its end. Everything that it needs is in the catalog and on the two nodes, so a new leader goes on where
//! the last one has stopped.

use super::{VolumeMoves, targets};
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::{Command, DynamicVolume, MoveStage, MoveStep, VolumeMove};
use http_util::HttpError;
use model::alloc::preparation::PreparationState;
use model::{AllocId, HostVolumeId, NodeId};
use nomad_api::volume_calls::{MoveCall, MoveState};
use server_core::clock;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The volume's users are down meanwhile.
const POLL_INTERVAL_STOPPED: Duration = Duration::from_millis(100);
/// A move is given up if its nodes cannot be reached for this long. That is enough for an agent to restart.
const PATIENCE: Duration = Duration::from_secs(20);
/// How often a transfer is begun. A later one sends only what is missing.
const ATTEMPTS_MAX: u32 = 3;

#[derive(Debug, PartialEq, Eq)]
enum Next {
    Wait,
    Start,
    StopUsers,
    Cancel(String),
    Abandon,
    Switch { to: String, generation: u64 },
}

pub(super) struct Mover<'a> {
    moves: &'a VolumeMoves,
    id: HostVolumeId,
    attempts: u32,
    failing_since: Option<Instant>,
    /// The users whose replacement this move has asked for. An earlier failure does not count against it.
    asked: BTreeSet<AllocId>,
}

impl<'a> Mover<'a> {
    pub fn new(moves: &'a VolumeMoves, id: HostVolumeId) -> Self {
        Self { moves, id, attempts: 0, failing_since: None, asked: BTreeSet::new() }
    }

    /// Returns when the volume has no move any more, or another one.
    pub async fn run(mut self) {
        let mut last_generation = None;
        loop {
            let Some(volume) = self.moves.replica.snapshot().volumes().host_volume(self.id).cloned() else { return };
            let Some(current) = &volume.relocation.current else { return };
            if last_generation.is_some_and(|last| last != current.generation) {
                return;
            }
            last_generation = Some(current.generation);

            match self.advance(&volume, current).await {
                Ok(true) => self.failing_since = None,
                Ok(false) => {
                    self.failing_since = None;
                    sleep(if current.stage == MoveStage::Copying { POLL_INTERVAL } else { POLL_INTERVAL_STOPPED })
                        .await;
                }
                Err(error) => {
                    self.on_error(&volume, current, &error).await;
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Returns whether the catalog has changed.
    async fn advance(&mut self, volume: &DynamicVolume, current: &VolumeMove) -> Result<bool, HttpError> {
        let generation = current.generation;
        if current.stage == MoveStage::Activating {
            let path = self.moves.call(current.to, self.id, generation, MoveCall::Activate).await?.path;
            self.moves.propose(volume, MoveStep::Complete { generation, path }).await?;
            tracing::info!(volume = volume.spec.name, node = %current.to, "moved a host volume");
            return Ok(true);
        }

        if current.backup.is_some() {
            let Some(step) = self.recover(volume, current).await? else { return Ok(false) };
            tracing::info!(volume = volume.spec.name, ?step, "advancing the recovery of a host volume");
            return self.moves.propose(volume, step).await.map(|()| true);
        }

        // Until the switch, the state of the old node decides the next step.
        let call = match (&current.cancel_reason, current.stage) {
            (Some(_), _) => MoveCall::Cancel,
            (None, MoveStage::Stopping) => MoveCall::Finish,
            (None, _) => MoveCall::Status,
        };
        let state = self.moves.call(volume.node_id, self.id, generation, call).await?.state;
        let step = match decide(volume.relocation.generation, current, state, self.attempts) {
            Next::Switch { to, generation } => MoveStep::Switch { generation, to: parse_node(&to)? },
            Next::Abandon => MoveStep::Abandon { generation },
            Next::Cancel(reason) => {
                MoveStep::Cancel { generation, reason: self.target_failure(current).await.unwrap_or(reason) }
            }
            _ if self.has_lost_its_drain(volume, current) => {
                MoveStep::Cancel { generation, reason: "the drain was canceled".to_owned() }
            }
            Next::Start => match self.target_failure(current).await {
                Some(reason) => MoveStep::Cancel { generation, reason },
                None => return self.start(volume, current).await.map(|()| false),
            },
            Next::StopUsers => return self.stop_users(volume, current).await,
            Next::Wait if self.has_outlasted_its_drain(volume, current) => {
                return self.stop_users(volume, current).await;
            }
            Next::Wait => return self.check_target_answers(current).await.map(|()| false),
        };

        if let MoveStep::Cancel { reason, .. } = &step {
            tracing::warn!(volume = volume.spec.name, reason, "failed to move a host volume");
        }
        self.moves.propose(volume, step).await.map(|()| true)
    }

    /// The old copy is given up only when the new node has all of the volumes.
    async fn recover(&self, volume: &DynamicVolume, current: &VolumeMove) -> Result<Option<MoveStep>, HttpError> {
        let VolumeMove { generation, to, .. } = *current;
        if current.cancel_reason.is_some() {
            return Ok(Some(MoveStep::Abandon { generation }));
        }
        let catalog = self.moves.replica.snapshot();
        if volume.state == cluster_state::HostVolumeState::Ready && !catalog.is_volume_lost(volume) {
            return Ok(Some(MoveStep::Cancel { generation, reason: "the volume is back, with newer data".to_owned() }));
        }
        for member in catalog.volumes_moving_with(volume) {
            let Some(cluster_state::BackupRef { store, repository, id }) = member.recovery().cloned() else {
                return Ok(None);
            };
            let backup = Box::new(nomad_api::VolumeBackup { store, repository, id, ..Default::default() });
            let call = MoveCall::Recover { volume: Box::new(member.into()), backup };
            match self.moves.call(to, member.id, generation, call).await?.state {
                MoveState::Copied => {}
                MoveState::Failed { reason, .. } => return Ok(Some(MoveStep::Cancel { generation, reason })),
                _ => return Ok(None),
            }
        }
        let latest = self.moves.replica.snapshot().volumes().host_volume(self.id).cloned();
        Ok((latest.as_deref() == Some(volume)).then_some(MoveStep::Switch { generation, to }))
    }

    async fn start(&mut self, volume: &DynamicVolume, current: &VolumeMove) -> Result<(), HttpError> {
        let call = |node, call| self.moves.call(node, self.id, current.generation, call);
        let incomplete = || HttpError::internal("the node's answer is incomplete");
        let offer = call(volume.node_id, MoveCall::Prepare).await?.offer.ok_or_else(incomplete)?;
        let endpoint = call(current.to, MoveCall::Receive(Box::new(offer))).await?.endpoint.ok_or_else(incomplete)?;
        call(volume.node_id, MoveCall::Send { to: current.to.to_string(), endpoint, rate: current.rate }).await?;
        self.attempts += 1;
        Ok(())
    }

    async fn stop_users(&mut self, volume: &DynamicVolume, current: &VolumeMove) -> Result<bool, HttpError> {
        let generation = current.generation;
        self.check_target_answers(current).await?;

        // Moves take turns, so that each sees what the others have stopped.
        let _turn = self.moves.stopping.lock().await;
        let catalog = self.moves.replica.snapshot();
        let together = catalog.volumes_moving_with(volume);
        for member in &together {
            if let Err(reason) = targets::check_nodes(&catalog, member, &together, current.to) {
                return self.moves.propose(volume, MoveStep::Cancel { generation, reason }).await.map(|()| true);
            }
            let is_copied = member.id == self.id
                || match self.moves.call(member.node_id, member.id, generation, MoveCall::Status).await?.state {
                    MoveState::Copying => self.has_outlasted_its_drain(volume, current),
                    state => state == MoveState::Copied,
                };
            if !is_copied || member.is_withheld() || !targets::may_stop_users(&catalog, member, clock::now()) {
                return Ok(false);
            }
            match self.prepare_users(&catalog, member, current).await? {
                Some(MoveStep::StopUsers { .. }) => {}
                Some(step) => return self.moves.propose(volume, step).await.map(|()| true),
                None => return Ok(false),
            }
        }
        self.moves.propose(volume, MoveStep::StopUsers { generation }).await.map(|()| true)
    }

    /// Has the new node fetch what the volume's users need. Returns the next step once it has succeeded or failed.
    async fn prepare_users(
        &mut self,
        catalog: &Catalog,
        volume: &DynamicVolume,
        current: &VolumeMove,
    ) -> Result<Option<MoveStep>, HttpError> {
        let generation = current.generation;
        let mut is_ready = true;
        for alloc in targets::running_users(catalog, volume).cloned().collect::<Vec<_>>() {
            let Some(target) = targets::replacement_of(catalog, &alloc, current.to) else { continue };
            let known = alloc.preparation.as_ref().filter(|known| known.target == target);
            match known.and_then(|known| Some((known.state_at(clock::now())?, &known.error))) {
                Some((PreparationState::Ready, _)) => continue,
                Some((PreparationState::Failed, error)) if self.asked.contains(&alloc.id) => {
                    let reason = format!("{} cannot start on the new node: {error}", alloc.name());
                    return Ok(Some(MoveStep::Cancel { generation, reason }));
                }
                _ if alloc.pending_replacement().is_some() => {}
                _ => {
                    let state = PreparationState::Pending;
                    let ask = Command::SetPreparation {
                        alloc_id: alloc.id,
                        target,
                        state,
                        error: String::new(),
                        evals: Vec::new(),
                    };
                    self.moves.replica.propose(ask).await.map_err(|error| HttpError::internal(error.to_string()))?;
                    self.asked.insert(alloc.id);
                }
            }
            is_ready = false;
        }
        Ok(is_ready.then_some(MoveStep::StopUsers { generation }))
    }

    /// The old node cannot tell a new node that is frozen from one that is slow.
    async fn check_target_answers(&self, current: &VolumeMove) -> Result<(), HttpError> {
        self.moves.call(current.to, self.id, current.generation, MoveCall::Status).await.map(drop)
    }

    /// The new node's own failure, such as a full disk. The old node only sees its connection end.
    async fn target_failure(&self, current: &VolumeMove) -> Option<String> {
        match self.moves.call(current.to, self.id, current.generation, MoveCall::Status).await.ok()?.state {
            MoveState::Failed { reason, may_retry: false } => Some(format!("on the new node: {reason}")),
            _ => None,
        }
    }

    fn has_lost_its_drain(&self, volume: &DynamicVolume, current: &VolumeMove) -> bool {
        let catalog = self.moves.replica.snapshot();
        let is_drained = catalog.nodes().get(volume.node_id).is_some_and(|node| node.is_drained());
        current.is_for_drain && current.stage == MoveStage::Copying && !is_drained
    }

    /// The drain's deadline has stopped the users then, so the rest is copied without a limit on the rate.
    fn has_outlasted_its_drain(&self, volume: &DynamicVolume, current: &VolumeMove) -> bool {
        let catalog = self.moves.replica.snapshot();
        let has_ended = catalog.nodes().get(volume.node_id).is_some_and(|node| node.drain.is_none());
        current.is_for_drain && current.stage == MoveStage::Copying && has_ended
    }

    async fn on_error(&mut self, volume: &DynamicVolume, current: &VolumeMove, error: &HttpError) {
        // The volume is busy with a backup or a restore, which will end.
        if error.status() == StatusCode::CONFLICT {
            return;
        }
        if self.failing_since.is_none() {
            tracing::info!(volume = volume.spec.name, error = error.text(), "failed to advance a move; will retry");
        }
        let has_waited = self.failing_since.get_or_insert_with(Instant::now).elapsed() >= PATIENCE;
        let can_cancel = current.stage != MoveStage::Activating && current.cancel_reason.is_none();
        if can_cancel && (has_waited || error.status() == StatusCode::BAD_REQUEST) {
            let reason = error.text().to_owned();
            tracing::warn!(volume = volume.spec.name, reason, "failed to move a host volume");
            // If this fails, so does the next step, and that leads here again.
            let _ = self.moves.propose(volume, MoveStep::Cancel { generation: current.generation, reason }).await;
        }
    }
}

pub(super) fn parse_node(text: &str) -> Result<NodeId, HttpError> {
    text.parse().map_err(|_| HttpError::internal(format!("the node's answer has the invalid node ID {text:?}")))
}

/// `state` is what the old node says, whose copy has the generation `known`.
fn decide(known: u64, current: &VolumeMove, state: MoveState, attempts: u32) -> Next {
    let may_start = current.stage == MoveStage::Copying && attempts < ATTEMPTS_MAX;
    match state {
        // This comes before everything, because it cannot be undone.
        MoveState::Released { to, generation } if generation > known => Next::Switch { to, generation },
        _ if current.cancel_reason.is_some() => Next::Abandon,
        MoveState::Idle | MoveState::Failed { may_retry: true, .. } if may_start => Next::Start,
        MoveState::Idle => Next::Cancel("the agent of the old node has restarted".to_owned()),
        MoveState::Failed { reason, .. } => Next::Cancel(reason),
        MoveState::Released { .. } => Next::Cancel("the old node does not have the volume".to_owned()),
        MoveState::Copied if current.stage == MoveStage::Copying => Next::StopUsers,
        MoveState::Copying | MoveState::Copied | MoveState::Finishing => Next::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(stage: MoveStage, cancel_reason: Option<&str>) -> VolumeMove {
        let cancel_reason = cancel_reason.map(str::to_owned);
        VolumeMove {
            generation: 5,
            to: NodeId::from_random(2),
            stage,
            rate: 0,
            is_for_drain: false,
            cancel_reason,
            backup: None,
        }
    }

    #[test]
    fn a_release_is_followed_at_any_stage_and_even_after_a_cancellation() {
        for stage in [MoveStage::Copying, MoveStage::Stopping] {
            for cancel_reason in [None, Some("by a user")] {
                let released = MoveState::Released { to: "n3".to_owned(), generation: 9 };
                let next = decide(0, &at(stage, cancel_reason), released, 0);
                assert_eq!(next, Next::Switch { to: "n3".to_owned(), generation: 9 });
            }
        }
    }

    #[test]
    fn a_broken_transfer_begins_again_only_while_the_users_run() {
        let broken = || MoveState::Failed { reason: "reset".to_owned(), may_retry: true };
        assert_eq!(decide(0, &at(MoveStage::Copying, None), broken(), 1), Next::Start);
        assert_eq!(decide(0, &at(MoveStage::Copying, None), broken(), ATTEMPTS_MAX), Next::Cancel("reset".to_owned()));
        assert_eq!(decide(0, &at(MoveStage::Stopping, None), broken(), 1), Next::Cancel("reset".to_owned()));
    }
}
