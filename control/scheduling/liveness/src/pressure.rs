//! Decides which of the nodes that are short of a resource get no new allocations.

use model::{Node, NodeId, Pressure, PressureKind};
use std::collections::{BTreeMap, BTreeSet};

/// The nodes whose stored pressure is out of date. A node without a report keeps its last one.
///
/// If every usable node of a datacenter and pool is exhausted, none is blocked: a shared cause, such as a threshold
/// that is set too high, must not stop all scheduling.
pub fn pressure_changes(nodes: &[&Node], reports: &BTreeMap<NodeId, Pressure>) -> Vec<(NodeId, Pressure)> {
    let mut has_alternative = BTreeSet::new();
    for node in nodes.iter().filter(|node| node.is_in_service()) {
        if !is_exhausted(&reports.get(&node.id).unwrap_or(&node.pressure).kinds) {
            has_alternative.insert((&node.datacenter, &node.pool));
        }
    }

    let mut changes = Vec::new();
    for node in nodes {
        let reported = reports.get(&node.id).unwrap_or(&node.pressure);
        let blocks_placements =
            is_exhausted(&reported.kinds) && has_alternative.contains(&(&node.datacenter, &node.pool));
        let pressure = Pressure { blocks_placements, ..reported.clone() };
        if pressure != node.pressure {
            changes.push((node.id, pressure));
        }
    }
    changes
}

fn is_exhausted(kinds: &BTreeSet<PressureKind>) -> bool {
    kinds.iter().any(|kind| kind.is_exhaustion())
}

#[cfg(test)]
mod tests {
    use super::*;
    use PressureKind::{Cpu, Disk, Memory};

    fn three_nodes() -> [Node; 3] {
        [1, 2, 3].map(|number| Node {
            id: NodeId::from_random(number),
            status: model::NodeStatus::Ready,
            ..fixtures::node()
        })
    }

    /// Applies one report for each node, and returns which nodes get allocations.
    fn report(nodes: &mut [Node], kinds: &[&[PressureKind]]) -> Vec<bool> {
        let pressure =
            |kinds: &[PressureKind]| Pressure { kinds: kinds.iter().copied().collect(), ..Pressure::default() };
        let reports = nodes.iter().zip(kinds).map(|(node, kinds)| (node.id, pressure(kinds))).collect();
        for (id, pressure) in pressure_changes(&nodes.iter().collect::<Vec<_>>(), &reports) {
            nodes.iter_mut().find(|node| node.id == id).unwrap().pressure = pressure;
        }
        assert_eq!(pressure_changes(&nodes.iter().collect::<Vec<_>>(), &BTreeMap::new()), []);
        nodes.iter().map(Node::is_schedulable).collect()
    }

    #[test]
    fn exhaustion_blocks_a_node_and_cpu_pressure_does_not() {
        let mut nodes = three_nodes();
        assert_eq!(report(&mut nodes, &[&[Disk], &[Cpu], &[]]), [false, true, true]);
        assert_eq!(report(&mut nodes, &[&[], &[], &[]]), [true, true, true]);
    }

    #[test]
    fn the_nodes_of_a_pool_are_never_all_blocked() {
        let mut nodes = three_nodes();
        nodes[2].pool = "gpu".to_owned();
        assert_eq!(report(&mut nodes, &[&[Disk], &[], &[Disk]]), [false, true, true]);
        assert_eq!(report(&mut nodes, &[&[Disk], &[Memory], &[]]), [true, true, true]);
        nodes[1].eligibility = model::Eligibility::Ineligible;
        assert_eq!(report(&mut nodes, &[&[Disk], &[], &[]]), [true, false, true]);
    }
}
