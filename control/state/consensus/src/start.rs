//! Starts Raft on a server: loads the store, restores the snapshot, and connects the threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::{Config, Role, StartError, StateMachine, Status, Transport};
use crate::applier::Applier;
use crate::batching::Batching;
use crate::core::{Core, CoreConfig, Position};
use crate::driver::{Callers, Driver, update_status};
use crate::inbox::Inbox;
use crate::io::{Health, LogWriter};
use crate::limit::Limit;
use crate::raft::{Raft, Shared};
use crate::store::snapshots::{self, SnapshotFiles};
use crate::store::{DiskStore, GENESIS, LogStore, StoredState, genesis};
use crate::threads;

/// Maximum number of queued messages from peers.
const MESSAGES_MAX: usize = 4096;

impl Raft {
    /// Opens the log, restores the snapshot into `machine` and starts the threads.
    pub fn start(
        config: Config,
        transport: Arc<dyn Transport>,
        machine: Box<dyn StateMachine>,
    ) -> Result<Raft, StartError> {
        check_config(&config)?;
        let store = DiskStore::open(&config.data_dir, config.id)?;
        Raft::start_on(Box::new(store), config, transport, machine)
    }

    /// Like [`Raft::start`], but with a store supplied by the caller.
    pub fn start_on(
        mut store: Box<dyn LogStore>,
        config: Config,
        transport: Arc<dyn Transport>,
        mut machine: Box<dyn StateMachine>,
    ) -> Result<Raft, StartError> {
        check_config(&config)?;
        let snapshots = SnapshotFiles::open(&config.data_dir)?;
        snapshots.check_no_data_lost()?;
        let stored = load_or_bootstrap(store.as_mut(), &snapshots, &config, machine.as_mut())?;
        let core = Core::new(core_config(&config), stored)
            .map_err(|error| StartError::Config { reason: error.to_string() })?;
        start_threads(core, store, snapshots, config, transport, machine)
    }
}

fn check_config(config: &Config) -> Result<(), StartError> {
    let has_invalid_voters = config.bootstrap.as_ref().is_some_and(|voters| voters.is_empty() || voters.contains(&0));
    let reason = if config.id == 0 {
        "id: must not be 0"
    } else if config.heartbeat_ticks == 0 || config.election_ticks <= config.heartbeat_ticks {
        "election_ticks: must be larger than heartbeat_ticks, which must not be 0"
    } else if config.tick.is_zero() || config.pending_max == 0 || config.snapshot_every == 0 {
        "tick, pending_max and snapshot_every: must not be 0"
    } else if has_invalid_voters {
        "bootstrap: must name the first voters by their ids"
    } else {
        return Ok(());
    };
    Err(StartError::Config { reason: reason.to_owned() })
}

/// Loads the store and restores its snapshot into the state machine. If the store is empty and the configuration names
/// the first voters, this creates the group instead.
fn load_or_bootstrap(
    store: &mut dyn LogStore,
    snapshots: &SnapshotFiles,
    config: &Config,
    machine: &mut dyn StateMachine,
) -> Result<StoredState, StartError> {
    let mut stored = store.load()?;
    if stored.is_new()
        && let Some(voters) = &config.bootstrap
    {
        // A group begins with a snapshot of the empty state machine, which lists the first voters.
        let placeholder = snapshots.write_when_space_allows(GENESIS, &machine.snapshot())?;
        store.write(genesis(voters, placeholder))?;
        store.sync()?;
        return Ok(store.load()?);
    }
    if let Some(snapshot) = &mut stored.snapshot {
        // The placeholder is rebuilt from the file, because old data directories record the size nowhere else.
        snapshot.data = restore_snapshot(snapshots, snapshot.get_metadata().into(), machine)?;
    }
    Ok(stored)
}

/// Restores the snapshot file for position `at` into the state machine. Returns the snapshot's placeholder.
pub(crate) fn restore_snapshot(
    snapshots: &SnapshotFiles,
    at: Position,
    machine: &mut dyn StateMachine,
) -> Result<Vec<u8>, StartError> {
    let mut file = snapshots.read(at)?;
    let placeholder = snapshots::placeholder(file.remaining());
    if let Err(source) = machine.restore(at.index, &mut file) {
        // A damaged file needs another remedy than a snapshot of an incompatible release, so rule that out first.
        snapshots.verify(at)?;
        return Err(StartError::Restore { index: at.index, source });
    }
    Ok(placeholder)
}

