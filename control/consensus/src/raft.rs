//! The public handle [`Raft`]: it passes requests to the driver and returns futures for the replies. A caller may do a
//! round of the driver itself (see [`crate::inbox`]), so it must hold no lock that the transport or a watcher takes.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_channel::oneshot;

use crate::api::{
    ChangeError, Committed, Config, MembershipChange, OnFatal, PeerState, ProposeError, ReadError, Role, StartError,
    StateMachine, Status, StoreError, Transport, Watcher,
};
use crate::applier::Applier;
use crate::batching::Batching;
use crate::core::{Core, CoreConfig, Position};
use crate::driver::{Driver, Input, Limit, Requests, Responder, update_status};
use crate::inbox::Inbox;
use crate::io;
use crate::store::states::{self, StateFiles};
use crate::store::{DiskStore, GENESIS, Loaded, LogStore, StateReader, StateWriter, Write, genesis};

/// A future for a reply. It works with any executor.
pub struct Pending<T, E> {
    answer: oneshot::Receiver<Result<T, E>>,
    stopped: E,
}

impl<T, E: Clone + Unpin> Future for Pending<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.answer).poll(context).map(|answer| answer.unwrap_or_else(|_| Err(self.stopped.clone())))
    }
}

/// This server's membership in the Raft group. Clones share it; dropping the last one stops it.
#[derive(Clone)]
pub struct Raft {
    shared: Arc<Shared>,
}

struct Shared {
    inbox: Inbox,
    status: Arc<Mutex<Status>>,
    applied: Arc<AtomicU64>,
    backlog: Arc<AtomicUsize>,
    requests: Limit,
    messages: Limit,
    /// When the leader's last message arrived, or when this server started.
    leader_contact: Mutex<Instant>,
    states: StateFiles,
    proposal_bytes_max: usize,
    health: Arc<Health>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Conditions that the threads report for metrics and health checks.
#[derive(Default)]
pub(crate) struct Health {
    pub(crate) disk_is_full: AtomicBool,
    /// When the disk last became full.
    pub(crate) disk_filled_at: Mutex<Option<Instant>>,
    pub(crate) messages_refused: AtomicU64,
}

/// Maximum number of queued messages from peers. Further ones are dropped; Raft repeats them.
const MESSAGES_MAX: usize = 4096;

impl Raft {
    /// Opens the log, restores the snapshot into `machine` and starts the threads.
    pub fn start(
        config: Config,
        transport: Arc<dyn Transport>,
        machine: Box<dyn StateMachine>,
    ) -> Result<Raft, StartError> {
        check(&config)?;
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
        check(&config)?;
        let states = StateFiles::open(&config.data_dir)?;
        states.check_no_data_lost()?;
        let loaded = load(store.as_mut(), &states, &config, machine.as_mut())?;
        let core = Core::new(core_config(&config), loaded)
            .map_err(|error| StartError::Config { reason: error.to_string() })?;
        start_threads(core, store, states, config, transport, machine)
    }

    /// Proposes a command. The future resolves once the command is committed and applied on this server.
    pub fn propose(&self, command: Vec<u8>) -> Pending<Committed, ProposeError> {
        let (bytes, bytes_max) = (command.len(), self.shared.proposal_bytes_max);
        if bytes > bytes_max {
            return refused(ProposeError::TooLarge { bytes, bytes_max }, ProposeError::Stopped);
        }
        self.request(ProposeError::Overloaded, ProposeError::Stopped, |answer| Input::Propose {
            command,
            reply: answer,
        })
    }

    /// Obtains an index that covers every write acknowledged before this call. The future resolves
    /// once this server's state machine has applied it.
    pub fn read_index(&self) -> Pending<u64, ReadError> {
        self.request(ReadError::Overloaded, ReadError::Stopped, |answer| Input::Read { reply: answer })
    }

