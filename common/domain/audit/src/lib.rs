//! The audit log as values: which requests get a line, what the line says, and how lines are chained, verified and
//! searched. `server::audit` owns the files.
//!
//! ```text
//! request ─► route (kind, object) ─► Entry ─► Filter ─► RateLimit ─► Chain ─► line ─► Verifier, Search
//! ```

mod chain;
mod entry;
mod filter;
mod node_report;
mod rate_limit;
pub mod route;
mod search;
#[cfg(test)]
mod tests;
mod time;
mod verify;

pub use chain::{Chain, Head, Key, LINE_BYTES_MAX, head_of, header_of};
pub use entry::{AuditOutcome, Entry, FileHeader, Identity, Kind, Line};
pub use filter::Filter;
pub use node_report::{LocalCaller, NodeReport, NodeRequest, REPORT_PATH};
pub use rate_limit::RateLimit;
pub use search::{BackwardLines, Found, Query, QueryError, SEARCH_PATH, Search, SearchReply, Unanswered};
pub use time::Time;
pub use verify::{VERIFY_PATH, Verification, Verifier, VerifyReply};
