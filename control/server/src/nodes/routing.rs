//! The routing data for agents, built and encoded once for all of them: as incremental steps, and
//! as a whole for agents that have no state from which a step starts. A session fetches the next
//! message when its connection can take one, so a slow agent does not delay others.

use crate::pb;
use crate::raft::replica::ServerState;
use crate::state::watch::{Topic, Watch};
use catalog::{Catalog, Routing};
use model::{Generation, NodeStatus, RoutingDelta, RoutingSnapshot};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use wire::session::ServerMessage;

/// Pause between two steps. [`PAUSE_PER_AGENT`], about the processor time for sending a step to one
/// agent, is added for each. The next step covers everything that changed in the meantime.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_PER_AGENT: Duration = Duration::from_micros(50);
/// Maximum number of steps kept. An agent that is further behind gets the whole data.
const DELTAS_MAX: usize = 1024;

pub(crate) struct RoutingFeed {
    newest: watch::Sender<Option<Arc<RoutingHistory>>>,
}

/// A state and the steps that lead to it, each starting where the previous one ends.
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
    pub fn subscribe(&self) -> watch::Receiver<Option<Arc<RoutingHistory>>> {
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
            // A change already covered by the last step causes one more wake-up, without anything new.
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

/// Follows the catalog. Runs while this server leads.
pub(crate) async fn follow(member: Arc<ServerState>) {
    let changes = member.watches.subscribe(vec![Topic::Routing]);
    member.routing.follow(&changes, || member.snapshot(), || member.sessions.count()).await;
}

/// Drops the oldest steps, so that all together are no larger than the whole data, which is sent in their place.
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
        + state.allocs.len()
        + state.services.values().map(|service| 1 + service.instances.len()).sum::<usize>()
}

impl Delta {
    fn new(delta: RoutingDelta) -> Self {
        let services = delta.services.iter().map(|service| 1 + service.instances.len() + service.removed.len());
        let allocs = delta.allocs.len() + delta.removed_allocs.len();
        let nodes = delta.nodes.len() + delta.removed_nodes.len();
        let weight = nodes + allocs + delta.removed_services.len() + services.sum::<usize>();
        let (base, generation) = (delta.base, delta.generation);
        Self { base, generation, weight, message: ServerMessage::RoutingDelta(delta).into() }
    }
}

impl RoutingHistory {
    pub fn generation(&self) -> Generation {
        self.state.generation
    }

    /// The next message for an agent that has the generation `held` (or none), and the generation
    /// it has afterwards.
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

    /// The whole data in a form that agents at feature level 1 understand.
    pub fn in_old_words(&self) -> pb::ServerMessage {
        let mut state = self.state.clone();
        for node in Arc::make_mut(&mut state.nodes) {
            if node.status == NodeStatus::Disconnected {
                Arc::make_mut(node).status = NodeStatus::Down;
            }
        }
        ServerMessage::Routing(state).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::watch::Watches;
    use model::{CatalogImage, Index};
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
        let told = history(&[(1, 1), (3, 4), (5, 1), (7, 1)], 6);
        let next = |current: u64| told.next(Some(Generation(current)));
        assert_eq!((next(5), next(7)), ((Generation(7), delta(5).message), (Generation(9), delta(7).message)));
        assert_eq!([next(1), next(4), told.next(None)], [1, 2, 3].map(|_| (Generation(9), told.full())));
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
