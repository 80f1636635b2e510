//! Incoming messages of a session: heartbeats take effect at once, and reports of allocations and
//! services go into the log.

use super::held_reports::HeldReports;
use super::node_services::{OVERLOAD_DELAY, PendingServices, ServiceCommitter, is_transient};
use super::{Session, SessionContext, Trusted};
use catalog::Catalog;
use cluster_state::Command;
use liveness::{PROBERS, Report};
use model::{AllocId, AllocUpdate, Epoch, Job, Node, NodeId, NodeStatus, Timestamp};
use parking_lot::Mutex;
use server_core::auth::revocation::{REVOKED, is_revoked};
use server_core::clock;
use server_core::raft::ProposeError;
use server_core::state::evals;
use server_core::stats::rejections::Rejection;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Streaming;
use wire::pb;
use wire::session::AgentMessage;

/// How much the leader keeps of a node's description of its mesh's problem.
const PROBLEM_CHARS_MAX: usize = 512;
/// How long the log may take for the last reports of a session that has ended.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of allocations reported by one command. If it is still too large for the log, it is split in half.
const UPDATES_MAX: usize = 256;

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error("closed by the agent")]
    Closed,
    #[error("replaced by a newer session, or leadership lost")]
    Canceled,
    #[error("leadership lost")]
    NotLeader,
    #[error("heartbeat timed out after {} ms", .0.as_millis())]
    TimedOut(Duration),
    #[error("{}", REVOKED)]
    Revoked,
    #[error("the node is marked down; the agent must register again")]
    NodeDown,
    #[error("the node was purged; the agent must register again")]
    NodePurged,
    #[error("the node has registered again")]
    Superseded,
    #[error("unexpected second hello")]
    SecondHello,
    #[error("{}", .0.message())]
    Stream(tonic::Status),
    #[error(transparent)]
    Decode(wire::ConvertError),
    #[error(transparent)]
    Commit(ProposeError),
}

/// Why a session with this epoch must end. After a node was marked down its allocations have been replaced, and only a
/// new hello brings it back. An agent that was suspended for some seconds does not know that it has to send one.
fn reason_to_end(catalog: &Catalog, node_id: NodeId, epoch: Epoch) -> Option<SessionEnd> {
    let is_down = |node: &Arc<Node>| node.epoch == epoch && node.status == NodeStatus::Down;
    match catalog.nodes().get(node_id) {
        _ if is_revoked(catalog, node_id) => Some(SessionEnd::Revoked),
        Some(node) if is_down(node) => Some(SessionEnd::NodeDown),
        Some(node) if node.epoch > epoch => Some(SessionEnd::Superseded),
        Some(_) => None,
        None => Some(SessionEnd::NodePurged),
    }
}

/// Reports of a node that are not in the log yet. Only the newest one for each allocation is kept,
/// so the size is limited by what the node runs, however long the log takes.
#[derive(Default)]
struct Inbox {
    pending: Mutex<PendingReports>,
    changed: Notify,
}

/// A node keeps few events, so more would only displace each other.
const PENDING_EVENTS_MAX: usize = 5;

#[derive(Default)]
struct PendingReports {
    allocs: BTreeMap<AllocId, AllocUpdate>,
    services: PendingServices,
    /// Commands that add an event to the node.
    events: Vec<Command>,
    /// The session has ended, so nothing follows.
    is_last: bool,
}

impl Inbox {
    fn change(&self, change: impl FnOnce(&mut PendingReports)) {
        change(&mut self.pending.lock());
        self.changed.notify_one();
    }

    fn add_event(&self, event: Command) {
        self.change(|pending| {
            pending.events.truncate(PENDING_EVENTS_MAX - 1);
            pending.events.push(event);
        });
    }

    async fn next(&self) -> PendingReports {
        self.changed.notified().await;
        std::mem::take(&mut self.pending.lock())
    }
}

fn event_text(mut message: String) -> String {
    message.truncate(message.floor_char_boundary(model::NodeEvent::MESSAGE_BYTES_MAX));
    message
}

/// Reads a message. The times of its reports on allocations become those of this server's clock.
pub(super) fn decode(message: pb::AgentMessage, context: &SessionContext) -> Result<AgentMessage, wire::ConvertError> {
    let sent_at = Timestamp(message.sent_at);
    let now = clock::now();
    let mut message = AgentMessage::try_from(message)?;
    let updates = match &mut message {
        AgentMessage::Hello(hello) => &mut hello.allocs[..],
        AgentMessage::Allocs(updates) => updates,
        _ => &mut [],
    };
    if !updates.is_empty() {
        // A copy, because nothing can be applied while the state itself is borrowed.
        let catalog = context.replica.snapshot();
        for update in updates {
            update.adjust_for_clock_skew(catalog.allocs().get(update.alloc_id).map(AsRef::as_ref), sent_at, now);
        }
    }
    Ok(message)
}

