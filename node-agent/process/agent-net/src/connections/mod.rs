//! Applies services' [`model::ConnectionPolicy`] to the established connections of this node's instances.
//!
//! ```text
//! routing: instance is critical or draining ──────────┬─> HTTP hooks: `Connection: close` in the next response
//! every round: instance has more load than its peers ─┘
//! a stopping allocation waits ──> idle connections are reset after `drain_timeout`
//! a critical instance's check times out ──> idle connections are reset
//! ```
//!
//! It has a thread of its own, because attaching programs and listing sockets block.

mod instance;
pub mod orphans;
pub mod shortcuts;
mod stats;
mod worker;

pub use stats::PORT as STATS_PORT;

use super::Reply;
use agent_core::datapath::NetError;
use model::{AllocId, NodeId, RoutingSnapshot};
use nomad_api::routes::RouteReport;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use worker::Worker;

/// What the network stack knows of the node.
#[derive(Clone, Debug, Default)]
pub struct NodeView {
    /// See [`shortcuts::Shortcuts::closing`].
    pub closing_shortcuts: BTreeMap<std::net::SocketAddrV4, Duration>,
    pub balancers: Vec<ipnet::IpNet>,
    pub routing: RoutingSnapshot,
    /// The allocations' network namespaces, with the index of their veth, by address.
    pub namespaces: BTreeMap<IpAddr, (PathBuf, u32)>,
    /// Indices of the interfaces by which instances in the host's network are reached.
    pub host_interfaces: Vec<u32>,
    pub overlay_address: Option<IpAddr>,
}

#[derive(Debug)]
pub enum Request {
    /// Answered when the HTTP hooks are loaded, or have failed to load. They follow only connections whose handshake they
    /// have seen, and the kernel may take longer to verify them than a task takes to pass its first check.
    LoadHooks { reply: Reply<()> },
    /// Answered when the allocation's draining instances have no HTTP connections left, or their time is up. Requests
    /// that are under way after `drain_timeout` get at least `grace`.
    Drain { alloc_id: AllocId, grace: Duration, reply: Reply<()> },
    /// Adds the numbers of connections to a report, asking other nodes for those of their instances.
    Count { report: Box<RouteReport>, reply: Reply<RouteReport> },
    /// Replaces the set of allocations and registered services that have a check which times out.
    SetUnresponsive { ids: BTreeSet<AllocId>, reply: Reply<()> },
}

/// Handle to the thread, which ends when this is dropped.
pub struct Connections {
    view: watch::Sender<NodeView>,
    requests: mpsc::UnboundedSender<Request>,
}

impl Connections {
    pub fn start(node_id: NodeId, pin_root: PathBuf) -> Result<Self, NetError> {
        let (view, views) = watch::channel(NodeView::default());
        let (requests, queue) = mpsc::unbounded_channel();
        let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(Worker::new(node_id, pin_root).run(views, queue)),
            Err(error) => tracing::error!(%error, "failed to start the connection manager; restart the agent"),
        };
        let span = tracing::Span::current();
        std::thread::Builder::new()
            .name("connections".to_owned())
            .spawn(move || span.in_scope(run))
            .map_err(NetError::Thread)?;
        Ok(Self { view, requests })
    }

    pub fn update(&self, view: NodeView) {
        self.view.send_replace(view);
    }

    /// If the thread has ended, the request's reply is dropped, which tells its sender.
    pub fn send(&self, request: Request) {
        drop(self.requests.send(request));
    }
}
