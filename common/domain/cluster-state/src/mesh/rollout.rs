//! How a mode takes effect without a failed connection.
//!
//! Nodes learn of a change at different times, so each stage works together with its two neighbours, and the servers
//! take the next step only when all nodes have applied the last one:
//!
//! ```text
//! off <──> accepting <──> permissive <──> strict
//! ```

use crate::mesh::settings::MeshSettings;
use model::{Generation, Index, MeshPolicy, MeshReport, MeshScope, MtlsMode, MtlsStage, NodeId, Scoped};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Rollout {
    /// Only scopes whose stage differs from their parent's; none while all are off.
    pub stages: Scoped<MtlsStage>,
    /// Nodes that do not accept tunnels.
    pub plain_nodes: BTreeSet<NodeId>,
    /// When the rollout last changed. A node whose routing data has this generation or a later one has the change.
    pub index: Index,
}

/// What the leader knows of a node.
#[derive(Clone, Copy, Debug)]
pub struct NodeProgress<'a> {
    pub id: NodeId,
    /// An unreachable node does not delay the rollout.
    pub is_reachable: bool,
    pub supports_tunnels: bool,
    /// The routing that its data path has applied. `None` without a session.
    pub applied: Option<Generation>,
    pub report: Option<&'a MeshReport>,
}

/// Why a node delays the next step of the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// The node has not applied the last step. This delays every step that depends on that one.
    NotApplied,
    /// The node lacks listeners or certificates. This delays the steps towards `strict`.
    NotReady,
    /// The node has not reached the listeners of all other nodes. This delays the steps towards `strict`.
    Unproven,
    /// The node cannot encrypt. This delays only the step to `strict`.
    NoTunnels,
}

/// The next stage on the way from `current` to `target`, and the holds that forbid the step.
pub fn next_step(current: MtlsStage, target: MtlsStage) -> (MtlsStage, &'static [Hold]) {
    use MtlsStage::{Accepting, Off, Permissive, Strict};
    match current {
        _ if current == target => (current, &[]),
        // These two steps only make nodes accept more connections, so they need not wait.
        Off => (Accepting, &[]),
        Strict => (Permissive, &[]),
        Accepting if target == Off => (Off, &[Hold::NotApplied]),
        Accepting => (Permissive, &[Hold::NotApplied, Hold::NotReady, Hold::Unproven]),
        Permissive if target == Strict => {
            (Strict, &[Hold::NotApplied, Hold::NotReady, Hold::Unproven, Hold::NoTunnels])
        }
        Permissive => (Accepting, &[Hold::NotApplied]),
    }
}

impl Rollout {
    /// What nodes are to do at this point of the rollout.
    pub fn policy(&self, settings: &MeshSettings) -> MeshPolicy {
        let Rollout { stages, plain_nodes, index } = self.clone();
        MeshPolicy {
            stages,
            plain_nodes,
            index,
            audit: settings.audit.clone(),
            closes_revoked: settings.closes_revoked,
            audit_keeps_denials: settings.audit_keeps_denials,
            ..MeshPolicy::default()
        }
    }

    /// Whether any service is past [`MtlsStage::Off`].
    pub fn is_active(&self) -> bool {
        self.stages.values().any(|stage| stage != MtlsStage::Off)
    }

    pub fn stage(&self, scope: &MeshScope) -> MtlsStage {
        self.stages.of(scope).unwrap_or_default()
    }

    /// Every scope that has a stage or a mode of its own, each after its parent.
    pub fn scopes(&self, modes: &Scoped<MtlsMode>) -> BTreeSet<MeshScope> {
        let of_stages = self.stages.iter().map(|(scope, _)| scope);
        of_stages.chain(modes.iter().map(|(scope, _)| scope)).chain([MeshScope::Cluster]).collect()
    }

    /// Why the node would delay the next step, if it would.
    pub fn hold(&self, node: &NodeProgress<'_>) -> Option<Hold> {
        if !node.is_reachable {
            None
        } else if !node.supports_tunnels {
            Some(Hold::NoTunnels)
        } else if node.applied.is_none_or(|applied| applied.0 < self.index.0) {
            Some(Hold::NotApplied)
        } else if !self.is_ready(node) {
            Some(Hold::NotReady)
        } else {
            node.report.is_some_and(|report| report.has_unproven_paths).then_some(Hold::Unproven)
        }
    }

