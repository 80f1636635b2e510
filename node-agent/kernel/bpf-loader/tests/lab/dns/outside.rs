//! Queries of clients outside the node, which XDP answers while the resolver's last response to them is recent.

use std::{
    net::SocketAddrV4,
    time::{Duration, Instant},
};

use bpf_loader::{DnsListener, TraceAction};

use super::*;
use crate::common::lab::*;

const PORT: u16 = 8600;
const RATE_LIMIT: u32 = 100;
/// Another address of the node, on which the resolver does not listen.
const SECOND: [u8; 4] = [10, 77, 0, 111];
/// A lease lasts at least this long, by a coarse clock.
const LEASE: Duration = Duration::from_millis(900);

struct Node {
    zone: Zone,
    resolver: UdpSocket,
    datapath: Datapath,
    /// The last byte of the newest client's address.
    clients: u8,
    _rig: Rig,
    lab: DatapathLab,
}

impl Node {
    fn new() -> Self {
        let lab = DatapathLab::new();
        let zone = zone();
        let mut rig = Rig::new(Some("eth0"));
        rig.config.dns = Some(DnsListener { address: SocketAddrV4::new(NODE.into(), PORT), rate_limit: RATE_LIMIT });
        let (_rig, mut datapath) = lab.attach_over(rig, "n1", &lab.image("n1", "n2"));
        let names = datapath.dns_table();
        names.set_zone(zone.ipv6_prefix().map(MappedIpv6Prefix::bytes), &zone.soa()).unwrap();
        names.set(&zone.addresses(zone.names())).unwrap();
        let p = &lab.prefix;
        sh(&format!("ip -n {p}n1 addr add 10.77.0.111/24 dev eth0; ip netns exec {p}n1 ping -qc 1 -W 5 10.78.0.2"));
        let resolver = udp_socket_at(lab.ns("n1"), "10.77.0.11:8600");
        Self { zone, resolver, datapath, clients: 0, _rig, lab }
    }

    fn new_client(&mut self) -> [u8; 4] {
        self.clients += 1;
        [10, 78, 1, self.clients]
    }

    /// Runs `work` with a client that the resolver has just answered. Starts again if the lease may have expired.
    fn with_lease<T>(&mut self, work: impl Fn(&mut Self, [u8; 4]) -> T) -> T {
        loop {
            let client = self.new_client();
            let granted = Instant::now();
            self.resolver.send_to(b"response", SocketAddrV4::new(client.into(), 40_000)).unwrap();
            let outcome = work(self, client);
            if granted.elapsed() < LEASE {
                return outcome;
            }
        }
    }

    /// The response's frame. `None` if the query went to the network stack.
    fn send(&mut self, request: &[u8]) -> Option<Vec<u8>> {
        let trace = self.datapath.trace(request).unwrap();
        if trace.action == TraceAction::Transmitted {
            return Some(trace.frame);
        }
        assert_eq!((trace.action, &trace.frame[..]), (TraceAction::ToStack, request));
        None
    }

    fn answers(&mut self, client: [u8; 4], to: ([u8; 4], u16)) -> bool {
        self.send(&datagram(client, to, &web())).is_some()
    }
}

fn web() -> Vec<u8> {
    query("web.service.cluster", RecordType::A, None)
}

// One test, because these programs have settings of their own and take seconds to load.
#[test]
#[ignore = "needs ebpf, ip"]
fn xdp_answers_only_what_the_resolver_would_and_only_its_recent_clients() {
    let mut node = Node::new();
    let first = node.with_lease(|_, client| client);
    answers_are_the_resolvers(&mut node);
    other_clients_addresses_and_ports_get_none(&mut node);
    queries_over_the_limit_go_to_the_resolver(&mut node);
    wrong_checksums_are_left_to_the_stack(&mut node);
    a_client_in_a_vlan_is_answered_in_it(&mut node);
    the_firewall_decides_who_gets_a_lease(&mut node);
    let passed = count(&node.datapath, Reason::DnsXdpPassed);
    wait_for(|| {
        node.answers(first, (NODE, PORT));
        (count(&node.datapath, Reason::DnsXdpPassed) != passed).then_some(()).ok_or("the lease does not expire")
    });
}

fn answers_are_the_resolvers(node: &mut Node) {
    let rows = TABLE.lines().map(|row| row.split_whitespace().collect::<Vec<_>>()).filter(|row| !row.is_empty());
    let queries = |row: Vec<&str>| {
        [None, Some(1_232), Some(100)].map(|edns| (query(row[0], row[1].parse().unwrap(), edns), row[2] != "-"))
    };
    let (messages, expected): (Vec<_>, Vec<_>) = rows.flat_map(queries).unzip();
    let exchanges = node.with_lease(|node, client| {
        let requests = messages.iter().map(|message| datagram(client, (NODE, PORT), message));
        requests.map(|request| (node.send(&request), request)).collect::<Vec<_>>()
    });
    for ((response, request), is_in_table) in exchanges.iter().zip(expected) {
        assert_eq!(response.is_some(), is_in_table, "{:?}", Message::from_vec(&request[42..]));
        response.iter().for_each(|response| drop(checked(&node.zone, request, response)));
    }
}

