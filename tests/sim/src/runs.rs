//! Runs one seed or many.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::state_machine::SimStateMachine;
use crate::world::{CheckResult, FOUNDERS, World};
use crate::{Plan, Violation, chaos};

/// The results of a run, equal for equal seeds.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    pub events: u64,
    pub acknowledged: usize,
    pub reads: u64,
    /// Batches of changes that reached watchers.
    pub watched_changes: u64,
    /// How often a client got the lock.
    pub locked: u64,
    pub machine: SimStateMachine,
}

const CHAOS_MS: u64 = 20_000;
/// Time limit from the end of the last fault until all servers are equal and writes succeed.
const CONVERGENCE_MS_MAX: u64 = 10_000;

/// Runs faults, then healing, then convergence. A panic inside Raft counts as a violation.
pub fn run(seed: u64, plan: Plan) -> Result<Summary, Violation> {
    consensus::mutation::SKIPS_JOINT_QUORUM.set(plan.mutation == crate::Mutation::SkipJointQuorum);
    let caught = catch_unwind(AssertUnwindSafe(|| attempt(seed, plan)));
    caught.unwrap_or_else(|panic| Err(Violation { invariant: "raft's own assertions", what: text(&*panic) }))
}

/// Runs `count` seeds from `first`. Returns the violation with the lowest seed, if any.
pub fn run_many(first: u64, count: u64, plan: impl Fn(u64) -> Plan + Sync) -> Option<(u64, Violation)> {
    try_many(first, count, |seed| run(seed, plan(seed)).map(drop))
}

/// Tries `count` seeds from `first` on all cores, as [`run_many`] does.
pub fn try_many(first: u64, count: u64, one: impl Fn(u64) -> Result<(), Violation> + Sync) -> Option<(u64, Violation)> {
    let next = AtomicU64::new(first);
    let lane = || {
        let seeds = std::iter::from_fn(|| Some(next.fetch_add(1, Ordering::Relaxed)));
        let mut ours = seeds.take_while(|seed| *seed < first + count);
        ours.find_map(|seed| {
            let violation = one(seed).err()?;
            // Runs of lower seeds are completed; no new ones are started.
            next.store(first + count, Ordering::Relaxed);
            Some((seed, violation))
        })
    };
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(2, usize::from);
        let lanes: Vec<_> = (0..cores).map(|_| scope.spawn(lane)).collect();
        // If a thread panicked, its seeds were not checked, which must not look like "no violation".
        let found = |lane: thread::ScopedJoinHandle<'_, _>| lane.join().expect("`run` catches what a run panics with");
        lanes.into_iter().filter_map(found).min_by_key(|(seed, _)| *seed)
    })
}

/// The first of a million seeds that nobody has tried yet.
pub fn fresh_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_secs() * 1_000_000
}

/// The first seed and the number of seeds: `SEED=n` selects a single one, `SEEDS=n` sets the number;
/// otherwise `count` from 0.
pub fn seeds(count: u64) -> (u64, u64) {
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse().ok());
    match number("SEED") {
        Some(seed) => (seed, 1),
        None => (0, number("SEEDS").unwrap_or(count)),
    }
}

fn attempt(seed: u64, plan: Plan) -> Result<Summary, Violation> {
    let mut world = World::new(seed, plan);
    FOUNDERS.iter().try_for_each(|server| world.start(*server))?;
    chaos::inject_faults(&mut world, CHAOS_MS)?;
    chaos::heal(&mut world)?;
    let machine = converge(&mut world)?;
    world.invariants.on_interval(&world.nodes)?;
    world.oracle.check_final(&machine.commands)?;
    world.oracle.check_history()?;
    Ok(Summary {
        events: world.events,
        acknowledged: world.oracle.acked().len(),
        reads: world.oracle.reads_answered,
        watched_changes: world.watchers.changes_seen,
        locked: world.lockers.acquired,
        machine,
    })
}

/// Sends writes until one is acknowledged and all members are equal, within a time limit.
fn converge(world: &mut World) -> Result<SimStateMachine, Violation> {
    let end = world.now + CONVERGENCE_MS_MAX;
    let acked_before = world.oracle.acked().len();
    while world.now < end {
        let step = world.now + 500;
        while world.advance(step)? {}
        if world.oracle.acked().len() > acked_before
            && let Some(machine) = agreement(world)?
        {
            return Ok(machine);
        }
        // One write at a time; otherwise the members would never be equal.
        if world.oracle.acked().len() == acked_before {
            probe(world)?;
        }
    }
    Err(Violation { invariant: "convergence", what: format!("no agreement after healing: {}", describe(world)) })
}

fn probe(world: &mut World) -> CheckResult {
    let Some(leader) = world.leader() else { return Ok(()) };
    let command = world.oracle.new_command();
    world.propose(leader, &[command])
}

/// The state that all members have once they have applied the leader's log. `None` while they differ.
fn agreement(world: &World) -> Result<Option<SimStateMachine>, Violation> {
    let Some(leader) = world.leader() else { return Ok(None) };
    let leader = &world.nodes[leader as usize - 1];
    let Some(leading) = leader.running.as_ref() else { return Ok(None) };
    let group = leading.core.current_group_state();
    for id in group.voters.iter().chain(&group.learners) {
        let Some(member) = world.nodes[*id as usize - 1].running.as_ref() else { return Ok(None) };
        if member.machine.index != leading.machine.index {
            return Ok(None);
        }
        if member.machine != leading.machine {
            let what = format!("servers {} and {id} hold different states at {}", leader.id, member.machine.index);
            return Err(Violation { invariant: "state machine safety", what });
        }
    }
    Ok(Some(leading.machine.clone()))
}

fn describe(world: &World) -> String {
    let one = |node: &crate::node::Node| {
        let running = node.running.as_ref()?;
        let core = &running.core;
        Some(format!(
            "{}: {:?} commit {} applied {}",
            node.id,
            core.current_group_state(),
            core.commit(),
            core.applied()
        ))
    };
    world.nodes.iter().filter_map(one).collect::<Vec<_>>().join("; ")
}

fn text(panic: &(dyn std::any::Any + Send)) -> String {
    let known = panic.downcast_ref::<String>().cloned();
    known.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}
