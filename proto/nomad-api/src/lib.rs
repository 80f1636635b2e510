//! The JSON of Nomad's API: names in PascalCase, durations in nanoseconds.
//!
//! A job with a field that Nomad supports and this version does not is refused, with the field's path
//! ([`JobProblem::NotBuilt`]), unless the field has its default value. Keys that Nomad does not know either
//! are ignored, as in Nomad's own decoder: clients of other versions send them.

mod config;
mod connect;
mod diff;
mod evaluation;
mod job;
mod metrics;
mod namespace;
mod older;
mod quota;
mod read_files;
mod read_job;
mod read_placement;
mod read_policy;
mod read_workload;
mod registration;
pub mod routes;
pub mod storage;
mod views;
mod volume;
mod write_job;

pub use diff::{DiffType, FieldDiff, GroupDiff, JobDiff, ObjectDiff, TaskDiff, diff_jobs};
pub use evaluation::waiting_id;
pub use job::*;
pub use metrics::{child_job_labels, metrics};
pub use namespace::*;
pub use quota::*;
pub use read_job::{JobProblem, JobRefusal};
pub use registration::ServiceRegistration;
pub use views::*;
pub use volume::*;
