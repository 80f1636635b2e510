//! The servers themselves: membership, leadership, stored state and overload.

mod connections;
mod formats;
mod joining;
mod leadership;
mod limits;
mod membership;
mod recovery;
