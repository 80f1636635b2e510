//! Asks the servers to drain this node, and to make it eligible again at the next start. A file holds the drain's id in
//! between.

use agent_core::cluster::client::ServerClient;
use agent_core::node::data_dir::write_private;
use agent_core::util::clock::human;
use agent_core::util::random::random_bits;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};
use wire::pb;
use wire::pb::self_drain_client::SelfDrainClient;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const END_RETRY: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long tasks may take to stop after the deadline.
const STOP_GRACE: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(super) struct DrainSpec {
    pub deadline: Option<Instant>,
    pub ignore_system_jobs: bool,
    pub message: &'static str,
    /// The machine's disks go with it.
    pub is_termination: bool,
}

pub(super) struct SelfDrain {
    servers: ServerClient,
    file: PathBuf,
}

impl SelfDrain {
    pub fn new(servers: ServerClient, data_dir: &Path) -> Self {
        Self { servers, file: data_dir.join("self-drain") }
    }

    /// Drains the node, and returns when it is empty, well after the deadline, or when no server has answered for
    /// `server_timeout`. `spec` is called again for each request.
    pub async fn run(&self, spec: impl Fn() -> DrainSpec, server_timeout: Duration) {
        tracing::info!(reason = spec().message, "draining this node");
        let id = self.stored_id().unwrap_or_else(|| self.new_id());
        let mut answered_at = Instant::now();
        let mut last_error = String::new();
        while spec().deadline.is_none_or(|deadline| deadline.elapsed() < STOP_GRACE) {
            match self.request(id, spec()).await {
                Ok(0) => return tracing::info!("this node is drained"),
                Ok(_) => answered_at = Instant::now(),
                Err(status) if is_final(&status) || answered_at.elapsed() > server_timeout => {
                    return tracing::error!(error = status.message(), "failed to drain this node");
                }
                Err(status) if status.message() == last_error => {}
                Err(status) => {
                    tracing::warn!(error = status.message(), "failed to drain this node; will retry");
                    last_error = status.message().to_owned();
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        tracing::error!("failed to drain this node within {} after the deadline; giving up", human(STOP_GRACE));
    }

    /// Makes the node eligible again, if it has drained itself before.
    pub async fn end(&self) {
        let Some(id) = self.stored_id() else { return };
        let call = |channel: Channel| async move {
            SelfDrainClient::new(channel).end_drain(pb::EndSelfDrainRequest { id }).await
        };
        loop {
            match with_timeout(self.servers.call_any(call)).await {
                Ok(_) => break tracing::info!("ended the drain that this node had started"),
                Err(status) if is_final(&status) => {
                    break tracing::warn!(error = status.message(), "failed to end this node's drain");
                }
                Err(status) => tracing::warn!(error = status.message(), "failed to end this node's drain; will retry"),
            }
            sleep(END_RETRY).await;
        }
        if let Err(error) = std::fs::remove_file(&self.file) {
            tracing::warn!(file = %self.file.display(), %error, "failed to remove the record of a drain");
        }
    }

    /// The names of some volumes whose data only this node has. Servers of 0.5.0 know of none.
    pub async fn only_copies(&self) -> Result<Vec<String>, Status> {
        let call =
            |channel: Channel| async move { SelfDrainClient::new(channel).only_copies(pb::OnlyCopiesRequest {}).await };
        match with_timeout(self.servers.call_any(call)).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
            reply => Ok(reply?.0.volumes),
        }
    }

    /// Returns the number of allocations that remain.
    async fn request(&self, id: u64, spec: DrainSpec) -> Result<u64, Status> {
        let left = spec.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let call = |channel: Channel| async move {
            let request = pb::SelfDrainRequest {
                id,
                deadline_ms: left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
                ignore_system_jobs: spec.ignore_system_jobs,
                message: spec.message.to_owned(),
                is_termination: spec.is_termination,
            };
            SelfDrainClient::new(channel).drain(request).await
        };
        Ok(with_timeout(self.servers.call_any(call)).await?.0.remaining_allocs)
    }

    fn stored_id(&self) -> Option<u64> {
        std::fs::read_to_string(&self.file).ok()?.parse().ok()
    }

    /// A full disk must not prevent the drain.
    fn new_id(&self) -> u64 {
        let id = random_bits().unwrap_or_default() as u64;
        if let Err(error) = write_private(&self.file, id.to_string().as_bytes()) {
            tracing::warn!(%error, "failed to record the drain; run `meshctl node eligibility -enable` after the next start");
        }
        id
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
}

fn is_final(status: &Status) -> bool {
    status.code() == Code::PermissionDenied
}
