//! Runs each simulation with fixed seeds. `SEED=N` repeats a single run.

mod changes;
mod cluster;
mod faults;
mod liveness;
