//! Holds back an allocation while other nodes may still send another service's traffic to one of its host ports.

use model::{Allocation, Node, namespace};
use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// A port stays listed for good if another job's service names it by number, so the wait has to end.
const TIMEOUT: Duration = Duration::from_secs(10);

pub struct PortClaim {
    pub addresses: Vec<SocketAddrV4>,
    /// The allocation's own, whose traffic is welcome.
    pub services: BTreeSet<String>,
    pub granted: oneshot::Sender<()>,
    /// Set again and again while the ports cannot be guarded without a server. The wait does not time out meanwhile.
    pub needs_server: Arc<AtomicBool>,
}

/// The default holds back nothing.
#[derive(Default)]
pub struct PortClaims(Option<mpsc::UnboundedSender<PortClaim>>);

impl PortClaims {
    /// Each allocation sends one claim at most.
    pub fn subscribe(&mut self) -> mpsc::UnboundedReceiver<PortClaim> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0 = Some(sender);
        receiver
    }

    pub(crate) async fn wait(&self, alloc: &Allocation, node: &Node) {
        let (Some(sender), Some(group)) = (&self.0, alloc.task_group()) else { return };
        let mut addresses = Vec::new();
        for port in &alloc.ports {
            if let SocketAddr::V4(address) = port.socket_addr(node.address) {
                addresses.push(address);
            }
        }
        let names = group.all_services().filter_map(|service| alloc.service_name(node, service));
        let services = names.map(|name| namespace::key(alloc.job_id().namespace(), &name).into_owned()).collect();

        let (granted, mut grant) = oneshot::channel();
        let needs_server = Arc::<AtomicBool>::default();
        let claim = PortClaim { addresses, services, granted, needs_server: Arc::clone(&needs_server) };
        if claim.addresses.is_empty() || sender.send(claim).is_err() {
            return;
        }
        let mut has_logged = false;
        while tokio::time::timeout(TIMEOUT, &mut grant).await.is_err() {
            if !needs_server.swap(false, Ordering::Relaxed) {
                tracing::warn!("another service is still routed to a host port of this allocation; starting it anyway");
                return;
            }
            if !std::mem::replace(&mut has_logged, true) {
                tracing::warn!(
                    "other nodes may still route another service to a host port of this allocation; waiting for a server"
                );
            }
        }
    }
}
