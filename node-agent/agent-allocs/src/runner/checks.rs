//! Runs the health checks that the state machine asks for, and gives it their results.

use super::Runner;
use crate::state_machine::Event;
use agent_core::checks::{CheckPlan, CheckResult};
use std::collections::BTreeMap;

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
            let stagger = self.jitter.fraction();
            let task_handle = plan.task.as_ref().and_then(|task| self.handles.get(task)).cloned();
            let last_health = self.machine.health(&id);
            let results = self.check_results_tx.clone();
            let running = self.context.checks.watch(plan, last_health, task_handle, stagger, results);
            self.checks.insert(id, running);
        }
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
        let CheckResult { id, outcome, .. } = result;
        self.apply(Event::Checked { id, health: outcome.health, output: outcome.output }).await;
    }
}
