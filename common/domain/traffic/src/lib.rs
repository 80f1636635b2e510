//! Traffic metrics: what nodes report, and how servers store and query it. See docs/design/traffic.md.
//!
//! ```text
//! Report ──Pacer──> Store::ingest ──flush──> blocks ──Compaction──> larger blocks
//!                                              ├──> View: totals, groups, time series ──> api
//!                                              └──> Transfer ──Mirror──> the stores of other servers
//! ```

pub mod api;
mod histogram;
mod key;
mod load;
mod pacer;
mod refusal;
mod report;
mod stats;
mod step;
mod store;
mod transport;
pub mod unmatched;
mod view;

pub use histogram::Histogram;
pub use key::{Family, PathKey, SeriesKey};
pub use load::{AllocLoad, IDLE_LOAD_INTERVAL, LOAD_INTERVAL, LoadReport, ServiceLoad, Wake};
pub use pacer::Pacer;
pub use refusal::{MeshRefusal, RefusalEntry, RefusalLog};
pub use report::{Caller, FLOWS_MAX, FlowKey, NAME_BYTES_MAX, NO_SERVICE, OTHER, REPORT_INTERVAL, Report, Source};
pub use stats::{Counters, Stats, Usage};
pub use step::{STEP, Step, Tier};
pub use store::{
    Block, BlockSummary, Compaction, Directory, Inventory, Limits, Mirror, Placement, SeriesId, Snapshot, Span, Store,
    StoreStats, Transfer,
};
pub use transport::{Encryption, Transport, Transports};
pub use view::{FLUSH_INTERVAL, MIRROR_INTERVAL, Total, View};

#[cfg(test)]
mod tests;
