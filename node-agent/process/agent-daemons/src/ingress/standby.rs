//! Answers load balancers' health checks while the ingress process does not accept them. Kernel ports do not need that
//! process, so they stay healthy.

use super::IngressDaemon;
use super::state::IngressState;
use agent_core::datapath::DataPath;
use agent_core::util::clock::every;
use ingress::{AdminSocket, Freshness, Unhealthy, answer_health_check};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Interval for looking for waiting connections.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The process has stalled if connections are also waiting after each of these pauses.
const CONFIRMATIONS: [Duration; 2] = [Duration::from_millis(75); 2];
/// Interval for searching for the socket of a process that has just started, or does not lend it.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
const CONNECTIONS_MAX: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long other checks than those of kernel ports wait for the process to respond again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Standby {
    pub daemon: IngressDaemon,
    pub state: watch::Receiver<Option<IngressState>>,
    pub data_path: Arc<dyn DataPath>,
}

impl Standby {
    pub async fn run(self: Arc<Self>) {
        let mut connections = JoinSet::new();
        loop {
            let socket = self.find_socket().await;
            let mut polls = every(POLL_INTERVAL);
            let mut logged_at: Option<Instant> = None;
            // An error means that the process has ended or was replaced.
            while let Ok(has_stalled) = has_stalled(&socket).await {
                while connections.try_join_next().is_some() {}
                if has_stalled && logged_at.is_none_or(|at| at.elapsed().as_secs() >= 60) {
                    tracing::warn!("the ingress process does not accept health checks; answering them in its place");
                    logged_at = Some(Instant::now());
                }
                while has_stalled
                    && connections.len() < CONNECTIONS_MAX
                    && let Ok(stream) = socket.accept()
                {
                    connections.spawn(Arc::clone(&self).serve(stream));
                }
                polls.tick().await;
            }
        }
    }

    async fn find_socket(&self) -> AdminSocket {
        let mut is_logged = false;
        loop {
            // Connecting works even if the process is stopped.
            let pid = self.daemon.client().attach().and_then(|connection| connection.pid());
            match pid.map(|pid| AdminSocket::find(pid, self.daemon.options.admin.port())) {
                Some(Ok(socket)) => return socket,
                Some(Err(error)) if error.kind() != ErrorKind::NotFound && !is_logged => {
                    tracing::warn!(%error, "failed to borrow the ingress's admin socket; health checks depend on that process alone");
                    is_logged = true;
                }
                _ => {}
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    async fn serve(self: Arc<Self>, stream: tokio::net::TcpStream) {
        let answering = answer_health_check(stream, &self.daemon.options, |service| self.check(service));
        if let Ok(Err(error)) = timeout(CONNECTION_TIMEOUT, answering).await {
            tracing::debug!(%error, "failed to answer a health check in the ingress's place");
        }
    }

    async fn check(&self, service: Option<String>) -> Result<(), Unhealthy> {
        let state = self.state.borrow().clone().ok_or(Unhealthy::NoRoutes)?;
        if state.is_drained {
            return Err(Unhealthy::Drained);
        }
        if state.lacks_kernel_routes {
            return Err(Unhealthy::NoKernelRoutes);
        }

        // Everything but a kernel port needs the process, which may only have been slow.
        let kernel_ports = self.data_path.kernel_ports().await.unwrap_or_default();
        if !kernel_ports.values().any(|owner| Some(owner) == service.as_ref()) {
            let report = timeout(RECOVERY_TIMEOUT, self.daemon.report()).await.ok().flatten();
            if report.ok_or(Unhealthy::Stalled)?.is_health_only && !state.service_routes().is_empty() {
                return Err(Unhealthy::HttpNotServed);
            }
        }
        let freshness = if state.is_disconnected { Freshness::Stale } else { Freshness::Current };
        match service {
            Some(service) => state.health(&service).ok_or(Unhealthy::UnknownService)?.check(freshness)?.run().await,
            None => Ok(()),
        }
    }
}

async fn has_stalled(socket: &AdminSocket) -> std::io::Result<bool> {
    for pause in CONFIRMATIONS {
        if !socket.has_waiting()? {
            return Ok(false);
        }
        sleep(pause).await;
    }
    socket.has_waiting()
}
