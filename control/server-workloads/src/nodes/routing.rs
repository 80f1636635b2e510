//! The routing data for agents, built and encoded once for all of them: as deltas, and in full for agents that have no
//! state from which a delta starts. A session fetches the next message when its connection can take one, so a slow
//! agent does not delay others.

use super::sessions::Sessions;
use catalog::{Catalog, Routing};
use futures::future::BoxFuture;
use model::{Generation, RoutingDelta, RoutingSnapshot};
use server_core::raft::Replica;
use server_core::state::watch::{Topic, Watch};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use wire::pb;
use wire::session::ServerMessage;

/// Pause between two deltas. [`PAUSE_PER_AGENT`], about the processor time for sending a delta to one agent, is added
/// for each. The next delta covers everything that changed in the meantime.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_PER_AGENT: Duration = Duration::from_micros(50);
/// Maximum number of deltas kept. An agent that is further behind gets the full state.
const DELTAS_MAX: usize = 1024;

pub struct RoutingFeed {
    newest: watch::Sender<Option<Arc<RoutingHistory>>>,
}

/// A state and the deltas that lead to it, each starting where the previous one ends.
pub(crate) struct RoutingHistory {
    state: RoutingSnapshot,
    deltas: Vec<Delta>,
    full: OnceLock<pb::ServerMessage>,
}

#[derive(Clone)]
struct Delta {
    base: Generation,
    generation: Generation,
    weight: usize,
    message: pb::ServerMessage,
}

impl Default for RoutingFeed {
    fn default() -> Self {
        Self { newest: watch::Sender::new(None) }
    }
}

impl RoutingFeed {
    /// Subscribes to the newest data; `None` while this server does not lead.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<RoutingHistory>>> {
        self.newest.subscribe()
    }

    /// Clears the data when this server loses leadership.
    pub fn clear(&self) {
        self.newest.send_replace(None);
    }

    async fn follow(&self, changes: &Watch, catalog: impl Fn() -> Catalog, agents: impl Fn() -> u32) {
        let (mut routing, mut deltas) = (Routing::default(), Vec::new());
        loop {
            let catalog = catalog();
            let followed = spawn_blocking(move || {
                let delta = Delta::new(routing.update(&catalog));
                (routing, delta)
            });
            let Ok((at, delta)) = followed.await else { return };
            routing = at;
            // A change already covered by the last delta causes one more wake-up, without anything new.
            if delta.base != delta.generation {
                deltas.push(delta);
                trim(&mut deltas, weight(routing.state()));
                let history =
                    RoutingHistory { state: routing.state().clone(), deltas: deltas.clone(), full: OnceLock::new() };
                self.newest.send_replace(Some(Arc::new(history)));
            }
            tokio::time::sleep(PAUSE + PAUSE_PER_AGENT * agents()).await;
            changes.changed().await;
        }
    }
}

/// Keeps the feed up to date. Runs while this server leads.
pub fn run(feed: Arc<RoutingFeed>, replica: Arc<Replica>, sessions: Arc<Sessions>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let changes = replica.watches().subscribe(vec![Topic::Routing]);
        feed.follow(&changes, || replica.snapshot(), || sessions.count()).await;
    })
}

/// Drops the oldest deltas, so that all together are no larger than the full state, which is sent in their place.
fn trim(deltas: &mut Vec<Delta>, full_weight: usize) {
    let mut sum = 0;
    let fits = |delta: &&Delta| {
        sum += delta.weight;
        sum <= full_weight
    };
    let kept = deltas.iter().rev().take(DELTAS_MAX).take_while(fits).count();
    deltas.drain(..deltas.len() - kept);
}

/// Number of nodes, allocations, services and instances in the data.
fn weight(state: &RoutingSnapshot) -> usize {
    state.nodes.len()
        + state.external_nodes.len()
        + state.allocs.len()
        + state.mesh.allocs.len()
        + state.mesh.entries.len()
        + state.mesh.intentions.len()
        + state.federation.imports.len()
        + state.services.values().map(|service| 1 + service.instances.len()).sum::<usize>()
}

impl Delta {
    fn new(delta: RoutingDelta) -> Self {
        let services = delta.services.iter().map(|service| 1 + service.instances.len() + service.removed.len());
        let allocs = delta.allocs.len() + delta.removed_allocs.len();
        let nodes = delta.nodes.len() + delta.removed_nodes.len();
        let external_nodes = delta.external_nodes.len() + delta.removed_external_nodes.len();
        let mesh = delta.mesh.rows() + delta.federation.rows();
        let weight = nodes + external_nodes + allocs + mesh + delta.removed_services.len() + services.sum::<usize>();
        let (base, generation) = (delta.base, delta.generation);
        Self { base, generation, weight, message: ServerMessage::RoutingDelta(delta).into() }
    }
}

impl RoutingHistory {
    pub fn generation(&self) -> Generation {
        self.state.generation
    }

    /// The next message for an agent that has the generation `current` (or none), and the generation it has afterwards.
    pub fn next(&self, current: Option<Generation>) -> (Generation, pb::ServerMessage) {
        let delta = current.and_then(|current| self.deltas.binary_search_by_key(&current, |delta| delta.base).ok());
        match delta.map(|at| &self.deltas[at]) {
            Some(delta) => (delta.generation, delta.message.clone()),
            None => (self.generation(), self.full()),
        }
    }

    pub fn full(&self) -> pb::ServerMessage {
        self.full.get_or_init(|| ServerMessage::Routing(self.state.clone()).into()).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Index;
    use server_core::state::watch::Watches;
    use tokio::time::{Instant, sleep};

    fn history(deltas: &[(u64, usize)], full_weight: usize) -> RoutingHistory {
        let step = |(base, weight): &(u64, usize)| Delta { weight: *weight, ..delta(*base) };
        let mut deltas: Vec<Delta> = deltas.iter().map(step).collect();
        trim(&mut deltas, full_weight);
        let state = RoutingSnapshot { generation: Generation(9), ..RoutingSnapshot::default() };
        RoutingHistory { state, deltas, full: OnceLock::new() }
    }

    fn delta(base: u64) -> Delta {
        let (base, generation) = (Generation(base), Generation(base + 2));
        Delta::new(RoutingDelta { base, generation, ..RoutingDelta::default() })
    }

    #[test]
    fn deltas_lead_to_the_newest_state_and_a_lagging_agent_gets_it_in_full() {
        let recent = history(&[(1, 1), (3, 4), (5, 1), (7, 1)], 6);
        let next = |current: u64| recent.next(Some(Generation(current)));
        assert_eq!((next(5), next(7)), ((Generation(7), delta(5).message), (Generation(9), delta(7).message)));
        assert_eq!([next(1), next(4), recent.next(None)], [1, 2, 3].map(|_| (Generation(9), recent.full())));
        assert_eq!(next(3).0, Generation(5), "six are worth keeping, seven are not");
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_batched_and_one_after_a_pause_is_sent_at_once() {
        let (began, feed, waits) = (Instant::now(), RoutingFeed::default(), Arc::<Watches>::default());
        let (changes, catalog) = (waits.subscribe(vec![Topic::Routing]), watch::Sender::new(Catalog::default()));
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
                history.push((began.elapsed().as_millis(), generation));
            }
            history
        };
        let history = tokio::select! {
            () = feed.follow(&changes, || catalog.borrow().clone(), || 100) => unreachable!("it has no end"),
            () = change => unreachable!("it has no end"),
            history = listen => history,
        };
        assert_eq!(history, [(10, Some(3)), (20, Some(6)), (30, Some(9)), (100, Some(10))]);
    }
}
