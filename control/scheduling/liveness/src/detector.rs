//! Decides the status of each node on the leader, from agent sessions (links) and the probe reports of
//! other nodes.
//!
//! A node that only lost its link becomes suspect: its agent may be down while the node still forwards and serves
//! traffic. If its peers' probes get no answer, it becomes disconnected and is removed from all routing maps. If this
//! lasts and its agent is silent too, it is down and its allocations are replaced. If many nodes are lost at once (a
//! mass failure), replacement is held, because the fault is probably on the servers' side.
//!
//! Nodes probe only those of their own network. Nodes without a data path neither probe nor are probed, so only their link counts.
//!
//! Nodes known only from a restored snapshot have not joined yet, so silence proves nothing. The time
//! they are given starts when the first node has a session.

use crate::prober::Report;
use crate::ring::Ring;
use model::node::NodeMode;
use model::{AWAITING_REJOIN, Epoch, Node, NodeId, NodeStatus, NodeStatusChange};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

/// How long a prober must have probed a node without success before this counts, if it has never had an answer. Longer
/// than the session of a prober that was cut off itself seems live.
const PROBED_FOR: Duration = Duration::from_secs(4);
/// How long a prober that may have been cut off itself is not trusted when it reports a peer unreachable. Its next two
/// rounds correct its report.
const DOUBTED_FOR: Duration = Duration::from_secs(1);
/// Thousands of agents take longer to reach a new leader than the election grace. So it lasts while more of them have a
/// session than this long ago.
const ARRIVAL_GAP: Duration = Duration::from_secs(2);
/// A cluster that keeps growing must not extend it for ever.
const ARRIVALS_MAX: Duration = Duration::from_secs(60);
/// How long agents have to come back after the leader was late itself: they may have taken it for dead.
const AFTER_OWN_DELAY: Duration = Duration::from_secs(5);
/// How long a node that has announced a gap of its link may be unreachable. Copper links take seconds to come up again.
const LINK_GAP_MAX: Duration = Duration::from_secs(10);
/// How long the hold of a mass failure lasts once the first nodes are back. The others' agents are between two attempts.
const RECONNECT_TIME: Duration = Duration::from_secs(15);
/// Minimum number of lost nodes for a mass failure, whatever their share.
const MASS_FAILURE_NODES_MIN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Config {
    /// Time from the loss of the link until a node that answers probes is suspect. A restarting agent is
    /// back sooner.
    pub suspect_after: Duration,
    /// Time after an election during which agents may still be looking for the new leader.
    pub election_grace: Duration,
    /// Time without a link and without an answer to any peer until a node that nobody probes is down.
    pub down_after: Duration,
    /// Time from disconnected to down.
    pub disconnected_for: Duration,
    /// Share of all nodes above which simultaneous losses are a mass failure.
    pub mass_failure_share: f64,

    /// How long a mass failure delays the replacement of allocations.
    pub mass_failure_hold: Duration,
    /// How long nodes of a lost cluster are awaited, counted from the first session of any node.
    pub await_for: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            suspect_after: Duration::from_secs(1),
            election_grace: Duration::from_secs(5),
            down_after: Duration::from_secs(30),
            disconnected_for: Duration::from_millis(2500),
            mass_failure_share: 0.35,

            mass_failure_hold: Duration::from_secs(60),
            await_for: Duration::from_secs(3600),
        }
    }
}

/// State of the session between a node's agent and the server that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    Live,
    /// The session is open, but heartbeats are overdue.
    Silent,
}

impl LinkState {
    /// The state of a session without a message for `silence`: one heartbeat may be missing, and the next late by three
    /// quarters of an interval.
    pub fn after(silence: Duration, heartbeat_interval: Duration) -> LinkState {
        if silence < heartbeat_interval.mul_f64(1.75) { LinkState::Live } else { LinkState::Silent }
    }
}

/// A session with an agent.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentLink {
    pub epoch: Epoch,
    pub state: LinkState,
    /// The node's report on the peers that it probes.
    pub report: Option<Report>,
}

/// What the leader currently knows about a node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeObservation {
    pub id: NodeId,
    pub epoch: Epoch,
    pub mode: NodeMode,
    /// See [`Node::network`].
    pub network: String,
    /// Status in the catalog.
    pub status: NodeStatus,
    /// Reason for the status, in the catalog.
    pub reason: String,
    /// `None` if no server has a session with this epoch of the node.
    pub link: Option<LinkState>,
    /// The node's report on the peers that it probes.
    pub report: Option<Report>,
}

impl NodeObservation {
    /// Combines what the catalog says of the node with its session, which does not count if it is of another epoch.
    pub fn new(node: &Node, reason: &str, link: Option<&AgentLink>) -> NodeObservation {
        let link = link.filter(|link| link.epoch == node.epoch);
        NodeObservation {
            id: node.id,
            epoch: node.epoch,
            mode: node.mode(),
            network: node.network().to_owned(),
            status: node.status,
            reason: reason.to_owned(),
            link: link.map(|link| link.state),
            report: link.and_then(|link| link.report.clone()),
        }
    }
}

/// A loss of many nodes at once, during which allocations are not replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MassFailure {
    pub lost: usize,
    pub nodes: usize,
    pub ends_at: Duration,
}

