//! Finds the node for one allocation: of all feasible nodes with enough capacity, the one with the best score.
//!
//! A [`PlacementRequest`] holds everything that is the same for all slots of a group. Scores are computed
//! once; after each placement, only the score of the changed node is updated.

pub(crate) mod explain;
pub(crate) mod metrics;
pub(crate) mod node_stats;
pub(crate) mod ports;
pub(crate) mod preemption;

use crate::cluster::proposed::{ProposedNode, ProposedState};
use crate::feasibility::{
    ClassCache, Feasibility, constraints, distinct_hosts, group_constraints, unschedulable_reason,
};
use crate::placement::node_stats::add;
use crate::placement::ports::{PortDemand, Ports};
use crate::random::Random;
use crate::rank::Ranking;
use crate::rank::score::{self, Affinities, Score};
use crate::rank::spread::PropertySets;
use crate::reconcile::slots::EmptySlot;
use cluster_state::scheduling::capacity::{self, Exhausted};
use cluster_state::{Algorithm, PlacementFailure};
use model::alloc::resources;
use model::job::data::is_host_volume;
use model::node::volume_identity::LIFE_CYCLE;
use model::{
    AllocatedPort, Allocation, Eligibility, Grants, Job, Node, NodeCounts, NodeId, NodeResources, NodeStatus,
    PlacementMetrics, TaskGroup,
};
use std::collections::{BTreeMap, BTreeSet};

/// A group to place, with everything that is the same for all of its slots.
pub(crate) struct PlacementRequest<'a> {
    pub(crate) job: &'a Job,
    pub(crate) group: &'a TaskGroup,
    pub(crate) group_number: Option<usize>,
    pub(crate) demand: NodeResources,
    pub(crate) feasibility: Feasibility<'a>,
    pub(crate) affinities: Affinities<'a>,
    pub(crate) algorithm: Algorithm,
    pub(crate) seed: u64,
    needs_address: bool,
    ports: PortDemand<'a>,
    distinct_in_job: bool,
    distinct_in_group: bool,
    /// The nodes that have the data of the slot being placed, if it has any.
    with_data: Option<BTreeSet<NodeId>>,
    /// The group would create a volume wherever it starts, and has not asked for machines that may be taken away.
    avoids_spot: bool,
    pub(crate) ranking: Option<Ranking<'a>>,
    /// Requests for older versions of the job, for allocations that are restored as they were.
    pub(crate) older: BTreeMap<u64, PlacementRequest<'a>>,
    /// The last placement failure, with the number of proposed changes at that time.
    failure: Option<(usize, Box<PlacementFailure>)>,
    /// Why allocations were placed where they were.
    pub(crate) metrics: PlacementMetrics,
}

/// A node and its ports, or why there is none.
pub(crate) type PlacementResult<'a> = Result<Placement<'a>, Box<PlacementFailure>>;

pub(crate) struct Placement<'a> {
    pub(crate) node: &'a Node,
    pub(crate) ports: Vec<AllocatedPort>,
    pub(crate) grants: Option<Box<Grants>>,
}

/// Why a node was rejected.
pub(crate) enum Rejection {
    Filtered(Vec<String>),
    Exhausted(Vec<Exhausted>),
}

impl<'a> PlacementRequest<'a> {
    pub(crate) fn new(
        proposed: &ProposedState<'_>,
        job: &'a Job,
        group: &'a TaskGroup,
        algorithm: Algorithm,
        seed: u64,
    ) -> Self {
        Self {
            job,
            group,
            group_number: proposed.group_number(&group.name),
            demand: resources::demand(group),
            feasibility: Feasibility::new(job, group),
            affinities: Affinities::of(job, group),
            algorithm,
            seed,
            needs_address: capacity::needs_address(group),
            ports: PortDemand::of(group),
            distinct_in_job: distinct_hosts(job.constraints.iter()),
            distinct_in_group: distinct_hosts(group_constraints(group)),
            with_data: None,
            avoids_spot: creates_volumes(job, group)
                && !constraints(job, group).any(|constraint| constraint.attribute.contains(LIFE_CYCLE)),
            ranking: None,
            older: BTreeMap::new(),
            failure: None,
            metrics: PlacementMetrics::default(),
        }
    }

