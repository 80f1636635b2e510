//! The event loop: virtual time, the queue of future events, and their effects on servers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_state::store::lock::LockChange;
use cluster_state::{Command, FEATURE_LEVEL};
use consensus::{CommittedEntry, Effect, GroupState, MembershipChange};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::clients::locks::LockClients;
use crate::clients::oracle::Oracle;
use crate::clients::watches::Watchers;
use crate::invariants::Invariants;
use crate::network::{Conditions, Links, arrivals};
use crate::node::{ELECTION_TICKS, Loss, Node, Running, TICK_MS};
use crate::state_machine::{InjectedBug, LEVEL_BEFORE, Levels, SimStateMachine, encode_as, encode_command};
use crate::{Focus, Mutation, Plan, Violation};

pub const FOUNDERS: [u64; 3] = [1, 2, 3];
pub const SERVERS: [u64; 5] = [1, 2, 3, 4, 5];

pub struct World {
    pub rng: Xoshiro256PlusPlus,
    pub plan: Plan,
    pub now: u64,
    pub nodes: Vec<Node>,
    pub weather: Conditions,
    pub links: Links,
    pub oracle: Oracle,
    pub invariants: Invariants,
    /// Maximum duration of an fsync, by server.
    pub fsync_max_ms: BTreeMap<u64, u64>,
    /// Servers whose disk is full, and when there is room again.
    pub full_until: BTreeMap<u64, u64>,
    /// Servers whose next fsync will fail.
    pub broken_disks: BTreeSet<u64>,
    /// The rate of each server's monotonic clock, in percent.
    pub paces: BTreeMap<u64, u64>,
    /// Stopped processes, and when they continue.
    pub paused: BTreeMap<u64, u64>,
    /// The error of each server's wall clock.
    pub clock_errors: BTreeMap<u64, u64>,
    pub watchers: Watchers,
    pub lockers: LockClients,
    pub events: u64,
    queue: BTreeMap<(u64, u64), Event>,
    queued: u64,
    /// (server, index) -> (term, command): writes to acknowledge when the server applies that index.
    waiting: BTreeMap<(u64, u64), (u64, u64)>,
    /// The last command by which each server, as the leader, ended what had expired.
    ending: BTreeMap<u64, u64>,
}

pub enum Event {
    Tick { server: u64, run: u64 },
    Arrive { from: u64, to: u64, message: Vec<u8> },
    Fsync { server: u64, run: u64 },
    SnapshotTaken { server: u64, run: u64, index: u64, data: Vec<u8> },
    Room { server: u64 },
    HangUp { from: u64, to: u64 },
    Reboot { server: u64, run: u64 },
}

impl Event {
    /// The server whose process must be running for this event.
    fn server(&self) -> u64 {
        match self {
            Event::Tick { server, .. }
            | Event::Fsync { server, .. }
            | Event::SnapshotTaken { server, .. }
            | Event::Room { server }
            | Event::Reboot { server, .. }
            | Event::Arrive { to: server, .. }
            | Event::HangUp { to: server, .. } => *server,
        }
    }
}

pub type CheckResult = Result<(), Violation>;

/// Up to a tenth off, like the clocks of bad machines.
pub fn default_pacing() -> BTreeMap<u64, u64> {
    SERVERS.iter().map(|server| (*server, 90 + server * 4)).collect()
}

