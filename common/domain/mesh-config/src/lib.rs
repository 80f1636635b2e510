//! Consul's config entries: how they are read and validated, and what they mean for a connection or a request.
//!
//! ```text
//! JSON or HCL ──input──► value ──schema──► canonical JSON ──spec──► Entry ──graph──► ConfigEntries
//!                                          (what is stored)                           │
//!                                  Chain, Permissions, gateways, modes ◄──────────────┘
//! ```
//!
//! Services are named by their [`model::namespace::key()`] throughout.

mod chain;
mod duration;
mod entry;
mod error;
mod graph;
mod input;
mod kind;
mod protocol;
mod regions;
mod request;
mod schema;
mod set;
mod spec;
mod subset;
#[cfg(test)]
mod tests;

pub use chain::{Chain, ChainIds, ChainOptions, ChainReply, ChainRequest, Route, Split, Target};
pub use entry::Entry;
pub use error::{ChainError, EntryError, GraphError};
pub use kind::Kind;
pub use model::MtlsMode;
pub use protocol::Protocol;
pub use request::{HttpMatch, Permissions, PlainRequest, Request};
pub use set::ConfigEntries;
pub use spec::defaults::{OutlierDetection, UpstreamSettings};
pub use spec::gateways::{IngressGateway, IngressListener, IngressService, LinkedService, TerminatingGateway};
pub use spec::headers::HeaderModifiers;
pub use spec::intentions::SourceIntention;
pub use spec::resolver::{HashKey, HashPolicy, LoadBalancer, Policy};
pub use spec::router::Retry;
pub use spec::splitter::WEIGHT_TOTAL;
pub use subset::Subset;
