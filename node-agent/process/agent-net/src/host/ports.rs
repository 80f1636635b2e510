//! Ports of the node that neither tags nor jobs can take: its own, and those on which other programs listen.

use super::saved_ports::SavedPorts;
use crate::problem::Problem;
use agent_core::datapath::{TUNNEL_PORT, WIREGUARD_PORT};
use agent_core::node::listeners::Listeners;
use dataplane::{KernelPort, MapImage, Proto};
use model::{AllocatedPort, JobId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::time::Instant;

/// Ports for administration and the servers' default ports.
const ALWAYS_RESERVED: [u16; 4] = [22, 4646, 4647, 4648];

/// How long a port stays held after its program has ended, so that a restarting program gets it
/// back. A service that gets the port keeps it.
const HOLD_TIME: Duration = Duration::from_secs(300);

/// How many ports a notice names.
const NAMED_MAX: usize = 5;

#[derive(Debug)]
pub struct NodePorts {
    address: IpAddr,
    reserved: BTreeSet<KernelPort>,
    held: HeldPorts,
    /// The ports that the node's firewall redirects, which count as those of programs.
    redirected: BTreeSet<(IpAddr, KernelPort)>,
    saved: Option<SavedPorts>,
    /// The host ports whose allocations have ended, with the job and the time.
    released: BTreeMap<SocketAddr, (JobId, Instant)>,
    /// Programs that external clients cannot reach, because a service or allocation had their port first.
    shadowed_problem: Problem,
}

impl NodePorts {
    /// `binds` are the other addresses on which the agent listens.
    pub fn new(address: IpAddr, dns_bind: Option<SocketAddr>, binds: &[SocketAddr]) -> Self {
        let held = HeldPorts::default();
        let shadowed_problem = Problem::default();
        Self {
            address,
            reserved: reserved(dns_bind, binds),
            held,
            redirected: BTreeSet::new(),
            saved: None,
            released: BTreeMap::new(),
            shadowed_problem,
        }
    }

    /// The programs that an earlier agent has seen get as much time to listen again as after their own restart.
    pub fn with_saved(mut self, saved: Option<SavedPorts>) -> Self {
        let now = Instant::now();
        self.held.held.extend(saved.iter().flat_map(SavedPorts::ports).map(|held| (*held, now)));
        Self { saved, ..self }
    }

    pub fn reserve_for_wireguard(&mut self) {
        self.reserved.insert(KernelPort { port: WIREGUARD_PORT, proto: Proto::Udp });
    }

    /// Ports on which the node itself is reachable.
    pub fn reserved(&self) -> &BTreeSet<KernelPort> {
        &self.reserved
    }

    /// Ports that other programs hold, with the node's address at which they do.
    pub fn held(&self) -> BTreeSet<(IpAddr, KernelPort)> {
        self.held.held.keys().copied().collect()
    }

    /// Those of [`Self::held`] that are in use now.
    pub fn in_use(&self) -> impl Iterator<Item = (IpAddr, KernelPort)> {
        let last_look = self.held.last_look;
        self.held.held.iter().filter(move |(_, seen)| Some(**seen) == last_look).map(|(held, _)| *held)
    }

    /// Likewise at an address for which no ports are held.
    pub fn in_use_at(&self, address: IpAddr) -> impl Iterator<Item = (IpAddr, KernelPort)> {
        self.held
            .previous
            .iter()
            .flat_map(move |listeners| listeners.answering_at(address))
            .map(move |port| (address, port))
    }

    /// Returns whether they have changed.
    pub fn set_redirected(&mut self, ports: BTreeSet<(IpAddr, KernelPort)>) -> bool {
        std::mem::replace(&mut self.redirected, ports) != self.redirected
    }

    fn holders(&self) -> Listeners {
        let mut holders = Listeners::read();
        holders.extend(self.redirected.iter().copied());
        holders
    }

    /// Ports that other programs hold at a single IPv6 address.
    pub fn held_ipv6(&self) -> BTreeSet<(Ipv6Addr, KernelPort)> {
        self.held.held_ipv6.keys().copied().collect()
    }

    /// Keeps the ports for the job's next allocation, as long as a restarting program keeps its own.
    pub fn release(&mut self, ports: &[AllocatedPort], job: &JobId) {
        let now = Instant::now();
        self.released.retain(|_, (_, at)| now.duration_since(*at) < HOLD_TIME);
        self.released.extend(ports.iter().map(|port| (port.socket_addr(self.address), (job.clone(), now))));
    }

    /// Whether the job has had the port until recently.
    pub fn was_jobs(&self, port: &AllocatedPort, job: &JobId) -> bool {
        let released = self.released.get(&port.socket_addr(self.address));
        released.is_some_and(|(owner, at)| owner == job && at.elapsed() < HOLD_TIME)
    }

    /// The first of an allocation's ports that is taken at its address.
    pub fn conflict(&self, requested: &[AllocatedPort]) -> Option<u16> {
        let address_of = |port: &AllocatedPort| port.socket_addr(self.address).ip();
        let addresses: BTreeSet<IpAddr> = requested.iter().map(address_of).collect();
        let holders = self.holders().without_transient_udp(self.held.previous.as_ref());
        addresses.into_iter().find_map(|address| {
            let held = holders.at(address);
            let reserved = self.reserved.iter().filter(|port| port.proto == Proto::Tcp);
            let taken: BTreeSet<u16> = held.iter().chain(reserved).map(|port| port.port).collect();
            let here = requested.iter().filter(|port| address_of(port) == address);
            here.map(|port| port.host_port).find(|port| taken.contains(port))
        })
    }

    /// Checks on which ports programs listen now, and returns those that became free. `served` are the node's addresses
    /// at which services and allocations may have ports, and `image` says which ones do. It also keeps the backends
    /// of instances that have left, so the `listed` ones come from the catalog.
    pub fn refresh(
        &mut self,
        served: &[IpAddr],
        image: &MapImage,
        listed: impl Iterator<Item = (IpAddr, u16)>,
    ) -> BTreeSet<KernelPort> {
        // The entry of the node's own address also stands for its first IPv6 address, but may leave that to a program.
        let is_frontend = |address: IpAddr, port| match address {
            IpAddr::V4(_) => dataplane::is_frontend(image, address, port),
            IpAddr::V6(_) => dataplane::serves(image, address, port),
        };
        let now = Instant::now();
        let listening = dataplane::instance_ports(image);
        let mut free = self.held.refresh(now, self.holders(), served, is_frontend);
        let listed = self.own_ports(listed);
        free.extend(self.held.release_after_instances(now, &listed));
        if let Some(saved) = &mut self.saved {
            let of_machine = self.held.held.keys().filter(|(_, port)| !self.held.of_instances.contains(port));
            saved.save(of_machine.copied().collect());
        }
        let shadowed = self.held.shadowed.iter().filter(|(address, _)| *address == self.address).map(|(_, port)| port);
        self.shadowed_problem.set(explain(shadowed.filter(|port| !listening.contains(*port))));
        free
    }

    /// Those at the node's address will free their ports as soon as they have ended.
    pub fn note_instances(&mut self, listed: impl Iterator<Item = (IpAddr, u16)>) {
        let ports = self.own_ports(listed);
        self.held.of_instances.extend(ports);
    }

    fn own_ports(&self, listed: impl Iterator<Item = (IpAddr, u16)>) -> BTreeSet<KernelPort> {
        let own = listed.filter(|(address, _)| *address == self.address);
        own.flat_map(|(_, port)| [Proto::Tcp, Proto::Udp].map(|proto| KernelPort { port, proto })).collect()
    }

    /// A message for the operator.
    pub fn notice(&self) -> Option<String> {
        self.shadowed_problem.notice()
    }
}

/// Describes listeners that are shadowed by frontends. Another scheduler, which chooses ports from the same range, is
/// the likely cause.
fn explain<'a>(ports: impl Iterator<Item = &'a KernelPort>) -> Option<String> {
    let ports: BTreeSet<u16> = ports.map(|port| port.port).collect();
    let first = ports.first()?;
    let named: Vec<String> = ports.iter().take(NAMED_MAX).map(u16::to_string).collect();
    let more = ports.len().checked_sub(named.len()).filter(|more| *more > 0);
    Some(format!(
        "external traffic to {} {}{} of this node goes to allocations that had {} first, not to the other programs \
         that listen there (see `ss -ltunp sport = :{first}`); stop those programs, or give this scheduler and the \
         other one (Nomad, for example) separate ranges with `min_dynamic_port` and `max_dynamic_port` in `client`",
        if ports.len() == 1 { "port" } else { "ports" },
        named.join(", "),
        more.map(|more| format!(" and {more} more")).unwrap_or_default(),
        if ports.len() == 1 { "it" } else { "them" },
    ))
}

