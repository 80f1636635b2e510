//! The state from which plans are made: a catalog with derived data, updated as the catalog
//! changes, plus the placements of plans in progress.

use broker::{Capacity, Class, Interest};
use catalog::{Catalog, Change, Row};
use cluster_state::scheduling::capacity::exceeded;
use cluster_state::{EvalStatus, EvalTrigger, Evaluation, Plan};
use model::alloc::resources::demand_of;
use model::{Allocation, Constraint, DesiredStatus, Job, JobId, Node, NodeId, TaskGroup, Timestamp};
use scheduler::{ClusterState, ClusterView, GroupChanges, RegionalView};
use server_core::auth::ca::CERTIFICATE_UNTIL;
use server_core::clock::ClockReading;
use server_core::state::evals;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

pub(super) struct View {
    pub(super) catalog: Catalog,
    state: ClusterState,
    classes: Classes,
    /// See [`ClusterView::drains_without_capacity`].
    drains_without_capacity: bool,
}

/// Groups nodes into classes of equivalent ones.
#[derive(Default)]
struct Classes {
    of_node: BTreeMap<NodeId, Class>,
    nodes: BTreeMap<Class, BTreeSet<NodeId>>,
}

impl View {
    pub(super) fn of(catalog: Catalog, drains_without_capacity: bool) -> Self {
        let state = state_of(&catalog);
        let mut classes = Classes::default();
        for node in catalog.nodes().iter().filter(|node| node.runs_tasks()) {
            classes.set(node.id, Some(node));
        }
        Self { catalog, state, classes, drains_without_capacity }
    }

    /// Updates the view to `newest`, given the changes since its current state.
    pub(super) fn follow(&mut self, newest: Catalog, changes: &[Change]) {
        for change in changes {
            match change {
                Change::Node(Row { before, after }) => {
                    let Some(id) = after.as_ref().or(before.as_ref()).map(|node| node.id) else { continue };
                    let after = after.as_ref().filter(|node| node.runs_tasks());
                    self.state.set_node(id, after);
                    self.classes.set(id, after.map(AsRef::as_ref));
                }
                Change::Allocation(Row { before, after }) => self.state.change_alloc(before.as_ref(), after.as_ref()),
                Change::Volume(Row { before, after }) => {
                    let Some(id) = after.as_ref().or(before.as_ref()).map(|volume| &volume.id) else { continue };
                    self.state.set_volume(id, after.as_ref());
                }
                _ => {}
            }
        }
        self.state.index = newest.index();
        if !newest.nodes().shares_status_reasons(self.catalog.nodes()) {
            self.state.mass_failure_nodes = held_by_mass_failure(&newest);
        }
        self.catalog = newest;
    }

    /// The capacity that a change has freed, if any.
    pub(super) fn capacity_in(&self, change: &Change) -> Option<Capacity> {
        let node = match change {
            Change::Node(Row { before, after: Some(after) }) if after.is_schedulable() => {
                let same_capacity = |before: &Arc<Node>| before.is_schedulable() && offer_same_capacity(before, after);
                (!before.as_ref().is_some_and(same_capacity)).then_some(after.id)
            }
            Change::Allocation(Row { before: Some(before), after }) if before.is_live() => {
                let holds_as_much = |after: &Arc<Allocation>| {
                    after.is_live() && exceeded(demand_of(before), demand_of(after)).next().is_none()
                };
                (!after.as_ref().is_some_and(holds_as_much)).then_some(before.node_id)
            }
            // The allocation was created and has ended since the last update, and others may have
            // seen its resources in use.
            Change::Allocation(Row { before: None, after: Some(after) }) if !after.is_live() => Some(after.node_id),
            _ => None,
        }?;
        self.capacity_of(node)
    }

    /// The node as freed capacity, in the form in which the broker compares it with what evaluations wait for.
    pub(super) fn capacity_of(&self, node: NodeId) -> Option<Capacity> {
        Some(Capacity { node, class: self.classes.of_node.get(&node).copied()? })
    }

