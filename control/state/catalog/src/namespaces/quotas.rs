//! Resource quotas. Usage is updated as allocations come and go, so every plan is checked against
//! the newest state.

use super::Namespaces;
use crate::ApplyContext;
use crate::refusals::invalid;
use crate::watch::modify_indexes::ModifyIndexes;
use cluster_state::{Namespace, Quota, QuotaBudget, QuotaChange, QuotaUsage, Refusal, Table};
use model::{Index, validation};
use std::sync::Arc;

const DESCRIPTION_BYTES_MAX: usize = 256;
const QUOTAS_MAX: usize = 1 << 12;

impl Namespaces {
    pub fn quota(&self, name: &str) -> Option<&Arc<Quota>> {
        self.quotas.get(name)
    }

    /// All quotas, ordered by name.
    pub fn quotas(&self) -> impl Iterator<Item = &Arc<Quota>> {
        self.quotas.values()
    }

    /// Total usage of all namespaces that have this quota.
    pub fn quota_usage(&self, name: &str) -> QuotaUsage {
        let shares = self.with_quota(name).filter_map(|namespace| self.usage_by_namespace.get(&namespace.name));
        shares.fold(QuotaUsage::default(), |sum, share| sum.plus(*share))
    }

    /// The quota of the namespace with its current usage, if the namespace has one.
    pub fn quota_budget(&self, namespace: &str) -> Option<QuotaBudget> {
        let name = self.configured.get(namespace)?.quota.as_ref()?;
        Some(QuotaBudget { quota: Arc::clone(self.quotas.get(name)?), used: self.quota_usage(name) })
    }

    /// The quotas that may have gained headroom since `older`, with the index at which they did.
    pub fn quotas_freed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = (&'a str, Index)> {
        let is_new = |name: &String, index: &Index| older.quotas_freed.get(name) != Some(index);
        self.quotas_freed.iter().filter(move |(name, at)| is_new(name, at)).map(|(name, at)| (name.as_str(), *at))
    }

    pub(crate) fn change_quota(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        change: &QuotaChange,
    ) -> Result<(), Refusal> {
        match change {
            QuotaChange::Set(quota) => {
                let name = &quota.name;
                validation::name(name).map_err(|reason| invalid(name, reason.as_str()))?;
                if quota.description.len() > DESCRIPTION_BYTES_MAX {
                    return Err(invalid(name, "the description exceeds the limit of 256 bytes"));
                }
                let existing = self.quotas.get(name);
                if existing.is_none() && self.quotas.len() >= QUOTAS_MAX {
                    return Err(invalid(name, "reached the limit of 4096 quotas; delete some first"));
                }
                let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
                let quota = Quota { created_at_index, modified_at_index: at.index, ..quota.clone() };
                self.quotas.insert(name.clone(), Arc::new(quota));
                self.quotas_freed.insert(name.clone(), at.index);
            }
            QuotaChange::Delete { name } => {
                if let Some(user) = self.with_quota(name).next() {
                    let reason = format!(
                        "cannot be deleted: namespace {:?} uses it; change that namespace's quota first",
                        user.name
                    );
                    return Err(invalid(name, &reason));
                }
                self.quotas.remove(name).ok_or_else(|| invalid(name, "quota not found; see `meshctl quota list`"))?;
                self.quotas_freed.remove(name);
            }
        }
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    fn with_quota<'a>(&'a self, quota: &'a str) -> impl Iterator<Item = &'a Arc<Namespace>> {
        self.configured.values().filter(move |namespace| namespace.quota.as_deref() == Some(quota))
    }

    /// Updates the usage of a namespace after its allocations changed from `before` to `after`.
    pub(crate) fn update_usage(&mut self, namespace: &str, before: QuotaUsage, after: QuotaUsage, index: Index) {
        if before == after {
            return;
        }
        let used = self.usage_by_namespace.get(namespace).copied().unwrap_or_default().plus(after).minus(before);
        self.usage_by_namespace.insert(namespace.to_owned(), used);

        // Only an allocation that counted before can have released anything.
        if before != QuotaUsage::default() {
            let quota = self.configured.get(namespace).and_then(|namespace| namespace.quota.clone());
            self.mark_quota_freed(quota, index);
        }
    }

    pub(super) fn mark_quota_freed(&mut self, quota: Option<String>, index: Index) {
        if let Some(quota) = quota.filter(|quota| self.quotas.contains_key(quota)) {
            self.quotas_freed.insert(quota, index);
        }
    }
}