impl Session {
    /// Processes the stream until it ends, goes silent or is cancelled. Reading does not wait for
    /// the log, because a node whose reports take long to commit is still alive.
    pub(super) async fn listen(
        self,
        context: Arc<SessionContext>,
        inbound: Streaming<pb::AgentMessage>,
        canceled: watch::Receiver<bool>,
    ) {
        let inbox = Inbox::default();
        let mut committing = pin!(self.commit(&context, &inbox));
        let reason = tokio::select! {
            reason = self.receive(&context, inbound, canceled, &inbox) => reason,
            reason = &mut committing => return self.end(&context, &reason),
        };
        self.end(&context, &reason);
        // A node may disconnect permanently right after it reported that its work is done. If it is back already, the
        // catalog rejects what this session still has.
        if context.replica.is_leader() {
            inbox.change(|pending| pending.is_last = true);
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, committing).await;
        }
    }

    async fn receive(
        &self,
        context: &SessionContext,
        mut inbound: Streaming<pb::AgentMessage>,
        mut canceled: watch::Receiver<bool>,
        inbox: &Inbox,
    ) -> SessionEnd {
        let silence_max = context.heartbeat_interval * 4;
        loop {
            let message = tokio::select! {
                message = tokio::time::timeout(silence_max, inbound.message()) => message,
                _ = canceled.changed() => return SessionEnd::Canceled,
            };
            match message {
                Ok(Ok(Some(message))) => {
                    context.sessions.on_message(self.node_id, self.serial);
                    if let Err(reason) = self.handle(context, message, inbox) {
                        return reason;
                    }
                }
                Ok(Ok(None)) => return SessionEnd::Closed,
                Ok(Err(status)) => {
                    context.rejections.count_status(&status);
                    return SessionEnd::Stream(status);
                }
                Err(_) => return SessionEnd::TimedOut(silence_max),
            }
        }
    }

    fn handle(&self, context: &SessionContext, message: pb::AgentMessage, inbox: &Inbox) -> Result<(), SessionEnd> {
        if !context.replica.is_leader() {
            return Err(SessionEnd::NotLeader);
        }
        if let Some(reason) = reason_to_end(&context.replica.catalog().borrow(), self.node_id, self.epoch) {
            return Err(reason);
        }

        let message_bytes = wire::session::encoded_len(&message);
        let message = match decode(message, context) {
            Ok(message) => message,
            Err(error) => {
                context.rejections.count(Rejection::Malformed);
                return Err(SessionEnd::Decode(error));
            }
        };

        match message {
            AgentMessage::Heartbeat { applied_routing: None, .. } => {}
            AgentMessage::Heartbeat { applied_routing: Some(applied), mut mesh, pressure } => {
                let current = context.replica.catalog().borrow().routing_generation();
                let now = Instant::now();
                if let Some(report) = &mut mesh {
                    report.problem = report.problem.chars().take(PROBLEM_CHARS_MAX).collect();
                }
                context.sessions.with(self.node_id, self.serial, |registration| {
                    registration.routing.on_heartbeat(applied, current, now);
                    registration.pressure = Some(pressure);
                    registration.mesh = super::MeshProgress { applied: Some(applied), report: mesh };
                });
            }
            AgentMessage::Probes { answering, unreachable, expects_link_gap } => {
                let unreachable: BTreeSet<NodeId> = unreachable.into_iter().take(PROBERS * 2).collect();
                let answering =
                    answering.into_iter().filter(|id| !unreachable.contains(id)).take(PROBERS * 2).collect();
                context.sessions.on_report(
                    self.node_id,
                    self.serial,
                    Report { answering, unreachable, expects_link_gap },
                );
            }
            AgentMessage::Trusted { authorities, is_renewed } => {
                let trusted = Some(Trusted { authorities, is_renewed });
                context.sessions.with(self.node_id, self.serial, |registration| registration.trusted = trusted);
            }
            AgentMessage::RoutingReceived => {
                context
                    .sessions
                    .with(self.node_id, self.serial, |registration| registration.routing_received.send_replace(()));
            }
            AgentMessage::DaemonCrash(message) => {
                inbox.add_event(Command::RecordDaemonCrash { node_id: self.node_id, message: event_text(message) });
            }
            AgentMessage::Repair(message) => {
                inbox.add_event(Command::RecordRepair { node_id: self.node_id, message: event_text(message) });
            }
            AgentMessage::BackupProblem(message) => {
                inbox.add_event(Command::RecordBackupProblem { node_id: self.node_id, message: event_text(message) });
            }
            AgentMessage::Hello(_) => return Err(SessionEnd::SecondHello),
            AgentMessage::Allocs(updates) => {
                let catalog = context.replica.snapshot();
                inbox.change(|pending| {
                    for update in updates {
                        // A node may report only on its own allocations.
                        let Some(alloc) = catalog.allocs().get(update.alloc_id) else { continue };
                        if alloc.node_id == self.node_id {
                            pending.allocs.insert(update.alloc_id, update);
                        } else {
                            context.rejections.count(Rejection::Denied);
                        }
                    }
                });
            }
            AgentMessage::Services(all) => inbox.change(|pending| pending.services.on_list(all)),
            AgentMessage::ServiceChanges(changes) => {
                inbox.change(|pending| pending.services.on_changes(changes, message_bytes));
            }
        }
        Ok(())
    }

    /// Commits reports. Returns the reason if that fails; the agent then reports everything again
    /// in its next hello.
    async fn commit(&self, context: &SessionContext, inbox: &Inbox) -> SessionEnd {
        let mut committer = ServiceCommitter::new(context, self.node_id, self.epoch);
        let mut held = HeldReports::default();
        loop {
            let (PendingReports { allocs, services, events, is_last }, mut updates) = tokio::select! {
                pending = inbox.next() => (pending, Vec::new()),
                admitted = held.admitted(context) => (PendingReports::default(), admitted),
            };
            updates.extend(held.add(context, allocs));
            if is_last {
                updates.extend(held.take_all());
            }
            while let Err(error) = report(context, self.node_id, self.epoch, &updates).await {
                if !is_transient(&error) {
                    return SessionEnd::Commit(error);
                }
                tokio::time::sleep(OVERLOAD_DELAY).await;
            }
            if !services.is_empty() {
                committer.commit(services).await;
            }
            for command in events {
                if let Err(error) = context.replica.propose(command).await {
                    tracing::warn!(node = %self.node_id, %error, "failed to record an event of the node");
                }
            }
            if is_last {
                return SessionEnd::Closed;
            }
        }
    }

    fn end(self, context: &SessionContext, reason: &SessionEnd) {
        // The leader decides whether the node becomes suspect. An agent that restarts is back soon.
        context.sessions.close(self.node_id, self.serial);
        tracing::info!(node = %self.node_id, epoch = self.epoch.0, %reason, "session ended");
    }
}

