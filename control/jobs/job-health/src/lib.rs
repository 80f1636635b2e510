//! The state of a job and the causes of its failures, derived from the catalog and the time. Nothing here is stored, so
//! it needs no feature level, and it works with what agents of any release report.
//!
//! ```text
//!  task events ──task──┐
//!  check output ─check─┼─alloc──► slots ──┬─job─────────► JobHealth
//!  node status ────────┤                  │
//!  findings, pressure ─┘                  │
//!  recent requests ──requests─────────────┤
//!  blocked evaluation ──placement─────────┴─deployment──► Causes
//! ```

mod alloc;
mod cause;
mod check;
mod deployment;
mod findings;
mod gate;
mod job;
mod placement;
mod preparation;
mod requests;
mod slots;
mod task;
#[cfg(test)]
mod tests;
mod volumes;

pub use alloc::{alloc_causes, why_unhealthy};
pub use cause::{Cause, CauseKind, Causes, Origin, Severity};
pub use check::describe_check;
pub use deployment::deployment_causes;
pub use findings::{missing_listener, why_failing, why_slow, why_unanswered};
pub use job::{JobHealth, JobState, job_health};
pub use requests::{RecentRequests, Requests};
