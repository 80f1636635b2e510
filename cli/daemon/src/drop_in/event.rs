//! What the parts of a process report to its supervisor.

use agent::Ended;
use anyhow::Result;
use tokio::sync::mpsc;

pub type EventSender = mpsc::UnboundedSender<Event>;

pub enum Event {
    /// The server or the agent has started. Their handles do not travel in events: a queued one would keep the data
    /// directory of a stopped part locked.
    Started,
    /// The server has discarded its empty cluster to join another one, so the node must enroll again.
    ServerMerged,
    ServerFailed(anyhow::Error),
    AgentEnded(Result<Ended>),
}