/// Whether a program that registers itself at the node may use the address. The node alone cannot tell.
pub fn check_address(catalog: &Catalog, node_id: NodeId, address: &str) -> pb::CheckReply {
    let Some(node) = catalog.nodes().get(node_id) else { return pb::CheckReply::default() };
    let checked = match address.parse() {
        Ok(address) => catalog.check_address(node, address),
        Err(_) => Err(model::ValidationError::new("not a valid IP address")),
    };
    checked.map_or_else(
        |reason| pb::CheckReply { status: 400, refusal: Some(format!("Address: {reason}")) },
        |()| pb::CheckReply::default(),
    )
}

/// Commits a node's reports on its allocations, with evaluations for the jobs that need them.
pub(super) async fn report(
    context: &SessionContext,
    node_id: NodeId,
    epoch: Epoch,
    updates: &[AllocUpdate],
) -> Result<(), ProposeError> {
    let mut parts: Vec<&[AllocUpdate]> = updates.chunks(UPDATES_MAX).rev().collect();
    while let Some(part) = parts.pop() {
        match report_part(context, node_id, epoch, part.to_vec()).await {
            Err(ProposeError::TooLarge { .. }) if part.len() > 1 => {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            }
            other => other?,
        }
    }
    Ok(())
}

async fn report_part(
    context: &SessionContext,
    node_id: NodeId,
    epoch: Epoch,
    updates: Vec<AllocUpdate>,
) -> Result<(), ProposeError> {
    let evaluation = |(job, trigger): (&Arc<Job>, _)| evals::for_job(job, trigger);
    let evals = context.replica.snapshot().jobs_to_evaluate(&updates).into_iter().map(evaluation).collect();
    context.replica.propose(Command::UpdateAllocs { node_id, epoch, updates, evals }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Registrations;
    use server_core::state::fixtures::node;

    #[test]
    fn a_session_ends_when_its_node_is_marked_down() {
        let with = |status| {
            let nodes = vec![Arc::new(Node { status, ..node(1) })];
            Catalog::from_image(CatalogImage { nodes, ..CatalogImage::default() })
        };
        let ends = |status, epoch| reason_to_end(&with(status), node(1).id, Epoch(epoch)).is_some();
        assert!(ends(NodeStatus::Down, 1) && ends(NodeStatus::Ready, 0));
        assert!(!ends(NodeStatus::Disconnected, 1) && !ends(NodeStatus::Down, 2));
    }

    #[tokio::test]
    async fn reports_sent_just_before_a_disconnect_are_kept() {
        let inbox = Inbox::default();
        inbox.change(|pending| pending.services.on_list(Registrations::default()));
        inbox.change(|pending| pending.is_last = true);
        let pending = inbox.next().await;
        assert!(!pending.services.is_empty() && pending.is_last);
    }
}