    /// Finds the best node with capacity for the slot, and ports on it.
    pub(crate) fn find(
        &mut self,
        proposed: &ProposedState<'a>,
        empty: &EmptySlot<'_>,
        random: &mut Random,
    ) -> PlacementResult<'a> {
        let found = self.select(proposed, empty, random)?;
        self.record_scores(proposed, found.node.id, empty.avoid);
        Ok(found)
    }

    fn select(
        &mut self,
        proposed: &ProposedState<'a>,
        empty: &EmptySlot<'_>,
        random: &mut Random,
    ) -> PlacementResult<'a> {
        self.select_slot(empty.slot);

        // A slot that is tied to a node skips the ranking. A pinned one waits for its node, whereas one with a sticky
        // disk goes elsewhere if its node rejects it.
        if let Some(node) = empty.pinned_node {
            return self.find_on(proposed, node, random);
        }
        if let Some(placement) = self.try_sticky_node(proposed, empty, random) {
            return Ok(placement);
        }

        // Explaining a failure examines every node, so the last one is reused as long as nothing has changed.
        if let Some((changes, failure)) = &self.failure
            && *changes == proposed.changes()
        {
            return Err(failure.clone());
        }

        if let Some(node) = self.best(proposed, empty.avoid)
            && let Some(placement) = self.placement_on(proposed, node, random)
        {
            return Ok(placement);
        }
        let failure = Box::new(self.failure_on_all_nodes(proposed));
        self.failure = Some((proposed.changes(), failure.clone()));
        Err(failure)
    }

    pub(crate) fn select_slot(&mut self, slot: u32) {
        if self.feasibility.inventory.select_slot(slot) {
            self.ranking = None;
            self.failure = None;
        }
    }

    /// Rules out the nodes that lack the slot's data.
    pub(crate) fn restrict_to(&mut self, with_data: Option<BTreeSet<NodeId>>) {
        if self.with_data != with_data {
            self.with_data = with_data;
            self.ranking = None;
            self.failure = None;
        }
    }

    /// Why the slot's data cannot be on this node.
    fn data_obstacle(&self, node: &Node) -> Option<&'static str> {
        match &self.with_data {
            Some(nodes) => (!nodes.contains(&node.id)).then_some("the instance's data"),
            None => (self.avoids_spot && node.is_spot()).then_some("a lasting disk: it is a spot instance"),
        }
    }

    /// The node that has the sticky disk or the volume of an allocation about to end, if its end frees capacity
    /// there. On any other node, its successor would start without the data.
    pub(crate) fn sticky_node_after(
        &mut self,
        proposed: &mut ProposedState<'_>,
        leaving: &Allocation,
    ) -> Option<NodeId> {
        let has_data = proposed.node(leaving.node_id).is_some_and(|node| leaving.has_data_on(node));
        if !self.group.disk_sticky && !has_data {
            return None;
        }
        self.select_slot(leaving.slot);
        // A suspect node may return; its status is decided soon.
        let may_return = |node: &Node| node.status == NodeStatus::Suspect && node.eligibility == Eligibility::Eligible;
        let waits = proposed.node(leaving.node_id).is_some_and(may_return);
        let is_pinned = waits || self.would_fit_without(proposed, leaving);
        is_pinned.then_some(leaving.node_id)
    }

    /// Tries the node that has the slot's sticky disk, even if the slot failed there. On any other
    /// node it would start without the data.
    fn try_sticky_node<'f>(
        &self,
        proposed: &ProposedState<'f>,
        empty: &EmptySlot<'_>,
        random: &mut Random,
    ) -> Option<Placement<'f>> {
        let last = empty.last.filter(|_| self.group.disk_sticky)?;
        self.find_on(proposed, last.node_id, random).ok()
    }

    /// Places a group that wakes on the ineligible node that has its data; see [`Node::takes_back`].
    pub(crate) fn find_on_ineligible_node<'f>(
        &self,
        proposed: &ProposedState<'f>,
        last: &Allocation,
        random: &mut Random,
    ) -> Option<Placement<'f>> {
        let candidate = proposed.proposed_node(last.node_id)?;
        let node = candidate.node();
        if node.is_schedulable() || !node.takes_back(last) || self.rejection_with(None, &candidate, None).is_some() {
            return None;
        }
        self.placement_on(proposed, last.node_id, random)
    }

    /// Finds capacity and ports on this node only.
    pub(crate) fn find_on<'f>(
        &self,
        proposed: &ProposedState<'f>,
        node: NodeId,
        random: &mut Random,
    ) -> PlacementResult<'f> {
        let candidate = proposed.proposed_node(node);
        match candidate.filter(|candidate| self.rejection(candidate, None).is_none()) {
            Some(_) => self.placement_on(proposed, node, random).ok_or_else(Box::default),
            None => Err(Box::new(self.failure_on(proposed, candidate.into_iter()))),
        }
    }

    /// Whether the group may be placed on the node now, by all rules.
    pub(crate) fn accepts(&self, proposed: &ProposedState<'_>, node: NodeId) -> bool {
        let properties = self.property_sets(proposed);
        proposed.proposed_node(node).is_some_and(|candidate| self.rejection(&candidate, Some(&properties)).is_none())
    }

    /// Whether the node of `leaving` would have capacity if that allocation were gone.
    pub(crate) fn would_fit_without(&self, proposed: &mut ProposedState<'_>, leaving: &Allocation) -> bool {
        proposed.free_resources(leaving);
        let fits =
            proposed.proposed_node(leaving.node_id).is_some_and(|candidate| self.rejection(&candidate, None).is_none());
        proposed.reclaim_resources(leaving);
        fits
    }

    fn best(&mut self, proposed: &ProposedState<'a>, avoid: Option<NodeId>) -> Option<NodeId> {
        let mut ranking = self.ranking.take().unwrap_or_else(|| Ranking::new(self, proposed));
        let mut best = ranking.best(self, proposed, avoid);
        // A sample without a fitting node does not show that the cluster has none.
        if best.is_none() && !ranking.is_complete() {
            ranking = Ranking::complete(self, proposed);
            best = ranking.best(self, proposed, avoid);
        }
        self.ranking = Some(ranking);
        best
    }

    fn placement_on<'f>(&self, proposed: &ProposedState<'f>, id: NodeId, random: &mut Random) -> Option<Placement<'f>> {
        let candidate = proposed.proposed_node(id)?;
        let ports = self.ports.choose(&candidate, random);
        let grants = self.feasibility.inventory.choose(candidate.node(), candidate.inventory_usage());
        Some(Placement { node: proposed.node(id)?, ports, grants })
    }

    /// Whether the node qualifies, apart from the constraints of its class and the limits of `distinct_property`.
    pub(crate) fn fits(&self, candidate: &ProposedNode<'_>) -> bool {
        let inventory = &self.feasibility.inventory;
        candidate.node().is_schedulable()
            && self.data_obstacle(candidate.node()).is_none()
            && !self.violates_distinct_hosts(candidate)
            && self.used_after(candidate).fits_in(candidate.node().resources)
            && !self.ports.statics(candidate).any(|port| candidate.is_taken(port))
            && self.ports.duplicate_static_port(candidate).is_none()
            && !self.ports.exceeds_dynamic(candidate)
            && !self.lacks_address(candidate)
            && (inventory.is_empty()
                || (inventory.exhausted(candidate.node(), candidate.inventory_usage()).is_empty()
                    && inventory.unmountable(candidate).next().is_none()))
            && (self.feasibility.depends_only_on_class()
                || self.feasibility.allows_node_specific(candidate.node(), &|job| candidate.of_any_job(job)))
    }

    /// The part of the score that depends on this node alone.
    pub(crate) fn score(&self, candidate: &ProposedNode<'_>, affinity: f64) -> Score {
        let collisions = candidate.of_job(self.group_number);
        let mut score =
            Score::NONE.with(score::fit(self.algorithm, self.used_after(candidate), candidate.node().resources));
        if collisions > 0 {
            score = score.with(score::anti_affinity(collisions, self.group.count));
        }
        if affinity != 0.0 {
            score = score.with(affinity);
        }
        if candidate.node().pressure.has(model::PressureKind::Cpu) {
            score = score.with(score::CPU_PRESSURE_PENALTY);
        }
        match self.feasibility.inventory.affinity(candidate.node()) {
            0.0 => score,
            devices => score.with(devices),
        }
    }

    /// Resources in use on the node with one more allocation of the group.
    pub(crate) fn used_after(&self, candidate: &ProposedNode<'_>) -> NodeResources {
        let used = candidate.used().plus(self.demand);
        NodeResources {
            cpu_mhz: used.cpu_mhz.saturating_add(self.feasibility.inventory.cpu_mhz(candidate.node())),
            ..used
        }
    }

    /// All reasons why the group may not be placed on the node now, or `None`.
    pub(crate) fn rejection(
        &self,
        candidate: &ProposedNode<'_>,
        properties: Option<&PropertySets<'_>>,
    ) -> Option<Rejection> {
        self.rejection_with(unschedulable_reason(candidate.node()), candidate, properties)
    }

    fn rejection_with(
        &self,
        unschedulable: Option<String>,
        candidate: &ProposedNode<'_>,
        properties: Option<&PropertySets<'_>>,
    ) -> Option<Rejection> {
        let fixed = unschedulable
            .into_iter()
            .chain(self.feasibility.filter_reasons(candidate.node(), &|job| candidate.of_any_job(job)));
        let distinct = self.violates_distinct_hosts(candidate).then(|| "distinct_hosts".to_owned());
        let limits = properties.map(|properties| properties.filter_reasons(candidate.node())).unwrap_or_default();
        let volumes = self.feasibility.inventory.unmountable(candidate);
        let data = self.data_obstacle(candidate.node()).map(str::to_owned);
        let filtered: Vec<String> = fixed.chain(volumes).chain(data).chain(distinct).chain(limits).collect();
        if !filtered.is_empty() {
            return Some(Rejection::Filtered(filtered));
        }

        // A node that is filtered does not also count as exhausted: more capacity would not help it.
        let exhausted = self.exhausted_dimensions(candidate);
        (!exhausted.is_empty()).then_some(Rejection::Exhausted(exhausted))
    }

    pub(crate) fn exhausted_dimensions(&self, candidate: &ProposedNode<'_>) -> Vec<Exhausted> {
        let resources = capacity::exceeded(self.used_after(candidate), candidate.node().resources);
        let statics = self.ports.statics(candidate).filter(|port| candidate.is_taken(*port)).map(|(_, port)| port);
        let ports = statics.chain(self.ports.duplicate_static_port(candidate)).map(Exhausted::Port);
        let dynamic = self.ports.exceeds_dynamic(candidate).then_some(Exhausted::DynamicPorts);
        let address = self.lacks_address(candidate).then_some(Exhausted::Addresses);
        let inventory = self.feasibility.inventory.exhausted(candidate.node(), candidate.inventory_usage());
        resources.chain(ports).chain(dynamic).chain(address).chain(inventory).collect()
    }

    pub(crate) fn property_sets(&self, proposed: &ProposedState<'_>) -> PropertySets<'a> {
        let mut properties = PropertySets::of(self.job, self.group);
        if !properties.is_empty() {
            // The job's allocations of other groups count only for the rules that apply to the whole job.
            for (id, all) in proposed.counts(None) {
                let Some(node) = proposed.node(id) else { continue };
                let own = proposed.proposed_node(id).map_or(0, |candidate| candidate.of_job(self.group_number));
                properties.count(node, true, own as i32);
                properties.count(node, false, (all - own) as i32);
            }
        }
        properties.refresh();
        properties
    }

    /// The placement failure with the reasons against every node.
    pub(crate) fn failure_on_all_nodes(&self, proposed: &ProposedState<'_>) -> PlacementFailure {
        self.failure_on(proposed, proposed.state.states().map(|state| proposed.proposed(state)))
    }

    fn failure_on<'r>(
        &self,
        proposed: &ProposedState<'_>,
        candidates: impl Iterator<Item = ProposedNode<'r>>,
    ) -> PlacementFailure {
        let properties = self.property_sets(proposed);
        let mut nodes = NodeCounts::default();
        for candidate in candidates {
            nodes.evaluated += 1;
            count_rejection(&mut nodes, candidate.node(), self.rejection(&candidate, Some(&properties)));
        }
        PlacementFailure { nodes, ..PlacementFailure::default() }
    }

    /// Whether the allocation occupies a static port that the group needs on its node, so that only stopping it
    /// frees capacity.
    pub(crate) fn holds_static_port(&self, candidate: &ProposedNode<'_>, alloc: &Allocation) -> bool {
        self.ports.statics(candidate).any(|port| alloc.ports.iter().any(|held| held.as_host_port() == port))
    }

    fn violates_distinct_hosts(&self, candidate: &ProposedNode<'_>) -> bool {
        (self.distinct_in_job && candidate.of_job(None) > 0)
            || (self.distinct_in_group && candidate.of_job(self.group_number) > 0)
    }

    fn lacks_address(&self, candidate: &ProposedNode<'_>) -> bool {
        self.needs_address && candidate.addresses_used() >= capacity::addresses_of(candidate.node())
    }

    /// Whether nodes differ only in free capacity for this group. A sample of nodes is sufficient then.
    pub(crate) fn can_sample(&self) -> bool {
        let inventory = &self.feasibility.inventory;
        self.feasibility.depends_only_on_class()
            && self.affinities.is_empty()
            && inventory.is_empty()
            && !self.depends_on_data()
            && !self.has_property_rules()
    }

    /// Whether a node of a feasible class can be rejected only for lack of capacity.
    pub(crate) fn needs_only_capacity(&self) -> bool {
        let distinct = self.distinct_in_job || self.distinct_in_group;
        self.feasibility.depends_only_on_class()
            && !distinct
            && self.feasibility.inventory.is_empty()
            && !self.depends_on_data()
    }

    fn depends_on_data(&self) -> bool {
        self.with_data.is_some() || self.avoids_spot
    }

    fn has_property_rules(&self) -> bool {
        let limits = constraints(self.job, self.group).any(|one| one.operator == model::Operator::DistinctProperty);
        limits || !self.job.spreads.is_empty() || !self.group.spreads.is_empty()
    }

    /// Feasibility of the node's class, remembered in `cache`.
    pub(crate) fn allows_class(&self, cache: &mut ClassCache, candidate: &ProposedNode<'_>) -> bool {
        self.feasibility.allows_class(cache, candidate.state.class, candidate.node())
    }
}

/// Whether the group has named volumes of containers for its data. An operator has chosen the place of every host volume.
fn creates_volumes(job: &Job, group: &TaskGroup) -> bool {
    !job.kind.is_system() && group.written_data(0).iter().any(|name| !is_host_volume(name))
}

/// Counts a rejected node with its reasons.
pub(crate) fn count_rejection(nodes: &mut NodeCounts, node: &Node, rejection: Option<Rejection>) {
    match rejection {
        Some(Rejection::Filtered(reasons)) => {
            nodes.filtered += 1;
            add(&mut nodes.classes_filtered, &node.class, 1);
            for reason in &reasons {
                add(&mut nodes.constraints_filtered, reason, 1);
            }
        }
        Some(Rejection::Exhausted(exhausted)) => {
            nodes.exhausted += 1;
            add(&mut nodes.classes_exhausted, &node.class, 1);
            for dimension in &exhausted {
                add(&mut nodes.dimensions_exhausted, &dimension.to_string(), 1);
            }
        }
        None => {}
    }
}
