//! HTTP and TLS passthrough routes: parses the `urlprefix-` tags of services, and finds the route for a request.
//!
//! ```text
//! RoutedService ── ServiceTags::of ──> ServiceTags ── Table::update ──> Table ── find(&RouteRequest) ──> RouteMatch
//!                    (the agent)            │         (the ingress)     │
//!                                           └── problems               └── explain, summaries ──> `meshctl route`
//! ```
//!
//! A pure library; the crate `ingress` handles connections. Successive tables share everything that has not changed. A
//! problem with one tag affects only that tag. fabio's other two languages, for [`Overrides`] and for the
//! [access log](log_format), are parsed here too.

mod access;
pub mod claim;
mod conditions;
pub mod edge;
mod explain;
mod filters;
mod glob;
pub mod header;
pub mod locality;
pub mod log_format;
mod overrides;
mod path;
pub mod pools;
pub mod proxy_protocol;
mod redirect;
mod route;
mod service_tags;
mod shares;
mod summary;
mod table;
pub mod tag;
#[cfg(test)]
mod tests;

pub use access::{Access, forwarded_for};
pub use conditions::{Condition, cookies};
pub use explain::{ChosenTarget, Explanation, OptionEffect, OtherRoute, RouteOutcome, UrlError, UrlRequest};
pub use filters::{Cors, Ejection, Filters, HeaderEdits, RateLimit, Sticky, Sts};
pub use overrides::{OverrideLine, Overrides};
pub use redirect::Redirect;
pub use route::{FORMS, HostHeader, Route, Rules, TagProblem, Upstream};
pub use service_tags::{Instance, ServiceTags, expand_datacenter};
pub use summary::{RedirectSummary, RouteSummary, TargetSummary};
pub use table::{Matcher, RouteMatch, RouteNode, RouteRequest, Sleeping, Table, Target, host_conflicts};
