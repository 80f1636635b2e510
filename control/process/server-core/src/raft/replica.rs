//! The handle through which every subsystem uses the replicated state. Reads are here, writes in `propose`.

use super::network_thread::RaftThread;
use super::peers::Peers;
use super::pending_proposals::PendingProposals;
use super::proposal_dedup::ProposalDedup;
use super::state_machine::{CatalogMachine, StateHandles, halt_process};
use super::transport::RaftTransport;
use super::{ReadUnavailable, RegistrationPlanner};
use crate::clock;
use crate::data_dir::{DataDir, DataDirError, ServerFile};
use crate::state::events::Events;
use crate::state::watch::Watches;
use catalog::Catalog;
use cluster_state::features;
use consensus::{PeerState, Raft, Role, Status};
use model::{Index, ServerId};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How many jobs may wait for their plan and their commit. They also get at most half of Raft's queue, so that reports of
/// health and the plans that replace failed allocations find room.
const REGISTRATIONS_MAX: usize = 512;

/// This server's member of the Raft group, with its copy of the catalog.
pub struct Replica {
    pub(super) id: ServerId,
    pub(super) raft: Raft,
    pub(super) status: watch::Receiver<Status>,
    pub(super) catalog: watch::Receiver<Catalog>,
    pub(super) peers: Arc<Peers>,
    pub(super) pending: Arc<PendingProposals>,
    pub(super) dedup: ProposalDedup,
    /// A permit for each job that the leader is registering.
    pub(super) registrations: Semaphore,
    /// A permit for each job that this server's API is reading, validating or proposing.
    pub(super) submissions: Semaphore,
    events: Arc<Events>,
    watches: Arc<Watches>,
    timings: crate::stats::timings::Timings,
    network_thread: RaftThread,
    /// Alive while this server leads.
    planner: Mutex<Option<Weak<dyn RegistrationPlanner>>>,
}

/// The settings of [`consensus::Config`] that operators choose.
#[derive(Clone, Copy)]
pub struct ReplicaOptions {
    pub pending_max: usize,
    pub lease_reads: bool,
    pub tuning: config::RaftTuning,
}

#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("failed to start the Raft network thread")]
    Thread(#[source] std::io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Raft(#[from] consensus::StartError),
}

impl Replica {
    /// Opens the log in the data directory and starts Raft.
    pub fn start(
        data_dir: &DataDir,
        server: &ServerFile,
        tls: pki::MtlsConfigs,
        options: ReplicaOptions,
    ) -> Result<Self, ReplicaError> {
        let (machine, StateHandles { catalog, events, watches, pending }) = CatalogMachine::new(Arc::new(halt_process));
        let peers = Arc::new(Peers::new(tls, catalog.clone(), server));
        let network_thread = RaftThread::start().map_err(ReplicaError::Thread)?;
        let transport = RaftTransport::new(Arc::clone(&peers), network_thread.handle().clone(), Handle::current());
        let transport = Arc::new(transport);
        let mut config = consensus::Config::new(server.id, data_dir.raft_dir(), clock::random_seed());
        // Only until the cluster is bootstrapped. Otherwise a first server that lost its log would start a second
        // cluster.
        config.bootstrap = data_dir.bootstrap_file()?.map(|_| vec![server.id]);
        // The size of commands is limited where they are proposed. This only keeps them within one RPC message.
        config.proposal_bytes_max = pki::RPC_MESSAGE_BYTES_MAX - (1 << 20);
        config.pending_max = options.pending_max;
        config.lease_reads = options.lease_reads;
        config.election_ticks *= usize::from(options.tuning.multiplier.unwrap_or(1));
        config.snapshot_every = options.tuning.snapshot_threshold.unwrap_or(config.snapshot_every);
        config.trailing = options.tuning.trailing_logs.unwrap_or(config.trailing);
        // A lease is a part of this server's election timeout, and is safe only if no other server has a shorter one.
        if config.lease_reads && options.tuning.multiplier.is_some_and(|factor| factor > 1) {
            tracing::warn!("`lease_reads` has no effect with a `raft_multiplier` above 1");
            config.lease_reads = false;
        }
        let raft = Raft::start(config, Arc::clone(&transport) as _, Box::new(machine))?;
        transport.attach(raft.clone());
        Ok(Self {
            id: server.server_id(),
            status: watch_status(&raft),
            raft,
            catalog,
            peers,
            pending,
            dedup: ProposalDedup::default(),
            registrations: Semaphore::new(options.pending_max.div_ceil(2).min(REGISTRATIONS_MAX)),
            submissions: Semaphore::new(REGISTRATIONS_MAX),
            events,
            watches,
            timings: Default::default(),
            network_thread,
            planner: Mutex::default(),
        })
    }