/// Listeners on loopback do not conflict with other ports.
fn reserved(dns_bind: Option<SocketAddr>, binds: &[SocketAddr]) -> BTreeSet<KernelPort> {
    let non_loopback = |bind: &&SocketAddr| !bind.ip().is_loopback();
    let of = |proto| move |port| KernelPort { port, proto };
    let dns = || dns_bind.iter().filter(non_loopback).map(SocketAddr::port);
    let binds = binds.iter().filter(non_loopback).map(SocketAddr::port).chain(dns());
    let tcp = ALWAYS_RESERVED.into_iter().chain(binds).map(of(Proto::Tcp));
    tcp.chain(dns().chain([TUNNEL_PORT]).map(of(Proto::Udp))).collect()
}

/// Ports on which other programs listen.
#[derive(Debug, Default)]
struct HeldPorts {
    /// With the node's address, and the time when a listening program was last seen.
    held: BTreeMap<(IpAddr, KernelPort), Instant>,
    /// Likewise, at a single IPv6 address.
    held_ipv6: BTreeMap<(Ipv6Addr, KernelPort), Instant>,
    /// Ports of services and allocations on which programs listen, too.
    shadowed: BTreeSet<(IpAddr, KernelPort)>,
    /// Held ports at which an instance has been listed.
    of_instances: BTreeSet<KernelPort>,
    /// At the last check.
    previous: Option<Listeners>,
    last_look: Option<Instant>,
}

