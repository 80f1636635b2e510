//! Scheduler settings and node pools.

use crate::store::{check_cas, invalid};
use crate::{ApplyContext, Catalog};
use model::{Index, NodePool, PoolChange, Refusal, SchedulerSettings, Table, validation};
use std::collections::BTreeMap;
use std::sync::Arc;

const DESCRIPTION_BYTES_MAX: usize = 256;

impl Catalog {
    pub fn scheduler_settings(&self) -> &SchedulerSettings {
        &self.scheduler
    }

    /// The cluster's scheduler settings with the pool's overrides.
    pub fn scheduler_settings_of(&self, pool: &str) -> SchedulerSettings {
        let own = self.pools.get(pool).and_then(|pool| pool.algorithm);
        SchedulerSettings { algorithm: own.unwrap_or(self.scheduler.algorithm), ..self.scheduler }
    }

    /// All pools by name: the built-in ones, configured ones, and those that a node is in.
    pub fn pools(&self) -> BTreeMap<&str, NodePool> {
        let named = [NodePool::DEFAULT, NodePool::ALL].into_iter().chain(self.nodes().map(|node| node.pool.as_str()));
        let mut pools: BTreeMap<&str, NodePool> = named.map(|name| (name, NodePool::named(name))).collect();
        pools.extend(self.pools.iter().map(|(name, pool)| (name.as_str(), NodePool::clone(pool))));
        pools
    }

    pub(crate) fn set_scheduler(
        &mut self,
        at: ApplyContext,
        wanted: &SchedulerSettings,
        cas: Option<Index>,
    ) -> Result<(), Refusal> {
        check_cas("scheduler", cas, Some(self.scheduler.modified_at_index))?;
        self.scheduler = SchedulerSettings { modified_at_index: at.index, ..*wanted };
        self.touch(Table::Cluster, at);
        Ok(())
    }

    pub(crate) fn change_pool(&mut self, at: ApplyContext, change: &PoolChange) -> Result<(), Refusal> {
        match change {
            PoolChange::Set(pool) => {
                check_pool(pool)?;
                let created = self.pools.get(&pool.name).map_or(at.index, |existing| existing.created_at_index);
                let pool = NodePool { created_at_index: created, modified_at_index: at.index, ..pool.clone() };
                self.pools.insert(pool.name.clone(), Arc::new(pool));
            }
            PoolChange::Delete { name } => {
                if let Some(by) = self.pool_in_use(name) {
                    return Err(invalid(name, &format!("cannot be deleted: {by}")));
                }
                self.pools.remove(name);
            }
        }
        self.touch(Table::Cluster, at);
        Ok(())
    }

    fn pool_in_use(&self, name: &str) -> Option<String> {
        if NodePool::is_built_in(name) {
            return Some("it is built in".to_owned());
        }
        let node = self.nodes().find(|node| node.pool == name).map(|node| format!("it contains node {:?}", node.name));
        let job = || self.jobs().find(|job| job.node_pool == name && !job.stopped);
        node.or_else(|| job().map(|job| format!("job {:?} uses it", job.id.to_string())))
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