/// Failure detector of one leader. A new leader starts with an empty one.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    config: Config,
    started: Duration,
    /// By network.
    rings: BTreeMap<String, Ring>,
    /// The nodes that count towards a mass failure.
    members: BTreeMap<NodeId, (NodeStatus, NodeMode, String)>,
    /// When the node, with this epoch, lost its link, and when it became disconnected.
    gone_since: BTreeMap<(NodeId, Epoch), Duration>,
    disconnected_since: BTreeMap<(NodeId, Epoch), Duration>,
    /// For a prober and a node without a link: since when the prober has had nothing to report on the node.
    no_result_since: BTreeMap<(NodeId, NodeId), Duration>,
    /// When a node was last disconnected or without a live link, and since when it has reached none of the nodes
    /// that it probes. It may blame them for its own fault.
    cut_off_at: BTreeMap<NodeId, Duration>,
    isolated_since: BTreeMap<NodeId, Duration>,
    /// Those of them that a prober with other answers does not reach either, so the fault is their own.
    isolated_by_own_fault: BTreeSet<NodeId>,
    /// Nodes that this leader has considered connected at least once.
    trusted: BTreeSet<NodeId>,
    /// Since when the only prober with a result on a node has had no answer from it.
    single_report_since: BTreeMap<NodeId, Duration>,
    /// When a node without a link last answered a peer.
    last_answer_at: BTreeMap<(NodeId, Epoch), Duration>,
    /// Until when a node may be in the gap that it has announced.
    link_gap_until: BTreeMap<NodeId, Duration>,
    /// The disconnected nodes that have had a live link within `disconnected_for`, in whatever epoch, and when.
    spoke_at: BTreeMap<NodeId, Duration>,
    mass_failure: Option<MassFailure>,
    /// Since when the share of lost nodes is large.
    mass_failure_since: Option<Duration>,
    /// Whether the current hold has at some time had a large share for long enough to be no illusion.
    is_mass_failure_certain: bool,
    /// When the first node got a session.
    first_session_at: Option<Duration>,
    /// The most sessions that this leader has had, and until when the agents count as still arriving.
    sessions_max: usize,
    arriving_until: Duration,
    /// Until when a missing session may be the leader's own fault.
    late_until: Duration,
}

/// Summary of what a node's probers report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ProbeSummary {
    reporting: usize,
    unanswered: usize,
    /// Probers that never had an answer from the node: either their probing just started, or the node does
    /// not support probes.
    never_answered: usize,
    /// Probers that get no answer, but may have been cut off themselves.
    doubted: usize,
}

impl FailureDetector {
    pub fn new(config: Config, now: Duration) -> FailureDetector {
        FailureDetector {
            config,
            started: now,
            rings: BTreeMap::new(),
            members: BTreeMap::new(),
            gone_since: BTreeMap::new(),
            disconnected_since: BTreeMap::new(),
            no_result_since: BTreeMap::new(),
            cut_off_at: BTreeMap::new(),
            isolated_since: BTreeMap::new(),
            isolated_by_own_fault: BTreeSet::new(),
            trusted: BTreeSet::new(),
            single_report_since: BTreeMap::new(),
            last_answer_at: BTreeMap::new(),
            link_gap_until: BTreeMap::new(),
            spoke_at: BTreeMap::new(),
            mass_failure: None,
            mass_failure_since: None,
            is_mass_failure_certain: false,
            first_session_at: None,
            sessions_max: 0,
            arriving_until: now,
            late_until: now,
        }
    }

    /// Records that the leader's own process has run late. For a while, a missing session then makes no node suspect.
    /// What the nodes' probes report still counts.
    pub fn on_own_delay(&mut self, now: Duration) {
        self.late_until = now + AFTER_OWN_DELAY;
    }

    /// Returns the status changes to write to the catalog.
    pub fn evaluate(&mut self, now: Duration, nodes: &[NodeObservation]) -> Vec<NodeStatusChange> {
        self.track_members(nodes);
        self.track_links(now, nodes);
        let reports: BTreeMap<NodeId, &Report> = nodes.iter().filter_map(report_of).collect();
        self.track_link_gaps(now, &reports);
        self.track_missing_results(now, nodes, &reports);
        self.track_doubted_probers(now, nodes);
        self.track_own_faults(nodes, &reports);
        let mut summaries: Vec<ProbeSummary> = nodes.iter().map(|node| self.summarize(now, node, &reports)).collect();
        self.delay_single_reports(now, nodes, &mut summaries);
        self.track_answers(now, nodes, &summaries);
        self.track_mass_failure(now, nodes, &summaries);
        let unreachable = nodes.iter().zip(&summaries).filter(|(node, probes)| is_cut_off_alone(node, probes)).count();
        let distrusts_probes = self.is_large(unreachable, self.members.len());
        let mut changes = Vec::new();
        for (node, probes) in nodes.iter().zip(&summaries) {
            let (status, reason) = self.next_status(now, node, *probes, distrusts_probes);
            // Losing the node would reset the connections to its instances.
            if !status.is_reachable() && self.link_gap_until.contains_key(&node.id) {
                continue;
            }
            if status != node.status || (reason != node.reason && status != NodeStatus::Down) {
                changes.push(NodeStatusChange { id: node.id, epoch: node.epoch, status, reason });
            }
        }
        changes
    }

    /// The mass failure that currently delays replacement, if any.
    pub fn mass_failure(&self, now: Duration) -> Option<MassFailure> {
        self.mass_failure.filter(|failure| now < failure.ends_at)
    }

    fn track_members(&mut self, nodes: &[NodeObservation]) {
        let is_member = |node: &&NodeObservation| {
            node.mode != NodeMode::NoTasks && !matches!(node.status, NodeStatus::Down | NodeStatus::Initializing)
        };
        let members: BTreeMap<_, _> = nodes
            .iter()
            .filter(is_member)
            .map(|node| (node.id, (node.status, node.mode, node.network.clone())))
            .collect();
        if members != self.members {
            let mut by_network = BTreeMap::<&str, Vec<_>>::new();
            for (id, (status, _, network)) in members.iter().filter(|(_, (_, mode, _))| *mode == NodeMode::Full) {
                by_network.entry(network).or_default().push((*id, *status));
            }
            self.rings =
                by_network.into_iter().map(|(network, nodes)| (network.to_owned(), Ring::new(nodes))).collect();
            self.members = members;
        }
    }

    fn probers(&self, node: &NodeObservation) -> Vec<NodeId> {
        self.rings.get(&node.network).map(|ring| ring.probers(node.id)).unwrap_or_default()
    }