impl HeldPorts {
    /// Updates the ports held at the node's `own` addresses, and returns those that became free at one. Programs that
    /// listen on a port that `is_frontend` came later than the service that has it, and do not count.
    fn refresh(
        &mut self,
        now: Instant,
        holders: Listeners,
        own: &[IpAddr],
        is_frontend: impl Fn(IpAddr, KernelPort) -> bool,
    ) -> BTreeSet<KernelPort> {
        let lasting = holders.without_transient_udp(self.previous.as_ref());
        self.previous = Some(holders);
        self.last_look = Some(now);
        let came_first = |(address, port): &(Ipv6Addr, KernelPort)| !is_frontend((*address).into(), *port);
        self.held_ipv6.extend(lasting.at_specific_ipv6().filter(came_first).map(|held| (held, now)));
        self.held_ipv6.retain(|_, seen| now.duration_since(*seen) < HOLD_TIME);
        let here = own.iter().flat_map(|address| lasting.at(*address).into_iter().map(move |port| (*address, port)));
        let (shadowed, held): (BTreeSet<_>, BTreeSet<_>) =
            here.partition(|(address, port)| is_frontend(*address, *port));
        self.shadowed = shadowed;
        self.held.extend(held.into_iter().map(|held| (held, now)));
        let is_free = |(address, port): &(IpAddr, KernelPort), seen: &mut Instant| {
            is_frontend(*address, *port) || now.duration_since(*seen) >= HOLD_TIME
        };
        self.held.extract_if(.., is_free).map(|((_, port), _)| port).collect()
    }

