//! HTTP routes, and those for TLS by server name: what the `urlprefix-` tags of services request from the nodes'
//! ingress, and where it sends a request.
//!
//! ```text
//! RoutedService ── Offer::of ──> Offer ── Table::follow ──> Table ── find(&Asked) ──> Found { redirect | forward | nothing }
//!                 (the agent)      │        (the proxy)
//!                                  └── problems ──> `meshctl route`
//! ```
//!
//! A pure library; the proxy (`node-agent/proxy`) handles connections. Successive tables share
//! everything that has not changed. A problem with one tag affects only that tag.

mod access;
mod glob;
mod overrides;
mod path;
pub mod proxy_protocol;
mod route;
mod service_tags;
mod shares;
mod table;
pub mod tag;
#[cfg(test)]
mod tests;

pub use access::{Access, forwarded_for};
pub use overrides::Overrides;
pub use route::{FORMS, HostHeader, Redirect, Route, Rules, TagProblem, Upstream};
pub use service_tags::{Instance, ServiceTags};
pub use table::{Matcher, RouteMatch, RouteNode, RouteRequest, Table, Target, host_conflicts};
