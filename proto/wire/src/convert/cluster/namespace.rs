//! Conversions of namespaces and quotas.

use crate::convert::{Result, ToModel, ToPb, message, optional, present};
use crate::pb;
use cluster_state::{AllowDenyList, Limits, Namespace, NamespaceChange, OverQuota, Quota, QuotaChange};
use model::Index;

impl ToPb<pb::Namespace> for Namespace {
    fn to_pb(&self) -> pb::Namespace {
        let choice = |choice: &AllowDenyList| (*choice != AllowDenyList::default()).then(|| choice.to_pb());
        pb::Namespace {
            name: self.name.clone(),
            description: self.description.clone(),
            meta: self.meta.clone(),
            drivers: choice(&self.drivers),
            network_modes: choice(&self.network_modes),
            pools: choice(&self.pools),
            default_pool: self.default_pool.clone(),
            quota: self.quota.clone(),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
            keys: choice(&self.keys),
            hosts: choice(&self.hosts),
            allow_from: self.allow_from.clone().map(|allowed| pb::AllowDenyList { allowed, denied: Vec::new() }),
        }
    }
}

impl ToModel<Namespace> for pb::Namespace {
    fn to_model(self) -> Result<Namespace> {
        Ok(Namespace {
            name: self.name,
            description: self.description,
            meta: self.meta,
            drivers: optional(self.drivers, "drivers")?.unwrap_or_default(),
            network_modes: optional(self.network_modes, "network_modes")?.unwrap_or_default(),
            pools: optional(self.pools, "pools")?.unwrap_or_default(),
            default_pool: self.default_pool,
            keys: optional(self.keys, "keys")?.unwrap_or_default(),
            hosts: optional(self.hosts, "hosts")?.unwrap_or_default(),
            allow_from: self.allow_from.map(|list| list.allowed),
            quota: self.quota,
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

message! { AllowDenyList = pb::AllowDenyList { allowed, denied } }

impl ToPb<pb::NamespaceChange> for NamespaceChange {
    fn to_pb(&self) -> pb::NamespaceChange {
        use pb::namespace_change::Change;
        pb::NamespaceChange {
            change: Some(match self {
                NamespaceChange::Set(namespace) => Change::Set(namespace.to_pb()),
                NamespaceChange::Delete { name } => Change::Delete(name.clone()),
            }),
        }
    }
}

impl ToModel<NamespaceChange> for pb::NamespaceChange {
    fn to_model(self) -> Result<NamespaceChange> {
        use pb::namespace_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Set(namespace) => NamespaceChange::Set(Box::new(namespace.to_model()?)),
            Change::Delete(name) => NamespaceChange::Delete { name },
        })
    }
}

impl ToPb<pb::Quota> for Quota {
    fn to_pb(&self) -> pb::Quota {
        let Limits { cpu_mhz, cores, memory_mb, memory_max_mb, allocs } = self.limits;
        pb::Quota {
            name: self.name.clone(),
            description: self.description.clone(),
            cpu_mhz,
            cores,
            memory_mb,
            memory_max_mb,
            allocs,
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<Quota> for pb::Quota {
    fn to_model(self) -> Result<Quota> {
        let pb::Quota { cpu_mhz, cores, memory_mb, memory_max_mb, allocs, .. } = self;
        Ok(Quota {
            name: self.name,
            description: self.description,
            limits: Limits { cpu_mhz, cores, memory_mb, memory_max_mb, allocs },
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

impl ToPb<pb::QuotaChange> for QuotaChange {
    fn to_pb(&self) -> pb::QuotaChange {
        use pb::quota_change::Change;
        pb::QuotaChange {
            change: Some(match self {
                QuotaChange::Set(quota) => Change::Set(quota.to_pb()),
                QuotaChange::Delete { name } => Change::Delete(name.clone()),
            }),
        }
    }
}

impl ToModel<QuotaChange> for pb::QuotaChange {
    fn to_model(self) -> Result<QuotaChange> {
        use pb::quota_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Set(quota) => QuotaChange::Set(quota.to_model()?),
            Change::Delete(name) => QuotaChange::Delete { name },
        })
    }
}

message! { OverQuota = pb::OverQuota { quota, limits } }

impl ToPb<pb::RouteClaim> for (String, cluster_state::RouteHolder) {
    fn to_pb(&self) -> pb::RouteClaim {
        let (claim, holder) = self.clone();
        pb::RouteClaim { claim, namespace: holder.namespace, holder: holder.name, is_job: holder.is_job }
    }
}

impl ToModel<(String, cluster_state::RouteHolder)> for pb::RouteClaim {
    fn to_model(self) -> Result<(String, cluster_state::RouteHolder)> {
        Ok((
            self.claim,
            cluster_state::RouteHolder { namespace: self.namespace, name: self.holder, is_job: self.is_job },
        ))
    }
}
