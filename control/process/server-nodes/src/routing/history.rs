//! One state of the routing, with the messages that lead to it. Each is encoded once, when a session first needs it.

use catalog::Catalog;
use model::{Generation, RoutingJournal, RoutingSnapshot};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::OnceCell;
use wire::digest::RoutingDigester;
use wire::session::ServerMessage;
use wire::{chunks, pb};

/// A state with fewer rows fits into a few chunks.
const LARGE_ROWS_MIN: usize = 1000;

type SharedMessage = Arc<OnceCell<pb::ServerMessage>>;

pub(crate) struct RoutingHistory {
    journal: RoutingJournal,
    /// The catalog from which the state was made.
    catalog: Catalog,
    round: u64,
    digester: Arc<Mutex<RoutingDigester>>,
    digest: OnceLock<u64>,
    messages: Mutex<HashMap<Content, SharedMessage>>,
}

/// Whether a delta makes the agent compare its resulting state with the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DigestCheck {
    Skipped,
    Required,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Content {
    Full,
    Delta(Generation, DigestCheck),
}

impl RoutingHistory {
    pub(super) fn new(
        journal: RoutingJournal,
        catalog: Catalog,
        round: u64,
        digester: Arc<Mutex<RoutingDigester>>,
    ) -> Self {
        Self { journal, catalog, round, digester, digest: OnceLock::new(), messages: Mutex::default() }
    }

    pub fn generation(&self) -> Generation {
        self.state().generation
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    pub fn is_large(&self) -> bool {
        self.state().rows() >= LARGE_ROWS_MIN
    }

    /// Whether a delta leads from this generation to the state.
    pub fn covers(&self, held: Generation) -> bool {
        self.journal.covers(held)
    }

    /// `None` if the runtime is shutting down.
    pub async fn full(self: &Arc<Self>) -> Option<pb::ServerMessage> {
        self.message(Content::Full).await
    }

    /// `None` unless the history [covers](Self::covers) `held`.
    pub async fn delta(self: &Arc<Self>, held: Generation, check: DigestCheck) -> Option<pb::ServerMessage> {
        self.message(Content::Delta(held, check)).await
    }

    pub(super) fn state(&self) -> &RoutingSnapshot {
        self.journal.state()
    }

    /// Encodes the delta that most agents will need. Blocks.
    pub(super) fn prepare_delta(&self, held: Generation) {
        let content = Content::Delta(held, DigestCheck::Skipped);
        let message = self.encode(content);
        self.messages.lock().insert(content, Arc::new(OnceCell::new_with(message)));
    }

    /// Blocks.
    pub(super) fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| self.digester.lock().digest(self.state()))
    }

    /// Blocks.
    pub(super) fn equals_catalog(&self) -> bool {
        self.catalog.routing() == *self.state()
    }

    async fn message(self: &Arc<Self>, content: Content) -> Option<pb::ServerMessage> {
        let cell = Arc::clone(self.messages.lock().entry(content).or_default());
        let encode = async || {
            let history = Arc::clone(self);
            tokio::task::spawn_blocking(move || history.encode(content)).await.ok().flatten().ok_or(())
        };
        cell.get_or_try_init(encode).await.ok().cloned()
    }

    fn encode(&self, content: Content) -> Option<pb::ServerMessage> {
        let message = match content {
            Content::Full => ServerMessage::Routing(self.state().clone()),
            Content::Delta(held, check) => {
                let mut delta = self.journal.since(held)?;
                delta.digest = (check == DigestCheck::Required).then(|| self.digest());
                ServerMessage::RoutingDelta(delta)
            }
        };
        Some(chunks::compress(message.into(), self.generation()))
    }
}
