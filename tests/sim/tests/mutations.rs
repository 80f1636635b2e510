//! Servers with deliberate bugs: the simulator must detect each one, or its invariants prove nothing.
//! This test replaces the panic hook of its process, so it is a program of its own.

use sim::runs::run_many;
use sim::{MUTATIONS, Plan};

#[test]
fn injected_bugs_are_detected() {
    // Raft's own assertions may fire by the hundred; their text is part of the violation.
    std::panic::set_hook(Box::new(|_| {}));
    let found =
        MUTATIONS.into_iter().map(|(mutation, seeds)| (mutation, seeds, run_many(0, seeds, |_| Plan::with(mutation))));
    let found: Vec<_> = found.collect();
    let _ = std::panic::take_hook();
    for (mutation, seeds, found) in found {
        let (seed, violation) = found.unwrap_or_else(|| panic!("{mutation:?} passes {seeds} seeds"));
        println!("{mutation:?} found with seed {seed}: {}: {}", violation.invariant, violation.what);
    }
}