    pub fn timings(&self) -> &crate::stats::timings::Timings {
        &self.timings
    }

    /// The newest state that this server has applied.
    pub fn snapshot(&self) -> Catalog {
        self.catalog.borrow().clone()
    }

    /// Waits until the local catalog contains every write that was acknowledged before this call.
    pub async fn read_barrier(&self) -> Result<(), ReadUnavailable> {
        retry_read_index(|| self.raft.read_index()).await
    }

    /// The members of the Raft group as this server sees them. Like a read, this waits for room in Raft's queue.
    pub async fn raft_peers(&self) -> Result<Vec<PeerState>, consensus::ReadError> {
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            match self.raft.peers().await {
                Err(consensus::ReadError::Overloaded) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Resolves when the feature level has reached the baseline, which is the last step of bootstrapping.
    pub async fn when_initialized(&self) {
        let _ = self.catalog.clone().wait_for(|catalog| catalog.feature_level() >= features::BASELINE).await;
    }

    pub fn is_leader(&self) -> bool {
        self.status.borrow().role == Role::Leader
    }

    pub fn leader(&self) -> Option<ServerId> {
        self.status.borrow().leader.filter(|id| *id != 0).map(ServerId)
    }

    pub fn leader_address(&self) -> Option<SocketAddr> {
        self.leader().and_then(|id| self.peers.address(id))
    }

    pub fn id(&self) -> ServerId {
        self.id
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    pub fn status(&self) -> &watch::Receiver<Status> {
        &self.status
    }

    pub fn catalog(&self) -> &watch::Receiver<Catalog> {
        &self.catalog
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    pub fn events(&self) -> &Arc<Events> {
        &self.events
    }

    pub fn watches(&self) -> &Arc<Watches> {
        &self.watches
    }

    /// The runtime that carries heartbeats and votes.
    pub fn network_runtime(&self) -> &Handle {
        self.network_thread.handle()
    }

    pub fn set_registration_planner(&self, planner: Weak<dyn RegistrationPlanner>) {
        *self.planner.lock() = Some(planner);
    }

    pub(super) fn registration_planner(&self) -> Option<Arc<dyn RegistrationPlanner>> {
        self.planner.lock().as_ref()?.upgrade()
    }
}

/// The index as shown to API clients. It is never 0, which Nomad's headers and clients use for "no index".
pub fn api_index(index: Index) -> u64 {
    index.0.max(1)
}

/// Waits for a read index, and requests another only if that failed. Consensus retransmits lost requests itself. A
/// newer request would cover more writes, and so would never complete on a server that always lags a little.
async fn retry_read_index<F>(read_index: impl Fn() -> F) -> Result<(), ReadUnavailable>
where
    F: Future<Output = Result<u64, consensus::ReadError>>,
{
    let deadline = Instant::now() + READ_TIMEOUT;
    let mut reason = ReadUnavailable::NoLeader;
    while Instant::now() < deadline {
        match timeout_at(deadline, read_index()).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(consensus::ReadError::Stopped)) => return Err(ReadUnavailable::NoLeader),
            Ok(Err(consensus::ReadError::Overloaded)) => {
                reason = ReadUnavailable::Overloaded;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Ok(Err(_)) => tokio::time::sleep(RETRY_DELAY).await,
            Err(_) => {}
        }
    }
    Err(reason)
}

fn watch_status(raft: &Raft) -> watch::Receiver<Status> {
    let (sender, receiver) = watch::channel(raft.status());
    raft.subscribe(Box::new(move |status| {
        sender.send_replace(status.clone());
    }));
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn read_barrier_succeeds_on_a_lagging_server() {
        // Every request has to wait until all is applied that was committed before.
        let lags = || async {
            tokio::time::sleep(READ_TIMEOUT / 2).await;
            Ok(7)
        };
        assert!(retry_read_index(lags).await.is_ok());
    }
}
