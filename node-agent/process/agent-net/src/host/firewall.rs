//! Maintains the node's firewall rules for forwarded packets and the kernel parameters that the overlay
//! needs.
//!
//! They are written at the start, and again when the uplink changes, when another program changes a parameter,
//! and when one changes the rules. Other firewalls get rules for our traffic whenever they change. Remaining obstacles
//! appear in every report.

use super::saved_settings::SavedSettingsFile;
use crate::connections::STATS_PORT;
use crate::problem::Problem;
use agent_core::datapath::PEER_PORT;
use ipnet::Ipv6Net;
use model::mesh::mtls::TUNNEL_LISTENER_PORT;
use netlink::{
    BlockingChain, Direction, ForwardedPort, Network, OtherLinks, OverlayAddresses, RequiredSysctls, RulesetWatch,
    SavedState,
};
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddrV4};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use usertext::one_line;

/// A firewall reloads in many steps, which are awaited for this long.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// After a check of the rules, the next one waits this many times as long as it took. A ruleset may be huge and busy.
const PAUSE_FACTOR: u32 = 20;

/// The node's firewall rules and sysctls, and known problems with them.
#[derive(Debug, Default)]
pub struct Firewall {
    egress_link: Option<String>,
    /// Whether `egress_link` also carries the tunnels.
    is_uplink: bool,
    /// Whether the machine forwarded IPv4 and IPv6 by itself when the rules were written.
    is_router: [bool; 2],
    /// The machine's interfaces at that time.
    others: OtherLinks,
    /// Further interfaces with kernel ports.
    with_ports: BTreeSet<String>,
    /// Kernel parameters that could not be corrected.
    uncorrectable: BTreeSet<String>,
    /// Why replies from the overlay are dropped, if they are.
    strict_reverse_path: Problem,
    /// State that is stored in the firewall table, to restore it if the rules are flushed.
    saved: SavedState,
    saved_settings: Option<SavedSettingsFile>,
    /// Whether another program has excluded the egress interface from forwarding while this agent ran.
    was_excluded_since_start: bool,
    /// Why the rules are not in place, if so.
    ipv4_problem: Problem,
    /// The same for the IPv6 rules; `None` while the overlay does not use IPv6.
    ipv6_problem: Option<Problem>,
    blocking_chains: Vec<BlockingChain>,
    /// Ports of the node that are frontends; `None` until they are known.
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
    /// Why other firewalls cannot be read, if so.
    listing_problem: Problem,
    /// The chain of iptables-legacy that lacks a rule for the overlay.
    legacy_chain: Option<&'static str>,
    overlay: OverlayAddresses,
    /// Without it, changes of the ruleset are noticed only by the periodic check.
    watch: Option<RulesetWatch>,
    /// When a change of the ruleset is to be checked.
    check_due: Option<Instant>,
    last_check_took: Duration,
    /// Another program that has changed our rules, until they are repaired.
    changed_by: Option<String>,
}

impl Firewall {
    /// Writes the rules. Without an uplink, the interface of the default route is the egress interface.
    pub async fn start(
        network: &Network,
        uplink: Option<&str>,
        with_ports: BTreeSet<String>,
        saved_settings: Option<SavedSettingsFile>,
    ) -> Self {
        let egress_link = match uplink {
            Some(uplink) => Some(uplink.to_owned()),
            None => network.egress_link(crate::overlay::next_hops::DEFAULT_ROUTE_PROBE).await.ok(),
        };
        let watch = RulesetWatch::open(network).inspect_err(|error| on_watch_failure(error)).ok();
        let saved = saved_settings.as_ref().map(SavedSettingsFile::load).unwrap_or_default();
        let mut firewall = Self {
            egress_link,
            is_uplink: uplink.is_some(),
            with_ports,
            watch,
            saved,
            saved_settings,
            ..Self::default()
        };
        firewall.apply(network);
        firewall.was_excluded_since_start = false;
        firewall
    }

