//! What `/health` and `/health/SERVICE` tell load balancers.

use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Allows for one lost SYN, and is below two seconds, the shortest timeout of an ALB's health checks.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// What the agent knows about the instances of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceHealth {
    pub has_healthy_instance: bool,
    /// Closed ports at the addresses of some healthy instances. A refused connection shows that the path works, and no
    /// application sees it. Empty if the path to some healthy instance cannot be tested this way.
    pub probes: Vec<SocketAddr>,
}

/// Why a health check fails. The text is the body of the response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unhealthy {
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error("no routes yet: waiting for the agent to get them from a server")]
    NoRoutes,
    #[error("the node is drained; `meshctl node eligibility -enable` puts it back into service")]
    Drained,
    #[error("the kernel has had no routes since the machine started: waiting for a server")]
    NoKernelRoutes,
    #[error("the ingress failed to start serving HTTP routes; `meshctl route` on this node shows why")]
    HttpNotServed,
    #[error("unknown service; outside the default namespace, use /health/SERVICE@NAMESPACE")]
    UnknownService,
    #[error("the service has no healthy instance")]
    NoHealthyInstance,
    #[error("the service has healthy instances, but this node cannot reach them; check the network between the nodes")]
    Unreachable,
    #[error("the ingress process is not responding; check whether it is stopped or gets no CPU time")]
    Stalled,
}

impl ServiceHealth {
    /// Succeeds as soon as one of the probes is answered.
    pub async fn check(self) -> Result<(), Unhealthy> {
        if !self.has_healthy_instance {
            return Err(Unhealthy::NoHealthyInstance);
        }
        if self.probes.is_empty() {
            return Ok(());
        }
        let mut probes: JoinSet<bool> = self.probes.into_iter().map(is_reachable).collect();
        while let Some(outcome) = probes.join_next().await {
            if outcome.unwrap_or(false) {
                return Ok(());
            }
        }
        Err(Unhealthy::Unreachable)
    }
}

async fn is_reachable(address: SocketAddr) -> bool {
    match timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}
