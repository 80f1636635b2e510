//! Scheduler settings and node pools.

use super::Cluster;
use crate::refusals::{check_cas, invalid};
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog, Jobs, Nodes};
use cluster_state::{NodePool, PoolChange, Refusal, SchedulerSettings, Table};
use imbl::OrdMap;
use model::{Index, validation};
use std::collections::BTreeMap;
use std::sync::Arc;

const DESCRIPTION_BYTES_MAX: usize = 256;

impl Cluster {
    pub fn scheduler_settings(&self) -> &SchedulerSettings {
        &self.scheduler
    }

    /// The cluster's scheduler settings with the pool's overrides.
    pub fn scheduler_settings_of(&self, pool: &str) -> SchedulerSettings {
        let own = self.pools.get(pool).and_then(|pool| pool.algorithm);
        SchedulerSettings { algorithm: own.unwrap_or(self.scheduler.algorithm), ..self.scheduler }
    }

    /// The configured node pools, by name.
    pub(crate) fn pool_table(&self) -> &OrdMap<String, Arc<NodePool>> {
        &self.pools
    }

    pub(crate) fn set_scheduler(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        wanted: &SchedulerSettings,
        cas: Option<Index>,
    ) -> Result<(), Refusal> {
        check_cas("scheduler", cas, Some(self.scheduler.modified_at_index))?;
        self.scheduler = SchedulerSettings { modified_at_index: at.index, ..*wanted };
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    pub(crate) fn change_pool(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        jobs: &Jobs,
        nodes: &Nodes,
        change: &PoolChange,
    ) -> Result<(), Refusal> {
        match change {
            PoolChange::Set(pool) => {
                check_pool(pool)?;
                let created = self.pools.get(&pool.name).map_or(at.index, |existing| existing.created_at_index);
                let pool = NodePool { created_at_index: created, modified_at_index: at.index, ..pool.clone() };
                self.pools.insert(pool.name.clone(), Arc::new(pool));
            }
            PoolChange::Delete { name } => {
                if let Some(by) = pool_in_use(jobs, nodes, name) {
                    return Err(invalid(name, &format!("cannot be deleted: {by}")));
                }
                self.pools.remove(name);
            }
        }
        indexes.touch(Table::Cluster, at);
        Ok(())
    }
}

impl Catalog {
    /// All pools by name: the built-in ones, configured ones, and those that a node is in.
    pub fn pools(&self) -> BTreeMap<&str, NodePool> {
        let named =
            [NodePool::DEFAULT, NodePool::ALL].into_iter().chain(self.nodes.iter().map(|node| node.pool.as_str()));
        let mut pools: BTreeMap<&str, NodePool> = named.map(|name| (name, NodePool::named(name))).collect();
        pools.extend(self.cluster.pools.iter().map(|(name, pool)| (name.as_str(), NodePool::clone(pool))));
        pools
    }
}

fn check_pool(pool: &NodePool) -> Result<(), Refusal> {
    if NodePool::is_built_in(&pool.name) {
        return Err(invalid(&pool.name, "built-in node pools cannot be modified"));
    }
    validation::name(&pool.name).map_err(|reason| invalid(&pool.name, reason.as_str()))?;
    if pool.description.len() > DESCRIPTION_BYTES_MAX {
        return Err(invalid(&pool.name, "the description exceeds the limit of 256 bytes"));
    }
    Ok(())
}

/// Why the pool cannot be deleted, or `None` if it can.
fn pool_in_use(jobs: &Jobs, nodes: &Nodes, name: &str) -> Option<String> {
    if NodePool::is_built_in(name) {
        return Some("it is built in".to_owned());
    }
    if let Some(node) = nodes.iter().find(|node| node.pool == name) {
        return Some(format!("it contains node {:?}", node.name));
    }
    let job = jobs.iter().find(|job| job.node_pool == name && !job.stopped)?;
    Some(format!("job {:?} uses it", job.id.to_string()))
}
