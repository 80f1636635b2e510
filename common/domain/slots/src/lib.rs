//! Lets a load balancer follow the route tags, so that requests reach an instance without a proxy.
//!
//! A *slot* is a port of every node's ingress. The leader gives it to a service, and has the balancer send that service's
//! requests there. A node with an instance then opens the *shortcut*: its kernel hands new connections to the instance.
//!
//! ```text
//! RouteTable ──► Planner (the leader) ──► Slots ──► rules ──► the balancer
//!      │                                    │
//!      └───────────► shortcut (each node) ◄─┘
//! ```
//!
//! Only speed depends on the balancer being current. A slot's `assumed` rules cover every request that may arrive at its
//! port, and a node opens the shortcut only while its own table gives all of those to the slot's service. Otherwise the
//! ingress serves the port, and routes each request as usual.

mod backends;
mod bypass;
mod instances;
mod planner;
mod reason;
mod rules;
mod shortcut;
mod table;
#[cfg(test)]
mod tests;

pub use backends::{Backend, BackendState, NodeSlots};
pub use bypass::guard_bypass;
pub use instances::{announced_idle_timeout, announced_ports};
pub use planner::{BalancerState, ClusterState, Planner};
pub use reason::ProxyReason;
pub use rules::{Match, PRIORITIES, Rule, RuleChange, health_names, next_change, rules};
pub use shortcut::{Shortcut, explain, shortcut};
pub use table::RouteTable;
