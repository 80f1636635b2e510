//! The outgoing messages of a session. Each is built from the newest state when the connection can take it.

use super::{Outbound, Session, SessionChannels};
use crate::leader::ca_rotation;
use crate::nodes::routing::RoutingHistory;
use crate::pb;
use crate::raft::replica::ServerState;
use crate::state::watch::{Topic, Watch};
use catalog::Catalog;
use model::{AllocId, Allocation, CaState, Generation, Table, features};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use wire::chunks;
use wire::session::ServerMessage;

/// The outgoing half of a session. It remembers what was sent last, so that only changes are sent.
struct Outgoing {
    member: Arc<ServerState>,
    session: Session,
    channels: SessionChannels,
    /// Wakes when certificate authorities or the orders for this node change.
    changes: Watch,
    /// Whether some of these changes may not have been sent yet.
    has_changes: bool,
    welcomed: bool,
    /// The part of the last message about allocations or authorities that is still to be sent.
    assignments_rest: Option<pb::ServerMessage>,
    /// The generation sent last, with its allocations in the order of their ids.
    allocs_sent: Option<(Generation, Vec<Arc<Allocation>>)>,
    routing: watch::Receiver<Option<Arc<RoutingHistory>>>,
    /// Routing data of earlier generations may contain an outdated entry for this node, and are not sent.
    routing_since: Generation,
    routing_sent: Option<Generation>,
    /// The part of the last routing message that is still to be sent.
    routing_rest: Option<pb::ServerMessage>,
    /// Says which certificate authorities were last sent.
    succession_sent: Arc<CaState>,
}

pub(super) fn messages(member: Arc<ServerState>, session: Session, channels: SessionChannels) -> Outbound {
    let topics = vec![Topic::AssignmentsOf(session.node_id), Topic::Table(Table::Cluster)];
    let changes = member.watches.subscribe(topics);
    let (routing, routing_since) = (member.routing.subscribe(), member.snapshot().routing_generation());
    let state = Outgoing {
        member,
        session,
        channels,
        changes,
        has_changes: true,
        welcomed: false,
        assignments_rest: None,
        allocs_sent: None,
        routing,
        routing_since,
        routing_sent: None,
        routing_rest: None,
        succession_sent: Arc::default(),
    };
    Box::pin(futures::stream::unfold(state, |mut state| async move {
        let message = state.next().await?;
        Some((Ok(message), state))
    }))
}

impl Outgoing {
    /// The next message, built from the newest state; `None` when the session is over.
    async fn next(&mut self) -> Option<pb::ServerMessage> {
        if !std::mem::replace(&mut self.welcomed, true) {
            return Some(self.welcome().into());
        }
        loop {
            if self.channels.canceled.has_changed().unwrap_or(true) {
                return None;
            }
            // Most wake-ups are for routing, which needs no copy of the state.
            let changed = self.has_changes.then(|| self.member.snapshot());
            // Only now, so that orders never come from a state that this has not seen.
            if let Some(reason) = self.reason_to_reconnect() {
                tracing::info!(node = %self.session.node_id, "{reason}: the agent is to report anew");
                return None;
            }
            if let Some(message) = self.assignments(changed).or_else(|| self.routing()) {
                return Some(message);
            }
            tokio::select! {
                biased;
                _ = self.channels.canceled.changed() => return None,
                message = self.channels.control.recv() => return message.map(Into::into),
                () = self.changes.changed() => self.has_changes = true,
                history = self.routing.changed() => if history.is_err() { return None },
            }
        }
    }

