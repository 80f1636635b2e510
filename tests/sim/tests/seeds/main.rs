//! Runs each simulation with fixed seeds. `SEED=N` repeats a single run.

mod changes;
mod faults;
mod liveness;
mod scheduling;
