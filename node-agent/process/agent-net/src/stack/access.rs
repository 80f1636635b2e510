//! Keeps the kernel's table of whom each port admits in line with the node's firewall and the services' allowlists.

use super::Stack;
use crate::problem::Problem;
use crate::uplink::addresses;
use agent_core::datapath::{NetError, PortAllowlists};
use agent_core::node::kept_settings::KeptSettings;
use dataplane::allowlists::{Allowlists, OwnNode};
use dataplane::{KernelPort, Proto};
use ipnet::IpNet;
use model::node::closed_ports::ClosedPorts;
use model::{AllocId, RoutingSnapshot};
use netlink::{ForwardedPort, TransitLinks};
use nix::net::if_::if_nametoindex;
use nomad_api::routes::{PortKind, RoutePort};
use port_access::{Clients, Destination, Entries, Ruleset, Verdict, Verdicts};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;
use usertext::one_line;

/// A host port at another interface than the uplink takes one nftables rule for each range of clients.
const FORWARDED_RANGES_MAX: usize = 1024;
/// Polling for the members of large sets takes at most one part in so many of the time.
const POLL_TIME_SHARE: u32 = 20;

#[derive(Default)]
pub(super) struct PortAccess {
    nf_tables: Ruleset,
    legacy: Ruleset,
    /// When `nf_tables` may be read again without a notification.
    next_poll: Option<Instant>,
    /// For each of the node's addresses that can have ports, by protocol. The operator's exemptions are not applied.
    verdicts: BTreeMap<Destination, Verdicts>,
    /// Likewise for the addresses with forwarded ports, by protocol and by the interface at which a client arrives.
    by_link: BTreeMap<(IpAddr, u8, String), Verdicts>,
    pub allowlists: Allowlists,
    /// The lists of the allocations in the node's network, by their own jobs.
    announced: BTreeMap<AllocId, PortAllowlists>,
    /// What `allowlists` was made for. `None` if the routing has changed since.
    own: Option<OwnNode>,
    has_changed: bool,
    /// What the kernel's map holds. `None` if that has to be read.
    written: Option<Entries>,
    /// `None` if the routing rules have to be read.
    transit_links: Option<TransitLinks>,
    nf_tables_problem: Problem,
    legacy_problem: Problem,
    transit_problem: Problem,
    forwarding_problem: Problem,
}

impl PortAccess {
    /// What the firewall does with a port. `None` for an address that has none.
    pub fn verdict(&self, address: IpAddr, port: KernelPort) -> Option<&Verdict> {
        let is_there = |to: &Destination| to.address == address && to.protocol == port.proto.number();
        self.verdicts.iter().find(|(to, _)| is_there(to)).map(|(_, verdicts)| verdicts.at(port.port))
    }

    /// Notes whether the lists have to be made again.
    pub fn on_routing(&mut self, old: Option<&RoutingSnapshot>, new: &RoutingSnapshot, has_new_nodes: bool) {
        let is_affected = old.is_none_or(|old| {
            let mut changed = old.services_changed(new).flat_map(|(old, new)| old.into_iter().chain(new));
            (!self.allowlists.is_empty()
                && (has_new_nodes || old.addresses != new.addresses || old.mesh.allocs != new.mesh.allocs))
                || changed.any(|service| self.allowlists.depend_on(service))
        });
        if is_affected {
            self.own = None;
        }
    }

    pub fn notices(&self) -> impl Iterator<Item = String> {
        let problems = [&self.nf_tables_problem, &self.legacy_problem, &self.transit_problem, &self.forwarding_problem];
        problems.into_iter().filter_map(Problem::notice)
    }

    fn ruleset(&self) -> Ruleset {
        Ruleset { tables: [self.nf_tables.tables.as_slice(), &self.legacy.tables].concat(), ..Ruleset::default() }
    }

    /// The ports that the firewall sends elsewhere.
    fn redirected(&self) -> BTreeSet<(IpAddr, KernelPort)> {
        let mut ports = BTreeSet::new();
        for (to, verdicts) in &self.verdicts {
            let ranges = verdicts.by_range().filter(|(_, verdict)| verdict.is_redirected);
            let proto = Proto::of(to.protocol);
            ports.extend(ranges.flat_map(|(range, _)| range).map(|port| (to.address, KernelPort { port, proto })));
        }
        ports
    }
}