    /// Changes the membership; only the leader can. The changes take effect together, and the
    /// future resolves with their log index once they are applied on this server.
    pub fn change(&self, changes: Vec<MembershipChange>) -> Pending<u64, ChangeError> {
        self.request(ChangeError::Busy, ChangeError::Stopped, |answer| Input::Change { changes, reply: answer })
    }

    /// Checks whether [`Raft::change`] would be proposed now, for callers that have something to
    /// prepare before the change.
    pub fn may_change(&self, changes: Vec<MembershipChange>) -> Pending<(), ChangeError> {
        self.request(ChangeError::Busy, ChangeError::Stopped, |answer| Input::MayChange { changes, reply: answer })
    }

    /// The members as this server sees them, including itself.
    pub fn peers(&self) -> Pending<Vec<PeerState>, ReadError> {
        self.request(ReadError::Overloaded, ReadError::Stopped, |answer| Input::Peers { reply: answer })
    }

    /// Processes a message from `sender`, whose identity the transport has verified. Malformed
    /// messages and those that claim another sender are dropped and logged.
    pub fn step(&self, sender: u64, message: Vec<u8>) {
        if self.shared.status.lock().leader == Some(sender) {
            *self.shared.leader_contact.lock() = Instant::now();
        }
        if let Some(permit) = self.shared.messages.take() {
            self.shared.inbox.deliver(Input::Step { sender, message, permit });
        }
    }

    /// Opens the state that belongs to an outgoing snapshot message. Blocks on disk IO.
    pub fn open_state(&self, message: &[u8]) -> Result<StateReader, StoreError> {
        self.shared.states.read(states::describe_snapshot(message).0)
    }

    /// Creates the file for the state that belongs to a peer's snapshot message. The state must be
    /// complete before the message is passed to [`Raft::step`]. Returns `None` if this server no
    /// longer needs it. Blocks on disk IO.
    pub fn receive_state(&self, message: &[u8]) -> Result<Option<StateWriter>, StoreError> {
        let is_needed = states::describe_snapshot(message).0.index > self.status().commit;
        is_needed.then(|| self.shared.states.receive(message)).transpose()
    }

    /// Reports that the transport could not deliver to `peer`. The leader then probes the peer
    /// instead of streaming entries, and repeats a snapshot.
    pub fn report_unreachable(&self, peer: u64) {
        self.send(Input::Unreachable(peer));
    }

    /// Reports that the connection on which `peer` sent its messages broke. If `peer` is the
    /// leader, the next election starts earlier.
    pub fn report_disconnected(&self, peer: u64) {
        self.send(Input::Disconnected(peer));
    }

    /// Reports that clients of `peer` wait until it has applied the log. A busy leader then holds back nothing for it.
    pub fn report_waiting(&self, peer: u64) {
        self.shared.inbox.deliver(Input::Waiting(peer));
    }

    /// Asks this server, if it is the leader, to transfer leadership to `to`. Use
    /// [`Raft::subscribe`] to see the outcome.
    pub fn transfer_leader(&self, to: u64) {
        self.send(Input::TransferLeader(to));
    }

    /// The current status as this server knows it.
    pub fn status(&self) -> Status {
        Status { applied: self.shared.applied.load(Ordering::Acquire), ..self.shared.status.lock().clone() }
    }

    /// Time since the leader was last heard from. State read without [`Raft::read_index`] is at most this old.
    pub fn last_contact(&self) -> Duration {
        match self.shared.status.lock().role {
            Role::Leader => Duration::ZERO,
            _ => self.shared.leader_contact.lock().elapsed(),
        }
    }

    /// Bytes of committed entries that wait for this server's state machine.
    pub fn apply_backlog(&self) -> usize {
        self.shared.backlog.load(Ordering::Relaxed)
    }

    /// Whether this server's disk is too full for it to accept commands.
    pub fn is_disk_full(&self) -> bool {
        self.shared.health.disk_is_full.load(Ordering::Relaxed)
    }

