//! Answers DNS queries for the cluster's zone, as a pure function of the query and the pushed routing.
//!
//! ```text
//! bytes ─ respond ─┬─ message checks, EDNS, size limits ─> bytes
//!                  └─ answer(question, zone, seed) ─> Answer: code and records
//! ```
//!
//! Queries for names outside the zone are refused or forwarded ([`ForwardedQuery`]).
//!
//! The names are the same as Consul's: `<service>.service[.<dc>]`, `<tag>.<service>.service`, `_service._tag.service`,
//! `<node>.node`, `<query>.query`, `<hex>.addr`. In addition, `<service>` alone resolves to the service's virtual
//! address. Names of services outside the namespace `default` end with `.<namespace>.ns`. Reverse lookups are
//! supported, too.

mod alias;
mod answer;
mod forward;
mod kernel_table;
mod name;
mod prepared_query;
mod respond;
mod reverse;
#[cfg(test)]
mod tests;
mod zone;

pub use answer::{Answer, answer};
pub use forward::{ForwardedQuery, is_conclusive};
pub use kernel_table::{Addresses, NameTable};
pub use respond::{Transport, respond, unavailable};
pub use zone::{Zone, ZoneError};
