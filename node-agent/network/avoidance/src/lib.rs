//! Decides which instances a node avoids, from what it sees itself and without a server.
//!
//! ```text
//! own tasks and checks, peers' hints ──> reports ───┐
//! handshakes that did not complete ────> instances ─┼─> Verdicts ──apply──> the routing for rings, DNS, ingress and mesh
//! a ring of peers, peers' hints ───────> nodes ─────┘
//! ```
//!
//! Nothing that a client or a peer sends is a verdict: it only makes the node probe, or ask the instance's own agent. Time
//! is counted in [`TICK`]s that the process has lived through, so a pause of its own expires nothing and blames nobody.
//!
//! [`Fencer`] is the other direction: it keeps nodes with outdated routes away from addresses that have changed hands.

mod detector;
mod fence;
mod instances;
mod message;
mod nodes;
mod removed;
mod reports;
#[cfg(test)]
mod tests;
mod verdict;

pub use detector::Detector;
pub use fence::{Fencer, History};
pub use instances::FailedConnections;
pub use message::{Action, Body, Message, PortState};
pub use reports::LocalHealth;
pub use verdict::{Cause, InstanceKey, Verdicts, apply};

use model::{NodeId, RoutedNode, RoutingSnapshot};
use std::time::Duration;

pub const TICK: Duration = Duration::from_millis(100);

/// The other nodes that this one reaches through the overlay, unless the servers have given them up.
pub fn peers(routing: &RoutingSnapshot, own: NodeId) -> impl Iterator<Item = &RoutedNode> {
    let own = routing.nodes.get(own);
    routing.nodes.iter().map(AsRef::as_ref).filter(move |node| own.is_some_and(|own| is_peer(own, node)))
}

fn peer(routing: &RoutingSnapshot, own: NodeId, id: NodeId) -> Option<&RoutedNode> {
    let own = routing.nodes.get(own)?;
    routing.nodes.get(id).filter(|node| is_peer(own, node))
}

fn is_peer(own: &RoutedNode, other: &RoutedNode) -> bool {
    other.id != own.id
        && own.has_data_path()
        && other.has_data_path()
        && other.network() == own.network()
        && matches!(other.status, model::NodeStatus::Ready | model::NodeStatus::Suspect)
}

/// What every part of the detector may read.
struct Context {
    own: NodeId,
    routing: RoutingSnapshot,
    /// The number of ticks so far.
    now: u64,
    /// Differs between starts, and is unknown outside the cluster's nodes.
    secret: u64,
}

impl Context {
    /// Answers count for this many ticks.
    const ANSWER_AGE_MAX: u64 = 20;

    /// The number that a question carries, and its answer repeats.
    fn nonce(&self) -> u64 {
        self.secret.wrapping_add(self.now)
    }

    /// The tick at which the question was sent. `None` for a late or forged answer.
    fn asked_at(&self, nonce: u64) -> Option<u64> {
        let tick = nonce.wrapping_sub(self.secret);
        (self.now.checked_sub(tick)? <= Self::ANSWER_AGE_MAX).then_some(tick)
    }

    fn peer(&self, id: NodeId) -> Option<&RoutedNode> {
        peer(&self.routing, self.own, id)
    }

    /// Up to `count` of the candidates, and others at the next tick.
    fn sample<T>(&self, mut candidates: Vec<T>, count: usize) -> Vec<T> {
        let start = self.random_index(candidates.len());
        candidates.rotate_left(start);
        candidates.truncate(count);
        candidates
    }

    /// An index below `len`, or 0 if there is none. It changes with each tick.
    fn random_index(&self, len: usize) -> usize {
        (self.nonce().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % len.max(1)
    }
}
