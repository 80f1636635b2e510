//! Inputs and outputs of the scheduler: evaluations, plans, deployments, scores, capacity and settings.

pub mod capacity;
pub mod deployment;
pub mod eval;
pub mod score;
pub mod settings;
