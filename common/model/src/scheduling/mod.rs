//! TODO

pub mod capacity;
pub mod deployment;
pub mod eval;
pub mod score;
pub mod settings;
