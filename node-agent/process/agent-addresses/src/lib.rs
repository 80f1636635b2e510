//! Brings the traffic for the addresses of pools to this node. See docs/design/addresses.md.
//!
//! ```text
//! routing ──> plan ──> Speaker ─┬─ segment: the election, ARP and NDP, addresses on the uplink
//!                               └─ routes: entries in a kernel table, for BIRD or FRR
//! ```
//!
//! What it puts into the kernel stays when the agent exits. Without a pool it only waits for one.

mod link;
mod obstacle;
mod plan;
mod routes;
mod saved;
mod segment;
mod speaker;
mod substitutes;

use agent_core::cluster::SessionStatus;
use agent_core::datapath::DataPath;
use model::{NodeId, RoutingSnapshot};
use nomad_api::routes::addresses::AddressStatus;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for routers to follow a handover, during which the node still forwards.
const HANDOVER_GRACE: Duration = Duration::from_secs(1);

pub struct Sources {
    pub node_id: NodeId,
    pub name: String,
    pub address: IpAddr,
    pub uplink: Option<String>,
    pub data_dir: PathBuf,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
    pub session: watch::Receiver<SessionStatus>,
    pub data_path: Arc<dyn DataPath>,
    /// `None` until the servers have said.
    pub is_drained: watch::Receiver<Option<bool>>,
    /// Where the ingress listens for clients.
    pub ingress_listeners: Vec<SocketAddr>,
    pub ingress_problem: watch::Receiver<Option<String>>,
    pub repairs: agent_core::node::repairs::Repairs,
}

/// Handle to the announcing of addresses. The default is that of a node which announces none.
#[derive(Clone, Default)]
pub struct Announcer {
    report: watch::Sender<Report>,
    is_leaving: watch::Sender<bool>,
}

#[derive(Clone, Default, PartialEq)]
struct Report {
    addresses: Vec<AddressStatus>,
    /// The node attracts traffic that another one could take.
    has_to_hand_over: bool,
}

impl Announcer {
    pub fn start(sources: Sources, work: &mut JoinSet<()>) -> Self {
        let announcer = Self::default();
        work.spawn(speaker::run(sources, announcer.clone()).in_current_span());
        announcer
    }

    pub fn addresses(&self) -> Vec<AddressStatus> {
        self.report.borrow().addresses.clone()
    }

    /// Lets other nodes take over, because this one is about to stop serving.
    pub async fn hand_over(&self) {
        self.is_leaving.send_replace(true);
        if !self.report.borrow().has_to_hand_over {
            return;
        }
        let mut report = self.report.subscribe();
        if timeout(HANDOVER_TIMEOUT, report.wait_for(|report| !report.has_to_hand_over)).await.is_err() {
            tracing::warn!("failed to hand over this node's addresses; they move once the machine is down");
        }
        sleep(HANDOVER_GRACE).await;
    }
}