    /// The evaluation to plan in place of `id`: the newest one of the job, which covers the older ones.
    pub(super) fn representative(&self, id: model::EvalId, now: Timestamp) -> Option<Arc<Evaluation>> {
        let eval = self
            .catalog
            .evals()
            .get(id)
            .filter(|eval| matches!(eval.status, EvalStatus::Pending | EvalStatus::Blocked))?;
        let due = |other: &&Arc<Evaluation>| other.status == EvalStatus::Pending && other.wait_until <= now;
        let newest =
            self.catalog.evals().of_job(&eval.job_id).filter(due).max_by_key(|eval| (eval.created_at_index, eval.id));
        Some(newest.unwrap_or(eval).clone())
    }

    pub(super) fn plan(&self, eval: &Evaluation, time: ClockReading, seed: u64) -> Plan {
        self.plan_in(&self.catalog, eval, time, seed)
    }

    /// What will happen once the nodes have prepared all replacements.
    pub(super) fn preview(&self, eval: &Evaluation, time: ClockReading, seed: u64) -> Plan {
        with_view(&self.state, &self.catalog, eval, time, |view, job| {
            scheduler::plan(&ClusterView { is_dry_run: true, ..view }, eval, job, time.now, seed)
        })
    }

    /// Plans from `catalog`, which must have the same nodes and allocations as the view's own.
    pub(super) fn plan_in(&self, catalog: &Catalog, eval: &Evaluation, time: ClockReading, seed: u64) -> Plan {
        let plan = with_view(&self.state, catalog, eval, time, |view, job| {
            let view = ClusterView { drains_without_capacity: self.drains_without_capacity, ..view };
            scheduler::plan(&view, eval, job, time.now, seed)
        });
        Plan { preemption_evals: self.evals_of_preempted(&plan), ..plan }
    }

    /// Evaluations for the other jobs whose allocations the plan stops, so that these are placed elsewhere.
    fn evals_of_preempted(&self, plan: &Plan) -> Vec<Evaluation> {
        let mut others: BTreeSet<&JobId> = BTreeSet::new();
        for stop in &plan.stops {
            if let Some(alloc) = self.catalog.allocs().get(stop.alloc_id)
                && *alloc.job_id() != plan.job_id
            {
                others.insert(alloc.job_id());
            }
        }
        let jobs = others.into_iter().filter_map(|id| self.catalog.jobs().get(id));
        jobs.map(|job| evals::for_job(job, EvalTrigger::Preemption)).collect()
    }

    /// Reserves resources for a plan in progress, so that other plans do not use them.
    pub(super) fn reserve(&mut self, placements: &[Arc<Allocation>]) {
        for alloc in placements {
            self.state.change_alloc(None, Some(alloc));
        }
    }

    /// Resets placements that were not applied, or not as planned, to what the catalog says.
    pub(super) fn release(&mut self, placements: &[Arc<Allocation>]) {
        for alloc in placements {
            self.state.change_alloc(Some(alloc), self.catalog.allocs().get(alloc.id));
        }
    }

    /// What has to change before a blocked evaluation should be tried again.
    pub(super) fn interest(&self, eval: &Evaluation) -> Interest {
        let over = eval.failures.values().find_map(|failure| failure.over_quota.as_ref());
        let Some(over) = over else { return self.interest_in_nodes(eval) };
        let besides = eval.failures.values().any(|failure| failure.over_quota.is_none());
        let besides = besides.then(|| Box::new(self.interest_in_nodes(eval)));
        Interest::Quota { name: over.quota.clone(), besides }
    }

    fn interest_in_nodes(&self, eval: &Evaluation) -> Interest {
        let Some(job) = self.catalog.jobs().get(&eval.job_id) else { return Interest::anything() };
        let mut groups: Vec<&TaskGroup> = Vec::new();
        for (name, failure) in &eval.failures {
            if failure.over_quota.is_none()
                && let Some(group) = job.group(name)
            {
                groups.push(group);
            }
        }

        // An allocation on any node may release the CSI volume.
        let mounts = groups.iter().any(|group| group.csi_volumes().next().is_some());
        if groups.is_empty() || mounts || names_single_nodes(job, &groups) {
            return Interest::anything();
        }
        if job.kind.is_system() {
            return Interest::Nodes(self.nodes_without(job, &groups));
        }

        let mut infeasible = BTreeSet::new();
        for (class, nodes) in &self.classes.nodes {
            let is_feasible = match nodes.first().and_then(|id| self.catalog.nodes().get(*id)) {
                Some(representative) => groups.iter().any(|group| scheduler::may_run(job, group, representative)),
                None => false,
            };
            if !is_feasible {
                infeasible.insert(*class);
            }
        }
        Interest::AnyClassExcept(infeasible)
    }

