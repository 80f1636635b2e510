//! The outgoing messages of a session. Each is built from the newest state when the connection can take it.

use super::routing_sender::RoutingSender;
use super::{Outbound, Session, SessionChannels, SessionContext};
use catalog::Catalog;
use cluster_state::{CaState, Table};
use model::{AllocId, Allocation, Generation};
use server_core::state::watch::{Topic, Watch};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use wire::session::ServerMessage;
use wire::{chunks, pb};

/// The outgoing half of a session. It remembers what was sent last, so that only changes are sent.
struct Outgoing {
    context: Arc<SessionContext>,
    session: Session,
    channels: SessionChannels,
    /// Wakes when certificate authorities or this node's assignments change.
    changes: Watch,
    /// Whether some of these changes may not have been sent yet.
    has_changes: bool,
    /// The cluster's feature level that the agent has been told. `None` before the welcome.
    welcomed_at_level: Option<u32>,
    /// The part of the last message about allocations or authorities that is still to be sent.
    assignments_rest: Option<pb::ServerMessage>,
    /// The generation sent last, with its allocations in the order of their ids.
    allocs_sent: Option<(Generation, Vec<Arc<Allocation>>)>,
    routing: RoutingSender,
    /// Says which certificate authorities were last sent.
    ca_state_sent: Arc<CaState>,
}

pub(super) fn messages(
    context: Arc<SessionContext>,
    session: Session,
    channels: SessionChannels,
    routing: RoutingSender,
) -> Outbound {
    let topics = vec![Topic::AssignmentsOf(session.node_id), Topic::Table(Table::Cluster)];
    let changes = context.replica.watches().subscribe(topics);
    let state = Outgoing {
        context,
        session,
        channels,
        changes,
        has_changes: true,
        welcomed_at_level: None,
        assignments_rest: None,
        allocs_sent: None,
        routing,
        ca_state_sent: Arc::default(),
    };
    Box::pin(futures::stream::unfold(state, |mut state| async move {
        let message = state.next().await?;
        Some((Ok(message), state))
    }))
}

impl Outgoing {
    /// The next message, built from the newest state; `None` when the session is over.
    async fn next(&mut self) -> Option<pb::ServerMessage> {
        let Some(feature_level) = self.welcomed_at_level else { return Some(self.welcome().into()) };
        loop {
            if self.channels.canceled.has_changed().unwrap_or(true) {
                return None;
            }
            // Most wake-ups are for routing, which needs no copy of the state.
            let changed = self.has_changes.then(|| self.context.replica.snapshot());
            // Only now, so that assignments never come from a state that this has not seen.
            if self.context.replica.catalog().borrow().restored_at() > self.session.since {
                tracing::info!(node = %self.session.node_id, "closing the session after a snapshot restore");
                return None;
            }
            // The agent learns of a higher level from the next welcome, and reports again what the lower one has dropped.
            if changed.as_ref().is_some_and(|catalog| catalog.feature_level() > feature_level) {
                tracing::info!(node = %self.session.node_id, "closing the session because the feature level has risen");
                return None;
            }
            if let Some(message) = self.assignments(changed) {
                return Some(message);
            }
            if let Some(message) = self.routing.next().await {
                return Some(message);
            }
            tokio::select! {
                biased;
                _ = self.channels.canceled.changed() => return None,
                message = self.channels.control.recv() => return message.map(Into::into),
                () = self.changes.changed() => self.has_changes = true,
                () = self.routing.changed() => {}
            }
        }
    }

    fn welcome(&mut self) -> ServerMessage {
        let catalog = self.context.replica.snapshot();
        self.welcomed_at_level = Some(catalog.feature_level());
        let servers: Vec<SocketAddr> = catalog.cluster().servers().map(|server| server.rpc_address).collect();
        ServerMessage::Welcome {
            feature_level: catalog.feature_level(),
            heartbeat_interval: self.context.heartbeat_interval,
            servers,
            cluster_id: server_core::snapshot::cluster_id(&catalog),
        }
    }

