//! Feature levels. A cluster's level is the highest one that all its servers support.
//!
//! Until the level rises, a server uses nothing newer: servers of two releases must understand the same log and derive
//! the same state from it. So every new command, field or rule of the catalog gets a constant here, and so does every
//! correction of a rule.

/// The newest level that this build supports.
pub const FEATURE_LEVEL: u32 = 10;

/// The level of the oldest release. Every server and agent supports it, so nothing up to it needs a gate.
pub const BASELINE: u32 = 8;

/// The level of a new cluster until its first server raises it, right after the bootstrap. Every log begins here.
pub const INITIAL: u32 = 1;

/// A group records whether its job sets the default size of `ephemeral_disk` or leaves it out.
pub const EXPLICIT_DISK_SIZES: u32 = 9;
/// A service's meta may have the keys of a connection policy. Older servers would drop all of its `mesh.` settings.
pub const CONNECTION_POLICIES: u32 = 9;
/// External nodes are part of the routing, so that DNS answers for them, and their changes advance its generation.
pub const ROUTED_EXTERNAL_NODES: u32 = 10;
/// Agents report, and the log records, single changes of the services registered at a node instead of the whole list.
pub const NODE_SERVICE_CHANGES: u32 = 10;
