//! Twenty regions with partitions, restarts and replaced certificate authorities, in steps of virtual time.
//!
//! ```text
//!  seed ─> faults ──> World (regions, links, cuts; each server's real `Swim` and `Directory`) ──> protocols
//! ```
//!
//! Within a region there is no Raft: its servers share its links, which survive restarts.

mod exports;
mod faults;
mod jobs;
mod membership;
mod world;

use crate::Violation;
use std::time::Duration;
use world::{Admission, STEP, World};

/// The time for introductions before the first fault.
const FAULTS_BEGIN: Duration = Duration::from_secs(20);
const FAULTS_END: Duration = Duration::from_secs(140);
const END: Duration = Duration::from_secs(260);

/// Something that regions do over their links.
trait Protocol {
    fn step(&mut self, world: &World);

    /// The region has lost its memory, but not its replicated state.
    fn on_restart(&mut self, region: usize);

    /// Called once, long after the last fault has ended.
    fn check(&self, world: &World) -> Result<(), String>;
}

/// Every region joins one other. All end up linked with each other, and the protocols converge.
pub fn run_transitive(seed: u64) -> Result<(), Violation> {
    let mut world = World::new(seed, Admission::Transitive);
    let mut protocols: Vec<(&'static str, Box<dyn Protocol>)> = vec![
        ("exports converge", Box::new(exports::Exports::new(&world, seed))),
        ("no share runs twice", Box::new(Shares::new(&world, seed))),
    ];
    run(&mut world, seed, &mut protocols)
}

/// The regions stay a tree of links, and know the others by gossip alone. A region that leaves is forgotten.
pub fn run_explicit(seed: u64) -> Result<(), Violation> {
    let mut world = World::new(seed, Admission::Explicit);
    run(&mut world, seed, &mut [])?;
    let leaf = world.len() - 1;
    world.unlink_all(leaf);
    while world.now() < END + Duration::from_secs(30) {
        world.step();
    }
    membership::check_forgotten(&world, leaf).map_err(violation("regions that leave are forgotten"))
}

fn run(world: &mut World, seed: u64, protocols: &mut [(&'static str, Box<dyn Protocol>)]) -> Result<(), Violation> {
    let mut faults = faults::Faults::new(seed);
    while world.now() < END {
        for region in faults.step(world) {
            protocols.iter_mut().for_each(|(_, protocol)| protocol.on_restart(region));
        }
        world.step();
        protocols.iter_mut().for_each(|(_, protocol)| protocol.step(world));
        if world.now().as_millis().is_multiple_of(20 * STEP.as_millis()) {
            membership::check_failures_detected(world).map_err(violation("failures are detected"))?;
        }
    }
    membership::check_converged(world).map_err(violation("membership converges"))?;
    protocols.iter().try_for_each(|(name, protocol)| protocol.check(world).map_err(violation(name)))
}

/// Runs the multiregion jobs once a second.
struct Shares {
    jobs: jobs::Jobs,
    result: Result<(), String>,
}

impl Shares {
    fn new(world: &World, seed: u64) -> Self {
        let names: Vec<String> = (0..world.len()).map(|region| world.name(region).to_owned()).collect();
        Self { jobs: jobs::Jobs::new(&names, seed), result: Ok(()) }
    }
}

impl Protocol for Shares {
    fn step(&mut self, world: &World) {
        if world.now() == FAULTS_END {
            self.jobs.calm();
        }
        if self.result.is_ok() && world.now() >= FAULTS_BEGIN && world.now().subsec_nanos() == 0 {
            self.result =
                self.jobs.step(world.now(), &|region| world.is_up(region), &|from, to| world.can_call(from, to));
        }
    }

    /// The jobs notice restarts themselves.
    fn on_restart(&mut self, _region: usize) {}

    fn check(&self, _world: &World) -> Result<(), String> {
        self.result.clone().and_then(|()| self.jobs.check_healed())
    }
}

fn violation(invariant: &'static str) -> impl Fn(String) -> Violation {
    move |what| Violation { invariant, what }
}
