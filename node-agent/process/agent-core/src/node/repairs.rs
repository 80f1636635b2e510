//! Counts and reports what the agent repairs on its machine, and slows down when another program keeps undoing it.

use model::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The same damage is repaired this often in a row without a pause.
const QUICK_REPAIRS: u32 = 5;
/// The pause before each further repair.
const PAUSE: Duration = Duration::from_secs(30);
/// Damage that has not come back for this long counts as new.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// While there is no session, further events are only logged.
const QUEUE_LEN: usize = 16;
/// An event names this many objects, and counts the others.
const NAMED_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DamageKind {
    Namespace,
    Link,
    Address,
    Route,
    Neighbour,
    Program,
    Pin,
    Firewall,
    Sysctl,
    Daemon,
}

/// Something on the machine that is not as the agent has set it up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Damage {
    pub kind: DamageKind,
    /// A clause such as "the route to 10.64.0.2/32 was removed". It also identifies damage that comes back.
    pub description: String,
}

/// What becomes an event of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incident {
    DaemonCrash(String),
    Repair(String),
    BackupProblem(String),
}

/// Shared by all parts of the agent that repair something. The default one sends no events.
#[derive(Clone, Debug, Default)]
pub struct Repairs {
    state: Arc<Mutex<State>>,
    incidents: Option<mpsc::Sender<Incident>>,
}

#[derive(Debug, Default)]
struct State {
    counts: BTreeMap<DamageKind, u64>,
    /// By the first damage of each repair.
    recent: BTreeMap<Damage, Streak>,
    uplink_problem: Option<String>,
    blocked_peers: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Streak {
    repairs: u32,
    repaired_at: Instant,
    /// The damage is back, and waits for the end of the pause.
    is_postponed: bool,
}

impl Repairs {
    pub fn new() -> (Self, mpsc::Receiver<Incident>) {
        let (sender, receiver) = mpsc::channel(QUEUE_LEN);
        (Self { incidents: Some(sender), ..Self::default() }, receiver)
    }

    /// Whether to repair this damage now. If not, the caller has to ask again later.
    pub fn may_repair(&self, damages: &[Damage]) -> bool {
        let mut state = self.state.lock();
        state.forget_old();
        let Some(first) = damages.first() else { return false };
        let Some(streak) = state.recent.get_mut(first) else { return true };
        if streak.repairs < QUICK_REPAIRS || streak.repaired_at.elapsed() >= PAUSE {
            return true;
        }
        if streak.repairs == QUICK_REPAIRS && !streak.is_postponed {
            let message = contested(first);
            tracing::error!("{message}");
            self.send(Incident::Repair(message));
        }
        streak.is_postponed = true;
        false
    }

    /// Records a completed repair of all this damage.
    pub fn record(&self, damages: &[Damage]) {
        self.record_all(&[damages]);
    }

    /// Records several repairs, for each of which [`Self::may_repair`] was asked, as one event.
    pub fn record_all(&self, repairs: &[impl AsRef<[Damage]>]) {
        let damages: Vec<&Damage> = repairs.iter().flat_map(AsRef::as_ref).collect();
        if damages.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for damage in &damages {
            *state.counts.entry(damage.kind).or_default() += 1;
        }
        let mut is_news = false;
        for first in repairs.iter().filter_map(|damages| damages.as_ref().first()) {
            let repairs = state.recent.get(first).map_or(0, |streak| streak.repairs).saturating_add(1);
            state.recent.insert(first.clone(), Streak { repairs, repaired_at: Instant::now(), is_postponed: false });
            is_news |= repairs <= QUICK_REPAIRS;
        }

        let named: Vec<&str> = damages.iter().take(NAMED_MAX).map(|damage| damage.description.as_str()).collect();
        let mut message = format!("Repaired: {}", named.join("; "));
        if damages.len() > NAMED_MAX {
            message += &format!("; and {} more", damages.len() - NAMED_MAX);
        }
        tracing::warn!("{message}");
        // A node keeps few events, and one has said already that this goes on.
        if is_news {
            self.send(Incident::Repair(message));
        }
    }

    /// Records the end of a daemon, which the agent starts again.
    pub fn record_crash(&self, description: String) {
        *self.state.lock().counts.entry(DamageKind::Daemon).or_default() += 1;
        self.send(Incident::DaemonCrash(description));
    }