impl Stack {
    /// Reads the rules of nf_tables. If that fails, those from before stay in force.
    pub(super) fn read_nf_tables(&mut self) {
        let access = &mut self.access;
        let began = Instant::now();
        let found = netlink::inbound_ruleset();
        access.next_poll = Some(began + began.elapsed() * POLL_TIME_SHARE);
        let outcome = found.map(|found| {
            if std::mem::replace(&mut access.nf_tables, found) != access.nf_tables {
                access.verdicts.clear();
                self.publisher.changed.intentions = true;
            }
        });
        access
            .nf_tables_problem
            .record(outcome, "failed to follow the node's firewall, so its changes do not apply to jobs' ports");
    }

    /// Reads what changes without a notification.
    pub(super) fn poll_firewall(&mut self) {
        if self.access.nf_tables.is_volatile && self.access.next_poll.is_none_or(|next| next <= Instant::now()) {
            self.read_nf_tables();
        }
        self.read_legacy_tables();
    }

    /// As [`Self::read_nf_tables`], for iptables-legacy.
    pub(super) fn read_legacy_tables(&mut self) {
        let access = &mut self.access;
        let outcome = legacy_ruleset().map(|found| {
            if std::mem::replace(&mut access.legacy, found) != access.legacy {
                access.verdicts.clear();
                self.publisher.changed.intentions = true;
            }
        });
        access
            .legacy_problem
            .record(outcome, "failed to read iptables-legacy, so its changes do not apply to jobs' ports");
    }

    /// Evaluates the firewall for the addresses that have no verdicts yet.
    pub(super) fn evaluate_firewall(&mut self) {
        let destinations = self.destinations();
        if self.access.verdicts.keys().eq(&destinations) {
            return;
        }
        let access = &mut self.access;
        let ruleset = access.ruleset();
        access.by_link.clear();
        access.verdicts.retain(|to, _| destinations.contains(to));
        for to in destinations {
            access.verdicts.entry(to).or_insert_with_key(|to| ruleset.evaluate(to));
        }
        access.has_changed = true;
        if self.ports.set_redirected(self.access.redirected()) {
            self.check_ports_in_use();
        }
    }

    /// Writes the table. The frontends must be compiled, but not written yet, so that none is open before it is judged.
    pub(super) fn publish_access(&mut self, routing: &RoutingSnapshot) -> Result<(), NetError> {
        self.keep_served_ports();
        if self.access.own.is_none() || !self.access.allowlists.is_empty() {
            let own = self.own_node(routing);
            if self.access.own.as_ref() != Some(&own) {
                let allowlists = Allowlists::new(routing, &own);
                self.access.has_changed |=
                    std::mem::replace(&mut self.access.allowlists, allowlists) != self.access.allowlists;
                self.access.own = Some(own);
            }
        }
        if !std::mem::take(&mut self.access.has_changed) && self.access.written.is_some() {
            return Ok(());
        }

        let mut verdicts = self.access.verdicts.clone();
        verdicts.values_mut().for_each(|one| one.exempt(self.config.data_path.firewall_exempt_ports.iter().copied()));
        let mut wanted = Entries::default();
        if !verdicts.values().all(Verdicts::admits_everybody) {
            for (to, verdicts) in &verdicts {
                if let Some(key) = self.publisher.image().map_key(to.address) {
                    wanted.add_ports(to.address, key, to.protocol, verdicts);
                }
            }
        }
        self.access.allowlists.add_to(&mut wanted);
        let present = self.access.written.take().map_or_else(|| self.datapath.load_port_access(), Ok)?;
        self.datapath.publish_port_access(&present, &wanted)?;
        self.access.written = Some(wanted);
        self.announce_closed_ports(&verdicts);
        Ok(())
    }

    pub(super) fn announce_allowlists(&mut self, id: AllocId, lists: PortAllowlists) {
        let announced = &mut self.access.announced;
        if lists.is_empty() && announced.remove(&id).is_none() {
            return;
        }
        announced.extend((!lists.is_empty()).then_some((id, lists)));
        self.review_allowlists();
    }

    /// Makes the next publication compute the allowlists again.
    pub(super) fn review_allowlists(&mut self) {
        self.access.own = None;
        self.publisher.changed.intentions = true;
    }

    /// The keys of the node's IPv6 addresses may have changed.
    pub(super) fn rewrite_access(&mut self) {
        self.access.has_changed = true;
    }

