//! Reads the node's listening sockets, to detect port conflicts with other programs. The servers know
//! only the ports that they assigned, and tasks report a conflict only in their own logs, if at all.

use dataplane::{KernelPort, Proto};
use model::{AllocatedPort, Allocation, NetworkMode, Node, Service, TaskGroup, namespace};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv6Addr};

/// State column of a listening socket in `/proc/net/tcp`.
const TCP_LISTEN: &str = " 0A ";
/// State column of an unconnected socket in `/proc/net/udp`.
const UDP_UNCONNECTED: &str = " 07 ";

/// A message about a port of the allocation that another program listens on. Only valid while none of its tasks
/// runs; only tasks in the host network can conflict.
pub fn port_conflict(alloc: &Allocation, node: IpAddr) -> Option<String> {
    alloc.task_group().filter(|group| group.network_mode() == NetworkMode::Host)?;
    let addresses: BTreeSet<IpAddr> = alloc.ports.iter().map(|port| port.socket_addr(node).ip()).collect();
    let listeners = Listeners::read();
    let taken: BTreeMap<_, _> = addresses.into_iter().map(|address| (address, listeners.at(address))).collect_map();
    let is_taken = |port: &&AllocatedPort, proto| {
        taken[&port.socket_addr(node).ip()].contains(&KernelPort { port: port.host_port, proto })
    };
    let by = |proto| alloc.ports.iter().find(|port| is_taken(port, proto));
    let tcp = by(Proto::Tcp).map(|port| (port, "port", "t"));
    let (port, what, kind) = tcp.or_else(|| by(Proto::Udp).map(|port| (port, "UDP port", "u")))?;
    let number = port.host_port;
    let label = &port.label;
    Some(format!(
        "{what} {number} ({label}) is in use by another program on the node; find it with `ss -l{kind}np sport = :{number}` and \
         stop it, or add the port to `reserved_ports` in the node's configuration"
    ))
}

/// The allocation's ports in the host network that are also TCP kernel ports of another job, each with that job's service.
pub fn ports_behind_kernel_ports<'a>(
    alloc: &'a Allocation,
    node: &Node,
    kernel_ports: &'a BTreeMap<KernelPort, String>,
) -> Vec<(&'a AllocatedPort, &'a String)> {
    let mut found = Vec::new();
    if alloc.task_group().is_none_or(|group| group.network_mode() != NetworkMode::Host) {
        return found;
    }
    for port in &alloc.ports {
        let wanted = KernelPort { port: port.host_port, proto: Proto::Tcp };
        let Some(owner) = kernel_ports.get(&wanted) else { continue };
        // The job's previous version may still have the kernel port, also under another name.
        let is_own = |service: &Service| {
            let name = alloc.service_name(node, service).unwrap_or_default();
            let mut routes = service.tags.iter().filter_map(|tag| dataplane::tags::parse(tag)?.ok());
            namespace::key(alloc.job_id().namespace(), &name) == owner.as_str()
                || routes.any(|route| route.port == wanted)
        };
        if !alloc.job.groups.iter().flat_map(TaskGroup::all_services).any(is_own) {
            found.push((port, owner));
        }
    }
    found
}

/// Sockets that hold ports, each with the address that it is bound to.
#[derive(Clone, Debug, Default)]
pub struct Listeners(BTreeSet<(IpAddr, KernelPort)>);

impl Listeners {
    /// Reads the sockets of the calling thread's network namespace, the kernel's own tunnels included.
    pub fn read() -> Self {
        let tcp = match bpf_loader::tcp_listeners() {
            Ok(found) => found.iter().map(|at| (at.ip(), KernelPort { port: at.port(), proto: Proto::Tcp })).collect(),
            // The kernel lacks sock_diag(7).
            Err(_) => ["tcp", "tcp6"].map(|name| sockets_in_state(Proto::Tcp, &listening(name), TCP_LISTEN)).concat(),
        };
        let udp = ["udp", "udp6"].map(|name| sockets_in_state(Proto::Udp, &read_table(name), UDP_UNCONNECTED));
        tcp.into_iter().chain(udp.into_iter().flatten()).collect()
    }

    /// Ports that are taken at an address of the node.
    pub fn at(&self, node: IpAddr) -> BTreeSet<KernelPort> {
        let is_there = |(bound, _): &&(IpAddr, KernelPort)| bound.is_unspecified() || *bound == node;
        self.0.iter().filter(is_there).map(|(_, port)| *port).collect()
    }

    /// Those of [`Self::at`] whose sockets have the address's family.
    pub fn answering_at(&self, node: IpAddr) -> BTreeSet<KernelPort> {
        Self(self.0.iter().filter(|(bound, _)| bound.is_ipv6() || node.is_ipv4()).copied().collect()).at(node)
    }

    pub fn has_tcp(&self, address: std::net::SocketAddr) -> bool {
        self.at(address.ip()).contains(&KernelPort { port: address.port(), proto: Proto::Tcp })
    }