fn other_clients_addresses_and_ports_get_none(node: &mut Node) {
    let stranger = node.new_client();
    for other in ["10.77.0.111:8600", "10.77.0.11:8601"] {
        udp_socket_at(node.lab.ns("n1"), other).send_to(b"x", SocketAddrV4::new(stranger.into(), 40_000)).unwrap();
    }
    let listeners = [(NODE, PORT), (SECOND, PORT), (NODE, PORT + 1)];
    let answered =
        node.with_lease(|node, client| [client, stranger].map(|of| listeners.map(|to| node.answers(of, to))));
    assert_eq!(answered, [[true, false, false], [false; 3]]);
}

fn queries_over_the_limit_go_to_the_resolver(node: &mut Node) {
    let counted = node.with_lease(|node, client| {
        let counters =
            |node: &Node| [Reason::DnsXdpAnswered, Reason::DnsXdpRateLimited].map(|r| count(&node.datapath, r));
        let before = counters(node);
        let mut answered = 0;
        for _ in 0..RATE_LIMIT + 20 {
            if node.answers(client, (NODE, PORT)) {
                answered += 1;
            } else {
                // The resolver's response must not renew the lease.
                node.resolver.send_to(b"response", SocketAddrV4::new(client.into(), 40_000)).unwrap();
            }
        }
        let after = counters(node);
        [answered, after[0] - before[0], after[1] - before[1]]
    });
    assert_eq!(counted, [RATE_LIMIT.into(), RATE_LIMIT.into(), 20]);
    assert!(node.with_lease(|node, client| node.answers(client, (NODE, PORT))), "the limit is for each client");
}

fn wrong_checksums_are_left_to_the_stack(node: &mut Node) {
    let answered = node.with_lease(|node, client| {
        let changes: [fn(&mut Vec<u8>); 4] =
            [|f| f[24] ^= 1, |f| f[40] ^= 1, |f| f[40..42].fill(0), |f| f.extend([9; 300])];
        changes.map(|change| {
            let mut request = datagram(client, (NODE, PORT), &web());
            change(&mut request);
            node.send(&request).is_some()
        })
    });
    assert_eq!(answered, [false, false, true, true], "UDP's checksum is optional, and padding is ignored");
}

fn a_client_in_a_vlan_is_answered_in_it(node: &mut Node) {
    const TAG: [u8; 4] = [0x81, 0, 0, 5];
    let (request, response) = node.with_lease(|node, client| {
        let request = datagram(client, (NODE, PORT), &web());
        let response = node.send(&[&request[..12], &TAG, &request[12..]].concat());
        (request, response)
    });
    let mut response = response.unwrap();
    assert!(response.drain(12..16).eq(TAG));
    checked(&node.zone, &request, &response);
}

/// Over real links.
fn the_firewall_decides_who_gets_a_lease(node: &mut Node) {
    let client = udp_socket(node.lab.ns("c"));
    let mut buffer = [0; 512];
    client.connect("10.77.0.11:8600").unwrap();
    let nft = |rules: &str| sh(&format!("ip netns exec {}n1 nft '{rules}'", node.lab.prefix));
    nft(
        "add table ip t; add chain ip t out { type filter hook output priority 0; }; add rule ip t out udp sport 8600 drop",
    );
    // The resolver answers each query that reaches it. Returns false if the kernel has answered instead.
    let mut reaches_resolver = || {
        let answered = count(&node.datapath, Reason::DnsXdpAnswered);
        client.send(&web()).unwrap();
        node.resolver.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        for _ in 0..1_000 {
            if let Ok((_, from)) = node.resolver.recv_from(&mut buffer) {
                // Fails while the firewall drops it.
                drop(node.resolver.send_to(b"response", from));
                return true;
            }
            if count(&node.datapath, Reason::DnsXdpAnswered) > answered {
                return false;
            }
        }
        unreachable!("the query was lost");
    };
    assert!((0..3).all(|_| reaches_resolver()));
    nft("flush ruleset");
    assert!(reaches_resolver() && (0..5).any(|_| !reaches_resolver()));
    client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut received = std::iter::repeat_with(|| client.recv(&mut buffer).map(|len| buffer[..len].to_vec()).unwrap());
    let response = received.find(|message| message != b"response").unwrap();
    assert_eq!(Message::from_vec(&response).unwrap().answers.len(), 2);
}
