//! What agents know about their own instances, passed straight to the other nodes.
//!
//! ```text
//! owner ── InstancesFailed ──> every peer ── Query ──> owner ── Answer ──> peer
//! ```
//!
//! The hint is repeated, and so is the query, until the routing agrees or the instance has recovered.

use crate::message::INSTANCES_PER_MESSAGE_MAX;
use crate::{Action, Body, Cause, Context, InstanceKey, Verdicts};
use model::{AllocId, Instance, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Ticks between two hints: at first, and at most.
const HINT_INTERVAL_MIN: u64 = 2;
const HINT_INTERVAL_MAX: u64 = 50;
const QUERY_INTERVAL: u64 = 10;
/// Ticks for which an answer holds. It is long, because the probes that follow cannot tell whether a check would pass.
const LIFETIME: u64 = 3000;

/// What runs on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalHealth {
    /// The allocations that have not ended, and the registered services.
    pub present: BTreeSet<AllocId>,
    pub failing: Verdicts,
    /// The instances whose tasks run, and whose checks have all run without a failure.
    pub passing: BTreeSet<InstanceKey>,
}

#[derive(Default)]
pub struct Reports {
    pub health: LocalHealth,
    own: BTreeMap<InstanceKey, OwnFailure>,
    hinted_at: Option<u64>,
    of_peers: BTreeMap<InstanceKey, Report>,
}

struct OwnFailure {
    cause: Cause,
    hint_at: u64,
    interval: u64,
}

struct Report {
    cause: Cause,
    asked_at: u64,
}

impl LocalHealth {
    fn failure_of(&self, key: &InstanceKey) -> Option<Cause> {
        if self.present.contains(&key.alloc) { self.failing.get(key).copied() } else { Some(Cause::Stopped) }
    }
}

impl Reports {
    pub fn verdicts(&self) -> impl Iterator<Item = (InstanceKey, Cause)> {
        let own = self.own.iter().map(|(key, failure)| (key.clone(), failure.cause));
        own.chain(self.of_peers.iter().map(|(key, report)| (key.clone(), report.cause)))
    }

    pub fn has_verdict(&self, key: &InstanceKey) -> bool {
        self.own.contains_key(key) || self.of_peers.contains_key(key)
    }

    /// Whether a probe can add nothing. An instance that is restarting may or may not serve.
    pub fn is_conclusive(&self, key: &InstanceKey) -> bool {
        let own = self.own.get(key).map(|failure| failure.cause);
        let of_peer = self.of_peers.get(key).map(|report| report.cause);
        own.or(of_peer).is_some_and(|cause| cause != Cause::Restarting)
    }

    /// Takes over an earlier agent's report, until the next answer.
    pub fn restore(&mut self, context: &Context, key: InstanceKey, cause: Cause) {
        self.of_peers.insert(key, Report { cause, asked_at: context.now });
    }

    pub fn on_routing(&mut self, context: &Context) {
        self.own.retain(|key, _| key.find_active(&context.routing).is_some());
        self.of_peers.retain(|key, _| key.find_active(&context.routing).is_some());
    }

    /// Compares what the routing lists on this node with its health. Returns the instances that have recovered.
    pub fn compare<'a>(
        &mut self,
        context: &Context,
        listed: impl Iterator<Item = &'a Arc<Instance>>,
        actions: &mut Vec<Action>,
    ) -> Vec<InstanceKey> {
        let mut before = std::mem::take(&mut self.own);
        for key in listed.filter(|instance| instance.is_active()).map(|instance| InstanceKey::of(instance)) {
            let Some(cause) = self.health.failure_of(&key) else { continue };
            let known = before.remove(&key).unwrap_or(OwnFailure { cause, hint_at: 0, interval: HINT_INTERVAL_MIN });
            self.own.insert(key, OwnFailure { cause, ..known });
        }
        self.send_hints(context, actions);
        before.into_keys().collect()
    }

    /// Returns the instances whose reports have expired.
    pub fn on_tick(&mut self, context: &Context, actions: &mut Vec<Action>) -> Vec<InstanceKey> {
        self.send_hints(context, actions);
        if context.now.is_multiple_of(QUERY_INTERVAL) {
            query(context, self.of_peers.keys().cloned(), actions);
        }
        self.of_peers.extract_if(.., |_, report| report.asked_at + LIFETIME < context.now).map(|(key, _)| key).collect()
    }

    /// Sends at most once in a tick, however many tasks fail.
    fn send_hints(&mut self, context: &Context, actions: &mut Vec<Action>) {
        if self.hinted_at == Some(context.now) {
            return;
        }
        let mut due = Vec::new();
        for (key, failure) in self.own.iter_mut().filter(|(_, failure)| failure.hint_at <= context.now) {
            failure.hint_at = context.now + failure.interval;
            failure.interval = HINT_INTERVAL_MAX.min(2 * failure.interval);
            due.push(key.clone());
        }
        for keys in due.chunks(INSTANCES_PER_MESSAGE_MAX) {
            self.hinted_at = Some(context.now);
            actions.push(Action::Broadcast(Body::InstancesFailed(keys.to_vec())));
        }
    }

    pub fn answer(&self, context: &Context, nonce: u64, asked: Vec<InstanceKey>) -> Body {
        let mut instances = Vec::new();
        for key in asked.into_iter().take(INSTANCES_PER_MESSAGE_MAX) {
            let cause = self.health.failure_of(&key.as_known_on(context.own, &context.routing));
            instances.push((key, cause));
        }
        Body::Answer { nonce, instances }
    }

    /// Returns the instances that have recovered.
    pub fn on_answer(
        &mut self,
        context: &Context,
        from: NodeId,
        asked_at: u64,
        instances: Vec<(InstanceKey, Option<Cause>)>,
    ) -> Vec<InstanceKey> {
        let mut recovered = Vec::new();
        for (key, cause) in instances {
            let is_owner = key.find_active(&context.routing).is_some_and(|instance| instance.node_id == from);
            if !is_owner || self.of_peers.get(&key).is_some_and(|known| known.asked_at > asked_at) {
                continue;
            }
            if let Some(cause) = cause {
                self.of_peers.insert(key, Report { cause, asked_at });
            } else if self.of_peers.remove(&key).is_some() {
                recovered.push(key);
            }
        }
        recovered
    }
}

/// Asks the instances' agents about them.
pub fn query(context: &Context, keys: impl IntoIterator<Item = InstanceKey>, actions: &mut Vec<Action>) {
    let mut by_node = BTreeMap::<NodeId, Vec<InstanceKey>>::new();
    for key in keys {
        if let Some(owner) = key.find_active(&context.routing).and_then(|instance| context.peer(instance.node_id)) {
            by_node.entry(owner.id).or_default().push(key);
        }
    }
    for (owner, keys) in by_node {
        for keys in keys.chunks(INSTANCES_PER_MESSAGE_MAX) {
            actions.push(Action::Send(owner, Body::Query { nonce: context.nonce(), instances: keys.to_vec() }));
        }
    }
}
