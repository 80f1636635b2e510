//! A server's sessions with agents, and the judge of nodes that it has while it leads, driven as `control/process/server` does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use cluster_state::Table;
use liveness::{AgentLink, Config, FailureDetector, LinkState, NodeObservation, Report, Ring};
use model::{Epoch, Index, NodeId, NodeStatus, NodeStatusChange};

use crate::agents::HEARTBEAT;

/// A server ends a session when its pings were not answered for this long.
const ENDED_AFTER: Duration = Duration::from_secs(5);
/// How often nodes are judged without news.
const JUDGED_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct Sessions {
    open: BTreeMap<NodeId, Session>,
    has_news: bool,
    /// The term in which this server leads.
    term: Option<u64>,
    pub judging: Option<Judging>,
    /// The number of the last command with a verdict.
    pub pronounced: u64,
    ring: (Index, Arc<Ring>),
    pub routing: crate::routing::Feed,
}

struct Session {
    epoch: Epoch,
    last_received: Duration,
    report: Option<Report>,
    /// What has arrived. A process that is stopped reads it later.
    unread: Option<Report>,
}

pub struct Judging {
    judge: FailureDetector,
    judged_at: Duration,
    /// The world's time when it began.
    pub since: u64,
}

impl Sessions {
    pub fn open(&mut self, node: NodeId, epoch: Epoch, clock: Duration) {
        self.open.insert(node, Session { epoch, last_received: clock, report: None, unread: None });
        self.has_news = true;
    }

    pub fn close(&mut self, node: NodeId, epoch: Epoch) {
        if self.holds(node, epoch) {
            self.open.remove(&node);
            self.has_news = true;
        }
    }

    pub fn holds(&self, node: NodeId, epoch: Epoch) -> bool {
        self.open.get(&node).is_some_and(|session| session.epoch == epoch)
    }

    /// A message of the session arrives, if there still is one.
    pub fn receive(&mut self, node: NodeId, epoch: Epoch, report: Report) {
        if let Some(session) = self.open.get_mut(&node).filter(|session| session.epoch == epoch) {
            session.unread = Some(report);
        }
    }

    /// Whether the node has reported on that peer.
    pub fn has_reported(&self, node: NodeId, of: NodeId) -> bool {
        let report = self.open.get(&node).and_then(|session| session.report.as_ref());
        report.is_some_and(|report| report.answering.contains(&of) || report.unreachable.contains(&of))
    }

    /// Takes note of the term in which this server leads. Sessions end with leadership, also those that were opened just
    /// before it ended.
    pub fn follow_leadership(&mut self, term: Option<u64>, forgets: bool) {
        let is_over = self.term.is_some() && self.term != term;
        if is_over {
            self.judging = None;
        }
        if forgets && (is_over || term.is_none()) {
            self.open.clear();
        }
        self.term = term;
    }

    /// Begins to judge, from zero, once everything that earlier leaders committed is applied.
    pub fn begin_judging(&mut self, clock: Duration, now: u64) {
        let begin = || Judging { judge: FailureDetector::new(Config::default(), clock), judged_at: clock, since: now };
        self.judging.get_or_insert_with(begin);
    }

    /// Reads what has arrived, and ends the sessions of agents that are silent or must register again.
    pub fn read(&mut self, clock: Duration, catalog: &Catalog) {
        let before = self.open.len();
        self.open.retain(|id, session| {
            let Some(report) = session.unread.take() else { return clock < session.last_received + ENDED_AFTER };
            self.has_news |= session.report.as_ref() != Some(&report);
            (session.last_received, session.report) = (clock, Some(report));
            !catalog.nodes().get(*id).is_some_and(|node| node.epoch == session.epoch && node.status == NodeStatus::Down)
        });
        self.has_news |= self.open.len() != before;
    }

    pub fn judge(&mut self, clock: Duration, catalog: &Catalog) -> Vec<NodeStatusChange> {
        let Some(judging) = &mut self.judging else { return Vec::new() };
        if !std::mem::take(&mut self.has_news) && clock < judging.judged_at + JUDGED_EVERY {
            return Vec::new();
        }
        judging.judged_at = clock;
        let heartbeat = Duration::from_millis(HEARTBEAT);
        let link = |session: &Session| AgentLink {
            epoch: session.epoch,
            state: LinkState::after(clock - session.last_received, heartbeat),
            report: session.report.clone(),
        };
        let links: BTreeMap<NodeId, AgentLink> = self.open.iter().map(|(id, session)| (*id, link(session))).collect();
        let see = |node: &Arc<model::Node>| {
            NodeObservation::new(node, catalog.nodes().status_reason(node.id), links.get(&node.id))
        };
        let seen: Vec<NodeObservation> = catalog.nodes().iter().map(see).collect();
        judging.judge.evaluate(clock, &seen)
    }

    pub fn is_mass_failure(&self, clock: Duration) -> bool {
        self.judging.as_ref().is_some_and(|judging| judging.judge.mass_failure(clock).is_some())
    }

    /// The nodes that take part in probing, as agents learn it from the routing.
    pub fn ring(&mut self, catalog: &Catalog) -> Arc<Ring> {
        let newest = catalog.table_index(Table::Nodes);
        if self.ring.0 != newest {
            self.ring = (newest, Arc::new(Ring::new(catalog.nodes().iter().map(|node| (node.id, node.status)))));
        }
        Arc::clone(&self.ring.1)
    }
}