fn core_config(config: &Config) -> CoreConfig {
    CoreConfig {
        id: config.id,
        seed: config.seed,
        election_ticks: config.election_ticks,
        heartbeat_ticks: config.heartbeat_ticks,
        snapshot_every: config.snapshot_every,
        trailing: config.trailing,
        log_bytes_max: config.log_bytes_max,
        lease: read_lease(config),
        snapshot_bytes: snapshots::size_in_placeholder,
    }
}

/// The lease lasts two fifths of an election timeout. A follower votes for another server after seven tenths at the
/// earliest (see `core::elections`), and the difference allows for clocks that run at different rates.
fn read_lease(config: &Config) -> Duration {
    if !config.lease_reads {
        return Duration::ZERO;
    }
    let election_timeout = config.tick * u32::try_from(config.election_ticks).unwrap_or(0);
    election_timeout * 2 / 5
}

fn start_threads(
    core: Core,
    store: Box<dyn LogStore>,
    snapshots: SnapshotFiles,
    config: Config,
    transport: Arc<dyn Transport>,
    machine: Box<dyn StateMachine>,
) -> Result<Raft, StartError> {
    // Create what the threads publish and the handle reads.
    let status = Arc::new(Mutex::new(initial_status(config.id, &core)));
    let applied = Arc::new(AtomicU64::new(core.applied()));
    let apply_backlog = Arc::<AtomicUsize>::default();
    let health = Arc::<Health>::default();
    health.check_disk_space(store.as_ref());

    // The driver feeds the two other threads through queues, and they report back through its inbox.
    let (write_queue, writes) = channel();
    let (apply_queue, apply_tasks) = channel();
    let on_fatal = config.on_fatal;
    let started_at = Instant::now();
    let inbox = Inbox::new(Driver {
        core,
        tick: config.tick,
        started_at,
        next_tick: started_at + config.tick,
        transport,
        write_queue,
        apply_queue,
        snapshots: snapshots.clone(),
        apply_backlog: Arc::clone(&apply_backlog),
        apply_bytes_max: config.apply_bytes_max,
        status: Arc::clone(&status),
        on_fatal: on_fatal.clone(),
        batching: Batching::default(),
        callers: Callers::default(),
        health: Arc::clone(&health),
    });
    let log_writer =
        LogWriter { store, driver: inbox.clone(), on_fatal: on_fatal.clone(), health: Arc::clone(&health) };
    let applier = Applier {
        machine,
        snapshots: snapshots.clone(),
        applied: Arc::clone(&applied),
        driver: inbox.clone(),
        on_fatal: on_fatal.clone(),
        waiting_reads: BTreeMap::new(),
    };
    let shared = Shared {
        inbox: inbox.clone(),
        status,
        applied,
        apply_backlog,
        request_limit: Limit::new(config.pending_max),
        message_limit: Limit::new(MESSAGES_MAX),
        leader_contact: Mutex::new(started_at),
        snapshots,
        proposal_bytes_max: config.proposal_bytes_max,
        health,
        threads: Mutex::default(),
    };

    // If a thread cannot be started, dropping `shared` tells the driver to stop, which ends the other threads. That
    // works only if the driver's thread is the first.
    let driver_thread = threads::spawn("raft-driver", &on_fatal, move || inbox.run())?;
    let io_thread = threads::spawn("raft-io", &on_fatal, move || log_writer.run(&writes))?;
    let apply_thread = threads::spawn("raft-apply", &on_fatal, move || applier.run(apply_tasks))?;
    *shared.threads.lock() = vec![driver_thread, io_thread, apply_thread];
    Ok(Raft { shared: Arc::new(shared) })
}

fn initial_status(id: u64, core: &Core) -> Status {
    let mut status = Status {
        id,
        leader: None,
        term: 0,
        role: Role::Learner,
        commit: core.commit(),
        applied: core.applied(),
        voters: Vec::new(),
        learners: Vec::new(),
    };
    update_status(&mut status, core.current_group_state());
    status
}
