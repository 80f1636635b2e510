//! Keeps the shortcuts at the node's slots up to date, and resets the connections of those that have closed.

use super::{OWN_NETNS, Stack};
use crate::connections::shortcuts::is_of_balancer;
use bpf_loader::{AcceptedSocket, InterfaceError};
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
        for instance in self.shortcuts.take_cut() {
            self.publisher.all_changed = true;
            let sockets = self.balancer_connections(instance);
            match sockets.and_then(|sockets| bpf_loader::reset_sockets(self.netns_of(instance), &sockets)) {
                Ok(0) => {}
                Ok(count) => tracing::info!(%instance, count, "reset the connections of a closed shortcut"),
                Err(error) => {
                    tracing::warn!(%instance, error = one_line(&error), "failed to reset a shortcut's connections");
                }
            }
        }
        for instance in self.shortcuts.closing().into_keys() {
            let sockets = self.balancer_connections(instance).inspect_err(|error| {
                tracing::warn!(%instance, error = one_line(error), "failed to list a shortcut's connections; ending them");
            });
            if !sockets.is_ok_and(|sockets| sockets.iter().any(|one| one.is_established || one.undelivered > 0)) {
                self.shortcuts.on_closed(instance);
                self.publisher.all_changed = true;
            }
        }
    }

    fn balancer_connections(&self, instance: SocketAddrV4) -> Result<Vec<AcceptedSocket>, InterfaceError> {
        let mut sockets = bpf_loader::accepted_sockets(self.netns_of(instance), instance)?;
        sockets.retain(|socket| is_of_balancer(socket, &self.config.slots.clients));
        Ok(sockets)
    }

    fn netns_of(&self, instance: SocketAddrV4) -> &Path {
        let alloc = self.allocs.all().find(|alloc| alloc.address == IpAddr::V4(*instance.ip()));
        alloc.map_or(Path::new(OWN_NETNS), |alloc| &alloc.netns)
    }
}