    /// The next chunk of an update of the CAs or the node's allocations, if they may have changed.
    fn assignments(&mut self, changed: Option<Catalog>) -> Option<pb::ServerMessage> {
        let mut message = self.assignments_rest.take();
        if let Some(catalog) = changed.filter(|_| message.is_none()) {
            let newest = trust_update(&catalog, &mut self.ca_state_sent).or_else(|| self.allocations(&catalog));
            self.has_changes = newest.is_some();
            message = newest.map(Into::into).map(chunks::pack);
        }
        let (chunk, rest) = chunks::split(message?);
        self.assignments_rest = rest;
        Some(chunk)
    }

    /// What the node itself has reported of an allocation is no reason to send it again.
    fn allocations(&mut self, catalog: &Catalog) -> Option<ServerMessage> {
        let live: Vec<_> =
            catalog.allocs().of_node(self.session.node_id).filter(|alloc| alloc.is_live()).cloned().collect();
        let generation = Generation(catalog.index().0);
        let (generation, message) = match self.allocs_sent.take() {
            Some((base, sent)) => {
                let (allocs, removed) = difference(&sent, &live);
                if allocs.is_empty() && removed.is_empty() {
                    (base, None)
                } else {
                    (generation, Some(ServerMessage::AllocationsDelta { base, generation, allocs, removed }))
                }
            }
            None => {
                let allocs = live.iter().map(for_node).collect();
                (generation, Some(ServerMessage::Allocations { generation, allocs }))
            }
        };
        // The newest records in any case, so that older ones are freed.
        self.allocs_sent = Some((generation, live));
        message
    }
}

/// The allocations whose desired state has changed, and the ids of those that were removed. Both lists are in the order
/// of ids.
fn difference(sent: &[Arc<Allocation>], live: &[Arc<Allocation>]) -> (Vec<Allocation>, Vec<AllocId>) {
    let mut changed = Vec::new();
    let mut removed = Vec::new();
    let mut sent = sent.iter().peekable();
    for alloc in live {
        while let Some(before) = sent.next_if(|before| before.id < alloc.id) {
            removed.push(before.id);
        }
        if !sent.next_if(|before| before.id == alloc.id).is_some_and(|before| before.has_same_desired_state(alloc)) {
            changed.push(for_node(alloc));
        }
    }
    removed.extend(sent.map(|before| before.id));
    (changed, removed)
}

/// The allocation without the parts that a node does not need.
fn for_node(alloc: &Arc<Allocation>) -> Allocation {
    Allocation { metrics: None, ..Allocation::clone(alloc) }
}

/// Agents spread their certificate renewals over this time plus [`RENEWAL_TIME_PER_NODE`] per node.
const RENEW_WITHIN: Duration = Duration::from_secs(1);
const RENEWAL_TIME_PER_NODE: Duration = Duration::from_millis(10);

/// The message that tells an agent which CAs to trust; `None` if they are as last `sent`. An agent that was sent
/// nothing knows the cluster's first CA. Each message makes it write its files and respond, so thousands of agents must
/// not get one for every change of the cluster's settings.
fn trust_update(catalog: &Catalog, sent: &mut Arc<CaState>) -> Option<ServerMessage> {
    let newest = catalog.cluster().ca_state();
    if *sent == *newest {
        return None;
    }
    *sent = Arc::clone(newest);
    Some(ServerMessage::Trust {
        certificates_der: catalog
            .cluster()
            .service_authorities()
            .map(|authority| authority.certificate_der.clone())
            .collect(),
        renew_within: RENEW_WITHIN + RENEWAL_TIME_PER_NODE * catalog.nodes().iter().count() as u32,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Index;

    #[test]
    fn trust_updates_are_sent_only_when_the_cas_change() {
        let catalog = |successor: Option<u8>, index| {
            let authority =
                |byte| cluster_state::CertificateAuthority { certificate_der: vec![byte], sealed_key: Vec::new() };
            let ca = CaState { successor: successor.map(authority), ..CaState::default() };
            let tables = vec![(Table::Cluster, Index(index))];
            Catalog::from_image(CatalogImage { ca, tables, ..CatalogImage::default() })
        };
        let mut sent = Arc::default();
        let changes = [(None, 1), (None, 2), (Some(1), 3), (Some(1), 4), (Some(2), 5)];
        let is_sent = changes.map(|(successor, index)| trust_update(&catalog(successor, index), &mut sent).is_some());
        assert_eq!(is_sent, [false, false, true, false, true]);
    }
}
