//! Removes what terminated allocations leave behind: their directories (`gc`), and leaked tasks, cgroups and mounts
//! (`leaks`).

pub mod gc;
pub mod leaks;
pub mod owners;
