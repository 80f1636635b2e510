//! Conversions of scheduler settings and node pools.

use crate::convert::{Result, ToModel, ToPb, enum_pairs, enumeration, message, present};
use crate::pb;
use cluster_state::{Algorithm, NodePool, PoolChange, Preemption, Rebalance, SchedulerSettings};
use model::Index;

impl ToPb<pb::SchedulerSettings> for SchedulerSettings {
    fn to_pb(&self) -> pb::SchedulerSettings {
        let Preemption { service, batch, system, sysbatch } = self.preemption;
        pb::SchedulerSettings {
            algorithm: self.algorithm.to_pb().into(),
            preempts_service: service,
            preempts_batch: batch,
            preempts_system: system,
            preempts_sysbatch: sysbatch,
            memory_oversubscription: self.memory_oversubscription,
            rejects_jobs: self.rejects_jobs,
            is_paused: self.is_paused,
            rebalance: self.rebalance.to_pb().into(),
            rebalance_at_once: self.rebalance_at_once,
            modified_at_index: self.modified_at_index.0,
        }
    }
}

impl ToModel<SchedulerSettings> for pb::SchedulerSettings {
    fn to_model(self) -> Result<SchedulerSettings> {
        Ok(SchedulerSettings {
            algorithm: enumeration::<pb::Algorithm, _>(self.algorithm, "algorithm")?,
            preemption: Preemption {
                service: self.preempts_service,
                batch: self.preempts_batch,
                system: self.preempts_system,
                sysbatch: self.preempts_sysbatch,
            },
            memory_oversubscription: self.memory_oversubscription,
            rejects_jobs: self.rejects_jobs,
            is_paused: self.is_paused,
            rebalance: enumeration::<pb::Rebalance, _>(self.rebalance, "rebalance")?,
            rebalance_at_once: self.rebalance_at_once,
            modified_at_index: Index(self.modified_at_index),
        })
    }
}

message! { NodePool = pb::NodePool { name, description, meta, algorithm, created_at_index, modified_at_index } }

impl ToPb<pb::PoolChange> for PoolChange {
    fn to_pb(&self) -> pb::PoolChange {
        use pb::pool_change::Change;
        pb::PoolChange {
            change: Some(match self {
                PoolChange::Set(pool) => Change::Set(pool.to_pb()),
                PoolChange::Delete { name } => Change::Delete(name.clone()),
            }),
        }
    }
}

impl ToModel<PoolChange> for pb::PoolChange {
    fn to_model(self) -> Result<PoolChange> {
        use pb::pool_change::Change;
        Ok(match present(self.change, "change")? {
            Change::Set(pool) => PoolChange::Set(pool.to_model()?),
            Change::Delete(name) => PoolChange::Delete { name },
        })
    }
}

enum_pairs!(Algorithm, pb::Algorithm, BinPack, Spread);
enum_pairs!(Rebalance, pb::Rebalance, Off, Suggest, Automatic);
