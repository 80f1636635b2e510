//! Runs the node's failure detection, and passes the routing on without the instances that it avoids. The crate
//! `avoidance` decides.
//!
//! ```text
//! the servers' routing ──┐                 ┌─> the routing for rings, DNS, the ingress and the mesh
//! tasks and checks ──────┼─> one task ─────┼─> `meshctl route`, the log and traffic metrics
//! kernel, probes, peers ─┘                 └─> fences: the data path, and a file
//! ```

mod fences;
mod health;
mod saved;
mod sockets;
mod source_address;
mod status;
mod worker;

pub use status::Avoidance;

use agent_allocs::{Allocs, PortClaim};
use agent_core::cluster::SessionStatus;
use agent_core::cluster::routing::SavedRouting;
use agent_core::datapath::DataPath;
use model::{Generation, Node, RegistrationSet, RoutingSnapshot};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::Instrument;

pub struct Sources {
    pub node: watch::Receiver<Arc<Node>>,
    pub data_dir: PathBuf,
    /// As the servers send it.
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub saved_routing: SavedRouting,
    /// The generation that the data path has applied.
    pub applied: watch::Receiver<Generation>,
    pub session: watch::Receiver<SessionStatus>,
    pub data_path: Arc<dyn DataPath>,
    pub allocs: Allocs,
    pub port_claims: mpsc::UnboundedReceiver<PortClaim>,
    pub registered: watch::Receiver<RegistrationSet>,
    /// A random number.
    pub secret: u64,
}

/// `effective` gets the routing by which the node is to forward.
pub fn start(
    sources: Sources,
    effective: watch::Sender<Option<RoutingSnapshot>>,
    tasks: &mut JoinSet<()>,
) -> Avoidance {
    let status = Avoidance::default();
    tasks.spawn(worker::run(sources, effective, status.clone()).in_current_span());
    status
}
