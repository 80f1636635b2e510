//! Keeps the programs at the machine's interfaces in line with the uplink's mode and with the other interfaces.

use super::Stack;
use crate::NetConfig;
use crate::problem::Problem;
use crate::report::routes::mode_name;
use crate::uplink::mode::ModeSelector;
use crate::uplink::others::OtherInterfaces;
use bpf_loader::netdev::nic;
use bpf_loader::{Interfaces, UplinkMode};
use netlink::Network;
use ordered::CollectMap;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use usertext::one_line;

#[derive(Default)]
pub(super) struct InterfaceState {
    /// `None` without an uplink.
    selector: Option<ModeSelector>,
    /// The mode that the selector was last told of.
    attached: Option<UplinkMode>,
    pub others: OtherInterfaces,
    /// The machine's addresses that have no kernel ports, with their interfaces.
    pub closed_addresses: BTreeMap<IpAddr, String>,
    attach_problem: Problem,
}

impl InterfaceState {
    pub async fn read(config: &NetConfig, network: &Network) -> Self {
        let Some(uplink) = &config.uplink else { return Self::default() };
        let others =
            OtherInterfaces::default().read_again(network, uplink, &config.data_path.kernel_port_interfaces).await;
        others.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
        Self {
            selector: Some(ModeSelector::new(uplink, &config.data_path, &config.node_id.to_string())),
            others,
            closed_addresses: closed_addresses(config),
            ..Self::default()
        }
    }

    pub fn attachments(&self) -> Interfaces {
        self.others.attachments(self.wanted().0)
    }

    /// The mode that the node should have, and why.
    pub fn wanted(&self) -> (UplinkMode, String) {
        self.selector.as_ref().map_or((UplinkMode::Absent, String::new()), ModeSelector::wanted)
    }
}

impl Stack {
    /// Reads the uplink's card and the other interfaces again, and retries a failed attachment.
    pub(super) async fn check_interfaces(&mut self) {
        self.note_mode();
        let (Some(selector), Some(uplink)) = (&mut self.interfaces.selector, &self.config.uplink) else { return };
        if !self.uplink.is_usable() {
            return;
        }
        selector.check_card();

        let others = self
            .interfaces
            .others
            .read_again(&self.network, uplink, &self.config.data_path.kernel_port_interfaces)
            .await;
        let has_changed = others != self.interfaces.others;
        if has_changed {
            others.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
            self.interfaces.others = others;
            self.publisher.all_changed = true;
            self.check_ports_in_use();
        }
        if has_changed || !self.interfaces.attach_problem.is_clear() || self.has_wrong_mode() {
            self.attach_interfaces();
        }
        if self.uplink.set_other_mtus(&self.interfaces.others) {
            self.update_mtu().await;
        }
    }

    pub(super) fn check_closed_addresses(&mut self) {
        let closed = closed_addresses(&self.config);
        self.publisher.all_changed |= closed != self.interfaces.closed_addresses;
        self.interfaces.closed_addresses = closed;
    }

    /// Takes the next step of the test of native XDP, and follows its verdict.
    pub(super) fn test_uplink(&mut self) {
        self.note_mode();
        if self.datapath.is_migrating() || !self.uplink.is_usable() || self.has_wrong_mode() {
            return;
        }
        let Some(selector) = &mut self.interfaces.selector else { return };
        selector.probe(self.config.address, self.publisher.image(), &self.datapath);
        if self.has_wrong_mode() {
            self.attach_interfaces();
        }
    }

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
        if state.others.lacks_default_route && dataplane::has_host_instance_at_kernel_port(self.publisher.image()) {
            notices.push(
                "this machine has no default route, so its instances in network mode `host` cannot answer distant clients \
                 of kernel ports; add one through the uplink, or use network mode `bridge`"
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

    fn has_wrong_mode(&self) -> bool {
        self.interfaces.wanted().0 != self.datapath.uplink_mode()
    }

    fn attach_interfaces(&mut self) {
        let mut outcome = self.datapath.set_interfaces(self.interfaces.attachments());
        // A node that works in TC mode stays there, whatever keeps XDP from being attached.
        let is_refused = self.has_wrong_mode() && self.datapath.uplink_mode() == UplinkMode::Tc;
        if let (Some(selector), true) = (&mut self.interfaces.selector, is_refused) {
            let error = outcome.as_ref().err().map(|error| one_line(error));
            selector.on_refused(self.datapath.take_refusal().or(error).unwrap_or_default());
            self.interfaces.attached = None;
            outcome = self.datapath.set_interfaces(self.interfaces.attachments());
        }
        self.interfaces.attach_problem.record(outcome, "failed to attach the programs to an interface; will retry");
        self.note_mode();
    }

    /// The mode also changes when the programs are loaded again.
    fn note_mode(&mut self) {
        let mode = self.datapath.uplink_mode();
        if let Some(selector) = &mut self.interfaces.selector
            && mode != UplinkMode::Absent
            && self.interfaces.attached.replace(mode) != Some(mode)
        {
            selector.on_attached(&mut self.datapath);
            tracing::info!("the uplink's mode is {}: {}", mode_name(mode), selector.wanted().1);
            selector.notices().for_each(|notice| tracing::warn!("{notice}"));
        }
    }
}

fn closed_addresses(config: &NetConfig) -> BTreeMap<IpAddr, String> {
    let Some(uplink) = &config.uplink else { return BTreeMap::new() };
    let is_closed = |link: &String| link != uplink && !config.data_path.kernel_port_interfaces.contains(link);
    netlink::machine_addresses().into_iter().filter(|(_, link)| is_closed(link)).collect_map()
}