    fn reason_to_reconnect(&self) -> Option<&'static str> {
        let catalog = self.member.catalog.borrow();
        if catalog.restored_at() > self.session.since {
            return Some("the state was restored");
        }
        let takes_networks = catalog.feature_level() >= features::HOST_NETWORKS;
        (self.session.lacks_networks && takes_networks).then_some("host networks can be stored now")
    }

    fn welcome(&self) -> ServerMessage {
        let catalog = self.member.snapshot();
        let servers: Vec<SocketAddr> = catalog.servers().map(|server| server.rpc_address).collect();
        ServerMessage::Welcome {
            feature_level: catalog.feature_level(),
            heartbeat_interval: self.member.timing.heartbeat_interval,
            servers,
            server_level: model::FEATURE_LEVEL,
        }
    }

    /// What is new about the node's authorities and allocations, if they may have changed.
    fn assignments(&mut self, changed: Option<Catalog>) -> Option<pb::ServerMessage> {
        let mut message = self.assignments_rest.take();
        if let Some(catalog) = changed.filter(|_| message.is_none()) {
            let newest = self.authorities(&catalog).or_else(|| self.allocations(&catalog));
            self.has_changes = newest.is_some();
            message = newest.map(Into::into);
            if self.session.level >= features::MESSAGE_PIECES {
                message = message.map(chunks::pack);
            }
        }
        let (chunk, rest) = chunks::split(message?);
        self.assignments_rest = rest;
        Some(chunk)
    }

    fn authorities(&mut self, catalog: &Catalog) -> Option<ServerMessage> {
        let knows_them = self.session.level >= features::AUTHORITIES;
        knows_them.then(|| ca_rotation::news(catalog, &mut self.succession_sent)).flatten()
    }

    /// What the node itself has reported of an allocation is no reason to send it again.
    fn allocations(&mut self, catalog: &Catalog) -> Option<ServerMessage> {
        let live: Vec<_> =
            catalog.allocs_of_node(self.session.node_id).filter(|alloc| alloc.is_live()).cloned().collect();
        let generation = Generation(catalog.index().0);
        let whole = || ServerMessage::Allocations { generation, allocs: live.iter().map(for_node).collect() };
        let (generation, message) = match self.allocs_sent.take().map(|(base, sent)| (base, difference(&sent, &live))) {
            Some((base, (allocs, gone))) if allocs.is_empty() && gone.is_empty() => (base, None),
            Some((base, (allocs, gone))) if self.session.level >= features::SESSION_DELTAS => {
                (generation, Some(ServerMessage::AllocationsDelta { base, generation, allocs, removed: gone }))
            }
            _ => (generation, Some(whole())),
        };
        // The newest records in any case, so that older ones are freed.
        self.allocs_sent = Some((generation, live));
        message
    }

    fn routing(&mut self) -> Option<pb::ServerMessage> {
        let message = self.routing_rest.take().or_else(|| self.newest_routing())?;
        if !self.session.takes_routing_steps {
            return Some(message);
        }
        let (chunk, rest) = chunks::split(message);
        self.routing_rest = rest;
        Some(chunk)
    }

    fn newest_routing(&mut self) -> Option<pb::ServerMessage> {
        let history = self.routing.borrow_and_update().clone()?;
        if self.routing_sent == Some(history.generation()) || history.generation() < self.routing_since {
            return None;
        }
        let (generation, message) = match self.session.level {
            _ if self.session.takes_routing_steps => history.next(self.routing_sent),
            features::SESSION_DELTAS.. => (history.generation(), history.full()),
            _ => (history.generation(), history.in_old_words()),
        };
        self.routing_sent = Some(generation);
        Some(message)
    }
}

/// The allocations with new orders, and the ids of those that are gone. Both lists are in the order of ids.
fn difference(sent: &[Arc<Allocation>], live: &[Arc<Allocation>]) -> (Vec<Allocation>, Vec<AllocId>) {
    let (mut changed, mut gone, mut sent) = (Vec::new(), Vec::new(), sent.iter().peekable());
    for alloc in live {
        while let Some(before) = sent.next_if(|before| before.id < alloc.id) {
            gone.push(before.id);
        }
        if !sent.next_if(|before| before.id == alloc.id).is_some_and(|before| before.has_same_desired_state(alloc)) {
            changed.push(for_node(alloc));
        }
    }
    gone.extend(sent.map(|before| before.id));
    (changed, gone)
}

/// The allocation without the parts that a node does not need.
fn for_node(alloc: &Arc<Allocation>) -> Allocation {
    Allocation { metrics: None, ..Allocation::clone(alloc) }
}
