//! Reacts to changes of the routing and of the uplink: DNS names, the node's own addresses, and routes to other nodes.

use super::{DNS_PORT, OWN_NETNS, Stack, send_reply};
use crate::Reply;
use crate::host::loopback;
use crate::overlay::source_check::{Origin, ipv4};
use crate::uplink::Change;
use agent_core::datapath::NetError;
use ipnet::IpNet;
use model::{NodeChange, RoutedAllocs, RoutedNode, RoutedService, RoutingSnapshot};
use ordered::SharedSort;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use usertext::one_line;

impl Stack {
    pub(super) async fn on_routing(&mut self, mut routing: RoutingSnapshot, reply: Reply<()>) {
        // Generations may begin again in a cluster that replaces a lost one.
        let was_resumed = self.resumed.take_if(|resumed| resumed.generation != routing.generation).is_some();
        if !was_resumed && self.routing.as_ref().is_some_and(|current| current.generation > routing.generation) {
            return send_reply(reply, Ok(()));
        }
        routing.ipv6_prefix = routing.ipv6_prefix.filter(|_| netlink::has_ipv6());
        if self.is_loopback_only() {
            self.loopback = loopback::use_overlay_address(&mut routing, self.config.node_id);
        }
        let (routing, has_new_sites) = self.sites.update(&routing);
        self.record_generation(routing.generation);
        self.prepare_egress();

        // Find out what has changed, and note it for the next compilation.
        let comparable = self.routing.as_ref().filter(|current| current.ipv6_prefix == routing.ipv6_prefix);
        let old_nodes = comparable.map(|current| current.nodes.clone());
        let node_changes = old_nodes.as_ref().map(|old| NodeChange::between(old, &routing.nodes));
        let has_new_sleepers = self.routing.as_ref().is_some_and(|current| {
            current.services_changed(&routing).any(|(old, new)| old.and_then(waking_vip) != new.and_then(waking_vip))
        });
        let has_new_ports = self.routing.as_ref().is_some_and(|current| {
            current.services_changed(&routing).any(|(old, new)| !port_tags(new).is_subset(&port_tags(old)))
        });
        // An instance may be listed only between two looks at the node's ports.
        for (old, _) in self.routing.iter().flat_map(|current| current.services_changed(&routing)) {
            let instances = old.iter().flat_map(|service| &service.instances);
            self.ports.note_instances(instances.map(|instance| (instance.address, instance.port)));
        }
        if has_new_ports {
            // A program of the node may have opened the port since the last look.
            self.check_ports_in_use();
        }
        match &self.routing {
            Some(current) => {
                self.publisher.changed.services.extend(services_changed(current, &routing));
                self.orphans.on_routing(current, &routing);
                self.publisher.all_changed |= current.addresses != routing.addresses;
            }
            None => self.publisher.all_changed = true,
        }
        let candidates = self.routing.as_ref().map(|_| &self.publisher.changed.services);
        let needs_new_probes = self.source_check.update_services(self.config.node_id, &routing, candidates);
        // An allocation's own restrictions apply while the routing does not list its instances.
        let changed = &mut self.publisher.changed;
        let affected = self.allocs.all().filter(|alloc| alloc.is_guarded_by_any(&changed.services));
        changed.endpoints.extend(affected.map(|alloc| alloc.address));
        self.publisher.changed.nodes |= node_changes.as_ref().is_none_or(|changes| !changes.is_empty());
        self.publisher.changed.intentions |= !self
            .routing
            .as_ref()
            .is_some_and(|current| current.allocs.ptr_eq(&routing.allocs) && current.mesh == routing.mesh);
        self.access.on_routing(self.routing.as_ref(), &routing, self.publisher.changed.nodes);
        // Any change has the mesh's tables updated, and this one is the cheapest.
        self.publisher.changed.intentions |= has_new_sites;

        // Update the kernel's routes and the names.
        let needs_all_nodes = match &node_changes {
            Some(changes) => !self.apply_node_changes(changes).await,
            None => true,
        };
        if needs_all_nodes || has_new_sites {
            self.sync_unreachable_routes(&routing).await;
        }
        if needs_all_nodes {
            self.on_nodes(&routing).await;
        } else if has_new_sleepers {
            self.route_overlay(&routing).await;
        }
        self.publish_zone();
        self.routing = Some(routing);
        self.update_shortcuts();
        if needs_all_nodes {
            self.sync_plain_routes().await;
        } else if needs_new_probes {
            self.choose_probes();
        }
        self.reply_after_publish(reply, ());
    }

