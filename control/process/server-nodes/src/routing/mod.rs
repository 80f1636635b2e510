//! The routing data for agents, built and encoded once for all of them. A session fetches the next message when its
//! connection can take one, so a slow agent does not delay others.
//!
//! Every server follows its catalog, so that a new leader can send agents only what they have missed. In each *round*,
//! agents compare a digest with the leader's; in some rounds, the leader compares its own routing with the catalog.

mod admission;
mod history;
mod transfers;

pub(crate) use admission::Admission;
pub(crate) use history::{DigestCheck, RoutingHistory};
pub(crate) use transfers::TransferSlot;

use super::sessions::Sessions;
use catalog::{Catalog, Routing};
use futures::future::BoxFuture;
use model::routing::limits::{LimitUse, pause_between_deltas};
use model::{Generation, RoutingDelta, RoutingJournal, RoutingSnapshot};
use parking_lot::Mutex;
use server_core::raft::Replica;
use server_core::state::watch::{Topic, Watch};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use transfers::Transfers;
use wire::digest::RoutingDigester;

/// Building the routing from scratch reads the whole catalog, so the leader does that only in some rounds.
const ROUNDS_PER_AUDIT: u32 = 5;
/// How long agents that still wait for the last delta may hold up the next one for all others.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause before a delta that [can wait](can_wait), for each agent: eight times as long as it takes to send it.
const HOLD_PER_AGENT: Duration = Duration::from_micros(400);

pub struct RoutingFeed {
    /// `None` until the catalog has been read.
    newest: watch::Sender<Option<Arc<RoutingHistory>>>,
    /// The state that was last sent in full. Encoding a large one takes long, so later agents get the same.
    last_full: Mutex<Option<Arc<RoutingHistory>>>,
    /// Whole states have a queue of their own, so that they do not hold up deltas, which carry failed checks.
    states: Transfers,
    deltas: Arc<Transfers>,
    admission: Admission,
    /// When a session has last taken a message.
    taken_at: Mutex<Instant>,
    is_wrong: Notify,
    stats: Mutex<RoutingStats>,
}

#[derive(Clone, Debug, Default)]
pub struct RoutingStats {
    /// Sessions that began with a delta.
    pub resumed: u64,
    pub full_transfers: u64,
    pub node_repairs: u64,
    pub server_repairs: u64,
    pub limits: Vec<LimitUse>,
}

/// What the feed carries from one change to the next.
#[derive(Default)]
struct Follower {
    routing: Routing,
    journal: RoutingJournal,
    digester: Arc<Mutex<RoutingDigester>>,
    restored_at: model::Index,
    round: u64,
    /// The generation and the round of the last history that was made.
    published: (Generation, u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Holding {
    Allowed,
    Forbidden,
}

impl Default for RoutingFeed {
    fn default() -> Self {
        let deltas = Arc::new(Transfers::default());
        Self {
            newest: watch::Sender::default(),
            last_full: Mutex::default(),
            states: Transfers::default(),
            admission: Admission::new(Arc::clone(&deltas)),
            deltas,
            taken_at: Mutex::new(Instant::now()),
            is_wrong: Notify::default(),
            stats: Mutex::default(),
        }
    }
}

impl RoutingFeed {
    /// Keeps the feed up to date. `round` is the time between two comparisons of digests.
    pub fn run(
        self: Arc<Self>,
        replica: Arc<Replica>,
        sessions: Arc<Sessions>,
        round: Duration,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let changes = replica.watches().subscribe(vec![Topic::Routing]);
            tokio::select! {
                () = self.follow(&changes, || replica.snapshot(), || sessions.count() as usize, round) => {}
                () = self.audit(|| replica.is_leader(), round * ROUNDS_PER_AUDIT) => {}
            }
        })
    }

    pub fn stats(&self) -> RoutingStats {
        let newest = self.newest.borrow().clone();
        let limits = newest.map(|history| history.state().limit_use().into()).unwrap_or_default();
        RoutingStats { limits, ..self.stats.lock().clone() }
    }

