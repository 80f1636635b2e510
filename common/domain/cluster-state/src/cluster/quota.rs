//! Quotas limit the resources that namespaces may use together across the cluster. Names are Nomad's.

use model::{Allocation, DesiredStatus, Index};
use std::sync::Arc;

/// The `memory_max` usage that is counted for a group without a memory limit. It exceeds every real limit, but sums of
/// it do not saturate: a saturated sum would lose other usage once something is subtracted.
const UNLIMITED_MB: u64 = 1 << 40;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Quota {
    pub name: String,
    pub description: String,
    pub limits: Limits,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// `None`: no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Limits {
    pub cpu_mhz: Option<u64>,
    pub cores: Option<u64>,
    /// Reserved memory.
    pub memory_mb: Option<u64>,
    /// The sum of the tasks' memory limits.
    pub memory_max_mb: Option<u64>,
    pub allocs: Option<u64>,
}

/// How much allocations use of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct QuotaUsage {
    /// Includes the capacity of reserved cores on their node.
    pub cpu_mhz: u64,
    pub cores: u64,
    pub memory_mb: u64,
    pub memory_max_mb: u64,
    pub allocs: u64,
}

/// A quota with its current usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaBudget {
    pub quota: Arc<Quota>,
    pub used: QuotaUsage,
}

/// Set when a quota, and not the nodes, prevented a placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverQuota {
    pub quota: String,
    /// One sentence per exceeded limit.
    pub limits: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaChange {
    Set(Quota),
    /// Refused while a namespace uses it.
    Delete {
        name: String,
    },
}

impl QuotaUsage {
    /// An allocation's usage of its quota. An allocation that is to stop no longer counts, although its node still
    /// holds its resources: otherwise it would block its own replacement.
    pub fn of(alloc: &Allocation) -> Self {
        let group = alloc.task_group().filter(|_| alloc.is_live() && alloc.desired == DesiredStatus::Run);
        let Some(group) = group else { return Self::default() };
        let usage = Self::of_group(group);
        let of_cores = alloc.grants.as_ref().map_or(0, |grants| grants.cpu_mhz);
        Self { cpu_mhz: usage.cpu_mhz.saturating_add(of_cores), ..usage }
    }

    /// The usage of one allocation of the group, without the speed of its cores, which depends on its node.
    pub fn of_group(group: &model::TaskGroup) -> Self {
        let resources = group.resources();
        Self {
            cpu_mhz: resources.cpu_mhz,
            cores: resources.cores.into(),
            memory_mb: resources.memory_mb,
            memory_max_mb: resources.memory_max_mb.min(UNLIMITED_MB),
            allocs: 1,
        }
    }

    pub fn plus(self, other: Self) -> Self {
        self.with(other, u64::saturating_add)
    }

    /// The difference; zero where `other` is larger.
    pub fn minus(self, other: Self) -> Self {
        self.with(other, u64::saturating_sub)
    }

    fn with(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            cpu_mhz: combine(self.cpu_mhz, other.cpu_mhz),
            cores: combine(self.cores, other.cores),
            memory_mb: combine(self.memory_mb, other.memory_mb),
            memory_max_mb: combine(self.memory_max_mb, other.memory_max_mb),
            allocs: combine(self.allocs, other.allocs),
        }
    }
}

impl QuotaBudget {
    /// Reserves `share` unless that exceeds a limit.
    pub fn reserve(&mut self, share: QuotaUsage) -> Result<(), OverQuota> {
        let total = self.used.plus(share);
        let limits = self.quota.limits;
        let dimensions = [
            ("cpu", share.cpu_mhz, total.cpu_mhz, limits.cpu_mhz),
            ("cores", share.cores, total.cores, limits.cores),
            ("memory", share.memory_mb, total.memory_mb, limits.memory_mb),
            ("memory_max", share.memory_max_mb, total.memory_max_mb, limits.memory_max_mb),
            ("allocations", share.allocs, total.allocs, limits.allocs),
        ];
        let over = dimensions.into_iter().filter_map(|(name, requested, needed, limit)| {
            // A limit that others exceed does not affect requests that use none of that resource.
            let limit = limit.filter(|limit| requested > 0 && needed > *limit)?;
            let needed = if needed < UNLIMITED_MB { needed.to_string() } else { "unlimited".to_owned() };
            Some(format!("{name} exhausted ({needed} needed > {limit} limit)"))
        });
        let over: Vec<String> = over.collect();
        if !over.is_empty() {
            return Err(OverQuota { quota: self.quota.name.clone(), limits: over });
        }
        self.used = total;
        Ok(())
    }

    pub fn release(&mut self, share: QuotaUsage) {
        self.used = self.used.minus(share);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_a_quota_reports_every_limit() {
        let limits = Limits { memory_mb: Some(100), allocs: Some(2), ..Limits::default() };
        let quota = Arc::new(Quota { name: "q".to_owned(), limits, ..Quota::default() });
        let mut budget = QuotaBudget { quota, used: QuotaUsage::default() };
        let share = |memory_mb| QuotaUsage { cpu_mhz: 1 << 40, memory_mb, allocs: 1, ..QuotaUsage::default() };
        assert_eq!(budget.reserve(share(60)), Ok(()));
        let over = budget.reserve(share(41)).unwrap_err();
        assert_eq!(over.limits, ["memory exhausted (101 needed > 100 limit)"]);
        assert_eq!(budget.reserve(share(40)), Ok(()));
        assert_eq!(budget.reserve(share(1)).unwrap_err().limits.len(), 2);
        budget.release(share(60));
        assert_eq!(budget.reserve(share(60)), Ok(()));
        let over = budget.reserve(share(UNLIMITED_MB)).unwrap_err();
        assert_eq!(over.limits[0], "memory exhausted (unlimited needed > 100 limit)");
    }
}