    /// Applies the firewall to the host ports that nftables forwards for clients at other interfaces than the uplink.
    pub(super) fn restrict_forwarded(&mut self, ports: BTreeSet<ForwardedPort>) -> BTreeSet<ForwardedPort> {
        let mut shortened = None;
        let mut restricted = BTreeSet::new();
        for mut port in ports {
            let listed = port.allow.as_ref().map(|ranges| Clients::of(ranges.iter().copied().map(IpNet::V4)));
            for (link, admitted) in self.admitted_by_link(&port) {
                let both =
                    listed.as_ref().map_or_else(|| Clients::clone(&admitted), |listed| listed.intersection(&admitted));
                let mut ranges =
                    both.ranges().filter_map(|range| if let IpNet::V4(range) = range { Some(range) } else { None });
                port.allow_by_link.insert(link, ranges.by_ref().take(FORWARDED_RANGES_MAX).collect());
                shortened = ranges.next().map(|_| port.at).or(shortened);
            }
            restricted.insert(port);
        }
        self.access.forwarding_problem.set(shortened.map(|at| {
            format!(
                "the firewall admits more than {FORWARDED_RANGES_MAX} ranges of clients at {at}, and the rest is refused; accept \
                 that port in the firewall, and block clients in its prerouting hook"
            )
        }));
        restricted
    }

    /// The interfaces at which the firewall restricts a forwarded port, each with the clients that it admits there.
    fn admitted_by_link(&mut self, port: &ForwardedPort) -> Vec<(String, Arc<Clients>)> {
        let access = &mut self.access;
        let has_rules = !access.nf_tables.tables.is_empty() || !access.legacy.tables.is_empty();
        if !has_rules || self.config.data_path.firewall_exempt_ports.contains(&port.at.port()) {
            return Vec::new();
        }
        let further = self.interfaces.others.with_ports().map(|further| &further.name);
        let mut links: BTreeSet<&String> = further.chain(self.interfaces.closed_addresses.values()).collect();
        // A client at the uplink can address the port of another interface too.
        links.extend(self.uplink.get().map(|uplink| &uplink.name).filter(|_| !port.is_uplink));

        let protocol = if port.is_udp { Proto::Udp } else { Proto::Tcp }.number();
        let mut admitted = Vec::new();
        for link in links.into_iter().filter(|link| !netlink::is_engine_bridge(link)) {
            let address = IpAddr::V4(*port.at.ip());
            let interface = link.clone();
            let key = (address, protocol, interface.clone());
            if !access.by_link.contains_key(&key) {
                let ifindex = if_nametoindex(link.as_str()).unwrap_or_default();
                let verdicts = access.ruleset().evaluate(&Destination { address, protocol, interface, ifindex });
                access.by_link.insert(key.clone(), verdicts);
            }
            admitted.extend(access.by_link[&key].at(port.at.port()).admitted.clone().map(|clients| (key.2, clients)));
        }
        admitted
    }

    /// The clients from outside the cluster that the firewall admits at a job's port. `None` for all.
    pub(super) fn firewall_clients(&self, address: IpAddr, port: KernelPort) -> Option<&Clients> {
        let is_exempt = self.config.data_path.firewall_exempt_ports.contains(&port.port);
        self.access.verdict(address, port).filter(|_| !is_exempt)?.admitted.as_deref()
    }

    /// Keeps the routing rules in place that back up the firewall rules against transit traffic.
    pub(super) async fn limit_transit(&mut self) {
        let outcome = match self.network.transit_links(self.firewall.egress_link()) {
            // The rules stay while the firewall's record of forwarding is missing, which is what they are for.
            Ok(_) if !self.network.has_firewall().unwrap_or(false) => return,
            Ok(links) if self.access.transit_links.as_ref() == Some(&links) => return,
            Ok(links) => self.network.limit_transit(&links).await.map(|()| self.access.transit_links = Some(links)),
            Err(_) => return,
        };
        let effect =
            "failed to add routing rules, so this machine routes between its networks if the firewall is flushed";
        self.access.transit_problem.record(outcome, effect);
    }

    /// Network managers remove routing rules that they do not know.
    pub(super) fn forget_transit_rules(&mut self) {
        self.access.transit_links = None;
    }