    fn track_links(&mut self, now: Duration, nodes: &[NodeObservation]) {
        let sessions = nodes.iter().filter(|node| node.link.is_some()).count();
        if sessions > self.sessions_max {
            self.sessions_max = sessions;
            self.first_session_at.get_or_insert(now);
            if self.is_settling(now) {
                self.arriving_until = (now + ARRIVAL_GAP).min(self.started + ARRIVALS_MAX);
            }
        }
        self.spoke_at.retain(|_, at| now.saturating_sub(*at) < self.config.disconnected_for);
        let speaks_unreached =
            |node: &&NodeObservation| node.link == Some(LinkState::Live) && node.status == NodeStatus::Disconnected;
        self.spoke_at.extend(nodes.iter().filter(speaks_unreached).map(|node| (node.id, now)));
        let gone = |node: &&NodeObservation| node.link.is_none() && node.status != NodeStatus::Down;
        track_since(&mut self.gone_since, now, nodes.iter().filter(gone).map(incarnation));
        let disconnected = |node: &&NodeObservation| node.status == NodeStatus::Disconnected;
        track_since(&mut self.disconnected_since, now, nodes.iter().filter(disconnected).map(incarnation));
    }

    fn track_link_gaps(&mut self, now: Duration, reports: &BTreeMap<NodeId, &Report>) {
        self.link_gap_until.retain(|_, until| now < *until);
        for (id, _) in reports.iter().filter(|(_, report)| report.expects_link_gap) {
            self.link_gap_until.insert(*id, now + LINK_GAP_MAX);
        }
    }

    /// Whether agents may still be looking for this leader.
    fn is_settling(&self, now: Duration) -> bool {
        now < self.started + self.config.election_grace || now < self.arriving_until
    }

    /// Whether the node has not reached this leader yet, while others still do.
    fn may_be_arriving(&self, now: Duration, node: &NodeObservation) -> bool {
        let is_overtime = now >= self.started + self.config.election_grace;
        is_overtime && now < self.arriving_until && !self.trusted.contains(&node.id)
    }

    fn track_missing_results(&mut self, now: Duration, nodes: &[NodeObservation], reports: &BTreeMap<NodeId, &Report>) {
        let mut pairs = BTreeSet::new();
        for node in nodes.iter().filter(|node| node.link.is_none()) {
            let probers = self.probers(node);
            let without_result = probers
                .iter()
                .filter(|id| reports.get(id).is_some_and(|existing| probe_result(existing, node.id).is_none()));
            pairs.extend(without_result.map(|prober| (*prober, node.id)));
        }
        self.no_result_since.retain(|pair, _| pairs.contains(pair));
        for pair in pairs {
            self.no_result_since.entry(pair).or_insert(now);
        }
    }

    /// A prober that was cut off blames its peers until its next rounds are answered. It is recognized by its link, or,
    /// if the cut was too short for that, by reaching nobody. A prober that reconnects after a leader change and
    /// reaches a peer was not cut off. Later that proves nothing: nodes that were cut off together reach each other.
    fn track_doubted_probers(&mut self, now: Duration, nodes: &[NodeObservation]) {
        let is_cut_off =
            |node: &NodeObservation| node.link != Some(LinkState::Live) || node.status == NodeStatus::Disconnected;
        let reaches_some =
            |node: &NodeObservation| node.report.as_ref().is_some_and(|report| !report.answering.is_empty());
        for node in nodes {
            if is_cut_off(node) {
                self.cut_off_at.insert(node.id, now);
            } else if !self.trusted.contains(&node.id) && reaches_some(node) {
                self.cut_off_at.remove(&node.id);
            }
        }
        self.cut_off_at.retain(|_, at| now.saturating_sub(*at) < DOUBTED_FOR);
        let is_trusted = |id: &NodeId| self.trusted.contains(id) || !self.cut_off_at.contains_key(id);
        self.trusted = nodes.iter().map(|node| node.id).filter(is_trusted).collect();
        let reaches_none = |report: &Report| report.answering.is_empty() && !report.unreachable.is_empty();
        let isolated = nodes.iter().filter(|node| node.report.as_ref().is_some_and(reaches_none));
        track_since(&mut self.isolated_since, now, isolated.map(|node| node.id));
    }

    fn track_own_faults(&mut self, nodes: &[NodeObservation], reports: &BTreeMap<NodeId, &Report>) {
        let is_at_fault = |node: &&NodeObservation| {
            let blames = |report: &&Report| !report.answering.is_empty() && report.unreachable.contains(&node.id);
            self.isolated_since.contains_key(&node.id)
                && self.probers(node).iter().filter_map(|prober| reports.get(prober)).any(blames)
        };
        self.isolated_by_own_fault = nodes.iter().filter(is_at_fault).map(|node| node.id).collect();
    }

    fn is_doubted(&self, now: Duration, prober: NodeId) -> bool {
        let isolated = self.isolated_since.get(&prober);
        self.cut_off_at.contains_key(&prober)
            || self.isolated_by_own_fault.contains(&prober)
            || isolated.is_some_and(|since| now.saturating_sub(*since) < DOUBTED_FOR)
    }

    /// A lossy network may drop three probes in a row, and there is no second prober that contradicts.
    fn delay_single_reports(&mut self, now: Duration, nodes: &[NodeObservation], summaries: &mut [ProbeSummary]) {
        // A doubted prober confirms nothing. If it is the only one, both doubts begin together.
        let is_alone = |probes: &ProbeSummary| match probes.reporting {
            0 => probes.doubted > 0,
            reporting => reporting == 1 && probes.unanswered == 1,
        };
        let blamed = nodes.iter().zip(&*summaries).filter(|(_, probes)| is_alone(probes));
        track_since(&mut self.single_report_since, now, blamed.map(|(node, _)| node.id));
        for (node, probes) in nodes.iter().zip(summaries) {
            let since = self.single_report_since.get(&node.id);
            if since.is_some_and(|since| now.saturating_sub(*since) < DOUBTED_FOR) {
                *probes = ProbeSummary { reporting: 0, unanswered: 0, never_answered: 0, ..*probes };
            }
        }
    }