    /// Frees at once the ports of instances that are neither `listed` nor listening any more, as those do not restart.
    fn release_after_instances(&mut self, now: Instant, listed: &BTreeSet<KernelPort>) -> BTreeSet<KernelPort> {
        let held: BTreeSet<KernelPort> = self.held.keys().map(|(_, port)| *port).collect();
        self.of_instances.extend(listed);
        self.of_instances.retain(|port| held.contains(port));
        let has_left = |(_, port): &(IpAddr, KernelPort), seen: &mut Instant| {
            *seen < now && self.of_instances.contains(port) && !listed.contains(port)
        };
        self.held.extract_if(.., has_left).map(|((_, port), _)| port).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const OWN: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 11);

    #[test]
    fn a_restarting_program_keeps_its_port() {
        let mut held = HeldPorts::default();
        let start = Instant::now();
        let mut refresh = |secs, listened_on: &[u16], edges: &[u16]| {
            let now = start + Duration::from_secs(secs);
            let holders = at(OWN, set(Proto::Tcp, listened_on));
            let free = held.refresh(now, holders, &[OWN.into()], |_, port| set(Proto::Tcp, edges).contains(&port));
            [ports(&held), free].map(|ports| ports.into_iter().map(|port| port.port).collect::<Vec<_>>())
        };
        assert_eq!(refresh(0, &[22, 80], &[443]), [vec![22, 80], vec![]]);
        assert_eq!(refresh(299, &[22], &[443]), [vec![22, 80], vec![]]);
        assert_eq!(refresh(300, &[22], &[443]), [vec![22], vec![80]]);
        assert_eq!(refresh(302, &[22, 80], &[80, 443]), [vec![22], vec![]], "too late");
        assert!(held.shadowed.iter().eq(&[(IpAddr::V4(OWN), KernelPort { port: 80, proto: Proto::Tcp })]));
    }

