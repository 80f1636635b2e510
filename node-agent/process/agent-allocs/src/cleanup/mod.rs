//! Removes what terminated allocations leave behind: their directories (`gc`), and leaked tasks, cgroups and mounts
//! (`leaks`). `kill` ends all tasks of a node that is purged.

pub mod gc;
pub mod kill;
pub mod leaks;
pub mod owners;
