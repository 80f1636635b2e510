//! Maintains the node's firewall rules for forwarded packets and the kernel parameters that the mesh
//! needs.
//!
//! They are written at the start, and again when the uplink changes, when somebody changes a parameter,
//! and when the rules are flushed. Remaining obstacles appear in every report.

use super::problem::Problem;
use kernel::one_line;
use network::{ForwardedPort, Marks, Needs, Network, Refusal};
use std::collections::BTreeSet;
use std::net::SocketAddrV4;

/// The interface that leads outside, and known problems with it.
#[derive(Debug, Default)]
pub struct Guard {
    outward: Option<String>,
    /// Whether that interface also carries the tunnels.
    is_uplink: bool,
    /// Whether the machine forwarded IPv4 and IPv6 by itself when the rules were written.
    is_router: [bool; 2],
    /// Kernel parameters that could not be corrected.
    unmended: BTreeSet<String>,
    /// Why replies from the mesh are dropped, if they are.
    strict_reverse_path: Problem,
    /// State that is stored in the firewall table, to restore it if somebody flushes the rules.
    marks: Marks,
    /// Why the rules are not in place, if so.
    unguarded: Problem,
    /// The same for the IPv6 rules; `None` while the mesh does not use IPv6.
    unguarded_ipv6: Option<Problem>,
    refused_by: Vec<Refusal>,
    /// Ports of the node that lead to allocations; `None` until they are known.
    ports: Option<BTreeSet<u16>>,
    /// Why the node may use those ports for itself, if so.
    unreserved_ports: Problem,
    /// Ports that are forwarded to allocations; `None` until they are known.
    forwarded: Option<BTreeSet<ForwardedPort>>,
    /// Why they are not, if so.
    unforwarded_ports: Problem,
    /// Addresses that are forwarded to loopback; `None` unless that is the node's only address.
    loopback: Option<BTreeSet<SocketAddrV4>>,
    /// Why they are not, if so.
    loopback_problem: Problem,
    /// Why iptables' filter does not let traffic of the mesh pass, if so.
    closed_filter: Problem,
    /// The chain of iptables-legacy that lacks a rule for the mesh.
    legacy: Option<&'static str>,
}

impl Guard {
    /// Writes the rules. Without an uplink, the interface of the default route counts as the one that leads
    /// outside.
    pub async fn start(network: &Network, uplink: Option<&str>) -> Self {
        let outward = match uplink {
            Some(uplink) => Some(uplink.to_owned()),
            None => network.outward(super::hops::OUTSIDE).await.ok(),
        };
        let mut guard = Self { outward, is_uplink: uplink.is_some(), ..Self::default() };
        guard.renew(network);
        guard
    }

    /// Writes the rules again; established connections continue.
    pub fn renew(&mut self, network: &Network) {
        self.is_router = network.is_router(self.outward.as_deref());
        let outcome = network.restore(&self.marks).and_then(|()| network.guard(self.outward.as_deref()));
        if outcome.is_err()
            && let Some(Err(error)) = self.outward.as_deref().map(|uplink| network.forward_unguarded(uplink))
        {
            tracing::error!(error = one_line(&error), "what comes in by the uplink is not forwarded");
        }
        let effect = "allocations do not reach the world outside and are not shielded from the node's neighbours";
        self.unguarded.note(outcome, effect);
        if self.unguarded_ipv6.is_some() {
            self.guard_ipv6(network);
        }
        self.relax_reverse_path_filter(network);
        self.look(network);
        if let Some(ports) = self.ports.take() {
            self.keep_ports(network, ports);
        }
        if let Some(ports) = self.forwarded.take() {
            self.forward_ports(network, ports);
        }
        if let Some(addresses) = self.loopback.take() {
            self.forward_to_loopback(network, addresses);
        }
        self.remember(network);
        self.unmended = self.lost(network);
    }

    /// Adapts to changed kernel parameters. Docker enables forwarding when it starts, and under the old
    /// rules its containers would get no replies. Reapplied sysctl files disable what the mesh needs.
    pub fn follow_parameters(&mut self, network: &Network) {
        let is_router_as_before = network.is_router(self.outward.as_deref()) == self.is_router;
        let lost = self.lost(network);
        if is_router_as_before && lost.is_subset(&self.unmended) {
            return;
        }
        match lost.first() {
            None => tracing::info!("forwarding was switched on or off for all of the node; its firewall rules follow"),
            Some(first) => tracing::warn!(
                parameters = lost.len(),
                first,
                "somebody has changed kernel parameters that the mesh needs; they are put back"
            ),
        }
        self.renew(network);
    }

    fn lost(&self, network: &Network) -> BTreeSet<String> {
        network.parameters_lost(Needs {
            outward: self.outward.as_deref(),
            is_uplink: self.is_uplink,
            ipv6: self.unguarded_ipv6.is_some(),
            ports: self.ports.as_ref(),
            forwarded: self.forwarded.as_ref(),
        })
    }

