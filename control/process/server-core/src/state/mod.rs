//! Helpers around the replicated state that need no Raft: change notifications, the event feed, and new evaluations.

pub mod evals;
pub mod events;
#[doc(hidden)]
pub mod fixtures;
pub mod watch;
