//! The replicated state machine's vocabulary: commands, their outcomes, and snapshots of the state.

pub mod chunked_restore;
pub mod command;
pub mod gc;
pub mod image;
pub mod outcome;