impl World {
    pub fn new(seed: u64, plan: Plan) -> World {
        let level = if plan.upgrades { LEVEL_BEFORE } else { FEATURE_LEVEL };
        let mut nodes: Vec<Node> = SERVERS.iter().map(|id| Node::new(*id, plan.leases, level)).collect();
        let machine = SimStateMachine::genesis(plan.catalog, level);
        let founders = nodes.iter_mut().filter(|node| FOUNDERS.contains(&node.id));
        founders.for_each(|node| node.bootstrap(&FOUNDERS, &machine));
        World {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            plan,
            now: 0,
            nodes,
            weather: if plan.focus == Focus::Elections { Conditions::SLOW } else { Conditions::CALM },
            links: Links::default(),
            oracle: Oracle::default(),
            invariants: Invariants::default(),
            fsync_max_ms: BTreeMap::new(),
            full_until: BTreeMap::new(),
            broken_disks: BTreeSet::new(),
            paces: default_pacing(),
            paused: BTreeMap::new(),
            clock_errors: BTreeMap::new(),
            watchers: Watchers::new(if plan.catalog { SERVERS.len() } else { 0 }),
            lockers: LockClients::default(),
            events: 0,
            queue: BTreeMap::new(),
            queued: 0,
            waiting: BTreeMap::new(),
            ending: BTreeMap::new(),
        }
    }