    /// Updates the routes and next hops of changed nodes. Returns `false` if all nodes have to be looked at.
    async fn apply_node_changes(&mut self, changes: &[NodeChange<'_>]) -> bool {
        let mut has_new_address = false;
        for change in changes {
            let is_own = change.id == self.config.node_id;
            let is_minor = change.is_status_only() && (is_own || !change.affects(|node| node.status.is_reachable()));
            if is_minor || !change.versions().any(RoutedNode::has_data_path) {
                continue;
            }
            if is_own || self.affects_other_peers(change) {
                return false;
            }

            let old_address = tunnel_address(change.old);
            let new_address = tunnel_address(change.new);
            if old_address != new_address {
                if let Some(address) = old_address {
                    self.next_hops.remove_node(&self.network, address).await;
                }
                if let Some(address) = new_address {
                    self.next_hops.add_node(&self.network, address).await;
                    has_new_address = true;
                }
            }
            // No next hop has been found, now or when the node joined.
            if new_address.is_some_and(|address| !self.next_hops.by_destination().contains_key(&address)) {
                return false;
            }

            let rerouted = self.overlay.reroute(&self.network, routed_blocks(change.old), routed_blocks(change.new));
            if let Err(error) = rerouted.await {
                tracing::debug!(error = one_line(&error), "failed to update a node's routes; will update all");
                return false;
            }
        }
        if has_new_address {
            self.publisher.changed.nodes |= self.next_hops.catch_up(&self.network).await;
        }
        true
    }

    fn affects_other_peers(&self, change: &NodeChange<'_>) -> bool {
        // These features choose among all nodes that are up.
        let chooses_peers = self.config.data_path.plain_routes
            || self.source_check.has_direct_services()
            || change.versions().any(|node| self.wireguard.depends_on(node));
        chooses_peers || self.uplink.get().is_none()
    }

    /// Passes the names to the resolver, once it is known which of them may be revealed: the resolver
    /// answers with everything that it has.
    fn publish_zone(&mut self) {
        let Some(routing) = &self.sites.regional else { return };
        let saved = self.resumed.as_ref().and_then(|resumed| resumed.dns_acl.as_ref());
        if let Some(names) = self.config.dns_acl.borrow_and_update().as_ref().or(saved) {
            let server = self.overlay.address().unwrap_or(self.config.address);
            // DNS needs neither the allocations nor the mesh.
            let named = RoutingSnapshot {
                allocs: RoutedAllocs::default(),
                mesh: Default::default(),
                ..names.filter(routing).into_owned()
            };
            self.dns_names.set_names(named.clone(), server);
            self.resolver.set_names(named, server);
        }
    }

    /// Publishes the names again after the policy for them has changed.
    pub(super) fn check_dns_acl(&mut self) {
        if self.config.dns_acl.has_changed().unwrap_or(false) {
            self.publish_zone();
        }
    }

    /// Applies the routing's list of nodes: this node's own addresses, and the routes to the others.
    async fn on_nodes(&mut self, routing: &RoutingSnapshot) {
        self.overlay.ipv6_prefix = routing.ipv6_prefix;
        let own = routing.nodes.get(self.config.node_id);
        let blocks = own.map(|node| node.blocks.clone()).unwrap_or_default();
        if !blocks.is_empty() {
            let behind_nat = self.nat_addresses.iter().map(|address| (*address).into());
            self.resolver.set_alloc_ranges(blocks.iter().copied().chain(behind_nat));
            self.overlay.blocks = blocks;
        }
        self.assign_addresses().await;
        if self.uplink.get().is_some() {
            let peers: Vec<IpAddr> = self.peers(routing).map(|node| node.address).collect();
            self.publisher.changed.nodes |= self.next_hops.set_nodes(&self.network, &peers).await;
            let reachable = self.peers(routing).filter(|node| node.status.is_reachable());
            self.wireguard.set_nodes(&self.network, reachable);
        }
        self.route_overlay(routing).await;
        self.create_pending().await;
    }

    /// Updates the routes to other nodes' allocations and to services that scale to zero, for the node's own processes.
    async fn route_overlay(&mut self, routing: &RoutingSnapshot) {
        let reachable = self.peers(routing).filter(|node| node.status.is_reachable());
        let vips = routing.services.values().filter_map(|service| waking_vip(service)).map(IpNet::from);
        let blocks = reachable.flat_map(|node| node.blocks.iter().copied()).chain(vips).collect();
        if let Err(error) = self.overlay.route(&self.network, blocks).await {
            tracing::error!(
                error = one_line(&error),
                "failed to update the overlay routes; the node's processes may not reach all allocations"
            );
        }
    }

    pub(super) fn peers<'a>(&self, routing: &'a RoutingSnapshot) -> impl Iterator<Item = &'a RoutedNode> + use<'a> {
        let own = self.config.node_id;
        routing.nodes.iter().map(AsRef::as_ref).filter(move |node| node.id != own && node.has_data_path())
    }

