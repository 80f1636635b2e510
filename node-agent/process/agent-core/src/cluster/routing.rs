//! Passes the newest routing from the session to the data path and other consumers.

use crate::datapath::DataPath;
use crate::util::clock::every;
use model::{Generation, NodeId, RoutingDelta, RoutingSnapshot};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use usertext::one_line;
use wire::digest::RoutingDigester;

/// Reads the routing that was last saved to the disk.
pub type SavedRouting = Arc<dyn Fn() -> Option<RoutingSnapshot> + Send + Sync>;

/// Holds the newest routing, whichever server it came from. Older states are ignored.
pub struct LatestRouting {
    /// As the servers have sent it. What is published differs while nodes of a lost cluster are awaited.
    received: Option<RoutingSnapshot>,
    sender: watch::Sender<Option<RoutingSnapshot>>,
    own: NodeId,
    saved: SavedRouting,
    digester: RoutingDigester,
    trust: Trust,
}

/// What is known of the received routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    /// The current session has sent or confirmed it.
    Current,
    /// It is from an earlier session.
    Earlier,
    /// The new leader's changes did not lead from it to the leader's state. That is no fault of the state itself.
    NotResumable,
    Wrong,
}

/// A delta was refused. The session has to end, and the next one starts from what the node has.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    #[error("received a routing delta for generation {base}, but this node has generation {current}")]
    OtherBase { base: Generation, current: Generation },
    #[error("this node's routing differs from the leader's at generation {0}; asking for all of it")]
    OtherDigest(Generation),
}

impl LatestRouting {
    pub fn new(sender: watch::Sender<Option<RoutingSnapshot>>, own: NodeId, saved: SavedRouting) -> Self {
        Self { received: None, sender, own, saved, digester: RoutingDigester::default(), trust: Trust::Earlier }
    }

    /// The generation from which the next session may continue.
    pub fn resumable(&self) -> Option<Generation> {
        let is_sound = matches!(self.trust, Trust::Current | Trust::Earlier);
        self.received.as_ref().filter(|_| is_sound).map(|routing| routing.generation)
    }

    /// The servers' addresses. `None` until the current session has sent or confirmed the routing.
    pub fn servers(&self) -> Option<Vec<SocketAddr>> {
        let routing = self.received.as_ref().filter(|_| self.trust == Trust::Current)?;
        Some(routing.servers.addresses.iter().map(|(_, address)| *address).collect())
    }

    /// Whether a check has found a difference that no server has been told of.
    pub fn is_wrong(&self) -> bool {
        self.trust == Trust::Wrong
    }

    pub fn on_session_opened(&mut self) {
        self.trust = match self.trust {
            Trust::Current | Trust::Earlier => Trust::Earlier,
            Trust::NotResumable | Trust::Wrong => Trust::NotResumable,
        };
    }

    /// Applies a delta. If it has a digest, the result is used only if it matches.
    pub fn apply_delta(&mut self, delta: RoutingDelta) -> Result<(), DeltaError> {
        let mut next = (self.received.clone())
            .filter(|current| current.generation == delta.base)
            .ok_or(DeltaError::OtherBase { base: delta.base, current: self.generation() })?;
        let expected = delta.digest;
        let is_news = delta.generation != delta.base;
        next.apply(delta);
        if expected.is_some_and(|expected| expected != self.digester.digest(&next)) {
            self.trust = if self.trust == Trust::Current { Trust::Wrong } else { Trust::NotResumable };
            return Err(DeltaError::OtherDigest(next.generation));
        }
        self.trust = Trust::Current;
        if is_news {
            self.apply_snapshot(next);
        }
        Ok(())
    }

    pub fn apply_snapshot(&mut self, mut snapshot: RoutingSnapshot) {
        if snapshot.generation < self.generation() {
            tracing::warn!(
                current = %self.generation(),
                received = %snapshot.generation,
                "ignored an older routing generation"
            );
            return;
        }
        self.received = Some(snapshot.clone());
        self.trust = Trust::Current;
        if snapshot.has_awaited_nodes() {
            // The disk is read at most once, and only during a recovery.
            let published = self.sender.borrow().clone();
            if let Some(previous) = published.or_else(|| (self.saved)()) {
                snapshot.keep_awaited_from(&previous, self.own);
            }
        }
        self.sender.send_replace(Some(snapshot));
    }

    /// Zero until a server has sent the routing.
    pub fn generation(&self) -> Generation {
        self.received.as_ref().map_or(Generation(0), |routing| routing.generation)
    }
}

