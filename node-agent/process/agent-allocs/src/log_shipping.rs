//! Describes allocations to the log shipper.

use log_shipper::{AllocLogs, TaskLogs};
use model::{Allocation, Task};

pub(super) fn describe(alloc: &Allocation) -> AllocLogs {
    let group = alloc.task_group();
    let task_logs = |task: &Task| TaskLogs {
        name: task.name.clone(),
        file_bytes: u64::from(task.logs.file_size_mb_max.max(1)) << 20,
    };
    AllocLogs {
        id: alloc.id.to_string(),
        namespace: alloc.job.id.namespace().to_owned(),
        job: alloc.job.id.name().to_owned(),
        group: group.map(|group| group.name.clone()).unwrap_or_default(),
        tasks: group.into_iter().flat_map(|group| &group.tasks).map(task_logs).collect(),
    }
}