    /// The state after every step towards `modes` that the nodes allow now. `None` if nothing changes.
    pub fn advanced(&self, modes: &Scoped<MtlsMode>, nodes: &[NodeProgress<'_>]) -> Option<Rollout> {
        // An upgraded agent stays plain until it is ready to accept tunnels. A new node need not be listed, because it
        // has no instances before it is ready.
        let mut plain_nodes = BTreeSet::new();
        for node in nodes {
            if !node.supports_tunnels || (self.plain_nodes.contains(&node.id) && !self.is_ready(node)) {
                plain_nodes.insert(node.id);
            }
        }
        let mut holds: BTreeSet<Hold> = nodes.iter().filter_map(|node| self.hold(node)).collect();
        // Callers must know that a node takes tunnels before it refuses everything else.
        if nodes.iter().any(|node| node.is_reachable && self.plain_nodes.contains(&node.id)) {
            holds.insert(Hold::NoTunnels);
        }
        let mut next = Rollout { stages: Scoped::default(), plain_nodes, index: self.index };
        for scope in self.scopes(modes) {
            let current = self.stage(&scope);
            let (stepped, forbidden_by) = next_step(current, modes.of(&scope).unwrap_or_default().into());
            let stage = if forbidden_by.iter().any(|hold| holds.contains(hold)) { current } else { stepped };
            if stage != next.stage(&scope) {
                next.stages.set(scope, Some(stage));
            }
        }
        if !next.is_active() {
            next.plain_nodes.clear();
        }
        (next != *self).then_some(next)
    }

    fn is_ready(&self, node: &NodeProgress<'_>) -> bool {
        node.report.is_some_and(|report| report.ready >= self.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::MtlsStage::{Accepting, Off, Permissive, Strict};

    const READY: &MeshReport =
        &MeshReport { ready: Index(u64::MAX), problem: String::new(), plain_connections: 0, has_unproven_paths: false };

    fn node(number: u128) -> NodeProgress<'static> {
        let id = NodeId::from_random(number);
        let applied = Some(Generation(u64::MAX));
        NodeProgress { id, is_reachable: true, supports_tunnels: true, applied, report: Some(READY) }
    }

    fn old_agent(number: u128) -> NodeProgress<'static> {
        NodeProgress { supports_tunnels: false, applied: None, report: None, ..node(number) }
    }

    fn cluster(mode: MtlsMode) -> Scoped<MtlsMode> {
        Scoped::from_iter([(MeshScope::Cluster, mode)])
    }

    /// Advances until nothing changes, and returns the stages that `db` passes.
    fn run(rollout: &mut Rollout, modes: &Scoped<MtlsMode>, nodes: &[NodeProgress<'_>]) -> Vec<MtlsStage> {
        let mut stages = Vec::new();
        while let Some(next) = rollout.advanced(modes, nodes) {
            *rollout = Rollout { index: Index(rollout.index.0 + 1), ..next };
            stages.push(rollout.stage(&MeshScope::Service("db".to_owned())));
            assert!(stages.len() < 10, "it never settles");
        }
        stages
    }

    #[test]
    fn every_stage_is_passed_in_both_directions() {
        let mut rollout = Rollout::default();
        let nodes = [node(1), node(2)];
        assert_eq!(run(&mut rollout, &Scoped::default(), &[old_agent(1)]), [], "nothing is stored without a mode");
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Strict), &nodes), [Accepting, Permissive, Strict]);
        assert_eq!(run(&mut rollout, &Scoped::default(), &nodes), [Permissive, Accepting, Off]);
        assert_eq!(rollout, Rollout { index: Index(6), ..Rollout::default() });
    }

    #[test]
    fn an_old_agent_holds_strict_until_callers_know_of_its_upgrade() {
        let mut rollout = Rollout::default();
        let strict = cluster(MtlsMode::Strict);
        assert_eq!(run(&mut rollout, &strict, &[node(1), old_agent(2)]), [Accepting, Permissive]);
        assert_eq!(rollout.plain_nodes, [node(2).id].into());
        assert_eq!(run(&mut rollout, &strict, &[node(1), NodeProgress { report: None, ..node(2) }]), []);
        assert_eq!(run(&mut rollout, &strict, &[node(1), node(2)]), [Permissive, Strict]);
        assert_eq!(run(&mut rollout, &strict, &[node(1), old_agent(3)]), [Strict], "no node weakens strict");
    }

    #[test]
    fn a_node_that_is_down_holds_nothing() {
        let nodes = [node(1), NodeProgress { is_reachable: false, ..old_agent(2) }];
        assert_eq!(run(&mut Rollout::default(), &cluster(MtlsMode::Strict), &nodes), [Accepting, Permissive, Strict]);
    }

    #[test]
    fn a_node_without_a_session_holds_all_but_the_steps_that_accept_more() {
        let mut rollout = Rollout::default();
        let silent = [NodeProgress { applied: None, report: None, ..node(1) }];
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Strict), &silent), [Accepting]);
        run(&mut rollout, &cluster(MtlsMode::Strict), &[node(1)]);
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Off), &silent), [Permissive]);
    }

    #[test]
    fn a_broken_mesh_process_does_not_hold_up_switching_off() {
        let mut rollout = Rollout::default();
        let stuck = MeshReport::default();
        let broken = [NodeProgress { report: Some(&stuck), ..node(1) }];
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Strict), &broken), [Accepting]);
        run(&mut rollout, &cluster(MtlsMode::Strict), &[node(1)]);
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Off), &broken), [Permissive, Accepting, Off]);
    }

    #[test]
    fn a_service_leaves_and_rejoins_its_parents_mode_stage_by_stage() {
        let mut rollout = Rollout::default();
        let nodes = [node(1)];
        let mut modes = cluster(MtlsMode::Strict);
        run(&mut rollout, &modes, &nodes);
        modes.set(MeshScope::Service("db".to_owned()), Some(MtlsMode::Off));
        assert_eq!(run(&mut rollout, &modes, &nodes), [Permissive, Accepting, Off]);
        assert_eq!(rollout.stages.of_service("web"), Some(Strict));
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Strict), &nodes), [Accepting, Permissive, Strict]);
        assert_eq!(rollout.stages.iter().collect::<Vec<_>>(), [(MeshScope::Cluster, Strict)]);
    }

    #[test]
    fn nodes_that_do_not_reach_each_other_hold_switching_on_and_not_switching_off() {
        let mut rollout = Rollout::default();
        let unproven = MeshReport { has_unproven_paths: true, ..READY.clone() };
        let cut_off = [node(1), NodeProgress { report: Some(&unproven), ..node(2) }];
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Permissive), &cut_off), [Accepting]);
        run(&mut rollout, &cluster(MtlsMode::Permissive), &[node(1)]);
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Strict), &cut_off), []);
        run(&mut rollout, &cluster(MtlsMode::Strict), &[node(1)]);
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Strict), &cut_off), [], "strict does not fall back");
        assert_eq!(run(&mut rollout, &cluster(MtlsMode::Off), &cut_off), [Permissive, Accepting, Off]);
    }
}