/// Minimum time between two snapshots that are forwarded, so that a burst of changes is processed once. A change after
/// a pause is forwarded at once.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// Time after which a routing that the data path has failed to apply is forwarded again, unless a newer one comes first.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Forwards the routing to the data path in the background: publishing takes a while, and heartbeats
/// must not wait for it. Newer states replace a waiting one. Returns the generation that the data path has applied.
pub fn forward(
    data_path: Arc<dyn DataPath>,
    receiver: watch::Receiver<Option<RoutingSnapshot>>,
) -> watch::Receiver<Generation> {
    let (applied_tx, applied) = watch::channel(Generation(0));
    tokio::spawn(throttle(receiver, applied_tx, move |snapshot| {
        let data_path = Arc::clone(&data_path);
        let generation = snapshot.generation;
        async move {
            let outcome = data_path.set_routing(snapshot).await;
            if let Err(error) = &outcome {
                tracing::error!(
                    %generation,
                    error = one_line(error),
                    "failed to apply the routing to the data path; will retry"
                );
            }
            outcome.is_ok()
        }
    }));
    applied
}

/// `publish` returns whether it has succeeded.
async fn throttle<F: Future<Output = bool>>(
    mut receiver: watch::Receiver<Option<RoutingSnapshot>>,
    applied: watch::Sender<Generation>,
    publish: impl Fn(RoutingSnapshot) -> F,
) {
    let mut ticks = every(MIN_INTERVAL);
    while receiver.changed().await.is_ok() {
        ticks.tick().await;
        let Some(snapshot) = receiver.borrow_and_update().clone() else { continue };
        let generation = snapshot.generation;
        if publish(snapshot).await {
            applied.send_replace(generation);
        } else if !matches!(tokio::time::timeout(RETRY_INTERVAL, receiver.changed()).await, Ok(Err(_))) {
            receiver.mark_changed();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::future::ready;
    use tokio::time::{Instant, sleep};

    fn state(generation: u64) -> RoutingSnapshot {
        RoutingSnapshot { generation: Generation(generation), ..RoutingSnapshot::default() }
    }

    #[test]
    fn a_state_with_another_digest_is_not_used_and_not_resumed() {
        let (sender, receiver) = watch::channel(None);
        let mut latest = LatestRouting::new(sender, NodeId::from_random(1), Arc::new(|| None));
        let right = RoutingDigester::default().digest(&state(0));
        let delta = |base, digest| RoutingDelta { digest: Some(digest), ..state(base).delta_to(&state(base + 1)) };

        // A session that cannot resume says nothing against the state.
        latest.apply_snapshot(state(3));
        latest.on_session_opened();
        assert_eq!(latest.resumable(), Some(Generation(3)));
        assert_eq!(latest.apply_delta(delta(3, right + 1)), Err(DeltaError::OtherDigest(Generation(4))));
        assert_eq!((latest.resumable(), latest.is_wrong()), (None, false));
        assert_eq!(*receiver.borrow(), Some(state(3)));

        latest.apply_snapshot(state(4));
        assert_eq!(latest.apply_delta(delta(4, right)), Ok(()));
        assert!(latest.apply_delta(delta(5, right + 1)).is_err());
        assert_eq!((latest.resumable(), latest.is_wrong()), (None, true));
        latest.on_session_opened();
        assert_eq!((latest.resumable(), latest.is_wrong()), (None, false));
    }

    #[test]
    fn older_routing_is_refused() {
        let (sender, receiver) = watch::channel(None);
        let mut latest = LatestRouting::new(sender, NodeId::from_random(1), Arc::new(|| None));
        let current = [3, 5, 4, 5, 6].map(|number| {
            latest.apply_snapshot(state(number));
            receiver.borrow().as_ref().map_or(0, |current: &RoutingSnapshot| current.generation.0)
        });
        assert_eq!(current, [3, 5, 5, 5, 6]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_routing_counts_as_applied_once_a_retry_has_succeeded() {
        let began = Instant::now();
        let (sender, receiver) = watch::channel(None);
        let (applied_tx, mut applied) = watch::channel(Generation(0));
        tokio::spawn(throttle(receiver, applied_tx, move |_| ready(began.elapsed() >= RETRY_INTERVAL)));
        sender.send_replace(Some(state(7)));
        applied.changed().await.expect("it is still running");
        assert_eq!((*applied.borrow(), began.elapsed().as_secs()), (Generation(7), RETRY_INTERVAL.as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_are_coalesced_and_a_change_after_a_pause_is_immediate() {
        let began = Instant::now();
        let (sender, receiver) = watch::channel(None);
        let forwarded = Arc::<Mutex<Vec<_>>>::default();
        let seen = Arc::clone(&forwarded);
        let forwarding = tokio::spawn(throttle(receiver, watch::Sender::new(Generation(0)), move |snapshot| {
            seen.lock().push((began.elapsed().as_millis(), snapshot.generation.0));
            ready(true)
        }));
        for change in 1..=9 {
            sleep(Duration::from_millis(3)).await;
            sender.send_replace(Some(state(change)));
        }
        sleep(Duration::from_millis(73)).await;
        sender.send_replace(Some(state(10)));
        drop(sender);
        forwarding.await.expect("it ends with the session");
        assert_eq!(*forwarded.lock(), [(10, 3), (20, 6), (30, 9), (100, 10)]);
    }
}