    /// Relaxes the reverse path filter for replies from the mesh: they arrive by the uplink, while packets
    /// to their senders leave by the mesh link.
    fn relax_reverse_path_filter(&mut self, network: &Network) {
        let uplink = self.outward.as_deref().filter(|_| self.is_uplink);
        let outcome = uplink.map_or(Ok(()), |uplink| network.loosen_reverse_path(uplink));
        self.strict_reverse_path.note(outcome, "processes of this node do not reach services on other nodes");
    }

    /// Copies the state stored in the firewall table, to restore it if somebody flushes the rules.
    pub fn remember(&mut self, network: &Network) {
        if self.unguarded.is_solved()
            && let Ok(marks) = network.marks()
        {
            self.marks = marks;
        }
    }

    /// Excludes these ports from the source ports of the node's own and of masqueraded connections, because
    /// packets to them are delivered to allocations.
    pub fn keep_ports(&mut self, network: &Network, ports: BTreeSet<u16>) {
        if self.ports.as_ref() == Some(&ports) {
            return;
        }
        let kept = network.restore(&self.marks).and_then(|()| network.keep_ports(&ports));
        let effect = "connections of the node's own may come from ports that lead to allocations, and get no answers";
        self.unreserved_ports.note(kept, effect);
        self.ports = Some(ports);
        self.remember(network);
    }

    /// Has the kernel forward these ports to allocations. Our programs do that for what comes in by the uplink.
    pub fn forward_ports(&mut self, network: &Network, ports: BTreeSet<ForwardedPort>) {
        if self.forwarded.as_ref() == Some(&ports) {
            return;
        }
        let outcome = network.restore(&self.marks).and_then(|()| network.forward_ports(&ports));
        let effect = "clients that come by other interfaces than the uplink do not reach allocations' ports";
        self.unforwarded_ports.note(outcome, effect);
        self.forwarded = Some(ports);
        self.remember(network);
    }

    /// Has the kernel forward these addresses to loopback. Call it again when an allocation's interface was added.
    pub fn forward_to_loopback(&mut self, network: &Network, addresses: BTreeSet<SocketAddrV4>) {
        let is_written = self.loopback.as_ref() == Some(&addresses) && self.loopback_problem.is_solved();
        let written = if is_written { Ok(()) } else { network.forward_to_loopback(&addresses) };
        let effect = "services that listen on 127.0.0.1 are not reachable by name";
        self.loopback_problem.note(written.and_then(|()| network.route_to_loopback()), effect);
        self.loopback = Some(addresses);
    }

    /// Writes the same rules for IPv6, and maintains them from now on.
    pub fn guard_ipv6(&mut self, network: &Network) {
        let guarded = network.restore(&self.marks).and_then(|()| network.guard_ipv6(self.outward.as_deref()));
        let effect = "allocations do not reach the world outside by IPv6, nor are shielded from it";
        self.unguarded_ipv6.get_or_insert_default().note(guarded, effect);
        self.remember(network);
    }

    /// Restores the rules if somebody has removed them.
    pub fn check(&mut self, network: &Network) {
        match network.is_guarded() {
            Ok(true) if self.unguarded.is_solved() => self.look(network),
            Ok(_) => {
                tracing::warn!("the node's firewall rules were gone and are put back");
                self.renew(network);
            }
            Err(_) => self.renew(network),
        }
    }

    /// Messages for the operator.
    pub fn notices(&self) -> Vec<String> {
        let ports = [&self.unreserved_ports, &self.unforwarded_ports, &self.loopback_problem];
        let own = [&self.unguarded, &self.strict_reverse_path, &self.closed_filter].into_iter().chain(ports);
        let own = own.chain(&self.unguarded_ipv6).filter_map(Problem::notice);
        own.chain(self.refused_by.iter().map(explain)).chain(self.legacy.map(explain_legacy)).collect()
    }

    /// Checks other firewalls again: Docker may have been started or have rewritten its rules.
    fn look(&mut self, network: &Network) {
        self.closed_filter.note(network.open_doors(), "what allocations send may be dropped by iptables' filter");
        let (refused_by, legacy) = (network.refused_by().unwrap_or_default(), kernel::legacy_filter_lacks("mc"));
        if (&refused_by, legacy) != (&self.refused_by, self.legacy) {
            (self.refused_by, self.legacy) = (refused_by, legacy);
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
fn explain(refusal: &Refusal) -> String {
    let (what, missed) = match refusal.by_node {
        true => ("is for the node itself", "get no answers from the node's DNS"),
        false => ("is forwarded", "do not reach the world outside"),
    };
    let remedy = match refusal.is_of_firewalld() {
        true => {
            "put interfaces `mc+` into its trusted zone: `firewall-cmd --permanent --zone=trusted --add-interface=mc+`, \
             then `firewall-cmd --reload`"
        }
        false => "allow there what comes from and goes to interfaces `mc+`",
    };
    let Refusal { chain, table, .. } = refusal;
    format!(
        "chain {chain} of table {table} refuses what {what} unless it is told otherwise: allocations {missed}; {remedy}"
    )
}
