//! Enrolls the node. In compatibility mode that goes on in the background until it succeeds, because Nomad and Consul
//! start without servers and are told of them later.

use agent_core::cluster::SessionStatus;
use agent_core::cluster::enroll::{self, EnrollError, NodeCredentials};
use agent_core::config::{AgentConfig, JoinConfig};
use agent_core::node::data_dir::DataDir;
use model::NodeId;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use usertext::one_line;

/// How long the start waits for a stored certificate to be checked, so that adopted tasks find the cluster's CAs.
const STORED_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);

pub(super) struct Enrollment {
    pub join: JoinConfig,
    pub data_dir: DataDir,
    pub id: NodeId,
    /// The configured servers, and those added since.
    pub servers: watch::Receiver<Vec<String>>,
}

impl Enrollment {
    /// The part that the agent's start waits for. `None` leaves the rest to [`Enrollment::keep_trying`].
    pub async fn at_start(&self, config: &AgentConfig) -> Result<Option<NodeCredentials>, EnrollError> {
        if !config.compatibility_mode {
            return self.attempt().await.map(Some);
        }
        if !self.data_dir.has_certificate() {
            return Ok(None);
        }
        timeout(STORED_TIMEOUT, self.attempt()).await.ok().transpose()
    }

    /// Starts over whenever the servers change. Failures are published in `status`.
    pub async fn keep_trying(mut self, status: &watch::Sender<SessionStatus>) -> NodeCredentials {
        loop {
            self.join.servers = self.servers.borrow_and_update().clone();
            let mut servers = self.servers.clone();
            tokio::select! {
                credentials = self.retry(status) => return credentials,
                Ok(()) = servers.changed() => {}
            }
        }
    }

    async fn retry(&self, status: &watch::Sender<SessionStatus>) -> NodeCredentials {
        let report = |error: String| {
            status.send_if_modified(|status| status.last_error.replace(error.clone()).as_ref() != Some(&error))
        };
        if self.join.servers.is_empty() && !self.data_dir.has_certificate() {
            tracing::info!("no server is configured; waiting for a join request");
            report("no known servers".to_owned());
            return std::future::pending().await;
        }
        let mut delay = RETRY_FIRST;
        loop {
            let error = match self.attempt().await {
                Ok(credentials) => return credentials,
                Err(error) => one_line(&error),
            };
            if report(error.clone()) {
                tracing::warn!(error, "failed to join the cluster; will retry");
            }
            sleep(delay).await;
            delay = RETRY_MAX.min(delay * 2);
        }
    }

    async fn attempt(&self) -> Result<NodeCredentials, EnrollError> {
        enroll::enroll(&self.join, &self.data_dir, self.id).await
    }
}
