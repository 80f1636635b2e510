//! Requests and responses of Nomad's HTTP API, shared by servers, agents and the CLI. Field names are in PascalCase and
//! durations in nanoseconds.
//!
//! - The crate root has the types that convert to or from `model`: jobs, allocations, nodes and so on.
//! - [`replies`] has the responses that handlers fill in directly.
//! - [`routes`] has what `meshctl route` shows, and [`storage`] the CSI controller calls from servers to nodes.
//!
//! A job with a field that Nomad supports and this version does not is rejected, with the field's path
//! ([`JobProblem::Unsupported`]), unless the field has its default value. Keys that Nomad does not know either are
//! ignored, as in Nomad's own decoder, because clients of other versions send them.

#[macro_use]
mod macros;

mod allocation;
mod cluster;
mod deployment;
mod descriptions;
mod evaluation;
mod host_volume;
mod job;
mod metrics;
pub mod mtls;
mod namespace;
mod node;
pub mod pushed_images;
mod quota;
mod reader;
pub mod replies;
pub mod routes;
mod service;
pub mod storage;
mod stores;
mod time;
mod volume;
pub mod volume_calls;
mod volume_data;

pub use allocation::*;
pub use cluster::*;
pub use deployment::*;
pub use evaluation::*;
pub use host_volume::*;
pub use job::*;
pub use metrics::{child_job_labels, metrics};
pub use namespace::*;
pub use node::*;
pub use quota::*;
pub use reader::{Conversion, JobProblem, JobWarning, ValidationErrors};
pub use service::*;
pub use stores::{SNAPSHOT_STORE, StoreState, StoreStatus, StoresRequest};
pub use time::{go_duration, rfc3339};
pub use volume::*;
pub use volume_data::*;
