//! The simulated leader: gives evaluations to workers, commits their plans, and advances rollouts and drains.

use super::invariants::{self, Step};
use super::{Proposal, START, VIEWS, Worker, World};
use broker::{Delivery, EvalOutcome};
use catalog::Catalog;
use cluster_state::{Applied, Command, EvalStatus, EvalTrigger, Evaluation, Plan, Refusal, Retention, features};
use liveness::NodeObservation;
use model::alloc::preparation::PreparationState;
use model::{
    DeploymentStatus, DesiredStatus, Drain, Eligibility, EvalId, Index, JobId, Node, NodeId, NodeStatus,
    NodeStatusChange, Timestamp,
};
use rand::RngExt;
use scheduler::{ClockJump, ClusterState, ClusterView};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const WORKERS: usize = 4;

impl World {
    /// Lets a quarter of a second pass.
    pub fn step(&mut self) {
        self.now = self.now.plus(super::STEP);
        self.wall = self.wall.plus(super::STEP);
        self.bring_servers_back();
        if self.servers_away.is_none() {
            self.broker.tick(self.now);
            self.follow_up_failed();
            self.watch_deployments();
            self.watch_drains();
            self.evaluate_due_jobs();
            self.prepare_replacements();
            self.forget();
        }
        self.run_machines();
        if self.setup.has_clients && self.now < self.clients_until {
            self.serve_clients();
        }
        if self.servers_away.is_none() {
            self.judge_nodes();
            self.deliver();
            self.start_workers();
        }
    }

    fn judge_nodes(&mut self) {
        let observe = |node: &Arc<Node>| {
            let link = self.network.machine(node.id).link(self.now);
            NodeObservation::new(node, self.catalog.nodes().status_reason(node.id), link.as_ref())
        };
        let nodes: Vec<NodeObservation> = self.catalog.nodes().iter().map(observe).collect();
        let clock = self.now.since(START);
        let hold = self.detector.mass_failure(clock);
        if hold.is_some() {
            self.held_at = self.now;
        } else {
            self.unheld_at = self.now;
        }
        let verdicts = self.detector.evaluate(clock, &nodes);
        // One verdict changes who probes whom, so all are judged before any is applied.
        self.record(verdicts.iter().find_map(|verdict| self.judge_verdict(verdict, hold)));
        for verdict in verdicts {
            let NodeStatusChange { id: node_id, epoch, status, reason } = verdict;
            self.summary.downs += usize::from(status == NodeStatus::Down);
            let evals = self.evals_of(node_id);
            let _ = self.apply(Command::SetNodeStatusWithReason { node_id, epoch, status, reason, evals });
        }
    }

    /// Asks the nodes to fetch what the replacements need.
    fn prepare_replacements(&mut self) {
        let pending = self.catalog.allocs().preparing();
        let pending = pending.filter_map(|alloc| Some((Arc::clone(alloc), alloc.pending_replacement()?.clone())));
        for (old, target) in pending.collect::<Vec<_>>() {
            let is_usable = self.catalog.nodes().get(target.node_id).is_some_and(|node| node.is_schedulable());
            let state = if !is_usable {
                PreparationState::Abandoned
            } else if !self.is_in_session(self.network.number_of(target.node_id)) || self.chance(60) {
                continue;
            } else if self.is_registry_down {
                PreparationState::Failed
            } else {
                PreparationState::Ready
            };
            let is_draining = self.catalog.nodes().get(old.node_id).is_some_and(|node| node.drain.is_some());
            let trigger = if is_draining { EvalTrigger::NodeDrain } else { EvalTrigger::DeploymentWatcher };
            let evals = vec![self.eval_of(old.job_id(), trigger)];
            let _ =
                self.apply(Command::SetPreparation { alloc_id: old.id, target, state, error: String::new(), evals });
        }
    }

