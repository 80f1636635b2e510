//! The resource limits of a task. They are stored with the task, so their field names are part of its format.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// CPU share relative to other tasks, not a limit.
    pub cpu_mhz: u64,
    /// Hard CPU limit: CPU time per period on all cores together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_quota: Option<CpuQuota>,
    /// Cores that the task may run on, such as `0-3,6`; `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpuset: Option<String>,
    pub memory_bytes: u64,
    /// Hard memory limit. If set, `memory_bytes` is only the amount reserved for the task when memory runs
    /// short.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max_bytes: Option<u64>,
    pub pids_max: u64,
    /// When memory runs out, the other processes go on, as under an engine. Version 1 always does that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub oom_kills_one_process: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuQuota {
    pub us: u64,
    pub period_us: u64,
}

impl Limits {
    /// The hard memory limit, at which the task is killed.
    pub fn memory_ceiling(&self) -> u64 {
        self.memory_max_bytes.map_or(self.memory_bytes, |limit| limit.max(self.memory_bytes))
    }
}
