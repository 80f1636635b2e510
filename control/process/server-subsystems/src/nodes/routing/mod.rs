//! The routing data for agents, built and encoded once for all of them. A session fetches the next message when its
//! connection can take one, so a slow agent does not delay others.
//!
//! Every server follows its catalog, so that a new leader can send agents only what they have missed. In each *round*,
//! agents compare a digest with the leader's; in some rounds, the leader compares its own routing with the catalog.

mod admission;
mod history;
mod transfers;

pub(crate) use admission::Admission;
pub(crate) use history::{DigestCheck, Encoding, RoutingHistory};
pub(crate) use transfers::TransferSlot;

use super::sessions::Sessions;
use catalog::{Catalog, Routing};
use futures::future::BoxFuture;
use model::routing::limits::{LimitUse, pause_between_deltas};
use model::{Generation, RoutingJournal};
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

pub struct RoutingFeed {
    /// `None` until the catalog has been read.
    newest: watch::Sender<Option<Arc<RoutingHistory>>>,
    /// The state that was last sent in full. Encoding a large one takes long, so later agents get the same.
    last_full: Mutex<Option<Arc<RoutingHistory>>>,
    /// Whole states have a queue of their own, so that they do not hold up deltas, which carry failed checks.
    states: Transfers,
    deltas: Arc<Transfers>,
    admission: Admission,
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
        loop {
            let catalog = catalog();
            let has_agents = agents() > 0;
            let advanced = spawn_blocking(move || (follower.advance(catalog, has_agents), follower));
            let Ok((history, returned)) = advanced.await else { return };
            follower = returned;
            self.publish(history);

            sleep(pause_between_deltas(agents())).await;
            // Agents that are at the same generation share the next delta, which covers all changes until then.
            let _ = timeout(QUEUE_WAIT_MAX, self.deltas.queue_served()).await;
            tokio::select! {
                biased;
                () = self.is_wrong.notified() => follower = Follower { round: follower.round + 1, ..Follower::default() },
                () = sleep_until(next_round_at) => {
                    follower.round += 1;
                    next_round_at = Instant::now() + round;
                }
                () = changes.changed() => {}
            }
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
    fn advance(&mut self, catalog: Catalog, has_agents: bool) -> RoutingHistory {
        let previous = self.routing.state().generation;
        let delta = self.routing.update(&catalog);
        self.journal.record(delta, self.routing.state());
        if std::mem::replace(&mut self.restored_at, catalog.restored_at()) != catalog.restored_at() {
            self.journal.forget();
        }
        let history = RoutingHistory::new(self.journal.clone(), catalog, self.round, Arc::clone(&self.digester));
        if has_agents {
            history.prepare_delta(previous);
        }
        history
    }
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
