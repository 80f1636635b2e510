//! The leader's duty for moves of host volumes: begins those that drains need, takes each to its end, and has old copies
//! removed. `docs/design/volumes.md` has the protocol.

mod drains;
mod mover;
mod targets;

pub use drains::{TERMINATION_KEY, has_volumes_to_move, why_drain_waits};
pub use targets::{check_target, choose_target, first_step, suits_dependents};

use catalog::Catalog;
use cluster_state::{Command, DynamicVolume, HostVolumeState, MoveStep, OldCopy};
use http_util::HttpError;
use model::node::volume_backup::VOLUME_DATA_ATTRIBUTE;
use model::{HostVolumeId, NodeId, NodeStatus, Timestamp};
use mover::Mover;
use nomad_api::volume_calls::{self, MoveCall, MoveReport, MoveState, VolumeCall};
use server_core::clock;
use server_core::raft::Replica;
use server_nodes::tunnels::Tunnels;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

const TICK: Duration = Duration::from_millis(500);
/// The pause between two attempts at anything but a move in progress.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A copy may have millions of files.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(600);

pub struct VolumeMoves {
    replica: Arc<Replica>,
    tunnels: Arc<Tunnels>,
    /// Held while a move stops allocations.
    stopping: Mutex<()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Work {
    Move,
    BeginForDrain,
    /// The volume's node does not offer it. It may have given it up in a move that the catalog has forgotten.
    Locate,
    Discard {
        node: NodeId,
        generation: u64,
    },
    /// The node offers a copy that is not the volume any more.
    Retire {
        node: NodeId,
        to: NodeId,
        generation: u64,
    },
}

impl VolumeMoves {
    pub fn new(replica: Arc<Replica>, tunnels: Arc<Tunnels>) -> Self {
        Self { replica, tunnels, stopping: Mutex::new(()) }
    }