    /// Processes the next event. False if there is none before `until`.
    pub fn advance(&mut self, until: u64) -> Result<bool, Violation> {
        let due = self.queue.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        if due > until {
            self.now = until;
            return Ok(false);
        }
        if let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            self.events += 1;
            self.happen(event)?;
        }
        Ok(true)
    }

    fn happen(&mut self, event: Event) -> CheckResult {
        if let Some(until) = self.paused_until(event.server()) {
            self.schedule(until - self.now, event);
            return Ok(());
        }
        let server = match event {
            Event::Tick { server, run } => return self.tick(server, run),
            Event::Arrive { from, to, message } => self.arrive(from, to, &message),
            Event::Fsync { server, run } => self.fsync_ends(server, run),
            Event::SnapshotTaken { server, run, index, data } => self.snapshot_taken(server, run, index, data),
            Event::Room { server } => {
                self.begin_fsync(server);
                None
            }
            Event::HangUp { from, to } => self.on_disconnect(from, to),
            Event::Reboot { server, run } => return self.reboot(server, run),
        };
        match server {
            Some(server) => self.perform_effects(server),
            None => Ok(()),
        }
    }

    pub fn schedule(&mut self, after: u64, event: Event) {
        self.queued += 1;
        self.queue.insert((self.now + after, self.queued), event);
    }

    pub fn start(&mut self, server: u64) -> CheckResult {
        if self.node(server).running.is_some() {
            return Ok(());
        }
        let seed = self.rng.random();
        // A restarted server may be the newer release, and then stays at it.
        let upgraded = self.plan.upgrades && self.rng.random_bool(0.2);
        let node = self.node(server);
        node.knows = if upgraded { FEATURE_LEVEL } else { node.knows };
        node.start(seed)
            .map_err(|error| Violation { invariant: "a crash leaves a usable disk", what: error.to_string() })?;
        let run = node.run;
        let index = node.running.as_ref().map_or(0, |running| running.machine.index);
        if self.plan.mutation == Mutation::ForgetVote {
            self.break_silence(server);
        }
        self.invariants.on_restore(server, index);
        self.schedule(1, Event::Tick { server, run });
        self.perform_effects(server)
    }

    /// Removes a server's silence after a restart, during which it must not vote.
    fn break_silence(&mut self, server: u64) {
        if let Some(running) = self.node(server).running.as_mut() {
            (0..ELECTION_TICKS).for_each(|_| running.core.tick());
        }
    }

    pub fn crash(&mut self, server: u64) {
        let unsynced = self.node(server).disk.unsynced();
        let loss = if self.rng.random_bool(0.5) {
            Loss::AllBut(self.rng.random_range(0..=unsynced))
        } else {
            Loss::Sectors(Xoshiro256PlusPlus::seed_from_u64(self.rng.random()))
        };
        let mutation = self.plan.mutation;
        self.node(server).crash(loss, mutation);
        self.paused.remove(&server);
        self.broken_disks.remove(&server);
        self.forget_waiting(server);
    }

    fn reboot(&mut self, server: u64, run: u64) -> CheckResult {
        if self.node(server).run != run || self.node(server).running.is_none() {
            return Ok(());
        }
        self.crash(server);
        self.start(server)
    }

    pub fn node(&mut self, server: u64) -> &mut Node {
        &mut self.nodes[server as usize - 1]
    }

    pub fn leader(&self) -> Option<u64> {
        let term = |node: &&Node| node.running.as_ref().map(|running| running.core.term());
        self.nodes.iter().filter(|node| node.is_leader()).max_by_key(term).map(|node| node.id)
    }

    /// The server that a client asks to write: mostly a leader.
    fn writable(&mut self) -> u64 {
        let leaders: Vec<u64> = self.nodes.iter().filter(|node| node.is_leader()).map(|node| node.id).collect();
        let anyone = self.rng.random_bool(0.05);
        let candidates = if anyone || leaders.is_empty() { SERVERS.to_vec() } else { leaders };
        candidates.choose(&mut self.rng).copied().unwrap_or(1)
    }

    /// A client writes one to three numbers.
    pub fn write(&mut self) -> CheckResult {
        let server = self.writable();
        let count = self.rng.random_range(1..=3);
        let commands: Vec<u64> = (0..count).map(|_| self.oracle.new_command()).collect();
        self.propose(server, &commands)
    }

    pub fn propose(&mut self, server: u64, commands: &[u64]) -> CheckResult {
        let clock = self.wall_clock(server);
        let levels = self.levels(server);
        let encoded = commands.iter().map(|command| encode_command(*command, levels, clock)).collect();
        self.propose_encoded(server, commands, encoded)
    }

    pub fn propose_as(&mut self, server: u64, number: u64, command: Command) -> CheckResult {
        let encoded = encode_as(number, command, self.wall_clock(server));
        self.propose_encoded(server, &[number], vec![encoded])
    }

    /// Whether the outcome of this command is still open.
    pub fn awaits(&self, number: u64) -> bool {
        self.waiting.values().any(|(_, command)| *command == number)
    }

    /// The time in seconds that a server believes it to be.
    fn wall_clock(&self, server: u64) -> u64 {
        self.now / 1000 + self.clock_errors.get(&server).copied().unwrap_or(3600)
    }

    fn propose_encoded(&mut self, server: u64, commands: &[u64], encoded: Vec<Vec<u8>>) -> CheckResult {
        // A stopped process gives no answer, and the client notices that by a timeout.
        if self.paused_until(server).is_some() {
            commands.iter().for_each(|command| self.oracle.refused(*command));
            return Ok(());
        }
        let Some(running) = self.node(server).running.as_mut() else { return Ok(()) };
        // As a busy leader does, but for much longer: until its next tick.
        if commands.first().is_some_and(|command| command % 3 == 0) {
            running.core.hold_back();
        }
        match running.core.propose(encoded) {
            Ok(position) => {
                for (index, command) in (position.index..).zip(commands) {
                    self.waiting.insert((server, index), (position.term, *command));
                }
            }
            Err(_) => commands.iter().for_each(|command| self.oracle.refused(*command)),
        }
        self.perform_effects(server)
    }

    /// The feature levels for proposing commands of the catalog.
    fn levels(&self, server: u64) -> Option<Levels> {
        let cluster = self.nodes[server as usize - 1].running.as_ref()?.machine.cluster_level();
        let levels = self.nodes.iter().map(|node| node.knows);
        let common = if self.plan.mutation == Mutation::RaiseLevelEarly { levels.max() } else { levels.min() };
        self.plan.catalog.then_some(Levels { cluster, common: common? })
    }

    pub fn read(&mut self) -> CheckResult {
        let leaders: Vec<u64> = self.nodes.iter().filter(|node| node.is_leader()).map(|node| node.id).collect();
        // With leases, only leaders matter: one that was deposed without noticing may give a wrong answer.
        let candidates = if self.plan.leases && !leaders.is_empty() { leaders } else { SERVERS.to_vec() };
        let server = candidates.choose(&mut self.rng).copied().unwrap_or(1);
        if self.node(server).running.is_none() || self.paused_until(server).is_some() {
            return Ok(());
        }
        let read = self.oracle.read_begins();
        let skips_quorum = self.plan.mutation == Mutation::ReadWithoutQuorum && self.node(server).is_leader();
        let clock = Duration::from_millis(self.now * 100 / self.paces[&server]);
        if let Some(running) = self.node(server).running.as_mut() {
            if skips_quorum {
                running.reads.push((read, 0));
            } else {
                running.core.read_index(read, clock);
            }
        }
        self.answer_reads(server)?;
        self.perform_effects(server)
    }

    pub fn change(&mut self, changes: &[MembershipChange]) -> CheckResult {
        let Some(leader) = self.leader() else { return Ok(()) };
        if let Some(running) = self.node(leader).running.as_mut() {
            // Refusals are fine; the effects of accepted changes are checked by the invariants.
            let _ = running.core.change(changes);
        }
        self.perform_effects(leader)
    }

    pub fn transfer(&mut self, to: u64) -> CheckResult {
        let Some(leader) = self.leader() else { return Ok(()) };
        if let Some(running) = self.node(leader).running.as_mut() {
            running.core.transfer_leader(to);
        }
        self.perform_effects(leader)
    }

    /// Breaks the connections from a server to the others, whether or not it keeps running. Messages in transit
    /// still arrive.
    pub fn disconnect(&mut self, from: u64) {
        let after = self.weather.delay_max_ms + 1;
        SERVERS.into_iter().filter(|to| *to != from).for_each(|to| self.schedule(after, Event::HangUp { from, to }));
    }

    fn on_disconnect(&mut self, from: u64, to: u64) -> Option<u64> {
        self.node(to).running.as_mut()?.core.report_disconnected(from);
        Some(to)
    }

    /// Watchers follow one server for a while, then switch to another.
    pub fn watch(&mut self) -> CheckResult {
        if self.plan.catalog {
            let at = self.rng.random_range(0..SERVERS.len());
            let server = SERVERS.choose(&mut self.rng).copied().unwrap_or(1);
            self.watchers.poll(at, &self.nodes[server as usize - 1])?;
        }
        Ok(())
    }

    /// A client of the lock makes its next request, every tenth of a second or more often.
    pub fn lock(&mut self) -> CheckResult {
        if !self.plan.catalog || !self.rng.random_bool(0.5) {
            return Ok(());
        }
        let server = self.writable();
        let number = self.oracle.new_number();
        let change = self.lockers.request(number, self.now, &mut self.rng);
        self.propose_as(server, number, Command::ChangeLock(change))?;
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let mut replicas = running.filter_map(|running| running.machine.catalog.as_ref());
        replicas.try_for_each(|replica| self.lockers.check(self.now, &replica.state))
    }

    /// Ends what has expired. As the real leader, this one waits for the answer before it looks again.
    fn end_expired(&mut self, server: u64) -> CheckResult {
        if self.ending.get(&server).is_some_and(|last| self.awaits(*last)) {
            return Ok(());
        }
        let expired = self.node(server).running.as_mut().map(Running::expired);
        for change in expired.unwrap_or_default() {
            let number = self.oracle.new_number();
            self.ending.insert(server, number);
            let change = match change {
                LockChange::Destroy { id, .. } if self.plan.mutation == Mutation::EndRenewed => {
                    LockChange::Destroy { id, renewed_at: None }
                }
                change => change,
            };
            self.propose_as(server, number, Command::ChangeLock(change))?;
        }
        Ok(())
    }

    pub fn paused_until(&self, server: u64) -> Option<u64> {
        self.paused.get(&server).copied().filter(|until| *until > self.now)
    }

    fn tick(&mut self, server: u64, run: u64) -> CheckResult {
        let now = self.now;
        let pace = self.paces[&server];
        let node = self.node(server);
        let Some(running) = node.running.as_mut().filter(|_| node.run == run) else { return Ok(()) };
        running.tick(now, pace);
        self.schedule(TICK_MS * pace / 100, Event::Tick { server, run });
        if self.plan.catalog {
            self.end_expired(server)?;
        }
        self.perform_effects(server)
    }

    fn arrive(&mut self, from: u64, to: u64, message: &[u8]) -> Option<u64> {
        if !self.links.carries(from, to) {
            return None;
        }
        // Peers send nothing that would be refused; if they did, the check for convergence would fail.
        let _ = self.node(to).running.as_mut()?.core.step(from, message);
        Some(to)
    }

    fn fsync_ends(&mut self, server: u64, run: u64) -> Option<u64> {
        if self.node(server).run == run && self.broken_disks.contains(&server) {
            // As in the real server: after an error, the process ends without further promises.
            self.crash(server);
            return None;
        }
        let ack = self.plan.mutation != Mutation::AckBeforeFsync;
        let node = self.node(server);
        if node.run != run {
            return None;
        }
        let running = node.running.as_mut()?;
        let covered = running.fsync.take()?;
        node.disk.sync_first(covered);
        let last = running.writes.drain(..covered).next_back()?;
        if ack {
            running.core.persisted(last);
        }
        self.begin_fsync(server);
        Some(server)
    }

    /// Writes what waits. As in the real server, nothing is written while the disk is full.
    fn begin_fsync(&mut self, server: u64) {
        if let Some(until) = self.full_until.get(&server).copied().filter(|until| *until > self.now) {
            return self.schedule(until - self.now, Event::Room { server });
        }
        let max = self.fsync_max_ms.get(&server).copied().unwrap_or(8);
        let takes = self.rng.random_range(1..=max);
        let node = self.node(server);
        let run = node.run;
        let Some(running) = node.running.as_mut() else { return };
        if running.fsync.is_none() && !running.writes.is_empty() {
            running.fsync = Some(running.writes.len());
            self.schedule(takes, Event::Fsync { server, run });
        }
    }

    fn perform_effects(&mut self, server: u64) -> CheckResult {
        loop {
            let Some(running) = self.node(server).running.as_mut() else { return Ok(()) };
            let effects = running.take_effects();
            if effects.is_empty() {
                return self.invariants.on_event(&self.nodes[server as usize - 1], &self.oracle);
            }
            effects.into_iter().try_for_each(|effect| self.perform(server, effect))?;
        }
    }

    fn perform(&mut self, server: u64, effect: Effect) -> CheckResult {
        match effect {
            Effect::Persist(write) => self.persist(server, write),
            Effect::Send { to, message } => self.send(server, to, message),
            Effect::Apply(entries) => return self.apply(server, &entries),
            Effect::Restore { at, data } => return self.restore(server, at.index, &data),
            Effect::TakeSnapshot { at } => self.take_snapshot(server, at.index),
            Effect::ReadReady { reads, index } => return self.read_ready(server, &reads, index),
            Effect::ReadFailed { .. } => {}
            Effect::Changed(group) => self.on_changed(server, &group),
            Effect::Halt { reason } | Effect::DataLost { reason } => {
                return Err(Violation { invariant: "no server halts", what: reason });
            }
        }
        Ok(())
    }

    fn persist(&mut self, server: u64, write: consensus::Write) {
        let early = self.plan.mutation == Mutation::AckBeforeFsync;
        let id = write.id;
        let gives_vote = write.entries.is_empty()
            && write.hard_state.as_ref().is_some_and(|state| ![0, server].contains(&state.vote));
        if gives_vote && self.plan.focus == Focus::Elections && self.rng.random_bool(0.5) {
            // Another candidate may ask for a vote in the same term.
            let after = self.rng.random_range(5..100);
            let run = self.node(server).run;
            self.schedule(after, Event::Reboot { server, run });
        }
        let node = self.node(server);
        node.write(write);
        if let Some(running) = node.running.as_mut() {
            running.writes.push(id);
            if early {
                running.core.persisted(id);
            }
        }
        self.begin_fsync(server);
    }

    fn send(&mut self, from: u64, to: u64, message: Vec<u8>) {
        let late = self.links.delay(from, to);
        for after in arrivals(&mut self.rng, &self.weather) {
            self.schedule(after + late, Event::Arrive { from, to, message: message.clone() });
        }
    }

    fn apply(&mut self, server: u64, entries: &[CommittedEntry]) -> CheckResult {
        self.invariants.on_apply(server, entries)?;
        for entry in entries {
            let mutation = self.plan.mutation;
            let twice = mutation == Mutation::ApplyTwice && self.rng.random_bool(0.001);
            let bug = InjectedBug {
                drops_events: mutation == Mutation::DropEvent && self.rng.random_bool(0.01),
                takes_stale_epochs: mutation == Mutation::TakeStaleEpoch,
            };
            if let Some(running) = self.node(server).running.as_mut() {
                running.applied_term = entry.term;
                running.machine.apply(entry, bug)?;
                if twice {
                    running.machine.apply(entry, bug)?;
                }
            }
            self.acknowledge(server, entry)?;
        }
        self.answer_reads(server)
    }

    fn acknowledge(&mut self, server: u64, entry: &CommittedEntry) -> CheckResult {
        let waiting = self.waiting.remove(&(server, entry.index));
        let running = self.nodes[server as usize - 1].running.as_ref();
        if let (Some((term, command)), Some(running)) = (waiting, running)
            && term == entry.term
        {
            self.oracle.acknowledged(command, entry.index, running.core.term());
            if let Some(replica) = &running.machine.catalog {
                self.lockers.answered(command, self.now, &replica.state)?;
            }
        }
        Ok(())
    }

    fn restore(&mut self, server: u64, index: u64, data: &[u8]) -> CheckResult {
        let machine = SimStateMachine::decode(data, self.node(server).knows);
        let machine = machine
            .map_err(|error| Violation { invariant: "snapshots match their metadata", what: error.to_string() })?;
        if machine.index != index {
            let what = format!("the snapshot said to be at {index} is at {}", machine.index);
            return Err(Violation { invariant: "snapshots match their metadata", what });
        }
        self.invariants.on_restore(server, index);
        if let Some(running) = self.node(server).running.as_mut() {
            running.machine = machine;
        }
        self.answer_reads(server)
    }

    /// The state is captured at once, but written by a thread of its own, which a busy disk delays by seconds.
    fn take_snapshot(&mut self, server: u64, index: u64) {
        let max = 10 * self.fsync_max_ms.get(&server).copied().unwrap_or(8).min(500);
        let takes = self.rng.random_range(1..=max);
        let node = self.node(server);
        let run = node.run;
        if let Some(running) = &node.running {
            let data = running.machine.encode();
            self.schedule(takes, Event::SnapshotTaken { server, run, index, data });
        }
    }

    fn snapshot_taken(&mut self, server: u64, run: u64, index: u64, data: Vec<u8>) -> Option<u64> {
        let node = self.node(server);
        node.running.as_mut().filter(|_| node.run == run)?.core.snapshot_taken(index, data);
        Some(server)
    }

    fn read_ready(&mut self, server: u64, reads: &[u64], index: u64) -> CheckResult {
        if let Some(running) = self.node(server).running.as_mut() {
            running.reads.extend(reads.iter().map(|read| (*read, index)));
        }
        self.answer_reads(server)
    }

    fn answer_reads(&mut self, server: u64) -> CheckResult {
        let Some(running) = self.node(server).running.as_mut() else { return Ok(()) };
        let reads = running.answerable();
        let Some(running) = self.nodes[server as usize - 1].running.as_ref() else { return Ok(()) };
        reads.into_iter().try_for_each(|read| self.oracle.read_answered(read, &running.machine))
    }

    fn on_changed(&mut self, server: u64, group: &GroupState) {
        let leads = group.role == Some(consensus::Role::Leader);
        self.waiting.retain(|(at, _), (term, _)| *at != server || (leads && *term == group.term));
    }

    fn forget_waiting(&mut self, server: u64) {
        self.waiting.retain(|(at, _), _| *at != server);
    }
}
