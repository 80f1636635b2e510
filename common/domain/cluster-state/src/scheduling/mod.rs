//! Inputs and outputs of the scheduler: evaluations, plans, deployments, capacity and settings.

pub mod capacity;
pub mod claims;
pub mod deployment;
pub mod eval;
pub mod inventory;
pub mod settings;