    pub async fn run(self) {
        let moves = Arc::new(self);
        let mut tasks = JoinSet::new();
        // `None` while the work runs.
        let mut not_before: HashMap<(HostVolumeId, Work), Option<Instant>> = HashMap::new();
        loop {
            while let Some(ended) = tasks.try_join_next() {
                // After a panic, the whole duty is started again.
                let Ok((id, work)) = ended else { return };
                let delay = if work == Work::Move { Duration::ZERO } else { RETRY_INTERVAL };
                not_before.insert((id, work), Some(Instant::now() + delay));
            }
            not_before.retain(|_, time| time.is_none_or(|time| time > Instant::now()));

            let catalog = moves.replica.snapshot();
            let now = clock::now();
            let mut due = stale_copies(&catalog);
            for volume in catalog.volumes().host_volumes() {
                for work in due_work(&catalog, volume, now) {
                    due.push((volume.id, work));
                }
            }
            for (id, work) in due {
                if let Entry::Vacant(entry) = not_before.entry((id, work)) {
                    tasks.spawn(Arc::clone(&moves).perform(id, work));
                    entry.insert(None);
                }
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Has a node remove the old copy of a volume that is deleted. One that a recovery has left may have the only record of
    /// the last writes.
    pub async fn delete_copy(tunnels: &Tunnels, id: HostVolumeId, copy: &OldCopy) -> Result<(), HttpError> {
        let call = if copy.remove_at == OldCopy::KEPT { MoveCall::SetAside } else { MoveCall::Discard };
        Self::remove_copy(tunnels, id, copy.node_id, copy.generation, call).await
    }

    async fn remove_copy(
        tunnels: &Tunnels,
        id: HostVolumeId,
        node: NodeId,
        generation: u64,
        call: MoveCall,
    ) -> Result<(), HttpError> {
        let call = VolumeCall::Move { id: id.to_string(), generation, call };
        tunnels.call::<MoveReport>(node, volume_calls::PATH, &call, DISCARD_TIMEOUT).await.map(drop)
    }

    async fn perform(self: Arc<Self>, id: HostVolumeId, work: Work) -> (HostVolumeId, Work) {
        let volume = self.replica.snapshot().volumes().host_volume(id).cloned();
        let result = match (work, &volume) {
            (Work::Retire { node, to, generation }, _) => {
                self.call(node, id, generation, MoveCall::Retire { to: to.to_string() }).await.map(drop)
            }
            (_, None) => Ok(()),
            (Work::Move, _) => {
                Mover::new(&self, id).run().await;
                Ok(())
            }
            (Work::BeginForDrain, Some(volume)) => self.begin_for_drain(volume).await,
            (Work::Locate, Some(volume)) => self.locate(volume).await,
            (Work::Discard { node, generation }, Some(volume)) => {
                match Self::remove_copy(&self.tunnels, id, node, generation, MoveCall::Discard).await {
                    Ok(()) => self.propose(volume, MoveStep::ForgetCopy { generation }).await,
                    failed => failed,
                }
            }
        };
        if let Err(error) = result {
            let volume = volume.map_or_else(|| id.short(), |volume| volume.spec.name.clone());
            tracing::info!(volume, ?work, error = error.text(), "failed to tend a host volume; will retry");
        }
        (id, work)
    }

    async fn begin_for_drain(&self, volume: &DynamicVolume) -> Result<(), HttpError> {
        // The turn keeps two volumes of one node from both finding that none is moving.
        let _turn = self.stopping.lock().await;
        let catalog = self.replica.snapshot();
        if !drains::is_due(&catalog, volume, clock::now()) {
            return Ok(());
        }
        let to = choose_target(&catalog, volume).map_err(HttpError::bad_request)?;
        self.propose(volume, first_step(&catalog, volume, to, volume.spec.moves.rate, true)).await
    }

    async fn locate(&self, volume: &DynamicVolume) -> Result<(), HttpError> {
        match self.call(volume.node_id, volume.id, 0, MoveCall::Status).await?.state {
            MoveState::Released { to, generation } if generation > volume.relocation.generation => {
                self.propose(volume, MoveStep::Switch { generation, to: mover::parse_node(&to)? }).await
            }
            _ => Ok(()),
        }
    }

    async fn call(
        &self,
        node: NodeId,
        id: HostVolumeId,
        generation: u64,
        call: MoveCall,
    ) -> Result<MoveReport, HttpError> {
        let call = VolumeCall::Move { id: id.to_string(), generation, call };
        self.tunnels.call(node, volume_calls::PATH, &call, CALL_TIMEOUT).await
    }

    async fn propose(&self, volume: &DynamicVolume, step: MoveStep) -> Result<(), HttpError> {
        let evals = match step {
            MoveStep::StopUsers { .. } | MoveStep::Abandon { .. } | MoveStep::Complete { .. } => {
                targets::evals_of_users(&self.replica.snapshot(), volume)
            }
            _ => Vec::new(),
        };
        let proposed = self.replica.propose(Command::MoveVolume { id: volume.id, step, evals }).await;
        proposed.map(drop).map_err(|error| HttpError::internal(error.to_string()))
    }
}

/// A node has one if its disk was reverted, or if the volume was recovered or deleted in its absence.
fn stale_copies(catalog: &Catalog) -> Vec<(HostVolumeId, Work)> {
    let mut due = Vec::new();
    for node in catalog.nodes().iter().filter(|node| node.status == NodeStatus::Ready) {
        for offer in node.inventory.dynamic_volumes.values() {
            let (to, generation) = match catalog.volumes().host_volume(offer.id) {
                Some(volume) if volume.node_id != node.id && offer.generation < volume.relocation.generation => {
                    (volume.node_id, volume.relocation.generation)
                }
                None if catalog.volumes().was_deleted(offer.id) => (node.id, offer.generation),
                _ => continue,
            };
            due.push((offer.id, Work::Retire { node: node.id, to, generation }));
        }
    }
    due
}

fn due_work(catalog: &Catalog, volume: &DynamicVolume, now: Timestamp) -> Vec<Work> {
    let mut work = Vec::new();
    if volume.relocation.current.is_some() {
        work.push(Work::Move);
    } else if volume.state == HostVolumeState::Unavailable && can_be_asked(catalog, volume.node_id) {
        work.push(Work::Locate);
    } else if drains::is_due(catalog, volume, now) {
        work.push(Work::BeginForDrain);
    }

    for copy in &volume.relocation.old_copies {
        // While the volume itself cannot be used, an old copy may be all that is left of it. A partial one has no path.
        let is_spare = volume.state == HostVolumeState::Ready || copy.path.is_empty();
        let has_expired = copy.remove_at != Timestamp::NEVER && copy.remove_at <= now;
        if is_spare && has_expired && can_be_asked(catalog, copy.node_id) {
            work.push(Work::Discard { node: copy.node_id, generation: copy.generation });
        }
    }
    work
}

fn can_be_asked(catalog: &Catalog, id: NodeId) -> bool {
    let Some(node) = catalog.nodes().get(id) else { return false };
    node.status == NodeStatus::Ready && node.attributes.contains_key(VOLUME_DATA_ATTRIBUTE)
}
