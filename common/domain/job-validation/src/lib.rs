//! Validation and normalisation of submitted jobs.
//!
//! `jobspec` reads job files and `nomad-api` reads JSON. Each has its own way to report a position, and both apply the
//! rules of this crate, so that they accept the same jobs. Rules that nodes apply as well are in `model`.

mod analysis;
mod autoscaling;
mod connect;
mod data;
mod egress;
mod group;
mod job;
pub mod legacy;
mod limits;
mod multiregion;
mod names;
mod paths;
mod service;
mod shared_values;
mod volume;
mod waking;

pub use analysis::{analysis, percent};
pub use autoscaling::scaling_schedule;
pub use data::overlap_warnings;
pub use group::{identity, plugin, private_namespace, tasks};
pub use job::{
    affinity_weight, alloc_total, constraint, job, max_run_duration, migrate, reschedule, restart, scaling, spread,
    task_scaling, update,
};
pub use limits::{
    ALLOCS_PER_JOB_MAX, CPU_MHZ_MIN, DEFAULT_CHANGE_SCRIPT_TIMEOUT, DEFAULT_CSI_BASE_DIR, DEFAULT_CSI_HEALTH_TIMEOUT,
    DEFAULT_CSI_MOUNT_DIR, DEFAULT_PERMS, DEFAULT_SPLAY, DEFAULT_WEIGHT, MEMORY_MB_MIN, PAYLOAD_BYTES_MAX,
    PRIORITY_MAX, SCALING_POLICY_BYTES_MAX, WEIGHT_MAX,
};
pub use multiregion::region_names;
pub use names::{
    action_name, duplicate, host_network, job_id, named_port, port_label, service_name_pattern, signal, task_name,
};
pub use paths::{mount_point, perms, task_or_alloc_path, task_path, without_parent_steps};
pub use service::{service_address, service_tags_and_meta};
pub use shared_values::SharedValues;
pub use volume::{csi_service, volume};
pub use waking::waking_warnings;
