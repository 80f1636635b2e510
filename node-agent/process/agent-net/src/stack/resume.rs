//! Lets an agent that starts without a server go on with the saved routing, so that it can avoid instances.
//!
//! The saved routing may be older than the maps, and after a reboot it would let allocations start at other addresses than
//! those that the other nodes know. So the maps record their generation, and only that one is resumed.

use super::Stack;
use crate::DnsAcl;
use agent_core::datapath::NetError;
use dataplane::sites::Layout;
use model::{Generation, RoutingSnapshot};

/// Lasts until a server sends another generation.
pub struct Resumed {
    pub generation: Generation,
    pub dns_acl: Option<DnsAcl>,
}

impl Stack {
    pub(super) fn resume(&mut self, saved: Generation) -> Result<bool, NetError> {
        if self.routing.is_some() || saved.0 == 0 || self.datapath.generation()? != saved.0 {
            return Ok(false);
        }
        let dns_acl = match self.config.saved_dns_acl.as_ref().map(|file| file.load()).transpose() {
            Ok(dns_acl) => dns_acl,
            Err(error) => {
                tracing::warn!(%error, "failed to read the saved rules for DNS; its answers stay as they are");
                None
            }
        };
        self.resumed = Some(Resumed { generation: saved, dns_acl });
        Ok(true)
    }

    /// The routing, unless no server has answered since the agent started. Every server sends the rules for DNS.
    pub(super) fn routing_of_servers(&self) -> Option<&RoutingSnapshot> {
        self.routing.as_ref().filter(|_| self.resumed.is_none() || self.config.dns_acl.borrow().is_some())
    }

    /// Comes before the maps are written, so that they are never newer than their record.
    pub(super) fn record_generation(&mut self, generation: Generation) {
        // The saved routing lacks other networks and regions.
        let is_resumable = *self.sites.current.layout == Layout::default();
        if let Err(error) = self.datapath.set_generation(if is_resumable { generation.0 } else { 0 }) {
            tracing::warn!(error = usertext::one_line(&error), "failed to record the generation of the routing");
        }
    }
}
