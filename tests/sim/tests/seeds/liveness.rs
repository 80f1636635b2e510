//! Failure detection when the servers work: with thousands of nodes, when most are lost at once, and between regions.
//! `faults` has the rest.
#![expect(clippy::panic, reason = "a test stops at the first surprise")]

use sim::Violation;
use sim::liveness::{run_lasting_mass_failure, run_many, run_mass_failure};
use sim::runs::seeds;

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

#[test]
fn it_is_the_same_with_thousands_of_nodes_and_each_sends_as_few_probes() {
    for nodes in [5, 50, 500, 5000] {
        let probes = run_many(1, nodes).unwrap();
        assert!(probes < 3.2 * 1000.0 / 350.0, "each of {nodes} nodes sends {probes} probes a second");
    }
}

#[test]
fn mass_failure_delays_replacement() {
    each_seed(8, run_mass_failure);
    each_seed(2, |seed| run_lasting_mass_failure(seed, 10));
}

#[test]
fn twenty_regions_admit_each_other_and_converge_after_faults() {
    each_seed(1, sim::federation::run_transitive);
}

#[test]
fn twenty_regions_know_each_other_without_links_between_them() {
    each_seed(3, sim::federation::run_explicit);
}
