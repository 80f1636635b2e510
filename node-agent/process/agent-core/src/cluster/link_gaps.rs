//! Warns the leader before the agent takes the node's link down for a moment, as most drivers do when XDP comes or goes.
//! The leader would otherwise declare the node lost, which resets the connections to its instances.

use super::SessionStatus;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// How long the node's probe reports carry the warning. The leader looks at them several times meanwhile.
const REPORTED_FOR: Duration = Duration::from_secs(2);
/// Time for the report to leave the machine. The leader does not acknowledge it.
const SEND_TIME: Duration = Duration::from_millis(250);

#[derive(Clone, Debug)]
pub struct LinkGaps {
    announced_at: watch::Sender<Option<Instant>>,
    session: watch::Receiver<SessionStatus>,
}

impl LinkGaps {
    pub fn new(session: watch::Receiver<SessionStatus>) -> Self {
        Self { announced_at: watch::Sender::new(None), session }
    }

    pub fn has_session(&self) -> bool {
        self.session.borrow().connected_to.is_some()
    }

    /// Returns when the link may go down.
    pub async fn announce(&self) {
        if !self.has_session() {
            tracing::warn!("the link may go down for a moment, and no server can be told");
            return;
        }
        self.announced_at.send_replace(Some(Instant::now()));
        sleep(SEND_TIME).await;
        tracing::info!("told the leader that the link may go down for a moment");
    }

    pub(super) fn is_expected(&self) -> bool {
        self.announced_at.borrow().is_some_and(|at| at.elapsed() < REPORTED_FOR)
    }

    /// Changes with each announcement.
    pub(super) fn subscribe(&self) -> watch::Receiver<Option<Instant>> {
        self.announced_at.subscribe()
    }
}
