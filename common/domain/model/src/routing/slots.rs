//! Slots: ports of every node's ingress to which a load balancer sends the requests of one service, so that the kernel can
//! hand them to an instance. The crate `slots` has the rules; this is what the servers store and tell the nodes.

use crate::ids::Index;
use std::collections::BTreeSet;
use std::fmt;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    /// The slots that have a service, ordered by port.
    pub assigned: Vec<Slot>,
    /// When they last changed.
    pub index: Index,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    pub port: u16,
    pub service: String,
    /// What the balancer's rules should say. Without routes, the slot is being given up.
    pub wanted: SlotRules,
    /// What nodes rely on. It covers every request that the balancer may still send to the port, however far it has come
    /// with the changes of `wanted`.
    pub assumed: SlotRules,
    /// A rule that somebody else has written leads to the port, so any request may arrive there.
    pub has_foreign_rule: bool,
}

/// A set of requests: those that match one of the routes, and no exception that is more specific than that route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotRules {
    pub routes: BTreeSet<HostPath>,
    pub exceptions: BTreeSet<HostPath>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPath {
    /// A name in lower case, possibly beginning with `*.`; empty for all hosts.
    pub host: String,
    /// A prefix of the path.
    pub path: String,
}

impl Slots {
    /// The node meta in which a node lists the slots' ports that its ingress listens on, separated by commas.
    pub const PORTS_META_KEY: &str = "meshctl.slots.ports";
    /// The node meta with the number of seconds for which the balancer keeps an idle connection.
    pub const IDLE_TIMEOUT_META_KEY: &str = "meshctl.slots.idle_timeout";

    pub fn at(&self, port: u16) -> Option<&Slot> {
        self.assigned.iter().find(|slot| slot.port == port)
    }

    pub fn of_service(&self, service: &str) -> Option<&Slot> {
        self.assigned.iter().find(|slot| slot.service == service)
    }
}

impl fmt::Display for HostPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path)
    }
}
