//! The routing data for agents, built and encoded once for all of them: as incremental steps, and
//! as a whole for agents that have no state from which a step starts. A session fetches the next
//! message when its connection can take one, so a slow agent does not delay others.

use crate::member::Member;
use crate::pb;
use crate::waits::{Topic, Waiter};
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
const STEPS_MAX: usize = 1024;

pub(crate) struct RoutingFeed {
    newest: watch::Sender<Option<Arc<Told>>>,
}

/// A state and the steps that lead to it, each starting where the previous one ends.
pub(crate) struct Told {
    state: RoutingSnapshot,
    steps: Vec<Step>,
    whole: OnceLock<pb::ServerMessage>,
}

#[derive(Clone)]
struct Step {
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
    pub fn subscribe(&self) -> watch::Receiver<Option<Arc<Told>>> {
        self.newest.subscribe()
    }

    /// Clears the data when this server loses leadership.
    pub fn forget(&self) {
        self.newest.send_replace(None);
    }

    async fn follow(&self, changes: &Waiter, catalog: impl Fn() -> Catalog, agents: impl Fn() -> u32) {
        let (mut routing, mut steps) = (Routing::default(), Vec::new());
        loop {
            let catalog = catalog();
            let followed = spawn_blocking(move || {
                let step = Step::new(routing.follow(&catalog));
                (routing, step)
            });
            let Ok((at, step)) = followed.await else { return };
            routing = at;
            // A change already covered by the last step causes one more wake-up, without anything new.
            if step.base != step.generation {
                steps.push(step);
                forget_heavy(&mut steps, weight(routing.state()));
                let told = Told { state: routing.state().clone(), steps: steps.clone(), whole: OnceLock::new() };
                self.newest.send_replace(Some(Arc::new(told)));
            }
            tokio::time::sleep(PAUSE + PAUSE_PER_AGENT * agents()).await;
            changes.changed().await;
        }
    }
}

/// Follows the catalog. Runs while this server leads.
pub(crate) async fn follow(member: Arc<Member>) {
    let changes = member.waits.join(vec![Topic::Routing]);
    member.routing.follow(&changes, || member.snapshot(), || member.sessions.count()).await;
}

/// Drops the oldest steps, so that all together are no larger than the whole data, which is sent in their place.
fn forget_heavy(steps: &mut Vec<Step>, whole: usize) {
    let mut sum = 0;
    let is_light = |step: &&Step| {
        sum += step.weight;
        sum <= whole
    };
    let kept = steps.iter().rev().take(STEPS_MAX).take_while(is_light).count();
    steps.drain(..steps.len() - kept);
}

/// Number of nodes, allocations, services and instances in the data.
fn weight(state: &RoutingSnapshot) -> usize {
    state.nodes.len()
        + state.allocs.len()
        + state.services.values().map(|service| 1 + service.instances.len()).sum::<usize>()
}

impl Step {
    fn new(delta: RoutingDelta) -> Self {
        let services = delta.services.iter().map(|service| 1 + service.instances.len() + service.gone.len());
        let allocs = delta.allocs.len() + delta.allocs_gone.len();
        let nodes = delta.nodes.len() + delta.nodes_gone.len();
        let weight = nodes + allocs + delta.services_gone.len() + services.sum::<usize>();
        let (base, generation) = (delta.base, delta.generation);
        Self { base, generation, weight, message: ServerMessage::RoutingDelta(delta).into() }
    }
}

impl Told {
    pub fn generation(&self) -> Generation {
        self.state.generation
    }

    /// The next message for an agent that has the generation `held` (or none), and the generation
    /// it has afterwards.
    pub fn next(&self, held: Option<Generation>) -> (Generation, pb::ServerMessage) {
        let step = held.and_then(|held| self.steps.binary_search_by_key(&held, |step| step.base).ok());
        match step.map(|at| &self.steps[at]) {
            Some(step) => (step.generation, step.message.clone()),
            None => (self.generation(), self.whole()),
        }
    }

    pub fn whole(&self) -> pb::ServerMessage {
        self.whole.get_or_init(|| ServerMessage::Routing(self.state.clone()).into()).clone()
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
    use crate::waits::Waits;
    use model::{CatalogImage, Index};
    use tokio::time::{Instant, sleep};

    fn told(steps: &[(u64, usize)], whole: usize) -> Told {
        let step = |(base, weight): &(u64, usize)| Step { weight: *weight, ..step(*base) };
        let mut steps: Vec<Step> = steps.iter().map(step).collect();
        forget_heavy(&mut steps, whole);
        let state = RoutingSnapshot { generation: Generation(9), ..RoutingSnapshot::default() };
        Told { state, steps, whole: OnceLock::new() }
    }

    fn step(base: u64) -> Step {
        let (base, generation) = (Generation(base), Generation(base + 2));
        Step::new(RoutingDelta { base, generation, ..RoutingDelta::default() })
    }

    #[test]
    fn steps_lead_to_the_newest_state_and_who_is_far_behind_begins_anew() {
        let told = told(&[(1, 1), (3, 4), (5, 1), (7, 1)], 6);
        let next = |held: u64| told.next(Some(Generation(held)));
        assert_eq!((next(5), next(7)), ((Generation(7), step(5).message), (Generation(9), step(7).message)));
        assert_eq!([next(1), next(4), told.next(None)], [1, 2, 3].map(|_| (Generation(9), told.whole())));
        assert_eq!(next(3).0, Generation(5), "six are worth keeping, seven are not");
    }

    #[tokio::test(start_paused = true)]
    async fn many_changes_make_one_step_and_one_after_a_pause_is_told_at_once() {
        let (began, feed, waits) = (Instant::now(), RoutingFeed::default(), Arc::<Waits>::default());
        let (changes, catalog) = (waits.join(vec![Topic::Routing]), watch::Sender::new(Catalog::default()));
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
            let mut told = Vec::new();
            while told.len() < 4 {
                newest.changed().await.expect("the feed is there");
                let generation = newest.borrow_and_update().as_ref().map(|told| told.generation().0);
                told.push((began.elapsed().as_millis(), generation));
            }
            told
        };
        let told = tokio::select! {
            () = feed.follow(&changes, || catalog.borrow().clone(), || 100) => unreachable!("it has no end"),
            () = change => unreachable!("it has no end"),
            told = listen => told,
        };
        assert_eq!(told, [(10, Some(3)), (20, Some(6)), (30, Some(9)), (100, Some(10))]);
    }
}
