//! Failure detection when the servers work: with thousands of nodes, when most are lost at once, and between regions.
//! `cluster` has the rest.

use model::NodeStatus;
use sim::Violation;
use sim::cluster::{Fault, Setup, World};
use sim::runs::seeds;
use std::time::Duration;

/// Until then, all nodes have joined and probe each other.
const JOINED: Duration = Duration::from_secs(15);

fn each_seed(count: u64, one: impl Fn(u64) -> Result<(), Violation>) {
    let (first, count) = seeds(count);
    for seed in first..first + count {
        if let Err(found) = one(seed) {
            panic!(
                "{}: {}\nrepeat with: SEED={seed} cargo test -p sim --test seeds liveness::",
                found.invariant, found.what
            )
        }
    }
}

/// A cluster that has lost its first nodes this many seconds ago.
fn after_loss(seed: u64, nodes: usize, lost: usize, seconds: u64) -> Result<World, Violation> {
    let mut world = World::new(seed, Setup::calm(nodes));
    world.run_for(JOINED)?;
    assert_eq!(count(&world, NodeStatus::Ready), nodes);
    for number in 0..lost {
        world.set_fault(number, Some(Fault::CutFromAll));
    }
    world.run_for(Duration::from_secs(seconds))?;
    Ok(world)
}

fn count(world: &World, status: NodeStatus) -> usize {
    world.catalog.nodes().iter().filter(|node| node.status == status).count()
}

#[test]
fn it_is_the_same_with_thousands_of_nodes_and_each_sends_as_few_probes() {
    for nodes in [5, 50, 500, 5000] {
        let world = after_loss(1, nodes, 2, 5).unwrap();
        assert_eq!(count(&world, NodeStatus::Down), 2, "of {nodes} nodes");
        let probes = world.summary.probes as f64 / (JOINED.as_secs_f64() + 5.0) / nodes as f64;
        assert!(probes < 3.2 * 1000.0 / 350.0, "each of {nodes} nodes sends {probes} probes a second");
    }
}

#[test]
fn mass_failure_delays_replacement() {
    each_seed(8, |seed| {
        let nodes = 5 + seed as usize * 13 % 100;
        // In every other run no peer is left that could vouch for the first ones back.
        let lost = if seed % 2 == 0 { nodes } else { nodes * 3 / 5 };
        let mut world = after_loss(seed, nodes, lost, 40)?;
        let held = world.catalog.nodes().status_reasons().filter(|(_, reason)| liveness::is_held(reason));
        assert_eq!(held.count(), lost, "SEED={seed}");

        for number in 0..lost {
            world.set_fault(number, None);
        }
        world.run_for(Duration::from_secs(12))?;
        assert_eq!((world.summary.downs, count(&world, NodeStatus::Ready)), (0, nodes), "SEED={seed}");
        Ok(())
    });
}

#[test]
fn a_mass_failure_that_lasts_is_believed() {
    assert_eq!(count(&after_loss(0, 10, 6, 70).unwrap(), NodeStatus::Down), 6);
}

#[test]
fn twenty_regions_admit_each_other_and_converge_after_faults() {
    each_seed(1, sim::federation::run_transitive);
}

#[test]
fn twenty_regions_know_each_other_without_links_between_them() {
    each_seed(3, sim::federation::run_explicit);
}