    fn nodes_without(&self, job: &Job, groups: &[&TaskGroup]) -> BTreeSet<NodeId> {
        let held: BTreeSet<(NodeId, &str)> = self
            .catalog
            .allocs()
            .of_job(&job.id)
            // An allocation that is being stopped frees capacity for its successor.
            .filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run)
            .map(|alloc| (alloc.node_id, alloc.group.as_str()))
            .collect();
        let mut nodes = BTreeSet::new();
        for node in self.catalog.nodes().iter() {
            let mut missing = groups.iter().filter(|group| !held.contains(&(node.id, group.name.as_str())));
            if missing.any(|group| scheduler::may_run(job, group, node)) {
                nodes.insert(node.id);
            }
        }
        nodes
    }
}

/// The plan with its effect on each group, for dry runs on any server.
pub fn explain(
    catalog: &Catalog,
    eval: &Evaluation,
    time: ClockReading,
    seed: u64,
) -> (Plan, BTreeMap<String, GroupChanges>) {
    with_view(&state_of(catalog), catalog, eval, time, |view, job| {
        scheduler::explain(&ClusterView { is_dry_run: true, ..view }, eval, job, time.now, seed)
    })
}

pub fn state_of(catalog: &Catalog) -> ClusterState {
    let live = catalog.allocs().iter().filter(|alloc| alloc.is_live());
    let nodes = catalog.nodes().iter().filter(|node| node.runs_tasks());
    let mut state = ClusterState::of(catalog.index(), nodes, live).with_volumes(catalog.volumes().csi_volumes());
    state.mass_failure_nodes = held_by_mass_failure(catalog);
    state
}

fn held_by_mass_failure(catalog: &Catalog) -> BTreeSet<NodeId> {
    catalog.nodes().status_reasons().filter(|(_, reason)| liveness::is_held(reason)).map(|(id, _)| id).collect()
}

/// Plans with what the scheduler has to see of the catalog for the evaluated job.
fn with_view<T>(
    state: &ClusterState,
    catalog: &Catalog,
    eval: &Evaluation,
    time: ClockReading,
    plan: impl FnOnce(ClusterView<'_>, Option<&Job>) -> T,
) -> T {
    let allocs = catalog.allocs().of_job(&eval.job_id).map(AsRef::as_ref).collect();
    let deployment = catalog.deployments().latest(&eval.job_id).map(AsRef::as_ref);
    let job = catalog.jobs().get(&eval.job_id).map(AsRef::as_ref);
    let unmet = job.map(|job| unmet(catalog, job)).unwrap_or_default();
    let settings = catalog.cluster().scheduler_settings_of(job.map_or("", |job| job.node_pool.as_str()));
    let sticky_claims = job.map(|job| catalog.volumes().sticky_claims_for(job).collect()).unwrap_or_default();
    let view = ClusterView {
        unmet_dependencies: unmet,
        recovery_hold: catalog.recovery_hold(&eval.job_id),
        settings,
        rebalance_allocs: covered(catalog, eval, time.now)
            .flat_map(|eval| eval.rebalance_allocs.iter().copied())
            .collect(),
        force_reschedule: covered(catalog, eval, time.now).any(|eval| eval.force_reschedule),
        quota: catalog.namespaces().quota_budget(eval.job_id.namespace()),
        clock_jump: time.ahead,
        starts_first_by_default: catalog.feature_level() >= cluster_state::features::GATE_BY_DEFAULT,
        sticky_claims,
        abandoned_claims: job.map(|job| catalog.abandoned_claims_for(job)).unwrap_or_default(),
        regional: catalog.jobs().record(&eval.job_id).map(|stored| RegionalView::of(stored)).unwrap_or_default(),
        ..ClusterView::new(state, catalog.jobs().versions(&eval.job_id), allocs, deployment)
    };
    plan(view, job)
}

/// The job's evaluations that a plan for `eval` covers, and whose requests it therefore carries out. Those that wait
/// for a later time stay: if each plan until then retried failed allocations, it would be without the delay between
/// attempts.
fn covered<'a>(catalog: &'a Catalog, eval: &Evaluation, now: Timestamp) -> impl Iterator<Item = &'a Arc<Evaluation>> {
    let own = eval.id;
    catalog.evals().of_job(&eval.job_id).filter(move |other| match other.status {
        EvalStatus::Pending => other.id == own || other.wait_until <= now,
        status => status == EvalStatus::Blocked,
    })
}