    /// Assigns the node's addresses in the overlay, logging failures. They are retried at every tick; the data
    /// path works without them meanwhile, and IPv4 without IPv6.
    pub(super) async fn assign_addresses(&mut self) {
        if let Err(error) = self.assign_overlay_address().await {
            tracing::error!(
                error = one_line(&error),
                "failed to assign the overlay address, on which DNS listens; will retry"
            );
        }
        if let Err(error) = self.assign_ipv6().await {
            tracing::error!(error = one_line(&error), "failed to assign the node's IPv6 overlay addresses; will retry");
        }
    }

    pub(super) async fn retry_addresses(&mut self) {
        if self.overlay.address().is_none() {
            let retried = self.assign_overlay_address().await;
            retried.unwrap_or_else(|error| {
                tracing::debug!(error = one_line(&error), "failed to assign the overlay address")
            });
            self.create_pending().await;
        }
        if !self.overlay.has_ipv6() {
            let retried = self.assign_ipv6().await;
            retried.unwrap_or_else(|error| {
                tracing::debug!(error = one_line(&error), "failed to assign the node's IPv6 overlay addresses")
            });
        }
    }

    /// Assigns the overlay address and serves DNS on it.
    async fn assign_overlay_address(&mut self) -> Result<(), NetError> {
        if let Some(address) = self.overlay.assign_address(&self.network).await? {
            let own = SocketAddr::new(address, DNS_PORT);
            self.resolver.listen(self.config.dns.addresses().chain([own]));
            self.firewall.accept_tunnels(&self.network, address);
            // The overlay address is part of the node's entry in the kernel's maps.
            self.publisher.changed.nodes = true;
            if self.is_loopback_only() {
                // The socket hooks recognize the node's own programs by the address that has its kernel ports.
                self.datapath.allow_netns(bpf_loader::netns_cookie(Path::new(OWN_NETNS))?, address)?;
            }
        }
        Ok(())
    }

    /// Assigns the IPv6 addresses, and writes firewall rules for them.
    async fn assign_ipv6(&mut self) -> Result<(), NetError> {
        if self.overlay.assign_ipv6(&self.network, self.config.address).await? {
            self.firewall.enable_ipv6(&self.network);
            self.firewall.accept_ipv6_from(&self.network, self.overlay.ipv6_prefix.map(|prefix| prefix.network()));
        }
        Ok(())
    }

    /// Updates direct routes between nodes that need no tunnel, if the configuration enables them.
    async fn sync_plain_routes(&mut self) {
        let (Some(uplink), Some(routing)) = (self.uplink.get(), &self.routing) else { return };
        let peers = self.peers(routing).filter(|node| self.config.data_path.plain_routes && node.status.is_reachable());
        match self.plain_routes.sync(&self.network, uplink.ifindex, peers, self.next_hops.by_destination()).await {
            Ok(changed) => self.publisher.changed.nodes |= changed,
            Err(error) => {
                tracing::error!(error = one_line(&error), "failed to install plain routes; using tunnels")
            }
        }
        self.choose_probes();
    }

    /// Tells the source check which nodes to probe.
    fn choose_probes(&mut self) {
        let Some(routing) = self.routing.as_ref().filter(|_| self.uplink.get().is_some()) else { return };
        let mut peers: Vec<&RoutedNode> = self.peers(routing).filter(|node| node.status.is_reachable()).collect();
        // Nodes on the uplink's own link first: a router may drop overlay addresses, and yet carry those of nodes.
        peers.shared_sort_by_key(|node| {
            self.next_hops.by_destination().get(&node.address).is_none_or(|hop| hop.address != node.address)
        });
        let neighbours = self.plain_routes.neighbours();
        let had_direct = self.source_check.allows_direct_replies();
        self.source_check.update_nodes(&peers, &neighbours);
        self.publisher.changed.nodes |= had_direct != self.source_check.allows_direct_replies();
    }