    /// Ports that are taken at a single IPv6 address.
    pub fn at_specific_ipv6(&self) -> impl Iterator<Item = (Ipv6Addr, KernelPort)> + '_ {
        self.0.iter().filter_map(|(bound, port)| match bound {
            IpAddr::V6(bound) if !bound.is_unspecified() => Some((*bound, *port)),
            _ => None,
        })
    }

    /// Without UDP sockets that were not there `before`: those of UDP clients look like servers, but exist only for a
    /// moment.
    pub fn without_transient_udp(&self, before: Option<&Self>) -> Self {
        let was_there = |socket| before.is_none_or(|before| before.0.contains(socket));
        self.0.iter().filter(|socket| socket.1.proto == Proto::Tcp || was_there(socket)).copied().collect()
    }
}

impl Extend<(IpAddr, KernelPort)> for Listeners {
    fn extend<I: IntoIterator<Item = (IpAddr, KernelPort)>>(&mut self, sockets: I) {
        self.0.extend(sockets);
    }
}

impl FromIterator<(IpAddr, KernelPort)> for Listeners {
    fn from_iter<I: IntoIterator<Item = (IpAddr, KernelPort)>>(sockets: I) -> Self {
        Self(sockets.into_iter().collect())
    }
}

/// The listening sockets of a table in `/proc/net`. They come first, so reading stops before the many
/// others of a busy node.
fn listening(table: &str) -> String {
    let Ok(file) = File::open(format!("/proc/thread-self/net/{table}")) else { return String::new() };
    let mut lines = BufReader::new(file).lines().map_while(Result::ok);
    lines.next(); // the names of the columns
    lines.take_while(|line| line.contains(TCP_LISTEN)).map(|line| line + "\n").collect()
}

fn read_table(table: &str) -> String {
    std::fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default()
}

/// The sockets in the given state.
fn sockets_in_state(proto: Proto, table: &str, state: &str) -> Vec<(IpAddr, KernelPort)> {
    let socket = |line: &str| {
        let mut columns = line.split_whitespace().skip(1);
        let (address, port) = columns.next()?.split_once(':')?;
        let is_held = columns.nth(1) == Some(state.trim());
        let port = KernelPort { port: u16::from_str_radix(port, 16).ok()?, proto };
        is_held.then_some((parse_address(address)?, port))
    };
    table.lines().filter_map(socket).collect()
}

/// Reads an address as the kernel writes it: words in this machine's byte order, one or four.
fn parse_address(address: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    if address.len() == 8 {
        return Some(word(0)?.into());
    }
    let columns = [word(0)?, word(8)?, word(16)?, word(24)?];
    let address: [u8; 16] = columns.concat().try_into().ok()?;
    // An IPv6 socket may be bound to an IPv4 address.
    Some(Ipv6Addr::from(address).to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_on_the_nodes_address_are_found() {
        let table = "  sl  local_address rem_address   st tx_queue\n   0: 00000000:1F8D 00000000:0000 0A 0:0\n   \
                     1: 0B004D0A:0050 00000000:0000 0A 0:0\n   2: 0100007F:0051 00000000:0000 0A 0:0\n   \
                     3: 0B004D0A:0052 0B004D0A:9C40 01 0:0\n   4: 00000000000000000000000000000000:0053 0:0 0A 0:0\n";
        let listeners: Listeners = sockets_in_state(Proto::Tcp, table, TCP_LISTEN).into_iter().collect();
        let found: Vec<u16> = listeners.at([10, 77, 0, 11].into()).iter().map(|port| port.port).collect();
        assert_eq!(found, [80, 83, 8077]);
    }

    #[test]
    fn ipv6_sockets_hold_their_port_where_they_are_bound() {
        let table = "  sl  local_address remote_address st\n   0: B80D0120000000000000000007000000:01BB 0:0 0A 0:0\n   \
                     1: 0000000000000000FFFF00000B004D0A:0050 0:0 0A 0:0\n";
        let listeners: Listeners = sockets_in_state(Proto::Tcp, table, TCP_LISTEN).into_iter().collect();
        let port = |port| KernelPort { port, proto: Proto::Tcp };
        assert_eq!(listeners.at([10, 77, 0, 11].into()), [port(80)].into());
        let alone: Vec<_> = listeners.at_specific_ipv6().collect();
        assert_eq!(alone, [("2001:db8::7".parse().expect("an address"), port(443))]);
    }

    #[test]
    fn udp_port_conflict_is_reported() {
        let held = std::net::UdpSocket::bind("0.0.0.0:0").expect("binds");
        let port = held.local_addr().expect("is bound").port();
        let mut alloc = crate::fixtures::allocation(1);
        alloc.ports = vec![model::AllocatedPort { label: "dns".to_owned(), host_port: port, to: port, address: None }];
        let node = [10, 77, 0, 11].into();
        let named = port_conflict(&alloc, node).expect("the port is in use");
        assert!(named.starts_with(&format!("UDP port {port} (dns)")) && named.contains("ss -lunp"), "{named}");
        drop(held);
        assert_eq!(port_conflict(&alloc, node), None);
    }

    #[test]
    fn tcp_listeners_of_both_families_are_read() {
        for address in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            let address: IpAddr = address.parse().expect("an address");
            let listener = std::net::TcpListener::bind((address, 0)).expect("binds");
            let port = KernelPort { port: listener.local_addr().expect("is bound").port(), proto: Proto::Tcp };
            assert!(Listeners::read().0.contains(&(address.to_canonical(), port)), "{address}");
        }
    }
}