    fn track_answers(&mut self, now: Duration, nodes: &[NodeObservation], summaries: &[ProbeSummary]) {
        let answers = |(node, probes): &(&NodeObservation, &ProbeSummary)| {
            node.link.is_none() && probes.reporting > probes.unanswered
        };
        let answered_at = nodes.iter().zip(summaries).filter(answers);
        self.last_answer_at.extend(answered_at.map(|(node, _)| ((node.id, node.epoch), now)));
        self.last_answer_at.retain(|key, _| self.gone_since.contains_key(key));
    }

    fn summarize(&self, now: Duration, node: &NodeObservation, reports: &BTreeMap<NodeId, &Report>) -> ProbeSummary {
        let probers = self.probers(node);
        let node = node.id;
        let results = probers.iter().filter_map(|prober| Some((*prober, probe_result(reports.get(prober)?, node)?)));
        let (answered, unanswered): (Vec<_>, Vec<_>) = results.partition(|(_, answers)| *answers);
        // One answer outweighs the probers that get none from anybody.
        let is_outweighed = |prober| !answered.is_empty() && self.isolated_since.contains_key(prober);
        let doubted =
            unanswered.iter().filter(|(prober, _)| self.is_doubted(now, *prober) || is_outweighed(prober)).count();
        let unanswered = unanswered.len() - doubted;
        let has_probed = |prober: &&NodeId| {
            let since = self.no_result_since.get(&(**prober, node));
            since.is_some_and(|since| now.saturating_sub(*since) >= PROBED_FOR)
        };
        let never_answered = probers.iter().filter(has_probed).count();
        ProbeSummary { reporting: answered.len() + unanswered, unanswered, never_answered, doubted }
    }

    /// Starts a mass failure when a large share of the nodes is lost, and ends it soon after the share is no longer large.
    fn track_mass_failure(&mut self, now: Duration, nodes: &[NodeObservation], summaries: &[ProbeSummary]) {
        let is_lost = |(node, probes): &(&NodeObservation, &ProbeSummary)| {
            // Probe reports on all lost nodes arrive before their sessions go silent one by one, so they count even
            // if the link still seems live.
            let member = self.members.contains_key(&node.id);
            let unconfirmed = node.link != Some(LinkState::Live) && probes.reporting == 0 && !self.is_settling(now);
            member
                && !is_awaited(node)
                && (unconfirmed
                    || probes.is_unreachable()
                    || node.status == NodeStatus::Disconnected
                    || self.is_overdue(now, node))
        };
        let lost = nodes.iter().zip(summaries).filter(is_lost).count();
        let nodes = self.members.len();
        if self.is_large(lost, nodes) {
            let ends_at = *self.mass_failure_since.get_or_insert(now) + self.config.mass_failure_hold;
            self.mass_failure = Some(MassFailure { lost, nodes, ends_at });
            return;
        }

        // The reports on one dead node may make others seem lost for a moment. That must not delay its replacement.
        let since = self.mass_failure_since.take();
        let has_lasted = since.is_some_and(|since| now.saturating_sub(since) >= self.config.disconnected_for);
        let ending = self.mass_failure(now).filter(|_| lost > 0 && (has_lasted || self.is_mass_failure_certain));
        self.is_mass_failure_certain = ending.is_some();
        self.mass_failure =
            ending.map(|failure| MassFailure { ends_at: failure.ends_at.min(now + RECONNECT_TIME), ..failure });
    }

    /// Whether the node has had no link and answered no peer for so long that it counts as lost even if
    /// nobody probes it, for example after an election when most agents cannot reach the new leader.
    fn is_overdue(&self, now: Duration, node: &NodeObservation) -> bool {
        let answered_at = self.last_answer_at.get(&(node.id, node.epoch)).map(|at| now.saturating_sub(*at));
        let gone = self.gone_for(now, node);
        gone.is_some_and(|gone| answered_at.unwrap_or(gone).min(gone) >= self.config.down_after)
    }

    fn is_large(&self, part: usize, of: usize) -> bool {
        part >= MASS_FAILURE_NODES_MIN && part as f64 > self.config.mass_failure_share * of as f64
    }

    fn gone_for(&self, now: Duration, node: &NodeObservation) -> Option<Duration> {
        self.gone_since.get(&(node.id, node.epoch)).map(|since| now.saturating_sub(*since))
    }

    fn next_status(
        &self,
        now: Duration,
        node: &NodeObservation,
        probes: ProbeSummary,
        distrusts_probes: bool,
    ) -> (NodeStatus, String) {
        let stays = || (node.status, node.reason.clone());
        if matches!(node.status, NodeStatus::Down) {
            return stays();
        }
        if is_awaited(node) && !self.was_awaited_for_long(now, node) {
            return self.awaited(now, node, probes);
        }
        match node.link {
            Some(LinkState::Live) if is_cut_off_alone(node, &probes) && !distrusts_probes => {
                if node.status == NodeStatus::Disconnected && node.reason.starts_with(AGENT_CONNECTED) {
                    stays()
                } else {
                    (NodeStatus::Disconnected, format!("{AGENT_CONNECTED}, but {probes}"))
                }
            }
            Some(LinkState::Live) if !distrusts_probes && self.may_have_just_died(now, node, probes) => stays(),
            Some(LinkState::Live) if node.status == NodeStatus::Initializing => stays(),
            Some(LinkState::Live) => (NodeStatus::Ready, String::new()),
            _ if probes.is_unreachable() => self.unanswered(now, node, probes),
            Some(LinkState::Silent) if node.status == NodeStatus::Disconnected && probes.reporting > 0 => {
                (NodeStatus::Suspect, format!("its agent is late; {probes}"))
            }
            Some(LinkState::Silent) => stays(),
            None if probes.reporting == 0 && probes.never_answered > 0 && self.is_long_gone(now, node) => {
                self.unanswered(now, node, probes)
            }
            None => self.without_link(now, node, probes),
        }
    }

