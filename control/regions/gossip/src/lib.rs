//! What one server knows of a federation of regions.
//!
//! ```text
//!  datagrams of linked servers ──> Swim ──── which of them are alive ───┐
//!  links, and their advertisements ─────────────────────────────────> Directory ──> regions, problems, introductions
//! ```
//!
//! [`Swim`] detects failures among the servers of linked regions. [`Directory`] spreads what each region knows, so
//! that all learn of those that they have no link with. The caller authenticates which region a message is from;
//! whatever it says about others is hearsay, and never overrides what this server sees itself. Times are durations
//! since any fixed instant of the caller's monotonic clock.

mod codec;
mod directory;
mod flaps;
mod identity;
mod record;
mod swim;
#[cfg(test)]
mod tests;

pub use directory::{DirectLink, Directory, Problem};
pub use flaps::Flaps;
pub use identity::ServerName;
pub use record::{Advertisement, DATACENTERS_MAX, Liveness, Region, Route, SERVERS_MAX, Server};
pub use swim::{Packet, Swim};

/// Why a message of a linked region was dropped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("it sends too much gossip; the excess is dropped")]
    Flood,
    #[error("it sends gossip with an invalid {0}, which is dropped")]
    Malformed(&'static str),
    #[error("it claims in its gossip to be region `{0}`, which is ignored")]
    Impersonation(String),
    #[error("it gossips as too many servers; further ones are ignored")]
    TooManyServers,
}

/// Whether this can be the name of a region, server or datacenter. Such names are safe to show.
fn is_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