    #[test]
    fn a_program_keeps_its_port_when_the_agent_starts_before_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let address = IpAddr::from(Ipv4Addr::LOCALHOST);
        let start_agent = || {
            let mut ports = NodePorts::new(address, None, &[]).with_saved(Some(SavedPorts::in_data_dir(dir.path())));
            ports.refresh(&[address], &MapImage::default(), std::iter::empty());
            ports.held()
        };
        let program = std::net::TcpListener::bind((address, 0)).expect("a port");
        let held = (address, KernelPort { port: program.local_addr().expect("bound").port(), proto: Proto::Tcp });
        assert!(start_agent().contains(&held));
        drop(program);
        assert!(start_agent().contains(&held));
    }

    #[test]
    fn an_instance_holds_its_port_only_until_it_has_left() {
        let mut held = HeldPorts::default();
        let start = Instant::now();
        let mut is_held = |secs, listened_on: &[u16], listed: &[u16]| {
            let now = start + Duration::from_secs(secs);
            held.refresh(now, at(OWN, set(Proto::Tcp, listened_on)), &[OWN.into()], |_, _| false);
            held.release_after_instances(now, &set(Proto::Tcp, listed));
            !held.held.is_empty()
        };
        assert!(is_held(0, &[80], &[80]));
        assert!(is_held(1, &[], &[80]), "it restarts");
        assert!(is_held(2, &[80], &[]), "it is stopping");
        assert!(!is_held(3, &[], &[]));
    }

    #[test]
    fn an_instance_that_no_check_has_seen_listed_frees_its_port_too() {
        let mut ports = NodePorts::new(OWN.into(), None, &[]);
        ports.note_instances([(OWN.into(), 80), ([192, 0, 2, 1].into(), 81)].into_iter());
        let start = Instant::now();
        for (secs, listened_on) in [(0, &[80, 81][..]), (1, &[])] {
            let now = start + Duration::from_secs(secs);
            ports.held.refresh(now, at(OWN, set(Proto::Tcp, listened_on)), &[OWN.into()], |_, _| false);
            ports.held.release_after_instances(now, &BTreeSet::new());
        }
        assert!(ports.held().iter().map(|(_, held)| held.port).eq([81]));
    }

    #[test]
    fn a_frontend_on_one_address_does_not_shadow_the_others() {
        let mut held = HeldPorts::default();
        let floating = Ipv4Addr::new(203, 0, 113, 7);
        let everywhere = at(Ipv4Addr::UNSPECIFIED, set(Proto::Tcp, &[443]));
        held.refresh(Instant::now(), everywhere, &[OWN.into(), floating.into()], |address, _| address == floating);
        let port = KernelPort { port: 443, proto: Proto::Tcp };
        assert!(
            held.held.keys().eq(&[(IpAddr::V4(OWN), port)]) && held.shadowed.iter().eq(&[(IpAddr::V4(floating), port)])
        );
    }

    #[test]
    fn shadowed_listeners_are_reported_in_one_message() {
        let message = |ports: &[u16]| explain(set(Proto::Tcp, ports).union(&set(Proto::Udp, ports)));
        assert_eq!(message(&[]), None);
        let one = message(&[23_456]).expect("a message");
        assert!(one.contains("to port 23456 of") && one.contains("max_dynamic_port"), "{one}");
        let many = message(&(20_001..=20_030).collect::<Vec<_>>()).expect("a message");
        assert!(many.contains("ports 20001, 20002, 20003, 20004, 20005 and 25 more of"), "{many}");
    }

    fn set(proto: Proto, ports: &[u16]) -> BTreeSet<KernelPort> {
        ports.iter().map(|port| KernelPort { port: *port, proto }).collect()
    }

    fn ports(held: &HeldPorts) -> BTreeSet<KernelPort> {
        held.held.keys().map(|(_, port)| *port).collect()
    }

    fn at(address: Ipv4Addr, ports: BTreeSet<KernelPort>) -> Listeners {
        ports.into_iter().map(|port| (address.into(), port)).collect()
    }

    #[test]
    fn a_program_at_one_ipv6_address_keeps_its_port_only_if_it_came_first() {
        let mut held = HeldPorts::default();
        let start = Instant::now();
        let https = set(Proto::Tcp, &[443]);
        let address: Ipv6Addr = "2001:db8::7".parse().expect("an address");
        let listens = || https.iter().map(|port| (address.into(), *port)).collect();
        let mut refresh = |secs, holders| {
            let is_frontend = |at: IpAddr, _| at.is_ipv4() || secs > 300;
            held.refresh(start + Duration::from_secs(secs), holders, &[OWN.into()], is_frontend);
            (held.held.len(), held.held_ipv6.keys().map(|(address, _)| *address).collect::<Vec<_>>())
        };
        assert_eq!(refresh(0, listens()), (0, vec![address]));
        assert_eq!(refresh(299, Listeners::default()), (0, vec![address]), "it may be restarting");
        assert_eq!(refresh(300, Listeners::default()), (0, vec![]));
        assert_eq!(refresh(301, listens()), (0, vec![]), "the service has it by now");
    }

    #[test]
    fn only_long_lived_udp_sockets_hold_a_port() {
        let mut held = HeldPorts::default();
        let udp = |ports: &[u16]| set(Proto::Udp, ports);
        for (listened_on, expected) in
            [(&[51_820_u16][..], &[51_820_u16][..]), (&[4789, 40_000], &[51_820]), (&[4789], &[4789, 51_820])]
        {
            held.refresh(Instant::now(), at(OWN, udp(listened_on)), &[OWN.into()], |_, _| false);
            assert_eq!(ports(&held), udp(expected));
        }
        assert_eq!(
            at(OWN, udp(&[4789, 40_001])).without_transient_udp(held.previous.as_ref()).at(OWN.into()),
            udp(&[4789])
        );
    }

    #[test]
    fn a_server_that_only_takes_datagrams_at_another_address_keeps_its_port_there() {
        let mut held = HeldPorts::default();
        let other = Ipv4Addr::new(192, 0, 2, 1);
        let server = || at(other, set(Proto::Udp, &[5060]));
        held.refresh(Instant::now(), server(), &[OWN.into()], |_, _| false);
        let lasting = server().without_transient_udp(held.previous.as_ref());
        assert_eq!(lasting.at(other.into()), set(Proto::Udp, &[5060]));
        assert_eq!(lasting.at(OWN.into()), BTreeSet::new());
    }
}
