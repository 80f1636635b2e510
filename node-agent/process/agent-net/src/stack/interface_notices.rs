//! Tells the operator where the machine's interfaces and routes keep traffic from passing.

use super::Stack;
use crate::uplink::mode::ModeSelector;
use bpf_loader::UplinkMode;
use bpf_loader::netdev::nic;
use std::cell::LazyCell;
use std::net::IpAddr;

/// Bounds the time of [`Stack::check_external_instances`].
const ROUTE_LOOKUPS_MAX: usize = 256;

impl Stack {
    /// Messages for the operator.
    pub(super) fn interface_notices(&self) -> Vec<String> {
        let state = &self.interfaces;
        let mut notices: Vec<String> = state.selector.iter().flat_map(ModeSelector::notices).collect();
        notices.extend(state.others.notices().iter().cloned().chain(state.attach_problem.notice()));
        if self.overlay.ipv6_prefix.is_some() && self.uplink.path_mtu() < bpf_loader::MTU_MIN_IPV6 {
            let fits = self.uplink.path_mtu();
            let needed = self.uplink.mtu() + bpf_loader::MTU_MIN_IPV6 - fits;
            notices.push(format!(
                "IPv6 does not fit into the tunnel, which carries {fits} bytes: TCP works, but longer IPv6 datagrams to \
                 other nodes are lost; raise the uplink's MTU to {needed}, or use IPv4 for UDP"
            ));
        }
        notices.extend(self.misrouted_peer());
        notices.extend(state.external_problem.notice());
        let receiving = || self.config.uplink.iter().chain(&self.config.data_path.kernel_port_interfaces);
        for name in receiving().filter(|name| netlink::is_link_down(name)) {
            notices.push(format!("{name} is down or has no carrier, so no traffic reaches the node there"));
        }
        if let Some(other) = self.config.uplink.as_deref().and_then(netlink::arp_competitor) {
            notices.push(format!(
                "{other} also answers ARP for the uplink's address, which can lead clients and nodes past the data path; \
                 set the sysctls net.ipv4.conf.all.arp_ignore=1 and net.ipv4.conf.all.arp_announce=2"
            ));
        }
        notices.extend(self.default_route_problem());
        if self.may_lose_ipv6_fragments() {
            notices.push(
                "with connection tracking, the bridge joins IPv6 fragments, so long datagrams to kernel ports do not reach \
                 other nodes; set the sysctl net.bridge.bridge-nf-call-ip6tables=0 unless its guests' firewall needs it"
                    .to_owned(),
            );
        }
        if self.datapath.uplink_mode() == UplinkMode::Tc {
            for name in receiving().filter(|name| nic::merges_beyond_64_kib(name)) {
                notices.push(format!(
                    "{name} merges packets beyond 64 KiB (BIG TCP), which breaks uploads to kernel ports; run `ip link set \
                     {name} gro_max_size 65536 gro_ipv4_max_size 65536`"
                ));
            }
        }
        notices
    }

    /// The stack must route a reply, and resolve its next hop, before the programs can put it into the tunnel.
    fn default_route_problem(&self) -> Option<String> {
        let cause = if self.interfaces.others.lacks_default_route {
            "this machine has no default route"
        } else if self.next_hops.is_default_router_silent() {
            "this machine's default router does not answer"
        } else {
            return None;
        };
        if !dataplane::has_host_instance_at_kernel_port(self.publisher.image()) {
            return None;
        }
        Some(format!(
            "{cause}, so its instances in network mode `host` cannot answer distant clients of kernel ports; give it a \
             default route through the uplink, or use network mode `bridge`"
        ))
    }

    /// The programs fragment only IPv4 again.
    fn may_lose_ipv6_fragments(&self) -> bool {
        const SYSCTL: &str = "/proc/sys/net/bridge/bridge-nf-call-ip6tables";
        self.interfaces.others.has_bridge
            && self.interfaces.own_addresses.iter().any(IpAddr::is_ipv6)
            && dataplane::kernel_ports(self.publisher.image()).iter().any(|port| port.proto == dataplane::Proto::Udp)
            && std::fs::read_to_string(SYSCTL).is_ok_and(|value| value.trim() == "1")
    }

    /// Names a node that the machine reaches only through another interface. Probes follow the routes, and so miss that.
    pub(super) fn misrouted_peer(&self) -> Option<String> {
        // WireGuard follows the routes too, and a VPN may add its own later.
        let uplink = self.uplink.get().filter(|uplink| uplink.mac.is_some() && !self.config.data_path.wireguard)?;
        let subnets = LazyCell::new(|| netlink::ipv4_subnets(&uplink.name));
        for (peer, hop) in self.next_hops.by_destination() {
            if let (IpAddr::V4(peer), IpAddr::V4(gateway)) = (*peer, hop.address)
                && hop.ifindex != uplink.ifindex
                && self.publisher.image().node_by_addr.contains_key(&peer.into())
                && !subnets.iter().any(|subnet| subnet.contains(&gateway))
            {
                return Some(format!(
                    "the route to the node at {peer} does not lead through the uplink {}, as tunnels must; give all nodes \
                     uplinks in the same network (`client.network_interface`)",
                    uplink.name
                ));
            }
        }
        None
    }

    /// Flows to external instances have the uplink's address as their source, and their replies are expected there.
    pub(super) async fn check_external_instances(&mut self) {
        // Replies in a VLAN do pass the uplink.
        let Some(uplink) = self.uplink.get().filter(|_| !self.datapath.has_vlans()) else {
            return self.interfaces.external_problem.set(None);
        };
        let mut problem = None;
        for address in
            dataplane::external_instances_at_kernel_ports(self.publisher.image()).into_iter().take(ROUTE_LOOKUPS_MAX)
        {
            if let Ok(link) = self.network.egress_link(address).await
                && link != uplink.name
            {
                problem = Some(format!(
                    "a kernel port leads to the instance at {address}, whose route is through {link}, but its replies \
                     must reach the uplink {}; give it an address or a route there, or use an HTTP route",
                    uplink.name
                ));
                break;
            }
        }
        self.interfaces.external_problem.set(problem);
    }
}