/// The job's unmet dependencies, as sentences.
fn unmet(catalog: &Catalog, job: &Job) -> Vec<String> {
    if job.depends_on.is_empty() {
        return Vec::new();
    }
    scheduler::unmet_dependencies(job, |id| {
        Some((catalog.jobs().get(id)?.as_ref(), catalog.allocs().of_job(id).map(AsRef::as_ref).collect()))
    })
}

impl Classes {
    fn set(&mut self, id: NodeId, node: Option<&Node>) {
        let class = node.map(class_of);
        if self.of_node.get(&id).copied() == class {
            return;
        }
        if let Some(old) = self.of_node.remove(&id)
            && let Some(nodes) = self.nodes.get_mut(&old)
        {
            nodes.remove(&id);
            if nodes.is_empty() {
                self.nodes.remove(&old);
            }
        }
        if let Some(class) = class {
            self.of_node.insert(id, class);
            self.nodes.entry(class).or_default().insert(id);
        }
    }
}

/// The class of a node: a hash of everything a job may refer to, except what is unique to one node.
fn class_of(node: &Node) -> Class {
    let mut hasher = DefaultHasher::new();
    (&node.datacenter, &node.pool, &node.class).hash(&mut hasher);
    for (key, value) in node.attributes.iter().chain(node.meta.iter()) {
        if !key.starts_with("unique.") {
            (key, value).hash(&mut hasher);
        }
    }
    for (name, driver) in &node.drivers {
        (name, driver.detected, driver.healthy).hash(&mut hasher);
    }
    node.inventory.class_key().hash(&mut hasher);
    hasher.finish()
}

/// Whether both nodes offer the same, regardless of what runs on them. This includes attributes by
/// which a job can ask for a single node.
fn offer_same_capacity(a: &Node, b: &Node) -> bool {
    let same_capacity = a.resources == b.resources && a.blocks == b.blocks;
    class_of(a) == class_of(b) && same_capacity && offered(a).eq(offered(b)) && a.meta == b.meta
}

/// The attributes without the one that changes with every renewal of the node's certificate.
fn offered(node: &Node) -> impl Iterator<Item = (&String, &String)> {
    node.attributes.iter().filter(|(key, _)| *key != CERTIFICATE_UNTIL)
}

/// Whether a constraint refers to attributes unique to one node. Classes are not meaningful then.
fn names_single_nodes(job: &Job, groups: &[&TaskGroup]) -> bool {
    let of_groups = groups.iter().flat_map(|group| &group.constraints);
    let of_tasks = groups.iter().flat_map(|group| &group.tasks).flat_map(|task| &task.constraints);
    job.constraints.iter().chain(of_groups).chain(of_tasks).any(names_unique_attribute)
}

fn names_unique_attribute(constraint: &Constraint) -> bool {
    constraint.attribute.contains("unique.") || constraint.value.contains("unique.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;

    #[test]
    fn a_plan_covers_due_evaluations_but_not_delayed_ones() {
        let now = Timestamp::from_secs(100);
        let eval = |id: u128, status, wait_until| {
            let id = model::EvalId::from_random(id);
            let job_id = JobId::in_default("web");
            let eval = Evaluation::pending(id, job_id, 50, EvalTrigger::JobRegister, now);
            Arc::new(Evaluation { status, wait_until, ..eval })
        };
        let later = eval(3, EvalStatus::Pending, Timestamp::from_secs(200));
        let evals = vec![
            eval(1, EvalStatus::Pending, Timestamp::NEVER),
            eval(2, EvalStatus::Blocked, Timestamp::NEVER),
            Arc::clone(&later),
            eval(4, EvalStatus::Failed, Timestamp::NEVER),
        ];
        let catalog = Catalog::from_image(CatalogImage { evals: evals.clone(), ..CatalogImage::default() });
        let covered = |eval: &Evaluation| covered(&catalog, eval, now).count();
        assert_eq!((covered(&evals[0]), covered(&later)), (2, 3));
    }
}
