//! Answers DNS queries for the cluster's zone, as a pure function of the query and the pushed routing.
//!
//! ```text
//! bytes ─┬─ PrebuiltAnswers: an ordinary datagram whose answer is known ─> bytes
//!        └─ respond ─┬─ message checks, EDNS, size limits ─> bytes
//!                    └─ answer(question, zone, seed) ─> Answer: code and records
//! ```
//!
//! Queries for names outside the zone are refused, or forwarded ([`ForwardedQuery`]) and cached ([`ResponseCache`]).
//!
//! The names are the same as Consul's; docs/reference/dns.md lists them. In addition, `<service>` alone resolves to
//! the service's virtual address.

mod alias;
mod answer;
mod bounded_map;
mod builtin;
mod forward;
mod imports;
mod kernel_table;
mod name;
mod nodes;
mod plain_query;
mod prebuilt;
mod prepared_query;
mod random;
mod resolved;
mod respond;
mod reverse;
mod scopes;
mod short_names;
mod standby;
#[cfg(test)]
mod tests;
mod ttls;
mod zone;

pub use answer::{Answer, answer};
pub use builtin::server_services;
pub use forward::{ForwardedQuery, ResponseCache, has_no_answers, is_conclusive};
pub use kernel_table::{Addresses, NameTable};
pub use prebuilt::{ConsulFallback, PrebuiltAnswers};
pub use resolved::Resolved;
pub use respond::{Transport, respond, unavailable};
pub use short_names::respond_to_short_name;
pub use ttls::Ttls;
pub use zone::{Zone, ZoneError};