    /// The node's addresses that can have ports, each with the interface at which its clients arrive.
    fn destinations(&self) -> BTreeSet<Destination> {
        let Some(uplink) = self.uplink.get() else { return BTreeSet::new() };
        let of_pools = self.routing.iter().flat_map(|routing| routing.addresses.assigned.keys().copied());
        let all = self.served_addresses().into_iter().chain(self.first_ipv6()).chain(of_pools);
        let mut interfaces: BTreeMap<IpAddr, (&str, u32)> =
            all.map(|address| (address, (&*uplink.name, uplink.ifindex))).collect();
        for (address, name) in self.host_networks.interfaces() {
            interfaces.insert(IpAddr::V4(*address), (name, if_nametoindex(name.as_str()).unwrap_or_default()));
        }
        for further in self.interfaces.others.with_ports() {
            interfaces.extend(further.addresses.iter().map(|address| (*address, (&*further.name, further.ifindex))));
        }

        let mut destinations = BTreeSet::new();
        for (address, (interface, ifindex)) in interfaces {
            for protocol in [Proto::Tcp, Proto::Udp].map(Proto::number) {
                destinations.insert(Destination { address, protocol, interface: interface.to_owned(), ifindex });
            }
        }
        destinations
    }

    /// The uplink's IPv6 address that shares its ports with the node's own address.
    pub(super) fn first_ipv6(&self) -> Option<IpAddr> {
        addresses::served_ipv6(&self.uplink.get()?.addresses, self.publisher.image()).0.map(IpAddr::V6)
    }

    fn own_node(&self, routing: &RoutingSnapshot) -> OwnNode {
        let mut unlisted = Vec::new();
        for alloc in self.allocs.all() {
            unlisted.extend(alloc.allow(routing).into_iter().map(|(port, clients)| (alloc.address, port, clients)));
        }
        let mapped = self.allocs.all().flat_map(|alloc| alloc.ports.iter().map(|port| (alloc.address, port.to)));
        let of_machine = self.interfaces.own_addresses.iter().chain(&self.interfaces.link_local_addresses);
        let own = of_machine.copied().chain([self.config.address]).chain(self.overlay.address());
        OwnNode {
            id: self.config.node_id,
            addresses: own.filter(|address| !address.is_loopback()).collect(),
            reserved_ports: self.ports.reserved().iter().map(|reserved| reserved.port).collect(),
            behind_host_ports: mapped.collect(),
            announced: self.access.announced.values().flat_map(Clone::clone).collect(),
            unlisted,
        }
    }

    /// After an upgrade from the open defaults, exempts the ports that are served now and that the firewall would restrict.
    fn keep_served_ports(&mut self) {
        let Some(data_dir) = self.config.upgraded_dir.take() else { return };
        // A host port has both protocols, and nearly always serves TCP alone.
        let is_used = |port: &RoutePort| {
            port.kind == PortKind::KernelPort || port.kind == PortKind::HostPort && port.proto == "tcp"
        };
        let is_restricted = |row: &RoutePort| {
            let proto = if row.proto == "udp" { Proto::Udp } else { Proto::Tcp };
            self.firewall_clients(row.address, KernelPort { port: row.port, proto }).is_some()
        };
        let restricted = self.port_table().into_iter().filter(|port| is_used(port) && is_restricted(port));
        let kept = KeptSettings {
            firewall_exempt_ports: restricted.map(|port| port.port).collect(),
            ..KeptSettings::default()
        };
        self.config.data_path.firewall_exempt_ports.extend(&kept.firewall_exempt_ports);
        self.access.has_changed = true;
        let saved = kept.save(&data_dir).map_err(|error| one_line(&error));
        if let Err(error) =
            saved.and_then(|()| KeptSettings::mark_complete(&data_dir).map_err(|error| error.to_string()))
        {
            tracing::error!(
                error,
                "failed to record the ports that stay open after the upgrade; the next start tries again"
            );
        }
    }

    fn announce_closed_ports(&self, verdicts: &BTreeMap<Destination, Verdicts>) {
        let mut closed = ClosedPorts::default();
        for (to, verdicts) in verdicts.iter().filter(|(to, _)| to.address == self.config.address) {
            let ranges = verdicts.by_range().filter(|(_, verdict)| verdict.is_closed()).map(|(range, _)| range);
            if Proto::of(to.protocol) == Proto::Tcp { &mut closed.tcp } else { &mut closed.udp }.extend(ranges);
        }
        self.config.closed_ports.send_if_modified(|known| std::mem::replace(known, closed.clone()) != closed);
    }
}

pub(crate) fn legacy_ruleset() -> io::Result<Ruleset> {
    let tables = bpf_loader::legacy_tables()?.iter().map(port_access::iptables::LegacyTable::parse).collect();
    let mut ruleset = Ruleset { tables, ..Ruleset::default() };
    netlink::read_address_lists(&mut ruleset).map_err(io::Error::other)?;
    Ok(ruleset)
}
