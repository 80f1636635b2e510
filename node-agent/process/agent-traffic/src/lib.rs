//! Collects what this node observes, and reports it to the leader.
//!
//! ```text
//! kernel's table ──> kernel ─┐                    ┌─> totals: this node's metrics
//! ingress, mesh ───> proxies ┼─> collector (5 s) ─┤
//! tasks' cgroups ──> usage ──┘                    └─> reporter ──gRPC──> leader
//! ```
//!
//! `redirected` reconciles the sources' counts of connections that went through the mesh proxy, and `refusals` keeps what
//! `meshctl route drops` and `trace` say about refused ones. `unmatched` keeps the calls that have found no service.
//!
//! `load` reports to the autoscaler, and wakes services that are scaled to zero.
//!
//! `live` has it read more often for `meshctl route top`. `workloads` follows this node's allocations, and `directory` looks addresses up in the routing, so that callers and
//! instances get their names. Nothing waits for any of this. A report that cannot be sent is lost, and counted: sent
//! later, it would show as a spike.

mod collector;
mod directory;
#[cfg(test)]
mod fixtures;
mod kernel;
mod live;
mod load;
mod observation;
mod proxies;
mod redirected;
mod refusals;
mod reporter;
mod totals;
mod unmatched;
mod usage;
mod workloads;

pub use collector::Collector;
pub use live::LiveTotals;
pub use refusals::RecentRefusal;
pub use totals::TrafficTotals;
pub use unmatched::Unmatched;
