//! Decides which routing message an agent gets next: a delta if possible, and otherwise the whole state when it is its turn.
//!
//! A large message waits for a turn, which lasts until the agent has acknowledged it. Only then is the next one made, so a slow
//! agent gets merged changes.

use crate::routing::{DigestCheck, RoutingFeed, RoutingHistory, TransferSlot};
use model::Generation;
use std::sync::Arc;
use tokio::sync::watch;
use wire::session::Hello;
use wire::{chunks, pb};

pub(super) struct RoutingSender {
    feed: Arc<RoutingFeed>,
    newest: watch::Receiver<Option<Arc<RoutingHistory>>>,
    /// Routing data of earlier generations may contain an outdated entry for this node, and are not sent.
    since: Generation,
    /// Whether the agent computes the same digests as this server.
    compares_digests: bool,
    /// What the agent has, once it has received all that was sent.
    held: Option<Generation>,
    /// The last round in which that was checked or replaced. `None` before the first message.
    checked_round: Option<u64>,
    /// The part of the last message that is still to be sent.
    rest: Option<pb::ServerMessage>,
    transfer: Option<TransferSlot>,
    acknowledgements: watch::Receiver<()>,
    awaits_acknowledgement: bool,
}

impl RoutingSender {
    pub fn new(
        feed: Arc<RoutingFeed>,
        hello: &Hello,
        since: Generation,
        acknowledgements: watch::Receiver<()>,
    ) -> Self {
        // Another release may encode rows differently, or lack some of their fields.
        let resume = hello.resume.filter(|_| hello.version == model::VERSION);
        Self {
            newest: feed.subscribe(),
            feed,
            since,
            compares_digests: resume.is_some(),
            held: resume.and_then(|resume| resume.routing),
            checked_round: None,
            rest: None,
            transfer: None,
            acknowledgements,
            awaits_acknowledgement: false,
        }
    }

    /// The next chunk; `None` if there is nothing to send now.
    pub async fn next(&mut self) -> Option<pb::ServerMessage> {
        if self.awaits_acknowledgement {
            return None;
        }
        if self.rest.is_none() {
            let was_granted = self.transfer.as_ref().is_some_and(TransferSlot::is_granted);
            self.rest = self.next_message().await;
            // A turn that is not needed after all must not wake the session again and again.
            if self.rest.is_none() && was_granted {
                self.transfer = None;
            }
        }
        if self.transfer.as_ref().is_some_and(|slot| !slot.is_granted()) {
            return None;
        }

        let message = self.rest.take()?;
        let (chunk, rest) = chunks::split(message);
        self.awaits_acknowledgement = chunks::is_compressed(&chunk);
        if rest.is_none() && !self.awaits_acknowledgement {
            self.transfer = None;
        }
        self.rest = rest;
        Some(chunk)
    }

    /// Resolves when there may be something to send. Can be canceled.
    pub async fn changed(&mut self) {
        if self.awaits_acknowledgement {
            // The sender is dropped when the session ends, which its owner notices.
            if self.acknowledgements.changed().await.is_err() {
                return std::future::pending().await;
            }
            self.awaits_acknowledgement = false;
            self.transfer = None;
            return;
        }
        match &mut self.transfer {
            Some(slot) => slot.granted().await,
            // The feed lives as long as this does, so there is no error.
            None => self.newest.changed().await.unwrap_or_default(),
        }
    }

    async fn next_message(&mut self) -> Option<pb::ServerMessage> {
        let history = self.newest.borrow_and_update().clone().filter(|history| history.generation() >= self.since)?;
        let is_check_due = self.compares_digests && self.checked_round != Some(history.round());
        if self.held == Some(history.generation()) && !is_check_due {
            return None;
        }
        let Some(held) = self.held.filter(|held| history.covers(*held)) else {
            return self.full_state(history).await;
        };
        let check = if is_check_due { DigestCheck::Required } else { DigestCheck::Skipped };
        let message = history.delta(held, check).await?;
        self.transfer = chunks::bulk_bytes(&message).map(|bytes| self.feed.request_delta(bytes));
        if self.checked_round.is_none() {
            self.feed.count(|stats| stats.resumed += 1);
        }
        self.on_sent(&history);
        Some(message)
    }

    async fn full_state(&mut self, mut history: Arc<RoutingHistory>) -> Option<pb::ServerMessage> {
        if self.transfer.is_none() && history.is_large() {
            self.transfer = Some(self.feed.request_transfer());
        }
        match &self.transfer {
            Some(slot) if !slot.is_granted() => return None,
            Some(_) => history = self.feed.state_to_transfer(&history, self.since),
            None => {}
        }
        let message = history.full().await?;
        self.feed.count(|stats| stats.full_transfers += 1);
        self.on_sent(&history);
        Some(message)
    }

    fn on_sent(&mut self, history: &RoutingHistory) {
        self.feed.on_taken();
        self.held = Some(history.generation());
        self.checked_round = Some(history.round());
    }
}
