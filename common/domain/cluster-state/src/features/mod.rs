//! Feature levels. A cluster's level is the highest one that all its servers support.
//!
//! Until the level rises, a server uses nothing newer: servers of two releases must understand the same log and derive
//! the same state from it. So every new command, field or rule of the catalog gets a constant here, and so does every
//! correction of a rule.
//!
//! Only neighbouring releases run together. When [`BASELINE`] rises, the constants up to it move into the catalog, which
//! needs them to replay old logs, and all other gates for them go.

mod job;

pub use job::{adapt_job, job_level};
use std::fmt;

/// The newest level that this build supports.
pub const FEATURE_LEVEL: u32 = 15;

/// The level of [`PREVIOUS_RELEASE`]. Every peer supports it, and a cluster accepts no ordinary command below it.
pub const BASELINE: u32 = 14;

/// The oldest release that runs beside this one.
pub const PREVIOUS_RELEASE: &str = "0.5.0";

/// The level of a new cluster until its first server raises it, right after the bootstrap. Every log begins here.
pub const INITIAL: u32 = 1;

/// Containers in the default network mode have overlay addresses, at which their services' instances are.
pub const ATTACHED_CONTAINERS: u32 = 15;
/// A job keeps the routes, ports and names that it has served while it has no instance for them.
pub const HELD_ROUTES: u32 = 15;
/// An instance claims every volume that it writes data to, and the claim outlasts its job. A restore may cover only Consul's
/// data, and a backup's pause may be switched off.
pub const DATA_IDENTITY: u32 = 15;
/// The gate applies to jobs that state no limit, a single instance gets its successor first, and a node that returns keeps
/// allocations that have been replaced.
pub const GATE_BY_DEFAULT: u32 = 15;
/// A kernel port takes no job's dynamic port, nor its static one by naming a node's address. Namespaces are closed to each
/// other, and an intention denies in every mode of the mesh.
pub const CLOSED_BY_DEFAULT: u32 = 15;
/// The leader gives services the slots that a load balancer sends their requests to.
pub const SLOTS: u32 = 15;

/// A server, an agent or a whole cluster is older than [`PREVIOUS_RELEASE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTooOld {
    pub peer: String,
    pub level: u32,
}

impl fmt::Display for PeerTooOld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { peer, level } = self;
        write!(
            f,
            "{peer} has feature level {level}, which is older than release {PREVIOUS_RELEASE}; upgrade everything to \
             {PREVIOUS_RELEASE} first, or stop the whole cluster and start it with the newest release"
        )
    }
}

impl std::error::Error for PeerTooOld {}

/// `peer` describes it in the error.
pub fn check_peer(peer: &str, level: u32) -> Result<(), PeerTooOld> {
    if level >= BASELINE { Ok(()) } else { Err(PeerTooOld { peer: peer.to_owned(), level }) }
}
