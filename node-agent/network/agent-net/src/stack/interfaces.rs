//! Keeps the programs at the machine's interfaces in line with the uplink's mode and with the other interfaces.

use super::Stack;
use crate::NetConfig;
use crate::problem::Problem;
use crate::report::routes::mode_name;
use crate::uplink::mode::ModeSelector;
use crate::uplink::others::OtherInterfaces;
use agent_core::cluster::LinkGaps;
use bpf_loader::netdev::nic;
use bpf_loader::{Interfaces, UplinkMode};
use netlink::Network;
use ordered::CollectMap;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;
use usertext::one_line;

/// How long a starting agent puts off a change of mode until it has a session.
const SESSION_PATIENCE: Duration = Duration::from_secs(5);
/// Bounds the time of [`Stack::check_external_instances`].
const ROUTE_LOOKUPS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct InterfaceState {
    /// `None` without an uplink.
    selector: Option<ModeSelector>,
    /// The mode that the selector was last told of.
    attached: Option<UplinkMode>,
    inherited: Option<InheritedMode>,
    pub others: OtherInterfaces,
    /// The machine's addresses that have no kernel ports, with their interfaces.
    pub closed_addresses: BTreeMap<IpAddr, String>,
    /// Those of all interfaces.
    own_addresses: BTreeSet<IpAddr>,
    attach_problem: Problem,
    /// A kernel port leads to an instance that is behind another interface.
    external_problem: Problem,
}

/// An earlier agent's mode, which is about to change.
struct InheritedMode {
    mode: UplinkMode,
    /// `None` while the data path is being attached.
    waits_since: Option<Instant>,
}

impl InterfaceState {
    pub async fn read(config: &NetConfig, network: &Network) -> Self {
        let Some(uplink) = &config.uplink else { return Self::default() };
        let others =
            OtherInterfaces::default().read_again(network, uplink, &config.data_path.kernel_port_interfaces).await;
        others.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
        let selector = ModeSelector::new(uplink, &config.data_path, &config.node_id.to_string());
        let mut state = Self { selector: Some(selector), others, ..Self::default() };
        state.read_addresses(config);
        state.postpone_change(config, uplink);
        state
    }

    /// Returns whether [`Self::closed_addresses`] has changed.
    fn read_addresses(&mut self, config: &NetConfig) -> bool {
        let Some(uplink) = &config.uplink else { return false };
        let all = netlink::machine_addresses();
        self.own_addresses = all.iter().map(|(address, _)| *address).collect();
        let is_closed = |link: &String| link != uplink && !config.data_path.kernel_port_interfaces.contains(link);
        let closed = all.into_iter().filter(|(_, link)| is_closed(link)).collect_map();
        std::mem::replace(&mut self.closed_addresses, closed) != self.closed_addresses
    }

    pub fn attachments(&self) -> Interfaces {
        self.others.attachments(self.wanted().0, self.own_addresses.clone())
    }

    /// Keeps an earlier agent's mode for now, because there is no session before the data path is attached.
    fn postpone_change(&mut self, config: &NetConfig, uplink: &str) {
        let pinned = bpf_loader::pinned_mode(&config.data_path.pin_root, &config.node_id.to_string());
        let is_attached = match pinned {
            UplinkMode::Native => nic::xdp_mode(uplink).is_ok_and(|mode| mode.is_some()),
            UplinkMode::Tc => true,
            UplinkMode::Absent => false,
        };
        if is_attached && config.link_gaps.is_some() && pinned != self.wanted().0 {
            self.inherited = Some(InheritedMode { mode: pinned, waits_since: None });
        }
    }

    /// The mode that the node should have, and why.
    pub fn wanted(&self) -> (UplinkMode, String) {
        if let Some(inherited) = &self.inherited {
            return (inherited.mode, "its change waits until the leader can be warned".to_owned());
        }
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
            self.attach_interfaces().await;
        }
        if self.uplink.set_other_mtus(&self.interfaces.others) {
            self.update_mtu().await;
        }
    }

    pub(super) fn check_own_addresses(&mut self) {
        self.publisher.all_changed |= self.interfaces.read_addresses(&self.config);
        if let Err(error) = self.datapath.set_own_addresses(self.interfaces.own_addresses.clone()) {
            self.interfaces
                .attach_problem
                .record(Err(error), "failed to tell the programs the machine's addresses; will retry");
        }
    }

    /// Takes the next step of the test of native XDP, and follows its verdict.
    pub(super) async fn test_uplink(&mut self) {
        self.note_mode();
        if let Some(inherited) = &mut self.interfaces.inherited {
            let waited = inherited.waits_since.get_or_insert_with(Instant::now).elapsed();
            if waited >= SESSION_PATIENCE || self.config.link_gaps.as_ref().is_some_and(LinkGaps::has_session) {
                self.interfaces.inherited = None;
                self.check_interfaces().await;
            }
            return;
        }
        if self.datapath.is_migrating() || !self.uplink.is_usable() || self.has_wrong_mode() {
            return;
        }
        let Some(selector) = &mut self.interfaces.selector else { return };
        selector.probe(self.config.address, self.publisher.image(), &self.datapath);
        if self.has_wrong_mode() {
            self.attach_interfaces().await;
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
        if state.others.lacks_default_route && dataplane::has_host_instance_at_kernel_port(self.publisher.image()) {
            notices.push(
                "this machine has no default route, so its instances in network mode `host` cannot answer distant clients \
                 of kernel ports; add one through the uplink, or use network mode `bridge`"
                    .to_owned(),
            );
        }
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

    fn has_wrong_mode(&self) -> bool {
        self.interfaces.wanted().0 != self.datapath.uplink_mode()
    }

    /// Warns the leader if the mode is about to change.
    async fn announce_change(&mut self) {
        // Retries must not keep the leader from ever declaring the node lost.
        let is_first_attempt = self.has_wrong_mode() && self.interfaces.attach_problem.is_clear();
        // Loading takes a while, so it comes first. If it fails, the attempt fails in the same way and reports that.
        if let Some(link_gaps) = &self.config.link_gaps
            && is_first_attempt
            && self.datapath.uplink_mode() != UplinkMode::Absent
            && self.datapath.load_mode(self.interfaces.wanted().0).is_ok()
        {
            link_gaps.announce().await;
        }
    }

    async fn attach_interfaces(&mut self) {
        self.announce_change().await;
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
            selector.notices().for_each(|notice| tracing::warn!("{notice}"));
            tracing::info!("the uplink's mode is {}: {}", mode_name(mode), self.interfaces.wanted().1);
        }
    }
}
