//! Tests of the stores, and the simulated disks that they need.

mod conformance;
mod corruption;
mod power_loss;
mod simulated_disk;