    /// The session of a dead node seems live for a moment. That one of its probers falls silent then is no sign of life.
    fn may_have_just_died(&self, now: Duration, node: &NodeObservation, probes: ProbeSummary) -> bool {
        let since = self.disconnected_since.get(&incarnation(node));
        node.reason.starts_with(AGENT_CONNECTED)
            && probes.reporting == probes.unanswered
            && since.is_some_and(|since| now.saturating_sub(*since) < PROBED_FOR)
    }

    /// Status of a node that has not joined yet. Its allocations may still run, so they are not replaced,
    /// and it stays in the routing maps unless its peers' probes get no answer.
    fn awaited(&self, now: Duration, node: &NodeObservation, probes: ProbeSummary) -> (NodeStatus, String) {
        let hold = self.config.await_for.as_secs();
        if probes.is_unreachable()
            || (probes.reporting == 0 && probes.never_answered > 0 && self.is_long_gone(now, node))
        {
            (NodeStatus::Disconnected, format!("{AWAITING_REJOIN}, its peers get no answer{HELD}{hold} s"))
        } else {
            (NodeStatus::Suspect, AWAITING_REJOIN.to_owned())
        }
    }

    fn was_awaited_for_long(&self, now: Duration, node: &NodeObservation) -> bool {
        let since_first_session = self.first_session_at.map(|since| now.saturating_sub(since));
        since_first_session.min(self.gone_for(now, node)).is_some_and(|waited| waited >= self.config.await_for)
    }

    /// Whether the node has been without a link for long enough to treat it as lost although its probers
    /// never had an answer. It may be a node that does not support probes.
    fn is_long_gone(&self, now: Duration, node: &NodeObservation) -> bool {
        self.gone_for(now, node).is_some_and(|gone| gone >= self.config.election_grace)
    }

    /// Status of a node whose agent is silent and which does not answer probes.
    fn unanswered(&self, now: Duration, node: &NodeObservation, probes: ProbeSummary) -> (NodeStatus, String) {
        let since = self.disconnected_since.get(&(node.id, node.epoch));
        // An agent that has just spoken may be between two sessions. Only missed heartbeats say more.
        let is_quiet = node.link == Some(LinkState::Silent) || !self.spoke_at.contains_key(&node.id);
        let waited = since.is_some_and(|since| now.saturating_sub(*since) >= self.config.disconnected_for)
            && is_quiet
            && (probes.reporting > 0 || self.is_overdue(now, node));
        let mut reason = match node.status {
            // The first reason is kept, because its numbers would change whenever peers come and go.
            NodeStatus::Disconnected if node.reason.starts_with(AGENT_SILENT) => without_hold(&node.reason).to_owned(),
            _ => format!("{AGENT_SILENT} and {probes}"),
        };
        match self.mass_failure(now) {
            Some(failure) => {
                let hold = self.config.mass_failure_hold.as_secs();
                let existing = node.reason.split_once(HELD).map(|(_, existing)| existing.to_owned());
                let fresh = || format!("{hold} s: {} of {} nodes were lost at once", failure.lost, failure.nodes);
                let _ = write!(reason, "{HELD}{}", existing.unwrap_or_else(fresh));
                (NodeStatus::Disconnected, reason)
            }
            None if waited => (NodeStatus::Down, reason),
            None => (NodeStatus::Disconnected, reason),
        }
    }

    fn without_link(&self, now: Duration, node: &NodeObservation, probes: ProbeSummary) -> (NodeStatus, String) {
        let stays = (node.status, node.reason.clone());
        let Some(gone) = self.gone_for(now, node) else { return stays };
        let grace = match probes.reporting {
            // Nobody probes the node, so an agent that is slow to reconnect must not look like a lost node.
            0 => self.config.election_grace.min(self.config.down_after / 2),
            _ if self.is_settling(now) => self.config.election_grace,
            _ => self.config.suspect_after,
        };
        match node.status {
            NodeStatus::Ready if self.may_be_arriving(now, node) || now < self.late_until => stays,
            _ if probes.reporting == 0 && self.is_overdue(now, node) => self.unanswered(now, node, probes),
            NodeStatus::Ready if gone >= grace => (NodeStatus::Suspect, no_session(probes)),
            NodeStatus::Disconnected if probes.reporting > 0 => (NodeStatus::Suspect, no_session(probes)),
            _ => stays,
        }
    }
}

// Stored in the catalog, and compared by servers of other releases: never reword.
const AGENT_CONNECTED: &str = "its agent speaks";
const AGENT_SILENT: &str = "its agent is silent";
const NO_PROBER: &str = "no peer can tell whether it answers";
const HELD: &str = "; replacement is held for ";

/// Why a node is suspect: its agent, and what the probes said at that moment.
fn no_session(probes: ProbeSummary) -> String {
    format!("its agent has no session; {probes}")
}

/// Whether the reason says that replacement of the node's allocations is held.
pub fn is_held(reason: &str) -> bool {
    reason.contains(HELD)
}

/// Whether the reason says that only the agent's silence speaks against the node.
pub fn is_unconfirmed(reason: &str) -> bool {
    reason.contains(NO_PROBER)
}

fn is_awaited(node: &NodeObservation) -> bool {
    node.link.is_none() && node.reason.starts_with(AWAITING_REJOIN)
}

fn without_hold(reason: &str) -> &str {
    reason.split_once(HELD).map_or(reason, |(before, _)| before)
}

/// The node's probe report, if its own link is live. A node that is cut off would report all others as
/// unreachable.
fn report_of(node: &NodeObservation) -> Option<(NodeId, &Report)> {
    let report = node.report.as_ref().filter(|_| node.link == Some(LinkState::Live))?;
    Some((node.id, report))
}

fn probe_result(report: &Report, node: NodeId) -> Option<bool> {
    match (report.answering.contains(&node), report.unreachable.contains(&node)) {
        (true, _) => Some(true),
        (false, true) => Some(false),
        (false, false) => None,
    }
}

