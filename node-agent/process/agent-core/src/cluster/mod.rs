//! Communication with the servers: discovery, enrollment, the session, and RPCs.
//!
//! The session exchanges state with the rest of the agent only through channels, so this module knows neither the
//! allocation manager nor the HTTP API.

mod backup_stores;
pub mod client;
pub mod discovery;
pub mod enroll;
mod link_gaps;
pub mod path_check;
pub mod probes;
mod pushed_images;
pub mod routing;
pub mod session;
pub mod sites;
mod status;
pub mod tunnels;

pub use client::ServerClient;
pub use link_gaps::LinkGaps;
pub use session::mesh::{MeshProgress, MeshTrust};
pub use status::SessionStatus;

use model::{AllocId, AllocUpdate, Allocation, Generation};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The latest report of every allocation on the node.
pub type AllocReports = Arc<BTreeMap<AllocId, Arc<AllocUpdate>>>;

/// All allocations that the servers have assigned to this node, as of one generation.
pub struct Assignment {
    pub generation: Generation,
    pub allocs: Vec<Allocation>,
}