    pub(crate) fn count(&self, change: fn(&mut RoutingStats)) {
        change(&mut self.stats.lock());
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<RoutingHistory>>> {
        self.newest.subscribe()
    }

    /// Asks for a turn to send a large state.
    pub(crate) fn request_transfer(&self) -> TransferSlot {
        self.states.request(usize::MAX)
    }

    /// Asks for a turn to send a delta of this size.
    pub(crate) fn request_delta(&self, bytes: usize) -> TransferSlot {
        self.deltas.request(bytes)
    }

    pub(crate) fn on_taken(&self) {
        *self.taken_at.lock() = Instant::now();
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// The large state to send in full: one of at least generation `since`, from which a delta leads to `newest`.
    pub(crate) fn state_to_transfer(&self, newest: &Arc<RoutingHistory>, since: Generation) -> Arc<RoutingHistory> {
        let mut last = self.last_full.lock();
        let is_usable = |last: &Arc<RoutingHistory>| {
            last.round() == newest.round() && last.generation() >= since && newest.covers(last.generation())
        };
        let chosen = last.take().filter(is_usable).unwrap_or_else(|| Arc::clone(newest));
        Arc::clone(last.insert(chosen))
    }

    async fn follow(
        &self,
        changes: &Watch,
        catalog: impl Fn() -> Catalog,
        agents: impl Fn() -> usize,
        round: Duration,
    ) {
        let mut follower = Follower::default();
        let mut next_round_at = Instant::now() + round;
        let mut hold_until = Instant::now();
        loop {
            let catalog = catalog();
            let has_agents = agents() > 0;
            let holding = if Instant::now() < hold_until { Holding::Allowed } else { Holding::Forbidden };
            let advanced = spawn_blocking(move || (follower.advance(catalog, has_agents, holding), follower));
            let Ok((history, returned)) = advanced.await else { return };
            follower = returned;
            let is_held = history.is_none();
            if let Some(history) = history {
                self.publish(history);
                hold_until = Instant::now() + HOLD_PER_AGENT * agents() as u32;
            }

            self.pause(pause_between_deltas(agents())).await;
            // Agents that are at the same generation share the next delta, which covers all changes until then.
            let _ = timeout(QUEUE_WAIT_MAX, self.deltas.queue_served()).await;
            tokio::select! {
                biased;
                () = self.is_wrong.notified() => follower = Follower { round: follower.round + 1, ..Follower::default() },
                () = sleep_until(next_round_at) => {
                    follower.round += 1;
                    next_round_at = Instant::now() + round;
                }
                () = sleep_until(hold_until), if is_held => {}
                () = changes.changed() => {}
            }
        }
    }

    /// The pause counts from when the last session has taken the delta, so that a slow machine too has time for other work.
    async fn pause(&self, pause: Duration) {
        let mut end = Instant::now() + pause;
        let end_max = end + QUEUE_WAIT_MAX;
        while Instant::now() < end {
            sleep_until(end).await;
            end = end_max.min(*self.taken_at.lock() + pause);
        }
    }

    fn publish(&self, history: RoutingHistory) {
        let previous = self.newest.borrow().as_ref().map(|previous| (previous.generation(), previous.round()));
        // A change that the last delta has covered causes one more wake-up, without anything new.
        if previous == Some((history.generation(), history.round())) {
            return;
        }
        let history = Arc::new(history);
        if previous.is_some_and(|(_, round)| round != history.round()) {
            self.last_full.lock().take();
            // Followers compute it too, so that their first digest as leader costs only the changes since.
            let history = Arc::clone(&history);
            spawn_blocking(move || history.digest());
        }
        self.newest.send_replace(Some(history));
    }

    /// Checks that following the changes has led to the catalog's routing, and that the cluster is within its limits.
    async fn audit(&self, is_leader: impl Fn() -> bool, interval: Duration) {
        loop {
            sleep(interval).await;
            let Some(history) = self.newest.borrow().clone().filter(|_| is_leader()) else { continue };
            for LimitUse { name, used, max } in history.state().limit_use().into_iter().filter(|limit| limit.is_near())
            {
                tracing::warn!(used, max, "the cluster is near its limit of {name}; move some to another region");
            }
            let generation = history.generation();
            let Ok(is_right) = spawn_blocking(move || history.equals_catalog()).await else { return };
            if !is_right {
                tracing::error!(%generation, "the routing differs from the catalog; rebuilding it. This is a bug");
                self.count(|stats| stats.server_repairs += 1);
                self.is_wrong.notify_one();
            }
        }
    }
}

impl Follower {
    /// `None` if the changes are held back.
    fn advance(&mut self, catalog: Catalog, has_agents: bool, holding: Holding) -> Option<RoutingHistory> {
        let delta = self.routing.update(&catalog);
        let may_hold = holding == Holding::Allowed && can_wait(&delta, self.journal.state());
        self.journal.record(delta, self.routing.state());
        let (previous, previous_round) = self.published;
        if std::mem::replace(&mut self.restored_at, catalog.restored_at()) != catalog.restored_at() {
            self.journal.forget();
        } else if may_hold && previous_round == self.round {
            return None;
        }

        let history = RoutingHistory::new(self.journal.clone(), catalog, self.round, Arc::clone(&self.digester));
        if has_agents {
            history.prepare_delta(previous);
        }
        self.published = (history.generation(), self.round);
        Some(history)
    }
}

/// Whether the delta only adds nodes, and services without instances. No traffic depends on those yet, but while thousands
/// of nodes join or jobs are submitted, a delta after each pause would take half of the leader's time.
fn can_wait(delta: &RoutingDelta, base: &RoutingSnapshot) -> bool {
    let new_nodes = delta.nodes.iter().filter(|node| base.nodes.get(node.id).is_none()).count();
    let new_services = delta.services.iter().filter(|service| !base.services.contains_key(&service.name)).count();
    let has_settings = delta.servers.is_some()
        || delta.addresses.is_some()
        || delta.slots.is_some()
        || delta.mesh != Default::default()
        || delta.federation != Default::default()
        || !(delta.queries.is_empty() && delta.removed_queries.is_empty());
    !has_settings && delta.rows() > 0 && delta.rows() == new_nodes + new_services
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Index;
    use server_core::state::fixtures::node;
    use server_core::state::watch::Watches;

    #[tokio::test(start_paused = true)]
    async fn a_routing_that_differs_from_the_catalog_is_counted_and_rebuilt() {
        let feed = RoutingFeed::default();
        let nodes = vec![Arc::new(node(1))];
        let catalog =
            Catalog::from_image(CatalogImage { nodes, routing_modified: Index(7), ..CatalogImage::default() });
        feed.publish(RoutingHistory::new(RoutingJournal::default(), catalog, 0, Arc::default()));
        tokio::select! {
            () = feed.audit(|| true, Duration::from_secs(1)) => unreachable!("it has no end"),
            () = feed.is_wrong.notified() => assert_eq!(feed.stats().server_repairs, 1),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_begins_when_the_last_session_has_taken_the_delta() {
        let feed = RoutingFeed::default();
        for (taking_ms, expected_ms) in [(0, 250), (600, 850), (5000, 1250)] {
            let began = Instant::now();
            let sessions = async {
                for _ in 0..taking_ms / 100 {
                    sleep(Duration::from_millis(100)).await;
                    feed.on_taken();
                }
                std::future::pending().await
            };
            tokio::select! {
                () = feed.pause(Duration::from_millis(250)) => assert_eq!(began.elapsed().as_millis(), expected_ms),
                () = sessions => unreachable!("it has no end"),
            }
        }
    }

    #[test]
    fn new_nodes_are_held_back_until_a_change_that_matters() {
        let catalog = |index, nodes: &[&model::Node]| {
            let nodes = nodes.iter().map(|node| Arc::new((*node).clone())).collect();
            Catalog::from_image(CatalogImage { nodes, routing_modified: Index(index), ..CatalogImage::default() })
        };
        let suspect = model::Node { status: model::NodeStatus::Suspect, ..node(1) };
        let mut follower = Follower::default();
        let mut advance = |catalog, holding| Some(follower.advance(catalog, true, holding)?.state().nodes.len());
        assert_eq!(advance(catalog(1, &[&node(1)]), Holding::Forbidden), Some(1));
        assert_eq!(advance(catalog(2, &[&node(1), &node(2)]), Holding::Allowed), None);
        assert_eq!(advance(catalog(3, &[&suspect, &node(2)]), Holding::Allowed), Some(2));
        assert_eq!(advance(catalog(4, &[&suspect, &node(2), &node(3)]), Holding::Forbidden), Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_batched_and_one_after_a_pause_is_sent_at_once() {
        let began = Instant::now();
        let feed = RoutingFeed::default();
        let waits = Arc::<Watches>::default();
        let changes = waits.subscribe(vec![Topic::Routing]);
        let catalog = watch::Sender::new(Catalog::default());
        let mut newest = feed.subscribe();
        let change = async {
            for (number, pause) in (1..).zip([3; 9].into_iter().chain([73])) {
                sleep(Duration::from_millis(pause)).await;
                let image = CatalogImage { routing_modified: Index(number), ..CatalogImage::default() };
                catalog.send_replace(Catalog::from_image(image));
                waits.wake_all();
            }
            std::future::pending().await
        };
        let listen = async {
            let mut history = Vec::new();
            while history.len() < 4 {
                newest.changed().await.expect("the feed is there");
                let generation = newest.borrow_and_update().as_ref().map(|history| history.generation().0);
                if generation != Some(0) {
                    history.push((began.elapsed().as_millis(), generation));
                }
            }
            history
        };
        let history = tokio::select! {
            () = feed.follow(&changes, || catalog.borrow().clone(), || 100, Duration::from_secs(60)) => unreachable!("it has no end"),
            () = change => unreachable!("it has no end"),
            history = listen => history,
        };
        assert_eq!(history, [(10, Some(3)), (20, Some(6)), (30, Some(9)), (100, Some(10))]);
    }
}
