//! Works out which clients may open a connection to each port of a node.
//!
//! ```text
//! the node's firewall ──> Ruleset ── evaluate ──> Verdicts for each address ──┐
//!                                                                             ├──> Entries of the kernel's map
//! services' `mesh.allow` ──────────> lists by `dataplane::allowlists` ────────┘
//! ```
//!
//! Packets for kernel ports and host ports never reach netfilter. So the firewall's rules are evaluated here, for all
//! clients and ports at once, as if a program of the node listened at the port.

mod clients;
mod entries;
mod evaluate;
pub mod iptables;
mod marks;
mod matching;
pub mod ruleset;
#[cfg(test)]
mod tests;

pub use clients::Clients;
pub use entries::{Entries, EntryKey};
pub use evaluate::{Caveat, Verdict, Verdicts};
pub use matching::Destination;
pub use ruleset::Ruleset;