    /// Writes the rules again; established connections continue.
    pub fn apply(&mut self, network: &Network) {
        self.is_router = network.is_router(self.egress_link.as_deref());
        if let Err(error) = network.release_renamed(&self.others) {
            tracing::error!(error = one_line(&error), "failed to disable forwarding on a renamed interface");
        }
        self.others = network.other_links();
        let outcome = network.restore(&self.saved).and_then(|()| network.apply_firewall(self.egress_link.as_deref()));
        if outcome.is_err()
            && let Some(Err(error)) = self.egress_link.as_deref().map(|uplink| network.forward_without_firewall(uplink))
        {
            tracing::error!(error = one_line(&error), "failed to enable forwarding on the uplink");
        }
        let effect = "failed to write the firewall rules, so allocations have no external connectivity and are not \
             isolated from the node's neighbours";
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

    /// Returns the parameters that another program has changed, as reapplied sysctl files do; [`Self::apply`] corrects them.
    /// Also adapts to forwarding that Docker enables when it starts: under the old rules its containers would get no replies.
    pub fn check_sysctls(&mut self, network: &Network) -> BTreeSet<String> {
        if network.is_router(self.egress_link.as_deref()) != self.is_router {
            tracing::info!("global IP forwarding was enabled or disabled; updating the firewall rules");
            self.apply(network);
        } else if network.other_links() != self.others {
            tracing::debug!("the machine's interfaces have changed; updating the firewall rules");
            self.apply(network);
        }
        &self.drifted_sysctls(network) - &self.uncorrectable
    }

    pub fn egress_link(&self) -> Option<&str> {
        self.egress_link.as_deref()
    }

    /// Whether ports have to be reserved again. The kernel sends no notification of that.
    pub fn has_lost_reservation(&self) -> bool {
        let lost = self.reserved_ports.as_ref().and_then(netlink::missing_reservation);
        lost.is_some_and(|parameter| !self.uncorrectable.contains(parameter))
    }

    fn drifted_sysctls(&self, network: &Network) -> BTreeSet<String> {
        network.drifted_sysctls(RequiredSysctls {
            egress_link: self.egress_link.as_deref(),
            is_uplink: self.is_uplink,
            ipv6: self.ipv6_problem.is_some(),
            ports: self.reserved_ports.as_ref(),
            others: &self.others,
            with_ports: &self.with_ports,
        })
    }

    /// Relaxes the reverse path filter for replies from the overlay: they arrive by the uplink, while packets
    /// to their senders leave by the overlay link. Likewise, the best route to a client need not lead through the interface
    /// whose kernel port it uses.
    fn relax_reverse_path_filter(&mut self, network: &Network) {
        let uplink = self.egress_link.as_deref().filter(|_| self.is_uplink);
        let further = self.with_ports.iter().map(String::as_str).filter(|link| if_nametoindex(*link).is_ok());
        let outcome = uplink.into_iter().chain(further).try_for_each(|link| network.loosen_reverse_path(link));
        self.strict_reverse_path.record(
            outcome,
            "failed to relax rp_filter on the uplink, so this node's processes cannot reach services on other nodes",
        );
    }

    /// Copies the state stored in the firewall table, to restore it if the rules are flushed.
    pub fn save_state(&mut self, network: &Network) {
        if self.ipv4_problem.is_clear()
            && let Ok(saved) = network.saved_state()
            && saved != self.saved
        {
            self.was_excluded_since_start |= saved.excluded_link().is_some() && self.saved.excluded_link().is_none();
            if let Some(file) = &self.saved_settings {
                file.save(&saved);
            }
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
        let effect =
            "failed to reserve ports, so the node's outgoing connections may use a service port and get no replies";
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
        let effect = "failed to forward host ports, so they are reachable only through the uplink";
        self.forwarding_problem.record(outcome, effect);
        self.forwarded = Some(ports);
        self.save_state(network);
    }

    /// Has the kernel forward these addresses to loopback. Call it again when an allocation's interface was added.
    pub fn forward_to_loopback(&mut self, network: &Network, addresses: BTreeSet<SocketAddrV4>) {
        let is_written = self.loopback.as_ref() == Some(&addresses) && self.loopback_problem.is_clear();
        let written = if is_written { Ok(()) } else { network.forward_to_loopback(&addresses) };
        let effect =
            "failed to forward ports to loopback, so services that listen on 127.0.0.1 are not reachable by name";
        self.loopback_problem.record(written.and_then(|()| network.route_to_loopback()), effect);
        self.loopback = Some(addresses);
    }

    /// Writes the same rules for IPv6, and maintains them from now on.
    pub fn enable_ipv6(&mut self, network: &Network) {
        let applied =
            network.restore(&self.saved).and_then(|()| network.apply_firewall_ipv6(self.egress_link.as_deref()));
        let effect = "failed to write the IPv6 firewall rules, so allocations have no external IPv6 connectivity and are \
             not isolated";
        self.ipv6_problem.get_or_insert_default().record(applied, effect);
        self.save_state(network);
    }

    /// Describes what another program has done to the rules, which then need [`Self::repair`]. Otherwise it follows other
    /// firewalls.
    pub fn check(&mut self, network: &Network) -> Option<String> {
        let began = Instant::now();
        self.check_due = None;
        self.changed_by = self.watch.as_mut().and_then(RulesetWatch::take_changed_by).or(self.changed_by.take());
        if let Some(program) = &self.changed_by {
            return Some(format!("{program} changed the node's firewall rules"));
        }

        match network.has_firewall() {
            Ok(true) if self.ipv4_problem.is_clear() => self.check_other_firewalls(network),
            Ok(false) if self.ipv4_problem.is_clear() => {
                return Some("the node's firewall rules were removed".to_owned());
            }
            _ => self.apply(network),
        }
        self.last_check_took = began.elapsed();
        None
    }

    pub fn repair(&mut self, network: &Network) {
        self.changed_by = None;
        self.apply(network);
    }

    pub fn check_again_in(&mut self, delay: Duration) {
        self.check_due = Some(Instant::now() + delay);
    }

    /// Returns when the ruleset has changed, so that [`Self::check`] is due. Can be canceled.
    pub async fn wait_for_change(&mut self) {
        loop {
            match (self.check_due, &mut self.watch) {
                (Some(due), _) => return sleep_until(due).await,
                // Writing the rules changes the ruleset, so a failure would be repeated without end.
                (None, Some(watch)) if self.ipv4_problem.is_clear() => match watch.changed().await {
                    Ok(()) => {
                        self.check_due = Some(Instant::now() + SETTLE_TIME.max(self.last_check_took * PAUSE_FACTOR))
                    }
                    Err(error) => {
                        on_watch_failure(&error);
                        self.watch = None;
                    }
                },
                (None, _) => std::future::pending().await,
            }
        }
    }

    /// Lets the mesh's tunnels and other agents' datagrams to the node's overlay address pass other firewalls.
    pub fn accept_tunnels(&mut self, network: &Network, overlay_address: IpAddr) {
        if let IpAddr::V4(address) = overlay_address {
            self.overlay.tunnels = Some(SocketAddrV4::new(address, TUNNEL_LISTENER_PORT));
            self.overlay.agent_ports = &[STATS_PORT, PEER_PORT];
            self.check_other_firewalls(network);
        }
    }

    /// Lets the overlay's IPv6 packets pass other firewalls.
    pub fn accept_ipv6_from(&mut self, network: &Network, prefix: Option<Ipv6Net>) {
        self.overlay.ipv6_prefix = prefix;
        self.check_other_firewalls(network);
    }

    /// Messages for the operator.
    pub fn notices(&self) -> Vec<String> {
        let ports = [&self.reservation_problem, &self.forwarding_problem, &self.loopback_problem];
        let own = [&self.ipv4_problem, &self.strict_reverse_path, &self.listing_problem].into_iter().chain(ports);
        let own = own.chain(&self.ipv6_problem).filter_map(Problem::notice);
        let excluded = self.saved.excluded_link().filter(|_| self.was_excluded_since_start);
        let own = own.chain(excluded.map(explain_exclusion));
        own.chain(self.blocking_chains.iter().map(explain)).chain(self.legacy_chain.map(explain_legacy)).collect()
    }

    /// Checks other firewalls again: Docker may have been started or have rewritten its rules.
    fn check_other_firewalls(&mut self, network: &Network) {
        let mut blocking_chains = Vec::new();
        self.listing_problem.record(
            network.open_other_firewalls(self.overlay).map(|blocking| blocking_chains = blocking),
            "failed to read the rules of other firewalls, which may drop traffic from allocations",
        );
        let legacy = bpf_loader::legacy_chain_needing_rule("mc");
        if (&blocking_chains, legacy) != (&self.blocking_chains, self.legacy_chain) {
            (self.blocking_chains, self.legacy_chain) = (blocking_chains, legacy);
            self.notices().iter().for_each(|notice| tracing::warn!("{notice}"));
        }
    }
}

/// The agent keeps the parameter at 1, so it cannot see whether the other program has changed its mind.
fn explain_exclusion(link: &str) -> String {
    format!(
        "another program disabled forwarding from {link}, so the agent has enabled it for allocations only, and drops \
         other forwarded traffic from there; to forward that again, run `sysctl net.ipv4.ip_forward=0`, wait five \
         seconds, and run `sysctl net.ipv4.ip_forward=1`"
    )
}

/// Explains how to open iptables-legacy manually: inserting a rule would require rewriting all of its
/// tables.
fn explain_legacy(chain: &str) -> String {
    format!(
        "iptables-legacy drops forwarded packets by default, so allocations have no external connectivity; allow \
         them with `iptables-legacy -I {chain} -i mc+ -j ACCEPT` and `iptables-legacy -I {chain} -o mc+ -j ACCEPT`"
    )
}

/// Explains what does not work because of another firewall, and how to allow it.
fn explain(blocking: &BlockingChain) -> String {
    let BlockingChain { chain, table, direction, reason } = blocking;
    let (effect, rules) = match direction {
        Direction::Prerouting => {
            return format!(
                "firewalld checks the reverse path of IPv6 packets, and adding an exception failed ({reason}), so this node's \
                 programs cannot reach other nodes' allocations over IPv6; set `IPv6_rpfilter=loose` in firewalld.conf"
            );
        }
        Direction::Input => (
            "allocations cannot reach the node's DNS resolver, or the mesh's tunnels fail",
            format!(
                "port 53 from the interfaces `mc+`, UDP ports {STATS_PORT} and {PEER_PORT}, and TCP port {TUNNEL_LISTENER_PORT}"
            ),
        ),
        Direction::Forward => {
            ("allocations have no external connectivity", "traffic from and to the interfaces `mc+`".to_owned())
        }
        Direction::Output => ("the node cannot reach allocations", "traffic to the interfaces `mc+`".to_owned()),
    };
    let remedy = if blocking.is_firewalld() {
        "run `firewall-cmd --permanent --zone=meshctl --add-interface=mc+`, `firewall-cmd --permanent \
         --add-service=meshctl-node` and `firewall-cmd --reload`"
            .to_owned()
    } else {
        format!("add rules there that accept {rules}")
    };
    format!(
        "chain {chain} of table {table} denies packets by default, and adding rules to it failed ({reason}), so \
         {effect}; {remedy}"
    )
}

fn on_watch_failure(error: &dyn std::error::Error) {
    tracing::warn!(error = one_line(error), "failed to watch the firewall rules; will check them once a minute");
}
