//! Finds host ports whose connections a kernel port would take to another job's service.

use crate::AllocContext;
use agent_core::node::listeners::ports_behind_kernel_ports;
use model::Allocation;
use nomad_api::routes::FrontendSource;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
#[error(
    "port {port} ({label}) is a kernel port of service `{service}`, which would get its connections; choose another port"
)]
pub struct HiddenPort {
    port: u16,
    label: String,
    service: String,
}

/// The other service may be stopping, so this waits for up to `timeout`.
pub async fn check(context: &AllocContext, alloc: &Allocation, timeout: Duration) -> Result<(), HiddenPort> {
    let deadline = Instant::now() + timeout;
    while let Some(hidden) = find(context, alloc).await {
        if Instant::now() >= deadline {
            return Err(hidden);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A node without a data path has no kernel ports.
async fn find(context: &AllocContext, alloc: &Allocation) -> Option<HiddenPort> {
    if alloc.ports.is_empty() {
        return None;
    }
    let node = context.node();
    let kernel_ports = context.data_path.kernel_ports().await.ok()?;
    for (port, service) in ports_behind_kernel_ports(alloc, &node, &kernel_ports) {
        // Only the costlier report says at which addresses the kernel port is.
        let report = context.data_path.report().await.ok()?;
        let mut frontends = report.services.iter().filter(|one| one.name == *service).flat_map(|one| &one.frontends);
        let address = port.socket_addr(node.address);
        if frontends.any(|one| one.source == FrontendSource::Edge && address == (one.address, one.port).into()) {
            return Some(HiddenPort { port: port.host_port, label: port.label.clone(), service: service.clone() });
        }
    }
    None
}
