//! Runs the health checks that the state machine asks for, and gives it their results.

use super::Runner;
use crate::state_machine::Event;
use agent_core::checks::{CheckPlan, CheckResult, FirstProbe};
use model::{CheckState, Health, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Further listeners are left out of a check's output.
const LISTENERS_SHOWN_MAX: usize = 4;

impl Runner {
    /// Starts and stops checks until exactly the desired ones run. A check whose plan has changed is replaced.
    pub(super) fn sync_checks(&mut self) {
        let desired = self.runnable_checks();

        // Dropping a running check stops it.
        self.checks.retain(|id, running| desired.get(id) == Some(&running.plan));

        for (id, plan) in desired {
            if self.checks.contains_key(&id) {
                continue;
            }
            let is_awaited = plan.check.kind.is_healthcheck()
                || self.machine.alloc().task_group().is_some_and(TaskGroup::stops_when_idle);
            let first_probe =
                if is_awaited { FirstProbe::Eager } else { FirstProbe::Staggered(self.jitter.fraction()) };
            let task_handle = plan.task.as_ref().and_then(|task| self.handles.get(task)).cloned();
            let last_health = self.machine.health(&id);
            let results = self.check_results_tx.clone();
            let running = self.context.checks.watch(plan, last_health, task_handle, first_probe, results);
            self.checks.insert(id, running);
        }
    }

    /// Runs the containers' tests now, because their intervals are often minutes.
    pub(super) fn repeat_healthchecks(&mut self) {
        self.checks.retain(|_, running| !running.plan.check.kind.is_healthcheck());
        self.sync_checks();
    }

    /// The desired checks that can run now, by ID, completed with what only the node knows.
    fn runnable_checks(&self) -> BTreeMap<String, CheckPlan> {
        let ipv6_prefix = self.context.sources.routing.borrow().as_ref().and_then(|routing| routing.ipv6_prefix);
        let node = self.context.node();
        let mut plans = BTreeMap::new();
        for plan in self.machine.desired_checks() {
            // A check that belongs to a task waits for that task's supervisor, through which a script check runs.
            if plan.task.as_ref().is_some_and(|task| !self.handles.contains_key(task)) {
                continue;
            }
            let plan = plan.interpolated(&node, self.machine.alloc(), self.network.address);
            plans.insert(plan.id.clone(), plan.with_ipv6_prefix(ipv6_prefix));
        }
        plans
    }

    pub(super) async fn on_check_result(&mut self, result: CheckResult) {
        // A result may still be in the channel when its check is stopped or replaced.
        let is_current = self.checks.get(&result.id).is_some_and(|running| running.run == result.run);
        if !is_current {
            return;
        }
        let CheckResult { id, mut outcome, .. } = result;
        if outcome.health != Health::Passing && self.has_overlapped_pause(&id) {
            tracing::debug!(check = id, "ignoring a check that failed while a backup had paused the allocation");
            return;
        }
        if outcome.health == Health::Critical
            && outcome.output.contains("Connection refused")
            && let Some(target) = self.checks.get(&id).and_then(|running| running.plan.target)
            && let Some(hint) = listener_hint(target, &self.listeners(target))
        {
            outcome.output += &hint;
        }
        if outcome.health != Health::Critical && self.machine.is_check_critical(&id) {
            // The task has probably just begun to listen.
            self.observe_now();
        }
        self.apply(Event::Checked { id, health: outcome.health, output: outcome.output }).await;
    }

    fn has_overlapped_pause(&self, id: &str) -> bool {
        let Some(check) = self.checks.get(id).map(|running| &running.plan.check) else { return false };
        let span = if check.kind == model::CheckKind::Ttl { check.interval } else { check.timeout };
        self.context.volume_holds.pauses().was_paused_within(self.machine.alloc().id, span.saturating_mul(2))
    }

    fn listeners(&self, target: SocketAddr) -> Vec<SocketAddr> {
        let has_target = |task: &&String| self.machine.container_address(task).is_some_and(|own| own == target.ip());
        let of_container = self.handles.keys().find(has_target).and_then(|task| self.container_netns(task));
        let netns = of_container.or_else(|| self.network.netns.clone());
        // The hint is optional, and the namespace may be gone.
        bpf_loader::alloc_listeners(netns.as_deref(), &BTreeSet::from([target.port()])).unwrap_or_default()
    }
}

/// What to add to the output of a check that `target` has refused. `None` if the task listens nowhere, or there by now.
fn listener_hint(target: SocketAddr, listeners: &[SocketAddr]) -> Option<String> {
    let accepts = |listener: &SocketAddr| {
        let is_wildcard = listener.ip().is_unspecified() && listener.is_ipv4() == target.is_ipv4();
        listener.port() == target.port() && (is_wildcard || listener.ip() == target.ip())
    };
    if listeners.is_empty() || listeners.iter().any(accepts) {
        return None;
    }
    let sorted: BTreeSet<_> = listeners.iter().map(|listener| (listener.port() != target.port(), listener)).collect();
    let shown: Vec<String> =
        sorted.iter().take(LISTENERS_SHOWN_MAX).map(|(_, listener)| listener.to_string()).collect();
    Some(format!("{}{}", CheckState::LISTENERS, shown.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_check_names_the_listeners_that_it_has_missed() {
        let hint = |listeners: &[&str]| {
            let listeners: Vec<_> = listeners.iter().map(|listener| listener.parse().unwrap()).collect();
            listener_hint("10.64.0.5:8080".parse().unwrap(), &listeners)
        };
        assert_eq!(
            hint(&["0.0.0.0:80", "127.0.0.1:8080"]).unwrap(),
            "; the task listens on 127.0.0.1:8080, 0.0.0.0:80"
        );
        assert_eq!([hint(&[]), hint(&["0.0.0.0:8080"]), hint(&["10.64.0.5:8080"])], [None, None, None]);
    }
}
