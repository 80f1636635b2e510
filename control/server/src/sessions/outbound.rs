//! The outgoing messages of a session. Each is built from the newest state when the connection can take it.

use super::{Outbound, Session, Ticket};
use crate::authority;
use crate::member::Member;
use crate::pb;
use crate::routing::Told;
use crate::waits::{Topic, Waiter};
use catalog::Catalog;
use model::{AllocId, Allocation, Generation, Succession, Table, features};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use wire::pieces;
use wire::session::ServerMessage;

/// The outgoing half of a session. It remembers what was sent last, so that only changes are sent.
struct Outgoing {
    member: Arc<Member>,
    session: Session,
    ticket: Ticket,
    /// Wakes when certificate authorities or the orders for this node change.
    changes: Waiter,
    /// Whether some of these changes may not have been sent yet.
    has_changes: bool,
    welcomed: bool,
    /// The part of the last message about allocations or authorities that is still to be sent.
    orders_rest: Option<pb::ServerMessage>,
    /// The generation sent last, with its allocations in the order of their ids.
    allocs_sent: Option<(Generation, Vec<Arc<Allocation>>)>,
    routing: watch::Receiver<Option<Arc<Told>>>,
    /// Routing data of earlier generations may contain an outdated entry for this node, and are not sent.
    routing_since: Generation,
    routing_sent: Option<Generation>,
    /// The part of the last routing message that is still to be sent.
    routing_rest: Option<pb::ServerMessage>,
    /// Says which certificate authorities were last sent.
    succession_sent: Arc<Succession>,
}

pub(super) fn messages(member: Arc<Member>, session: Session, ticket: Ticket) -> Outbound {
    let topics = vec![Topic::OrdersFor(session.node_id), Topic::Table(Table::Cluster)];
    let changes = member.waits.join(topics);
    let (routing, routing_since) = (member.routing.subscribe(), member.snapshot().routing_generation());
    let state = Outgoing {
        member,
        session,
        ticket,
        changes,
        has_changes: true,
        welcomed: false,
        orders_rest: None,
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
            if self.ticket.canceled.has_changed().unwrap_or(true) {
                return None;
            }
            // Most wake-ups are for routing, which needs no copy of the state.
            let changed = self.has_changes.then(|| self.member.snapshot());
            // Only now, so that orders never come from a state that this has not seen.
            if let Some(reason) = self.reason_to_begin_anew() {
                tracing::info!(node = %self.session.node_id, "{reason}: the agent is to report anew");
                return None;
            }
            if let Some(message) = self.orders(changed).or_else(|| self.routing()) {
                return Some(message);
            }
            tokio::select! {
                biased;
                _ = self.ticket.canceled.changed() => return None,
                message = self.ticket.control.recv() => return message.map(Into::into),
                () = self.changes.changed() => self.has_changes = true,
                told = self.routing.changed() => if told.is_err() { return None },
            }
        }
    }

    fn reason_to_begin_anew(&self) -> Option<&'static str> {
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
    fn orders(&mut self, changed: Option<Catalog>) -> Option<pb::ServerMessage> {
        let mut message = self.orders_rest.take();
        if let Some(catalog) = changed.filter(|_| message.is_none()) {
            let newest = self.authorities(&catalog).or_else(|| self.allocations(&catalog));
            self.has_changes = newest.is_some();
            message = newest.map(Into::into);
            if self.session.level >= features::MESSAGE_PIECES {
                message = message.map(pieces::pack);
            }
        }
        let (piece, rest) = pieces::cut(message?);
        self.orders_rest = rest;
        Some(piece)
    }

    fn authorities(&mut self, catalog: &Catalog) -> Option<ServerMessage> {
        let knows_them = self.session.level >= features::AUTHORITIES;
        knows_them.then(|| authority::news(catalog, &mut self.succession_sent)).flatten()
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
                (generation, Some(ServerMessage::AllocationsDelta { base, generation, allocs, gone }))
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
        let (piece, rest) = pieces::cut(message);
        self.routing_rest = rest;
        Some(piece)
    }

    fn newest_routing(&mut self) -> Option<pb::ServerMessage> {
        let told = self.routing.borrow_and_update().clone()?;
        if self.routing_sent == Some(told.generation()) || told.generation() < self.routing_since {
            return None;
        }
        let (generation, message) = match self.session.level {
            _ if self.session.takes_routing_steps => told.next(self.routing_sent),
            features::SESSION_DELTAS.. => (told.generation(), told.whole()),
            _ => (told.generation(), told.in_old_words()),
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
        if !sent.next_if(|before| before.id == alloc.id).is_some_and(|before| before.has_same_orders(alloc)) {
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
