//! The connection between the two processes: JSON messages on a Unix socket. After an upgrade the two may be of
//! different releases, so messages only ever gain optional fields.

use super::offer::Offer;
use agent::handover::NodeIdentity;
use anyhow::{Context, Result};
use cli_base::program::Program;
use futures::{SinkExt, StreamExt};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::codec::{Framed, LinesCodec};

const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The other process may have to stop its agent before it answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// The first message of both sides.
    Hello(Program),
    /// The second message of both sides.
    Offer(Offer),
    /// The third message of both sides: the sender has merged the two configurations, or why it could not.
    Accepted(Result<(), String>),
    /// From Consul's process after the third message, if Nomad's is to run the node; from Nomad's when it exits and
    /// leaves no allocation behind. The sender's agent has stopped.
    Node(Option<Box<NodeIdentity>>),
    /// The sender's agent got `/v1/agent/reload`.
    Reload,
    /// The sender has read its files again.
    Reloaded(Result<Offer, String>),
    /// The sender's agent got `/v1/agent/join`, and the receiver has the server.
    Join(String),
    Joined(Result<(), String>),
    /// The sender's agent got Consul's `/v1/agent/leave`.
    Leave,
}

pub struct PeerConnection {
    messages: Framed<UnixStream, LinesCodec>,
    /// The other process's user and group.
    pub user: (u32, u32),
    /// Keeps the process from pairing with a second one.
    _permit: OwnedSemaphorePermit,
}

impl PeerConnection {
    pub fn new(stream: UnixStream, user: (u32, u32), permit: OwnedSemaphorePermit) -> Self {
        Self {
            messages: Framed::new(stream, LinesCodec::new_with_max_length(MESSAGE_BYTES_MAX)),
            user,
            _permit: permit,
        }
    }

    pub async fn send(&mut self, message: &Message) -> Result<()> {
        let sent = tokio::time::timeout(ANSWER_TIMEOUT, self.messages.send(serde_json::to_string(message)?)).await;
        Ok(sent.context("the other process does not read its messages")??)
    }

    /// Waits for the next message. Cancelling it loses nothing.
    pub async fn receive(&mut self) -> Result<Message> {
        let line = self.messages.next().await.context("the other process has exited")??;
        serde_json::from_str(&line).context("failed to parse the other process's message; restart it")
    }

    /// Waits for a message that is due.
    pub async fn answer(&mut self) -> Result<Message> {
        tokio::time::timeout(ANSWER_TIMEOUT, self.receive()).await.context("the other process does not answer")?
    }
}
