//! One server: consensus core, disk and state machine, connected as in the real server.

use std::time::Duration;

use catalog::LockTimers;
use cluster_state::store::lock::LockChange;
use consensus::{Core, CoreConfig, Effect, LogStore, MemoryStore, Write, genesis};
use rand::RngExt;
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::Mutation;
use crate::clients::locks::SPEEDUP;
use crate::state_machine::{SimStateMachine, StartError};

pub const ELECTION_TICKS: usize = 10;
pub const TICK_MS: u64 = 50;
/// The lease time that the real server uses with these ticks.
const LEASE: Duration = Duration::from_millis(200);

/// A server. When its power fails, everything but the disk's contents is lost.
pub struct Node {
    pub id: u64,
    pub disk: MemoryStore,
    pub running: Option<Running>,
    /// Increases with each start: timers and fsyncs of earlier runs are ignored.
    pub run: u64,
    pub reads_by_lease: bool,
    /// The highest feature level that the server's release knows.
    pub knows: u32,
}

/// What a power failure takes of the writes that no fsync covered.
pub enum Loss {
    AllBut(usize),
    /// Some sectors of what was being written, and everything after it.
    Sectors(Xoshiro256PlusPlus),
}

pub struct Running {
    pub core: Core,
    pub machine: SimStateMachine,
    /// Reads that wait until the state machine has reached an index.
    pub reads: Vec<(u64, u64)>,
    /// Ids of the writes handed to the disk, oldest first. The running fsync covers the first `fsync` of them.
    pub writes: Vec<u64>,
    pub fsync: Option<usize>,
    /// The term of the last entry that was applied.
    pub applied_term: u64,
    /// The monotonic clock in milliseconds, and the world's time when it was last read.
    clock: u64,
    clock_read_at: u64,
    timers: LockTimers,
}

impl Node {
    pub fn new(id: u64, reads_by_lease: bool, knows: u32) -> Node {
        Node { id, disk: MemoryStore::default(), running: None, run: 0, reads_by_lease, knows }
    }

    pub fn bootstrap(&mut self, voters: &[u64], machine: &SimStateMachine) {
        self.write(genesis(voters, machine.encode()));
        self.disk.sync_first(usize::MAX);
    }

    /// Starts the server from the disk's contents.
    pub fn start(&mut self, seed: u64) -> Result<(), StartError> {
        self.run += 1;
        let loaded = self.disk.durable();
        let snapshot = loaded.snapshot.as_ref().map_or(&[][..], |snapshot| &snapshot.data);
        let machine = SimStateMachine::decode(snapshot, self.knows)?;
        let lease = if self.reads_by_lease { LEASE } else { Duration::ZERO };
        let core = Core::new(config(self.id, seed, lease), loaded)?;
        self.running = Some(Running {
            core,
            machine,
            reads: Vec::new(),
            writes: Vec::new(),
            fsync: None,
            applied_term: 0,
            clock: 0,
            clock_read_at: 0,
            timers: LockTimers::default(),
        });
        Ok(())
    }

    /// Simulates a power failure.
    pub fn crash(&mut self, loss: Loss, mutation: Mutation) {
        let vote_before = self.disk.durable().hard_state;
        let in_progress = self.running.take().and_then(|running| running.fsync).unwrap_or_default();
        match loss {
            Loss::AllBut(kept) => self.disk.crash(kept),
            Loss::Sectors(mut rng) => {
                let torn = self.disk.tear(in_progress, || rng.random_bool(0.2));
                torn.expect("what a power failure leaves in the journal is read");
            }
        }
        if mutation == Mutation::ForgetVote {
            let mut forgotten = self.disk.durable().hard_state;
            forgotten.vote = 0;
            debug_assert!(forgotten.term >= vote_before.term);
            self.write(Write { hard_state: Some(forgotten), ..Write::default() });
            self.disk.sync_first(usize::MAX);
        }
    }

    /// Hands a write to the disk.
    pub fn write(&mut self, write: Write) {
        let buffered = self.disk.write(write);
        debug_assert!(buffered.is_ok(), "memory does not fail");
    }

    pub fn is_leader(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.core.is_leader())
    }
}

impl Running {
    /// The reads that can now be answered, with the numbers that the answers contain.
    pub fn answerable(&mut self) -> Vec<u64> {
        let index = self.machine.index;
        let (ready, waiting): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.reads).into_iter().partition(|(_, needs)| *needs <= index);
        self.reads = waiting;
        ready.into_iter().map(|(read, _)| read).collect()
    }

    /// Advances the clocks. The monotonic one takes `pace` percent of the real time for the same distance.
    pub fn tick(&mut self, now: u64, pace: u64) {
        self.core.tick();
        self.clock += (now - self.clock_read_at) * 100 / pace;
        self.clock_read_at = now;
    }

    /// The lock sessions and lock delays that have expired, if this server leads.
    pub fn expired(&mut self) -> Vec<LockChange> {
        match &self.machine.catalog {
            Some(replica) if self.core.is_leader() => self.timers.due(self.clock() * SPEEDUP, &replica.state),
            _ => {
                self.timers = LockTimers::default();
                Vec::new()
            }
        }
    }

    pub fn clock(&self) -> Duration {
        Duration::from_millis(self.clock)
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        self.core.take_effects()
    }
}

/// Uses small limits, so that snapshots, log compaction and lagging followers occur in every run.
fn config(id: u64, seed: u64, lease: Duration) -> CoreConfig {
    CoreConfig {
        id,
        seed,
        election_ticks: ELECTION_TICKS,
        heartbeat_ticks: 2,
        snapshot_every: 30,
        trailing: 20,
        log_bytes_max: 16 << 10,
        lease,
        snapshot_bytes: <[u8]>::len,
    }
}