    /// Sends the source check's probes, and applies its verdicts.
    pub(super) fn check_sources(&mut self) {
        let (Some(uplink), Some(address), Some(overlay_address)) =
            (self.uplink.get(), ipv4(self.config.address), self.overlay.address().and_then(ipv4))
        else {
            return;
        };
        let origin = Origin { uplink: uplink.name.clone(), ifindex: uplink.ifindex, address, overlay_address };
        self.publisher.changed.nodes |= self.source_check.poll(origin);
    }

    /// Nodes that are reached without a tunnel. The kernel's routes to the others stay: only the programs use them.
    pub(super) fn routed_nodes(&self) -> BTreeSet<IpAddr> {
        self.plain_routes.neighbours().into_iter().filter(|node| self.source_check.allows_plain_route(*node)).collect()
    }

    /// Resolves the next hops and routes to all nodes again.
    pub(super) async fn resolve_peers_again(&mut self) {
        let Some(routing) = self.routing.as_ref().filter(|_| self.uplink.get().is_some()) else { return };
        let peers: Vec<IpAddr> = self.peers(routing).map(|node| node.address).collect();
        self.next_hops.resolve_again(&self.network, &peers).await;
        self.plain_routes.invalidate();
        self.sync_plain_routes().await;
    }

    /// Checks the uplink for a new MAC address, MTU or index. While it is missing or lacks the node's
    /// address, the maps stay unchanged. Fails if the node has moved to another address.
    pub(super) async fn check_uplink(&mut self) -> Result<(), NetError> {
        self.publisher.all_changed |= self.host_networks.refresh();
        let Some(Change { mtu_changed: resized, replaced }) = self.uplink.refresh(&self.network).await? else {
            self.uplink.retry_attach(&mut self.datapath);
            self.check_interfaces().await;
            return Ok(());
        };
        self.publisher.all_changed = true;
        // Programs that listen at every address have their ports at a new one, too, before services get them there.
        self.check_ports_in_use();
        if resized {
            self.update_mtu().await;
        }
        if replaced {
            self.uplink.attach(&mut self.datapath);
            // The new interface has kernel parameters of its own.
            self.firewall.apply(&self.network);
            self.next_hops.set_uplink(self.uplink.get());
            self.next_hops.resolve_default_routers(&self.network).await;
            self.resolve_peers_again().await;
        }
        self.check_interfaces().await;
        Ok(())
    }

    /// Applies the uplink's new MTU.
    pub(super) async fn update_mtu(&mut self) {
        self.update_alloc_mtus().await;
        if let Err(error) = self.wireguard.update_mtu(&self.network, self.uplink.mtu()).await {
            tracing::error!(error = one_line(&error), "failed to update the MTU of the WireGuard device");
        }
        if let Err(error) = self.overlay.update_mtu(&self.network, &self.uplink).await {
            tracing::error!(error = one_line(&error), "failed to update the MTU of the overlay link");
        }
        if let Some(routing) = self.routing.clone() {
            self.on_nodes(&routing).await; // updates the MTU of the routes for the node's own processes
        }
    }

    pub(super) async fn sync_offloads(&mut self) {
        if self.uplink.sync_offloads(&self.network, &self.datapath).await {
            self.firewall.save_state(&self.network);
        }
    }
}

fn tunnel_address(node: Option<&RoutedNode>) -> Option<IpAddr> {
    node.filter(|node| node.has_data_path()).map(|node| node.address)
}

fn routed_blocks(node: Option<&RoutedNode>) -> &[IpNet] {
    node.filter(|node| node.status.is_reachable()).map_or(&[], |node| &node.blocks)
}

/// The virtual address of a service that scales to zero. A socket that waits for it keeps this destination, so its
/// packets have to reach the programs.
fn waking_vip(service: &RoutedService) -> Option<IpAddr> {
    service.scales_to_zero().then_some(service.vip)
}

/// Names of services that were added, changed or removed.
fn services_changed(current: &RoutingSnapshot, new: &RoutingSnapshot) -> Vec<String> {
    let name =
        |change: (Option<&RoutedService>, Option<&RoutedService>)| change.0.or(change.1).map(|one| one.name.clone());
    current.services_changed(new).filter_map(name).collect()
}

/// The service's tags that ask for kernel ports.
fn port_tags(service: Option<&RoutedService>) -> BTreeSet<&String> {
    let mut tags: BTreeSet<_> = service.into_iter().flat_map(RoutedService::route_tags).collect();
    tags.retain(|tag| route_tags::claim::Claim::of_kernel_port(tag).is_some());
    tags
}
