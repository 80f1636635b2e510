//! Node scores: the mean of several parts, each at most 1.

use crate::feasibility::constraint::{Checker, JobCounts};
use cluster_state::Algorithm;
use model::{Affinity, Job, Node, NodeResources, TaskGroup};

/// The sum and the number of the parts that apply.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Score {
    pub(crate) sum: f64,
    pub(crate) parts: u32,
}

impl Score {
    pub(crate) const NONE: Score = Score { sum: 0.0, parts: 0 };

    pub(crate) fn with(self, part: f64) -> Self {
        Self { sum: self.sum + part, parts: self.parts + 1 }
    }

    pub(crate) fn mean(self) -> f64 {
        if self.parts == 0 { 0.0 } else { self.sum / f64::from(self.parts) }
    }
}

/// Score for the node's resource usage, from 0 to 1. Bin packing prefers full nodes, which keeps
/// others free for large allocations; spreading prefers idle nodes.
pub(crate) fn fit(algorithm: Algorithm, used: NodeResources, total: NodeResources) -> f64 {
    // Each term goes from 1 on a full node to 10 on an idle one, so their sum goes from 2 to 20.
    let free = power_of_ten(free_share(used.cpu_mhz, total.cpu_mhz))
        + power_of_ten(free_share(used.memory_mb, total.memory_mb));
    match algorithm {
        Algorithm::BinPack => (20.0 - free).clamp(0.0, 18.0) / 18.0,
        Algorithm::Spread => (free - 2.0).clamp(0.0, 18.0) / 18.0,
    }
}

/// Penalty for other allocations of the same group on the node.
pub(crate) fn anti_affinity(collisions: u32, count: u32) -> f64 {
    -f64::from(collisions + 1) / f64::from(count.max(1))
}

/// The mean of the parts; 0 if there are none.
pub(crate) fn mean_of(parts: impl Iterator<Item = f64>) -> f64 {
    parts.fold(Score::NONE, Score::with).mean()
}

pub(crate) const RESCHEDULE_PENALTY: f64 = -1.0;
/// For a node whose tasks already wait for a processor.
pub(crate) const CPU_PRESSURE_PENALTY: f64 = -1.0;

fn power_of_ten(share: f64) -> f64 {
    (share * std::f64::consts::LOG2_10).exp2()
}

fn free_share(used: u64, total: u64) -> f64 {
    if total == 0 { 0.0 } else { 1.0 - used as f64 / total as f64 }
}

/// The affinities of a group: those of its job, of the group and of its tasks.
pub(crate) struct Affinities<'a> {
    rules: Vec<(Checker<'a>, f64)>,
    total: f64,
}

impl<'a> Affinities<'a> {
    pub(crate) fn of(job: &'a Job, group: &'a TaskGroup) -> Self {
        let of_tasks = group.tasks.iter().flat_map(|task| &task.affinities);
        let all = job.affinities.iter().chain(&group.affinities).chain(of_tasks);
        let checker = |affinity: &'a Affinity| Checker::new(&affinity.attribute, affinity.operator, &affinity.value);
        let rules: Vec<_> = all.map(|affinity| (checker(affinity), f64::from(affinity.weight))).collect();
        let total = rules.iter().map(|(_, weight)| weight.abs()).sum();
        Self { rules, total }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    pub(crate) fn depend_only_on_class(&self) -> bool {
        !self.rules.iter().any(|(checker, _)| checker.is_node_specific())
    }

    /// Score from -1 to 1. 0 means that no affinity matches, and is then left out of the mean.
    pub(crate) fn score(&self, node: &Node, jobs: JobCounts<'_>) -> f64 {
        if self.total == 0.0 {
            return 0.0;
        }
        let matching = self.rules.iter().filter(|(checker, _)| checker.holds(node, jobs));
        matching.map(|(_, weight)| weight).sum::<f64>() / self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_and_spreading_go_opposite_ways() {
        let total = NodeResources { cpu_mhz: 1000, memory_mb: 1000, disk_mb: 0 };
        let at = |algorithm, used| fit(algorithm, NodeResources { cpu_mhz: used, memory_mb: used, disk_mb: 0 }, total);
        let close = |value: f64, expected: f64| assert!((value - expected).abs() < 1e-9, "{value} for {expected}");
        close(at(Algorithm::BinPack, 0), 0.0);
        close(at(Algorithm::BinPack, 1000), 1.0);
        close(at(Algorithm::Spread, 0), 1.0);
        close(at(Algorithm::Spread, 1000), 0.0);
        close(at(Algorithm::BinPack, 500) + at(Algorithm::Spread, 500), 1.0);
    }
}
