//! The state of the session, as other subsystems see it.

use crate::util::clock::{now, since};
use model::Timestamp;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for the outcome of the first Hello, which is sent only after the data path is attached.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// State of the connection to the servers, for `/v1/agent/self` and health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionStatus {
    pub connected_to: Option<SocketAddr>,
    pub servers: Vec<SocketAddr>,
    pub last_error: Option<String>,
    /// When the last session ended, or else when the agent started. `None` during a session.
    pub disconnected_at: Option<Timestamp>,
    /// The cluster's feature level. 0 without a session.
    pub feature_level: u32,
    /// The address from which the servers have last seen this node connect.
    pub seen_from: Option<IpAddr>,
}

impl SessionStatus {
    /// Returns the status of an agent that has not tried to connect yet.
    pub fn at_start(servers: Vec<SocketAddr>) -> Self {
        Self { servers, disconnected_at: Some(now()), ..Self::default() }
    }

    /// A message for the operator while there is no session. An agent that has had none knows only its own start.
    pub fn notice(&self) -> Option<String> {
        let since = since(self.disconnected_at?);
        let cause = self.last_error.as_deref().unwrap_or("none has accepted it yet");
        let bound = if self.seen_from.is_none() { " or longer" } else { "" };
        Some(format!("this node has had no server {since}{bound}, so it misses changes to jobs and routes: {cause}"))
    }

    /// Waits, for a limited time, until a server has accepted this node or an attempt has failed.
    /// This matters only shortly after the agent's start.
    pub async fn wait_for_first_attempt(mut status_rx: watch::Receiver<Self>) {
        let is_known = |status: &Self| status.connected_to.is_some() || status.last_error.is_some();
        let _ = timeout(FIRST_ATTEMPT_TIMEOUT, status_rx.wait_for(is_known)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_attempt_is_awaited_only_once() {
        let (status, status_rx) = watch::channel(SessionStatus::default());
        let first = tokio::spawn(SessionStatus::wait_for_first_attempt(status_rx.clone()));
        tokio::task::yield_now().await;
        assert!(!first.is_finished());
        status.send_replace(SessionStatus { last_error: Some("refused".to_owned()), ..SessionStatus::default() });
        first.await.unwrap();
        SessionStatus::wait_for_first_attempt(status_rx).await;
    }
}
