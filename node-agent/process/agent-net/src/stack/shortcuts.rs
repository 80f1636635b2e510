//! Keeps the shortcuts at the node's slots up to date, and resets the connections of those that have closed.

use super::{OWN_NETNS, Stack};
use std::net::{IpAddr, SocketAddrV4};
use std::path::Path;
use usertext::one_line;

impl Stack {
    pub(super) fn update_shortcuts(&mut self) {
        if let Some(routing) = &self.routing {
            self.publisher.all_changed |= self.shortcuts.update(self.config.node_id, &self.config.slots, routing);
        }
        self.end_closed_shortcuts();
    }

    /// The resets come before the backends are removed, without which they would not reach the load balancer. It would
    /// then lose a request on each idle connection.
    pub(super) fn end_closed_shortcuts(&mut self) {
        for instance in self.shortcuts.take_due() {
            self.publisher.all_changed = true;
            match self.reset_balancer_connections(instance) {
                Ok(0) => {}
                Ok(count) => tracing::info!(%instance, count, "reset the connections of a closed shortcut"),
                Err(error) => {
                    tracing::warn!(%instance, error = one_line(&error), "failed to reset a shortcut's connections");
                }
            }
        }
    }

    fn reset_balancer_connections(&self, instance: SocketAddrV4) -> Result<u64, bpf_loader::InterfaceError> {
        let alloc = self.allocs.all().find(|alloc| alloc.address == IpAddr::V4(*instance.ip()));
        let netns = alloc.map_or(Path::new(OWN_NETNS), |alloc| &alloc.netns);
        let mut sockets = bpf_loader::accepted_sockets(netns, instance)?;
        let balancers = &self.config.slots.clients;
        sockets.retain(|socket| balancers.iter().any(|range| range.contains(&socket.client.ip().to_canonical())));
        bpf_loader::reset_sockets(netns, &sockets)
    }
}
