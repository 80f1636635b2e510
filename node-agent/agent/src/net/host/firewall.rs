//! Maintains the node's firewall rules for forwarded packets and the kernel parameters that the mesh
//! needs.
//!
//! They are written at the start, and again when the uplink changes, when somebody changes a parameter,
//! and when the rules are flushed. Remaining obstacles appear in every report.

use crate::net::problem::Problem;
use bpf_loader::one_line;
use netlink::{BlockingChain, ForwardedPort, Network, RequiredSysctls, SavedState};
use std::collections::BTreeSet;
use std::net::SocketAddrV4;

/// The interface that leads outside, and known problems with it.
#[derive(Debug, Default)]
pub struct Firewall {
    egress_link: Option<String>,
    /// Whether that interface also carries the tunnels.
    is_uplink: bool,
    /// Whether the machine forwarded IPv4 and IPv6 by itself when the rules were written.
    is_router: [bool; 2],
    /// Kernel parameters that could not be corrected.
    uncorrectable: BTreeSet<String>,
    /// Why replies from the mesh are dropped, if they are.
    strict_reverse_path: Problem,
    /// State that is stored in the firewall table, to restore it if somebody flushes the rules.
    saved: SavedState,
    /// Why the rules are not in place, if so.
    ipv4_problem: Problem,
    /// The same for the IPv6 rules; `None` while the mesh does not use IPv6.
    ipv6_problem: Option<Problem>,
    blocking_chains: Vec<BlockingChain>,
    /// Ports of the node that lead to allocations; `None` until they are known.
    reserved_ports: Option<BTreeSet<u16>>,
    /// Why the node may use those ports for itself, if so.
    reservation_problem: Problem,
    /// Ports that are forwarded to allocations; `None` until they are known.
    forwarded: Option<BTreeSet<ForwardedPort>>,
    /// Why they are not, if so.
    forwarding_problem: Problem,
    /// Addresses that are forwarded to loopback; `None` unless that is the node's only address.
    loopback: Option<BTreeSet<SocketAddrV4>>,
    /// Why they are not, if so.
    loopback_problem: Problem,
    /// Why iptables' filter does not let traffic of the mesh pass, if so.
    iptables_problem: Problem,
    /// The chain of iptables-legacy that lacks a rule for the mesh.
    legacy_chain: Option<&'static str>,
}

impl Firewall {
    /// Writes the rules. Without an uplink, the interface of the default route counts as the one that leads
    /// outside.
    pub async fn start(network: &Network, uplink: Option<&str>) -> Self {
        let egress_link = match uplink {
            Some(uplink) => Some(uplink.to_owned()),
            None => network.egress_link(crate::net::overlay::next_hops::DEFAULT_ROUTE_PROBE).await.ok(),
        };
        let mut firewall = Self { egress_link, is_uplink: uplink.is_some(), ..Self::default() };
        firewall.apply(network);
        firewall
    }

    /// Writes the rules again; established connections continue.
    pub fn apply(&mut self, network: &Network) {
        self.is_router = network.is_router(self.egress_link.as_deref());
        let outcome = network.restore(&self.saved).and_then(|()| network.apply_firewall(self.egress_link.as_deref()));
        if outcome.is_err()
            && let Some(Err(error)) = self.egress_link.as_deref().map(|uplink| network.forward_without_firewall(uplink))
        {
            tracing::error!(error = one_line(&error), "what comes in by the uplink is not forwarded");
        }
        let effect = "allocations do not reach the world outside and are not shielded from the node's neighbours";
        self.ipv4_problem.record(outcome, effect);
        if self.ipv6_problem.is_some() {
            self.enable_ipv6(network);
        }
        self.relax_reverse_path_filter(network);
        self.check_other_firewalls(network);
        if let Some(ports) = self.reserved_ports.take() {
            self.reserve_ports(network, ports);
        }
        if let Some(ports) = self.forwarded.take() {
            self.forward_ports(network, ports);
        }
        if let Some(addresses) = self.loopback.take() {
            self.forward_to_loopback(network, addresses);
        }
        self.save_state(network);
        self.uncorrectable = self.drifted_sysctls(network);
    }

    /// Adapts to changed kernel parameters. Docker enables forwarding when it starts, and under the old
    /// rules its containers would get no replies. Reapplied sysctl files disable what the mesh needs.
    pub fn check_sysctls(&mut self, network: &Network) {
        let is_router_as_before = network.is_router(self.egress_link.as_deref()) == self.is_router;
        let drifted = self.drifted_sysctls(network);
        if is_router_as_before && drifted.is_subset(&self.uncorrectable) {
            return;
        }
        match drifted.first() {
            None => tracing::info!("forwarding was switched on or off for all of the node; its firewall rules follow"),
            Some(first) => tracing::warn!(
                parameters = drifted.len(),
                first,
                "somebody has changed kernel parameters that the mesh needs; they are put back"
            ),
        }
        self.apply(network);
    }

    fn drifted_sysctls(&self, network: &Network) -> BTreeSet<String> {
        network.drifted_sysctls(RequiredSysctls {
            egress_link: self.egress_link.as_deref(),
            is_uplink: self.is_uplink,
            ipv6: self.ipv6_problem.is_some(),
            ports: self.reserved_ports.as_ref(),
            forwarded: self.forwarded.as_ref(),
        })
    }

    /// Relaxes the reverse path filter for replies from the mesh: they arrive by the uplink, while packets
    /// to their senders leave by the mesh link.
    fn relax_reverse_path_filter(&mut self, network: &Network) {
        let uplink = self.egress_link.as_deref().filter(|_| self.is_uplink);
        let outcome = uplink.map_or(Ok(()), |uplink| network.loosen_reverse_path(uplink));
        self.strict_reverse_path.record(outcome, "processes of this node do not reach services on other nodes");
    }