    /// For how long this server's disk has been full; zero if it is not.
    pub fn disk_full_for(&self) -> Duration {
        self.shared.health.disk_filled_at.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Number of messages of peers that no correct server sends.
    pub fn refused_messages(&self) -> u64 {
        self.shared.health.messages_refused.load(Ordering::Relaxed)
    }

    /// Calls `watcher` now and at each change of role, leader, term or membership. It runs within a
    /// round of the driver, on any thread, so it must be brief.
    pub fn subscribe(&self, watcher: Watcher) {
        self.send(Input::Subscribe(watcher));
    }

    /// Stops and joins the threads; waiting requests fail with `Stopped`. Blocks until a write to the log has ended.
    /// A snapshot that is being written or received is abandoned. Must not be called from a watcher or the state
    /// machine.
    pub fn shutdown(&self) {
        self.send(Input::Stop);
        let threads = std::mem::take(&mut *self.shared.threads.lock());
        for thread in threads {
            // A panic was already reported through `on_fatal`.
            let _ = thread.join();
        }
        self.shared.states.close();
    }

    fn request<T, E>(&self, overloaded: E, stopped: E, input: impl FnOnce(Responder<T, E>) -> Input) -> Pending<T, E> {
        let Some(permit) = self.shared.requests.take() else { return refused(overloaded, stopped) };
        let (sender, answer) = oneshot::channel();
        self.shared.inbox.deliver(input(Responder::new(sender, permit)));
        Pending { answer, stopped }
    }

    fn send(&self, input: Input) {
        self.shared.inbox.post(input);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.inbox.post(Input::Stop);
    }
}

fn refused<T, E>(refusal: E, stopped: E) -> Pending<T, E> {
    let (sender, answer) = oneshot::channel();
    let _ = sender.send(Err(refusal));
    Pending { answer, stopped }
}

fn check(config: &Config) -> Result<(), StartError> {
    let invalid_bootstrap = config.bootstrap.as_ref().is_some_and(|voters| voters.is_empty() || voters.contains(&0));
    let reason = if config.id == 0 {
        "id: must not be 0"
    } else if config.heartbeat_ticks == 0 || config.election_ticks <= config.heartbeat_ticks {
        "election_ticks: must be larger than heartbeat_ticks, which must not be 0"
    } else if config.tick.is_zero() || config.pending_max == 0 || config.snapshot_every == 0 {
        "tick, pending_max and snapshot_every: must not be 0"
    } else if invalid_bootstrap {
        "bootstrap: must name the first voters by their ids"
    } else {
        return Ok(());
    };
    Err(StartError::Config { reason: reason.to_owned() })
}

/// Loads the store and restores the snapshot into the state machine. Bootstraps the group if the store is empty and
/// `bootstrap` is set.
fn load(
    store: &mut dyn LogStore,
    states: &StateFiles,
    config: &Config,
    machine: &mut dyn StateMachine,
) -> Result<Loaded, StartError> {
    let mut loaded = store.load()?;
    if let (true, Some(voters)) = (loaded.is_new(), &config.bootstrap) {
        let data = states.write_out(GENESIS, &machine.snapshot())?;
        return Ok(bootstrap(store, voters, data)?);
    }
    if let Some(snapshot) = &mut loaded.snapshot {
        // The size is taken from the file: old data directories record it nowhere else.
        snapshot.data = restore(states, snapshot.get_metadata().into(), machine)?;
    }
    Ok(loaded)
}

/// Restores the state file at `at` into the machine. Returns the placeholder for the state.
pub(crate) fn restore(
    states: &StateFiles,
    at: Position,
    machine: &mut dyn StateMachine,
) -> Result<Vec<u8>, StartError> {
    let mut state = states.read(at)?;
    let placeholder = states::placeholder(state.remaining());
    match machine.restore(at.index, &mut state) {
        Ok(()) => Ok(placeholder),
        // If the file is damaged, report that instead of an incompatible snapshot.
        Err(source) => {
            Err(states.check(at).map_or_else(Into::into, |()| StartError::Restore { index: at.index, source }))
        }
    }
}

fn bootstrap(store: &mut dyn LogStore, voters: &[u64], data: Vec<u8>) -> Result<Loaded, StoreError> {
    store.write(genesis(voters, data))?;
    store.sync()?;
    store.load()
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
        lease: if config.lease_reads {
            config.tick * u32::try_from(config.election_ticks).unwrap_or(0) * 2 / 5
        } else {
            Duration::ZERO
        },
        state_bytes: states::bytes_of,
    }
}

fn start_threads(
    core: Core,
    store: Box<dyn LogStore>,
    states: StateFiles,
    config: Config,
    transport: Arc<dyn Transport>,
    machine: Box<dyn StateMachine>,
) -> Result<Raft, StartError> {
    let (writes, write_queue) = channel();
    let (works, work_queue) = channel();
    let status = Arc::new(Mutex::new(first_status(config.id, &core)));
    let applied = Arc::new(AtomicU64::new(core.applied()));
    let (backlog, health) = (Arc::<AtomicUsize>::default(), Arc::<Health>::default());
    io::check_space(store.as_ref(), &health);
    let (on_fatal, started) = (config.on_fatal.clone(), Instant::now());
    let inbox = Inbox::new(Driver {
        core,
        tick: config.tick,
        started,
        next_tick: started + config.tick,
        transport,
        writes,
        apply_queue: works,
        states: states.clone(),
        backlog: backlog.clone(),
        apply_bytes_max: config.apply_bytes_max,
        status: status.clone(),
        on_fatal: on_fatal.clone(),
        batching: Batching::default(),
        requests: Requests::default(),
        health: Arc::clone(&health),
    });
    let applier = Applier {
        machine,
        states: states.clone(),
        applied: applied.clone(),
        driver: inbox.clone(),
        on_fatal: on_fatal.clone(),
        readers: BTreeMap::new(),
    };
    // If a thread cannot be started, dropping this stops those before it. The driver's has to be the first for that.
    let shared = Shared {
        inbox: inbox.clone(),
        status,
        applied,
        backlog,
        requests: Limit::new(config.pending_max),
        messages: Limit::new(MESSAGES_MAX),
        leader_contact: Mutex::new(started),
        states,
        proposal_bytes_max: config.proposal_bytes_max,
        health: Arc::clone(&health),
        threads: Mutex::default(),
    };
    *shared.threads.lock() = vec![
        spawn_driver(inbox.clone(), &on_fatal)?,
        spawn_io(store, write_queue, inbox, &on_fatal, health)?,
        spawn("raft-apply", &on_fatal, move || applier.run(work_queue))?,
    ];
    Ok(Raft { shared: Arc::new(shared) })
}

fn first_status(id: u64, core: &Core) -> Status {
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

fn spawn_io(
    store: Box<dyn LogStore>,
    writes: Receiver<Write>,
    driver: Inbox,
    on_fatal: &OnFatal,
    health: Arc<Health>,
) -> Result<JoinHandle<()>, StartError> {
    let fatal = on_fatal.clone();
    spawn("raft-io", on_fatal, move || io::run(store, writes, driver, fatal, health))
}

fn spawn_driver(inbox: Inbox, on_fatal: &OnFatal) -> Result<JoinHandle<()>, StartError> {
    spawn("raft-driver", on_fatal, move || inbox.run())
}

pub(crate) fn spawn(
    name: &'static str,
    on_fatal: &OnFatal,
    body: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    let on_fatal = on_fatal.clone();
    let guarded = move || {
        let _watch = PanicGuard { name, on_fatal: &on_fatal };
        body();
    };
    thread::Builder::new().name(name.to_owned()).spawn(guarded).map_err(StartError::Thread)
}

/// Reports a panic of a consensus thread as fatal, so that no server keeps running without it.
/// raft-rs asserts its invariants.
pub(crate) struct PanicGuard<'f> {
    pub(crate) name: &'static str,
    pub(crate) on_fatal: &'f OnFatal,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            (self.on_fatal)(&format!("thread {} panicked; its message is above", self.name));
        }
    }
}