    /// How many objects of this kind were repaired since the agent's start.
    pub fn count(&self, kind: DamageKind) -> u64 {
        self.state.lock().counts.get(&kind).copied().unwrap_or(0)
    }

    /// For the operator: the damage that keeps coming back.
    pub fn notices(&self) -> Vec<String> {
        let mut state = self.state.lock();
        state.forget_old();
        state.contested().map(contested).collect()
    }

    /// Records why the uplink is unusable, which the agent cannot repair.
    pub fn set_uplink_problem(&self, problem: Option<String>) {
        self.state.lock().uplink_problem = problem;
    }

    /// The nodes to which no tunnel packet passes, which no repair can change.
    pub fn blocked_peers(&self) -> BTreeSet<NodeId> {
        self.state.lock().blocked_peers.clone()
    }

    pub fn set_blocked_peers(&self, peers: BTreeSet<NodeId>) {
        self.state.lock().blocked_peers = peers;
    }

    /// The lasting damage that explains best why traffic fails on this node.
    pub fn traffic_problem(&self) -> Option<String> {
        let mut state = self.state.lock();
        state.forget_old();
        // Traffic needs no pins while the agent runs.
        let damage = state.contested().find(|damage| damage.kind != DamageKind::Pin);
        state.uplink_problem.clone().or_else(|| damage.map(contested))
    }

    /// Makes an event of the node, unless too many wait for a session.
    pub fn send(&self, incident: Incident) {
        if let Some(incidents) = &self.incidents {
            let _ = incidents.try_send(incident);
        }
    }
}

impl State {
    fn contested(&self) -> impl Iterator<Item = &Damage> {
        let is_contested = |streak: &Streak| streak.is_postponed || streak.repairs > QUICK_REPAIRS;
        self.recent.iter().filter(move |(_, streak)| is_contested(streak)).map(|(damage, _)| damage)
    }

    fn forget_old(&mut self) {
        self.recent.retain(|_, streak| streak.repaired_at.elapsed() < FORGET_AFTER);
    }
}

fn contested(damage: &Damage) -> String {
    format!(
        "another program keeps undoing a repair: {}; it is repaired only every {} s now; make that program leave \
         meshctl's interfaces, routes and rules alone",
        damage.description,
        PAUSE.as_secs()
    )
}

impl Damage {
    pub fn new(kind: DamageKind, description: impl Into<String>) -> Self {
        Self { kind, description: description.into() }
    }
}

impl DamageKind {
    pub const ALL: [Self; 10] = [
        Self::Namespace,
        Self::Link,
        Self::Address,
        Self::Route,
        Self::Neighbour,
        Self::Program,
        Self::Pin,
        Self::Firewall,
        Self::Sysctl,
        Self::Daemon,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Namespace => "namespace",
            Self::Link => "link",
            Self::Address => "address",
            Self::Route => "route",
            Self::Neighbour => "neighbour",
            Self::Program => "program",
            Self::Pin => "pin",
            Self::Firewall => "firewall",
            Self::Sysctl => "sysctl",
            Self::Daemon => "daemon",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn damage_that_keeps_coming_back_is_reported_once_and_repaired_slowly() {
        let (repairs, mut incidents) = Repairs::new();
        let route = [Damage::new(DamageKind::Route, "the route was removed")];
        let mut repaired_at = Vec::new();
        for second in 0..70 {
            if repairs.may_repair(&route) {
                repairs.record(&route);
                repaired_at.push(second);
            }
            advance(Duration::from_secs(1)).await;
        }
        assert_eq!(repaired_at, [0, 1, 2, 3, 4, 34, 64]);
        assert_eq!((repairs.count(DamageKind::Route), repairs.notices().len()), (7, 1));
        let events: Vec<Incident> = std::iter::from_fn(|| incidents.try_recv().ok()).collect();
        assert_eq!(events[5..], [Incident::Repair(contested(&route[0]))]);
        assert!(repairs.may_repair(&[Damage::new(DamageKind::Route, "another route was removed")]));

        assert_eq!(repairs.traffic_problem(), Some(contested(&route[0])));

        advance(FORGET_AFTER).await;
        assert_eq!(repairs.traffic_problem(), None);
        assert!(repairs.notices().is_empty() && repairs.may_repair(&route));
    }
}