    /// Copies the state stored in the firewall table, to restore it if somebody flushes the rules.
    pub fn save_state(&mut self, network: &Network) {
        if self.ipv4_problem.is_clear()
            && let Ok(saved) = network.saved_state()
        {
            self.saved = saved;
        }
    }

    /// Excludes these ports from the source ports of the node's own and of masqueraded connections, because
    /// packets to them are delivered to allocations.
    pub fn reserve_ports(&mut self, network: &Network, ports: BTreeSet<u16>) {
        if self.reserved_ports.as_ref() == Some(&ports) {
            return;
        }
        let reserved = network.restore(&self.saved).and_then(|()| network.reserve_ports(&ports));
        let effect = "connections of the node's own may come from ports that lead to allocations, and get no answers";
        self.reservation_problem.record(reserved, effect);
        self.reserved_ports = Some(ports);
        self.save_state(network);
    }

    /// Has the kernel forward these ports to allocations. Our programs do that for what comes in by the uplink.
    pub fn forward_ports(&mut self, network: &Network, ports: BTreeSet<ForwardedPort>) {
        if self.forwarded.as_ref() == Some(&ports) {
            return;
        }
        let outcome = network.restore(&self.saved).and_then(|()| network.forward_ports(&ports));
        let effect = "clients that come by other interfaces than the uplink do not reach allocations' ports";
        self.forwarding_problem.record(outcome, effect);
        self.forwarded = Some(ports);
        self.save_state(network);
    }

    /// Has the kernel forward these addresses to loopback. Call it again when an allocation's interface was added.
    pub fn forward_to_loopback(&mut self, network: &Network, addresses: BTreeSet<SocketAddrV4>) {
        let is_written = self.loopback.as_ref() == Some(&addresses) && self.loopback_problem.is_clear();
        let written = if is_written { Ok(()) } else { network.forward_to_loopback(&addresses) };
        let effect = "services that listen on 127.0.0.1 are not reachable by name";
        self.loopback_problem.record(written.and_then(|()| network.route_to_loopback()), effect);
        self.loopback = Some(addresses);
    }

    /// Writes the same rules for IPv6, and maintains them from now on.
    pub fn enable_ipv6(&mut self, network: &Network) {
        let applied =
            network.restore(&self.saved).and_then(|()| network.apply_firewall_ipv6(self.egress_link.as_deref()));
        let effect = "allocations do not reach the world outside by IPv6, nor are shielded from it";
        self.ipv6_problem.get_or_insert_default().record(applied, effect);
        self.save_state(network);
    }

    /// Restores the rules if somebody has removed them.
    pub fn check(&mut self, network: &Network) {
        match network.has_firewall() {
            Ok(true) if self.ipv4_problem.is_clear() => self.check_other_firewalls(network),
            Ok(_) => {
                tracing::warn!("the node's firewall rules were gone and are put back");
                self.apply(network);
            }
            Err(_) => self.apply(network),
        }
    }

    /// Messages for the operator.
    pub fn notices(&self) -> Vec<String> {
        let ports = [&self.reservation_problem, &self.forwarding_problem, &self.loopback_problem];
        let own = [&self.ipv4_problem, &self.strict_reverse_path, &self.iptables_problem].into_iter().chain(ports);
        let own = own.chain(&self.ipv6_problem).filter_map(Problem::notice);
        own.chain(self.blocking_chains.iter().map(explain)).chain(self.legacy_chain.map(explain_legacy)).collect()
    }

    /// Checks other firewalls again: Docker may have been started or have rewritten its rules.
    fn check_other_firewalls(&mut self, network: &Network) {
        self.iptables_problem
            .record(network.add_iptables_rules(), "what allocations send may be dropped by iptables' filter");
        let (blocking_chains, legacy) =
            (network.blocking_chains().unwrap_or_default(), bpf_loader::legacy_chain_needing_rule("mc"));
        if (&blocking_chains, legacy) != (&self.blocking_chains, self.legacy_chain) {
            (self.blocking_chains, self.legacy_chain) = (blocking_chains, legacy);
            self.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
        }
    }
}

/// Explains how to open iptables-legacy manually: inserting a rule would require rewriting all of its
/// tables.
fn explain_legacy(chain: &str) -> String {
    format!(
        "iptables-legacy drops what is forwarded unless it is told otherwise: allocations do not reach the world outside; let them with \
         `iptables-legacy -I {chain} -i mc+ -j ACCEPT` and `iptables-legacy -I {chain} -o mc+ -j ACCEPT`"
    )
}

/// Explains what does not work for allocations because of a foreign firewall rule, and how to allow it.
fn explain(blocking: &BlockingChain) -> String {
    let (what, effect) = match blocking.is_input {
        true => ("is for the node itself", "get no answers from the node's DNS"),
        false => ("is forwarded", "do not reach the world outside"),
    };
    let remedy = match blocking.is_firewalld() {
        true => {
            "put interfaces `mc+` into its trusted zone: `firewall-cmd --permanent --zone=trusted --add-interface=mc+`, \
             then `firewall-cmd --reload`"
        }
        false => "allow there what comes from and goes to interfaces `mc+`",
    };
    let BlockingChain { chain, table, .. } = blocking;
    format!(
        "chain {chain} of table {table} refuses what {what} unless it is told otherwise: allocations {effect}; {remedy}"
    )
}