    fn follow_up_failed(&mut self) {
        let failed: Vec<EvalId> = self.broker.failed().collect();
        for eval in failed.into_iter().filter_map(|id| self.catalog.evals().get(id).cloned()).collect::<Vec<_>>() {
            let again = self.eval_of(&eval.job_id, EvalTrigger::FailedFollowUp);
            let ended = Evaluation { status: EvalStatus::Failed, ..Evaluation::clone(&eval) };
            self.apply(Command::UpsertEvals(vec![ended, again])).expect("evaluations are taken in");
        }
    }

    fn start_workers(&mut self) {
        while self.workers.len() < WORKERS
            && let Some(delivery) = self.broker.dequeue(self.now)
        {
            self.summary.deliveries += 1;
            let proposed = self.plan(&delivery);
            // A worker that crashes with its evaluation never answers.
            let dies = self.trouble && self.chance(3);
            match proposed {
                _ if dies => {}
                Some(proposed) => self.workers.push(Worker { delivery, proposed }),
                None => drop(self.broker.ack(delivery.eval_id, delivery.token, EvalOutcome::Completed)),
            }
        }
    }

    /// Makes a plan from one of the last states. With faults that may be an old one, but not older than the
    /// evaluation.
    fn plan(&mut self, delivery: &Delivery) -> Option<Proposal> {
        let back = if self.trouble { self.rng.random_range(0..VIEWS) } else { 0 };
        let view = self.views.iter().rev().skip(back).find(|view| view.evals().get(delivery.eval_id).is_some());
        let view = view.unwrap_or(&self.catalog).clone();
        let eval = view.evals().get(delivery.eval_id)?.clone();
        if !matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked) {
            return None;
        }
        let planned_for = self.now.plus(self.time_of(&eval).since(self.wall));
        let plan = self.plan_from(view.index(), &view, &eval);
        let follow_up = plan
            .follow_up_at
            .map(|wait_until| Evaluation { wait_until, ..self.eval_of(&eval.job_id, EvalTrigger::AllocUpdate) });
        let takes = Duration::from_millis(self.rng.random_range(0..if self.trouble { 3000 } else { 300 }));
        Some(Proposal { arrives_at: self.now.plus(takes), view, planned_for, plan, follow_up })
    }

    /// Plans an evaluation. `seen` is the newest log index that `view` includes.
    pub(super) fn plan_from(&mut self, seen: Index, view: &Catalog, eval: &Evaluation) -> Plan {
        let live = view.allocs().iter().filter(|alloc| alloc.is_live());
        let mut state = ClusterState::of(seen, view.nodes().iter(), live);
        let held = view.nodes().status_reasons().filter(|(_, reason)| liveness::is_held(reason));
        state.mass_failure_nodes = held.map(|(id, _)| id).collect();
        let job = view.jobs().get(&eval.job_id).map(Arc::as_ref);
        let allocs = view.allocs().of_job(&eval.job_id).map(Arc::as_ref).collect();
        let deployment = view.deployments().latest(&eval.job_id).map(Arc::as_ref);
        let allowance = view.namespaces().quota_budget(eval.job_id.namespace());
        let cluster = ClusterView {
            quota: allowance,
            clock_jump: self.ahead(),
            starts_first_by_default: view.feature_level() >= features::GATE_BY_DEFAULT,
            sticky_claims: job.map(|job| view.volumes().sticky_claims_for(job).collect()).unwrap_or_default(),
            ..ClusterView::new(&state, view.jobs().versions(&eval.job_id), allocs, deployment)
        };
        let plan = scheduler::plan(&cluster, eval, job, self.time_of(eval), self.rng.random());
        self.has_lacked_room |= !plan.failures.is_empty();
        plan
    }

    /// By how much the leader knows its clock to have jumped.
    fn ahead(&mut self) -> ClockJump {
        self.jumps.observe(self.wall, self.now.since(START))
    }

    /// The time that an evaluation is planned for, as on the servers: one that was delivered is due, unless the clock was
    /// set back far.
    pub(super) fn time_of(&self, eval: &Evaluation) -> Timestamp {
        self.wall.max(eval.wait_until.unless_future(self.wall))
    }

    /// Commits plans that are due: once, twice or never.
    fn deliver(&mut self) {
        let now = self.now;
        let strays = std::mem::take(&mut self.strays);
        let (arrived, under_way): (Vec<_>, Vec<_>) = strays.into_iter().partition(|stray| stray.arrives_at <= now);
        self.strays = under_way;
        for stray in arrived {
            let _ = self.put_into_log(stray);
        }
        let workers = std::mem::take(&mut self.workers);
        let is_due = |worker: &Worker| worker.proposed.arrives_at <= now;
        let (arrived, under_way): (Vec<_>, Vec<_>) = workers.into_iter().partition(is_due);
        self.workers = under_way;
        arrived.into_iter().for_each(|worker| self.answer(worker));
    }

    fn answer(&mut self, Worker { delivery, proposed }: Worker) {
        let id = delivery.eval_id;
        let token = delivery.token;
        if self.trouble && self.chance(10) {
            self.summary.lost_plans += 1;
            let _ = self.broker.nack(id, token, self.now);
            return;
        }
        if self.trouble && self.chance(10) {
            self.summary.repeated_plans += 1;
            let arrives_at = self.now.plus(Duration::from_millis(self.rng.random_range(1..5000)));
            self.strays.push(Proposal { arrives_at, ..proposed.clone() });
        }
        let placed = proposed.plan.placements.len();
        let outcome = self.put_into_log(proposed);
        // A plan for an older version of the job has no effect, and if it contained nothing, nothing was dropped.
        let is_pending = self.catalog.evals().get(id).is_some_and(|eval| eval.status == EvalStatus::Pending);
        let _ = match outcome {
            Ok(applied) if applied.dropped.is_empty() && !is_pending => {
                self.summary.placed += placed;
                self.broker.ack(id, token, EvalOutcome::Completed)
            }
            // The parts that no longer fit are planned again.
            Ok(applied) => {
                self.summary.dropped += applied.dropped.len();
                self.broker.nack(id, token, self.now)
            }
            Err(_) => self.broker.ack(id, token, EvalOutcome::Completed),
        };
    }

    fn put_into_log(
        &mut self,
        Proposal { view, planned_for, plan, follow_up, .. }: Proposal,
    ) -> Result<Applied, Refusal> {
        let job_id = plan.job_id.clone();
        self.apply_proposal(&job_id, (&view, planned_for), Command::ApplyPlan { plan: Box::new(plan), follow_up })
    }

    /// Commits a command that may contain a plan for the job, made from a state for a time, and checks its effects.
    pub(super) fn apply_proposal(
        &mut self,
        job_id: &JobId,
        (view, planned_for): (&Catalog, Timestamp),
        command: Command,
    ) -> Result<Applied, Refusal> {
        let before = self.catalog.clone();
        let applied = self.apply(command)?;
        if let Some(deployment) = self.catalog.deployments().latest(job_id) {
            self.begun.entry(deployment.id).or_insert(planned_for.min(self.now));
        }
        let step = Step { view, before: &before, after: &self.catalog, planned_for, due: &self.due };
        self.summary.preempted += step.preempted(job_id);
        match self.judge_plan_as_client(job_id, &step).map_or_else(|| step.judge(job_id), Err) {
            Ok(disrupts) => self.summary.disruptions += usize::from(disrupts),
            Err(violation) => self.record(Some(violation)),
        }

        // The jobs that have lost allocations to this one look for room elsewhere.
        let is_stopped = |id| self.catalog.allocs().get(id).is_some_and(|now| now.desired != DesiredStatus::Run);
        let others = before.allocs().iter().filter(|old| old.desired == DesiredStatus::Run && old.job_id() != job_id);
        let preempted: Vec<&JobId> = others.filter(|old| is_stopped(old.id)).map(|old| old.job_id()).collect();
        if !preempted.is_empty() {
            let evals = preempted.into_iter().map(|job| self.eval_of(job, EvalTrigger::Preemption)).collect();
            self.apply(Command::UpsertEvals(evals)).expect("evaluations are taken in");
        }
        Ok(applied)
    }

    /// Once a minute, deletes objects that ended more than a minute ago.
    fn forget(&mut self) {
        let minute = Duration::from_secs(60);
        if !u128::from(self.now.0).is_multiple_of(minute.as_nanos()) {
            return;
        }
        let retention =
            Retention { eval: minute, batch_eval: minute, job: minute, deployment: minute, node: Duration::MAX };
        let garbage = self.catalog.garbage(self.wall, retention, 1000);
        if !garbage.is_empty() {
            self.summary.forgotten += garbage.len();
            let _ = self.apply(Command::CollectGarbage(Box::new(garbage)));
        }
    }

    /// Applies the steps of deployments that are due.
    fn watch_deployments(&mut self) {
        let ahead = self.ahead();
        for deployment in
            self.catalog.deployments().iter().filter(|known| known.is_active()).cloned().collect::<Vec<_>>()
        {
            let versions = self.catalog.jobs().versions(&deployment.job_id);
            let node = |id| self.catalog.nodes().get(id).map(Arc::as_ref);
            let update = ahead.adjust_update(&deployment, self.wall, |now| {
                let allocs = self.catalog.allocs().of_job(&deployment.job_id).map(Arc::as_ref);
                scheduler::watch_deployment(&deployment, versions, allocs, node, now)
            });
            let lasted = self.now.since(*self.begun.entry(deployment.id).or_insert(self.now));
            if update.changes_nothing() {
                continue;
            }
            match update.status {
                Some(DeploymentStatus::Successful) => self.summary.rolled_out += 1,
                Some(DeploymentStatus::Failed) => self.summary.failed_rollouts += 1,
                _ => {}
            }
            self.record(invariants::fails_early(&deployment, &update, lasted));
            let eval = self.eval_of(&deployment.job_id, EvalTrigger::DeploymentWatcher);
            let _ = self.apply(Command::UpdateDeployment { update, eval });
        }
    }

    /// As often as the servers look for them.
    fn evaluate_due_jobs(&mut self) {
        if !u128::from(self.now.0).is_multiple_of(Duration::from_millis(500).as_nanos()) {
            return;
        }
        let ahead = self.ahead();
        let due = broker::due_jobs(&self.catalog, self.wall, ahead);
        let due: Vec<(JobId, EvalTrigger)> = due.map(|(job, trigger)| (job.id.clone(), trigger)).collect();
        if !due.is_empty() {
            let eval = |(job, trigger)| Evaluation { wait_until: self.wall, ..self.eval_of(&job, trigger) };
            let evals = due.into_iter().map(eval).collect();
            self.apply(Command::UpsertEvals(evals)).expect("evaluations are taken in");
        }
    }

    /// Ends the drains of empty nodes.
    fn watch_drains(&mut self) {
        let draining: Vec<(NodeId, Drain)> =
            self.catalog.nodes().iter().filter_map(|node| Some((node.id, node.drain?))).collect();
        let ahead = self.ahead();
        if self.wall == self.now {
            self.record(invariants::ends_late(&self.due, &draining, ahead, self.now));
        }
        for (node_id, drain) in draining {
            if !self.catalog.allocs().of_node(node_id).any(|alloc| alloc.is_live() && drain.moves(alloc)) {
                let eligibility = Eligibility::Ineligible;
                let meta = BTreeMap::new();
                let evals = Vec::new();
                let _ = self.apply(Command::SetNodeDrain { node_id, drain: None, eligibility, meta, evals });
                self.summary.drained += 1;
            }
        }
    }
}