/// Whether the session seems live, but most of the node's probers, and at least two, get no answer.
/// Either the node was just lost and its heartbeat is not overdue yet, or only the path between it and
/// its peers is broken.
fn is_cut_off_alone(node: &NodeObservation, probes: &ProbeSummary) -> bool {
    node.link == Some(LinkState::Live) && probes.unanswered >= 2 && probes.is_unreachable()
}

/// A node from one registration to the next.
fn incarnation(node: &NodeObservation) -> (NodeId, Epoch) {
    (node.id, node.epoch)
}

/// Keeps exactly these keys in `since`, each with the time at which it first appeared.
fn track_since<K: Ord + Copy>(since: &mut BTreeMap<K, Duration>, now: Duration, keys: impl Iterator<Item = K>) {
    let keys: BTreeSet<K> = keys.collect();
    since.retain(|key, _| keys.contains(key));
    for key in keys {
        since.entry(key).or_insert(now);
    }
}

impl ProbeSummary {
    /// Whether most probers with a result get no answer.
    fn is_unreachable(self) -> bool {
        self.unanswered * 2 > self.reporting
    }
}

impl std::fmt::Display for ProbeSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.reporting, self.never_answered) {
            (0, 0) => f.write_str(NO_PROBER),
            (0, never_answered) => write!(f, "none of {never_answered} peers that began to probe it has had an answer"),
            (reporting, _) if self.is_unreachable() => {
                write!(f, "{} of {reporting} peers that probe it get no answer", self.unanswered)
            }
            (reporting, _) => {
                write!(f, "{} of {reporting} peers that probe it get an answer", reporting - self.unanswered)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// The first node has joined and answers the probes of the given nodes. All others are known only from
    /// a snapshot.
    fn restored(answering: &[u128]) -> Vec<NodeObservation> {
        let id = NodeId::from_random;
        let others = (2..=4).map(id);
        let (answering, unreachable) = others.partition(|node| answering.iter().any(|number| id(*number) == *node));
        let see = |number: u128| NodeObservation {
            id: id(number),
            epoch: Epoch(1),
            mode: NodeMode::Full,
            network: String::new(),
            status: NodeStatus::Suspect,
            reason: AWAITING_REJOIN.to_owned(),
            link: None,
            report: None,
        };
        let report = Some(Report { answering, unreachable, ..Report::default() });
        let joined = NodeObservation { status: NodeStatus::Ready, link: Some(LinkState::Live), report, ..see(1) };
        [NodeObservation { reason: String::new(), ..joined }].into_iter().chain((2..=4).map(see)).collect()
    }

    #[test]
    fn no_node_is_suspect_while_agents_still_arrive_at_a_new_leader() {
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let waiting = |number| NodeObservation {
            id: NodeId::from_random(number),
            status: NodeStatus::Ready,
            link: None,
            report: None,
            ..restored(&[]).remove(0)
        };
        let mut nodes: Vec<NodeObservation> = (1..=41).map(waiting).collect();
        for second in 0..40 {
            nodes[second].link = Some(LinkState::Live);
            assert_eq!(detector.evaluate(Duration::from_secs(second as u64), &nodes), [], "after {second} s");
        }
        let changes = detector.evaluate(Duration::from_secs(41), &nodes);
        assert_eq!(changes.iter().map(|change| change.id).collect::<Vec<_>>(), [nodes[40].id]);
    }

    #[test]
    fn a_leader_that_is_late_itself_suspects_nobody() {
        let seconds = Duration::from_secs;
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = restored(&[2, 3, 4]);
        for node in &mut nodes {
            node.link = Some(LinkState::Live);
            node.reason.clear();
        }
        evaluated(&mut detector, &mut nodes, seconds(0), seconds(60));

        nodes[3].link = None;
        detector.on_own_delay(seconds(60));
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(60), seconds(64)), [NodeStatus::Ready; 4]);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(64), seconds(66))[3], NodeStatus::Suspect);
    }

    /// The statuses in the catalog after repeated checks between the two times.
    fn evaluated(
        detector: &mut FailureDetector,
        nodes: &mut [NodeObservation],
        from: Duration,
        until: Duration,
    ) -> Vec<NodeStatus> {
        for step in 0..=200 {
            for change in detector.evaluate(from + (until - from) * step / 200, nodes) {
                let node = nodes.iter_mut().find(|node| node.id == change.id).unwrap();
                (node.status, node.reason) = (change.status, change.reason);
            }
        }
        nodes.iter().map(|node| node.status).collect()
    }

    /// Four nodes with live links. The first three reach each other, and the last one if `is_last_reached`.
    fn probing(is_last_reached: bool) -> Vec<NodeObservation> {
        let mut nodes = restored(&[]);
        let ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        for node in &mut nodes {
            let others = ids.iter().copied().filter(|id| *id != node.id);
            let (answering, unreachable) = others.partition(|id| is_last_reached || ![*id, node.id].contains(&ids[3]));
            let report = Some(Report { answering, unreachable, ..Report::default() });
            let link = Some(LinkState::Live);
            *node = NodeObservation { status: NodeStatus::Ready, reason: String::new(), link, report, ..node.clone() };
        }
        nodes
    }

    #[test]
    fn a_node_that_no_peer_reaches_is_not_down_between_two_sessions() {
        let seconds = Duration::from_secs;
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = probing(false);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(0), seconds(60))[3], NodeStatus::Disconnected);
        nodes[3].link = None;
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(60), seconds(62))[3], NodeStatus::Disconnected);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(62), seconds(63))[3], NodeStatus::Down);
    }

    #[test]
    fn a_prober_that_is_cut_off_itself_does_not_confirm_a_few_lost_probes() {
        let millis = Duration::from_millis;
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = probing(false);
        let agentless = nodes[0].id;
        nodes[0].link = None;
        // The second node has no result on the first, and the last one reaches nobody but stays a prober.
        nodes[1].report.as_mut().unwrap().answering.remove(&agentless);
        nodes[1].report.as_mut().unwrap().unreachable.clear();
        assert_eq!(evaluated(&mut detector, &mut nodes, millis(0), millis(20_000))[0], NodeStatus::Suspect);

        let report = nodes[2].report.as_mut().unwrap();
        report.unreachable.extend(report.answering.take(&agentless));
        assert_eq!(evaluated(&mut detector, &mut nodes, millis(20_000), millis(20_700))[0], NodeStatus::Suspect);
        assert_eq!(evaluated(&mut detector, &mut nodes, millis(20_700), millis(21_200))[0], NodeStatus::Disconnected);
    }

    #[test]
    fn probers_that_reach_nobody_cannot_outvote_one_that_gets_an_answer() {
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = probing(true);
        let cut = [nodes[2].id, nodes[3].id];
        for node in &mut nodes {
            let report = node.report.as_mut().unwrap();
            let is_lost = |peer: &NodeId| cut.contains(peer) || cut.contains(&node.id);
            report.unreachable = report.answering.extract_if(.., is_lost).collect();
        }
        let statuses = evaluated(&mut detector, &mut nodes, Duration::ZERO, Duration::from_secs(20));
        assert_eq!(
            statuses,
            [NodeStatus::Ready, NodeStatus::Ready, NodeStatus::Disconnected, NodeStatus::Disconnected]
        );
    }

    #[test]
    fn the_first_nodes_back_from_a_mass_failure_leave_the_others_time() {
        let seconds = Duration::from_secs;
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = probing(true);
        evaluated(&mut detector, &mut nodes, seconds(0), seconds(10));
        for node in &mut nodes {
            node.link = None;
        }
        assert!(!evaluated(&mut detector, &mut nodes, seconds(10), seconds(50)).contains(&NodeStatus::Down));

        nodes[..3].clone_from_slice(&probing(false)[..3]);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(50), seconds(55))[3], NodeStatus::Disconnected);

        // They are lost once more, for a moment.
        for node in &mut nodes {
            node.link = None;
        }
        evaluated(&mut detector, &mut nodes, seconds(55), seconds(56));
        nodes[..3].clone_from_slice(&probing(false)[..3]);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(56), seconds(66))[3], NodeStatus::Disconnected);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(66), seconds(72))[3], NodeStatus::Down);
    }

    #[test]
    fn only_the_nodes_of_its_own_network_judge_a_node() {
        let ready = |(at, node): (usize, NodeObservation)| {
            // The first node is alone in its network, and reaches none of the others.
            let network = if at == 0 { "near" } else { "far" }.to_owned();
            let link = Some(LinkState::Live);
            NodeObservation { network, link, status: NodeStatus::Ready, reason: String::new(), ..node }
        };
        let mut nodes: Vec<_> = restored(&[]).into_iter().enumerate().map(ready).collect();
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let minute = Duration::from_secs(60);
        assert_eq!(evaluated(&mut detector, &mut nodes, Duration::ZERO, minute), [NodeStatus::Ready; 4]);
        let answering = [nodes[2].id].into();
        let unreachable = [nodes[3].id].into();
        (nodes[1].report, nodes[3].link) = (Some(Report { answering, unreachable, ..Report::default() }), None);
        let statuses = evaluated(&mut detector, &mut nodes, minute, minute + Duration::from_secs(10));
        assert_eq!(statuses[2..], [NodeStatus::Ready, NodeStatus::Down]);
    }

    #[test]
    fn a_node_that_announces_a_gap_of_its_link_is_lost_only_if_the_gap_lasts() {
        let seconds = Duration::from_secs;
        for (expects_link_gap, in_the_gap) in [(false, NodeStatus::Down), (true, NodeStatus::Suspect)] {
            let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
            let mut nodes = restored(&[2, 3, 4]);
            for node in &mut nodes {
                node.link = Some(LinkState::Live);
                node.reason.clear();
            }
            nodes[3].report = Some(Report { expects_link_gap, ..Report::default() });
            assert_eq!(evaluated(&mut detector, &mut nodes, seconds(0), seconds(60)), [NodeStatus::Ready; 4]);

            nodes[3].link = None;
            evaluated(&mut detector, &mut nodes, seconds(60), seconds(62));
            nodes[0].report = restored(&[2, 3]).remove(0).report;
            assert_eq!(evaluated(&mut detector, &mut nodes, seconds(62), seconds(69))[3], in_the_gap);
            assert_eq!(evaluated(&mut detector, &mut nodes, seconds(69), seconds(75))[3], NodeStatus::Down);
        }
    }

    #[test]
    fn a_node_without_a_data_path_is_judged_by_its_link_alone() {
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        // The first node reports all others as unreachable.
        let mut nodes = restored(&[]);
        for (node, mode) in nodes.iter_mut().skip(1).zip([NodeMode::NoDataPath, NodeMode::NoTasks, NodeMode::NoTasks]) {
            (node.mode, node.link) = (mode, Some(LinkState::Live));
            (node.status, node.reason) = (NodeStatus::Ready, String::new());
        }
        let seconds = Duration::from_secs;
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(0), seconds(60)), [NodeStatus::Ready; 4]);
        nodes.iter_mut().skip(1).for_each(|node| node.link = None);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(60), seconds(80))[1..], [NodeStatus::Suspect; 3]);
        let statuses = evaluated(&mut detector, &mut nodes, seconds(80), seconds(100));
        assert_eq!(statuses[1..], [NodeStatus::Down; 3], "nodes without tasks make no mass failure");
    }

    #[test]
    fn the_reason_of_a_suspect_node_says_what_the_probes_found() {
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = restored(&[2, 3, 4]);
        nodes.iter_mut().skip(1).for_each(|node| (node.status, node.reason) = (NodeStatus::Ready, String::new()));
        evaluated(&mut detector, &mut nodes, Duration::ZERO, Duration::from_secs(60));
        assert_eq!(
            (nodes[1].status, nodes[1].reason.as_str()),
            (NodeStatus::Suspect, "its agent has no session; 1 of 1 peers that probe it get an answer")
        );
    }

    /// The only prober of nodes whose agents are down loses its connection, and comes back.
    #[test]
    fn a_partitioned_prober_is_not_trusted_at_once() {
        use NodeStatus::{Disconnected, Ready, Suspect};
        let at = Duration::from_millis;
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = restored(&[2, 3, 4]);
        nodes.iter_mut().skip(1).for_each(|node| (node.status, node.reason) = (NodeStatus::Ready, String::new()));
        evaluated(&mut detector, &mut nodes, Duration::ZERO, at(60_000));
        nodes[0].link = Some(LinkState::Silent);
        assert_eq!(evaluated(&mut detector, &mut nodes, at(60_000), at(63_000)), [Ready, Suspect, Suspect, Suspect]);
        (nodes[0].link, nodes[0].report) = (Some(LinkState::Live), restored(&[])[0].report.clone());
        assert_eq!(evaluated(&mut detector, &mut nodes, at(63_000), at(63_900)), [Ready, Suspect, Suspect, Suspect]);
        let later = evaluated(&mut detector, &mut nodes, at(64_100), at(66_000));
        assert_eq!(later, [Ready, Disconnected, Disconnected, Disconnected], "it still says so");
    }

    /// The agents had no session either, but only because the leader is lost, too.
    #[test]
    fn a_prober_that_reaches_a_peer_is_trusted_once_it_connects_to_the_new_leader() {
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = restored(&[2]);
        nodes.truncate(3);
        nodes.iter_mut().for_each(|node| (node.status, node.reason) = (NodeStatus::Ready, String::new()));
        let probes = nodes[0].clone();
        (nodes[0].link, nodes[0].report) = (None, None);
        evaluated(&mut detector, &mut nodes, Duration::ZERO, Duration::from_secs(2));
        let other = Report { answering: [nodes[0].id].into(), unreachable: [nodes[2].id].into(), ..Report::default() };
        (nodes[1].link, nodes[1].report) = (probes.link, Some(other));
        nodes[0] = probes;
        let soon = evaluated(&mut detector, &mut nodes, Duration::from_secs(2), Duration::from_millis(2100));
        assert_eq!(soon, [NodeStatus::Ready, NodeStatus::Ready, NodeStatus::Disconnected]);
    }

    #[test]
    fn probers_partitioned_together_are_not_trusted_at_once() {
        use NodeStatus::{Disconnected, Ready};
        let at = Duration::from_millis;
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = restored(&[]);
        nodes.truncate(3);
        for node in &mut nodes {
            (node.status, node.reason, node.link, node.report) = (Ready, String::new(), Some(LinkState::Live), None);
        }
        evaluated(&mut detector, &mut nodes, Duration::ZERO, at(10_000));
        let [first, second, third] = [0, 1, 2].map(|place: usize| nodes[place].id);
        for (node, other) in nodes.iter_mut().zip([second, first]) {
            node.link = Some(LinkState::Silent);
            node.report = Some(Report { answering: [other].into(), unreachable: [third].into(), ..Report::default() });
        }
        assert_eq!(evaluated(&mut detector, &mut nodes, at(10_000), at(11_000)), [Ready; 3]);
        nodes.iter_mut().for_each(|node| node.link = Some(LinkState::Live));
        assert_eq!(evaluated(&mut detector, &mut nodes, at(11_000), at(11_900)), [Ready; 3]);
        let later = evaluated(&mut detector, &mut nodes, at(12_100), at(13_000));
        assert_eq!(later, [Ready, Ready, Disconnected], "they still say so");
    }

    #[test]
    fn a_mass_failure_counts_nodes_before_their_status_changes() {
        let mut nodes = restored(&[]);
        nodes
            .iter_mut()
            .for_each(|node| (node.status, node.reason, node.link) = (NodeStatus::Ready, String::new(), None));
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        detector.evaluate(HOUR, &nodes);
        assert_eq!(detector.mass_failure(HOUR).map(|failure| (failure.lost, failure.nodes)), Some((4, 4)));
    }

    #[test]
    fn nodes_of_a_lost_cluster_are_awaited_from_when_others_have_come() {
        use NodeStatus::{Disconnected, Down, Ready, Suspect};
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        let mut nodes = restored(&[2, 3]);
        let joined = nodes.remove(0);
        assert_eq!(evaluated(&mut detector, &mut nodes, Duration::ZERO, 5 * HOUR), [Suspect; 3]);
        nodes.insert(0, joined);
        let came = 5 * HOUR;
        let before = evaluated(&mut detector, &mut nodes, came, came + HOUR - Duration::from_secs(1));
        assert_eq!(before, [Ready, Suspect, Suspect, Disconnected]);
        assert!(is_held(&nodes[3].reason) && detector.mass_failure(came + HOUR / 2).is_none());
        let after = evaluated(&mut detector, &mut nodes, came + HOUR, came + 2 * HOUR);
        assert_eq!(after, [Ready, Suspect, Suspect, Down], "what answers its peers is never given up");
    }

    #[test]
    fn a_dead_node_stays_disconnected_when_one_of_its_probers_loses_its_session() {
        let seconds = Duration::from_secs;
        let id = NodeId::from_random;
        let prober = |own, other| {
            let report = Report { answering: [id(other)].into(), unreachable: [id(3)].into(), ..Report::default() };
            NodeObservation { id: id(own), report: Some(report), ..restored(&[]).remove(0) }
        };
        let mut nodes = [prober(1, 2), prober(2, 1), NodeObservation { report: None, ..prober(3, 1) }];
        let mut detector = FailureDetector::new(Config::default(), Duration::ZERO);
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(0), seconds(1))[2], NodeStatus::Disconnected);
        nodes[1].link = None;
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(1), seconds(3))[2], NodeStatus::Disconnected);
        // By now its session has proved to be live.
        assert_eq!(evaluated(&mut detector, &mut nodes, seconds(3), seconds(6))[2], NodeStatus::Ready);
    }
}
