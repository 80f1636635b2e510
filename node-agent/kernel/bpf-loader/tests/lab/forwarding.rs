//! Tests forwarding and socket load balancing between a client behind a router and two nodes with an
//! allocation each.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use crate::common::{lab::*, *};
use abi::{Backend, Reason};
use bpf_loader::{Datapath, UplinkMode};
use dataplane::diff;
use nix::{
    ifaddrs::getifaddrs,
    libc,
    net::if_::if_nametoindex,
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, setsockopt, socket, sockopt},
};
use packet::{IPV4, Kind, L3, Outer, Target, UDP};

const MEGABYTES: usize = 4;

/// Makes the kernel resolve missing next hops, like an agent does. Returns their addresses.
fn resolve(datapath: &mut Datapath, netns: PathBuf) -> Vec<IpAddr> {
    let found: Vec<IpAddr> = datapath.take_unresolved().into_iter().collect();
    for &address in &found {
        let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let probe = move || UdpSocket::bind(any).unwrap().send_to(b"", (address, 9)).map(drop);
        let _ = within(netns.clone(), probe);
    }
    found
}

#[test]
#[ignore = "needs ebpf, ip"]
fn clients_sockets_and_allocations_reach_backends_on_both_nodes() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    for image in [&mut first, &mut second] {
        add_service(image, key(NODE, 80), 1, &[2]);
        add_service(image, key(NODE, 81), 2, &[1]);
        add_service(image, key(VIP, 80), 3, &[2]);
        add_service(image, key(VIP, 81), 4, &[]);
    }
    let mut n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    serve(lab.ns("a1"));
    serve(lab.ns("a2"));

    // A local backend, and a service's virtual address.
    for to in ["10.77.0.11:81", "10.43.0.1:80"] {
        let (seen, own) = ask(lab.ns("c"), to, MEGABYTES).unwrap();
        assert_eq!(seen, own, "{to}");
    }
    // The first reply through the tunnel may need a next hop that the kernel has not resolved.
    sh(&format!("ip -n {}n1 neigh flush dev eth0", lab.prefix));
    let client = lab.ns("c");
    let waiting = thread::spawn(move || ask(client, "10.77.0.11:80", MEGABYTES));
    let resolved = wait_for(|| {
        let resolved = resolve(&mut n1, lab.ns("n1"));
        if resolved.is_empty() { Err("no next hop is missing") } else { Ok(resolved) }
    });
    assert_eq!(resolved, [IpAddr::from([10, 77, 0, 1])]);
    let (seen, own) = waiting.join().unwrap().unwrap();
    assert_eq!((seen, own.ip()), (own, ip(CLIENT).into()), "the server sees the client itself");

    let empty = ask(lab.ns("c"), "10.77.0.11:82", 0).unwrap_err();
    assert_eq!(empty.kind(), std::io::ErrorKind::ConnectionRefused, "other ports are the node's own");

    // From an allocation: redirected at the socket, and sent through the tunnel.
    let peer_addr = || within(lab.ns("a1"), || TcpStream::connect("10.43.0.1:80").unwrap().peer_addr().unwrap());
    assert_eq!(peer_addr(), SocketAddr::from((VIP, 80)), "left alone before its namespace is allowed");
    let cookie = bpf_loader::netns_cookie(&lab.ns("a1")).unwrap();
    n1.allow_netns(cookie, ip(LOCAL).into()).unwrap();
    assert_eq!(peer_addr(), SocketAddr::from((VIP, 80)), "it sees its original destination");
    let (seen, own) = ask(lab.ns("a1"), "10.43.0.1:80", MEGABYTES).unwrap();
    assert_eq!((seen, own.ip()), (own, ip(LOCAL).into()));
    let refused = ask(lab.ns("a1"), "10.43.0.1:81", 0).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused, "an empty service refuses at once");
    n1.forbid_netns(cookie).unwrap();

    assert_eq!((dropped(&n1), dropped(&n2)), (vec![], vec![]));
    let counters = n1.backend_counters().unwrap();
    assert!(counters[&2].flows >= 3 && counters[&1].flows >= 1, "{counters:?}");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn backends_in_a_nodes_own_network_are_reached_through_kernel_port_and_tunnel() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    for (image, own, other) in [(&mut first, 11, 12), (&mut second, 12, 11)] {
        image.backends.insert(3, backend([10, 77, 0, own], 8080, 0));
        image.backends.insert(4, backend([10, 77, 0, other], 8080, 1));
        add_service(image, key([10, 77, 0, own], 80), 1, &[3]);
        add_service(image, key([10, 77, 0, own], 81), 2, &[4]);
    }
    let mut n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    serve(lab.ns("n1"));
    serve(lab.ns("n2"));
    // With offload, a real network card gets incomplete checksums, which the program must not treat as
    // complete.
    for offload in [false, true] {
        bpf_loader::set_tx_checksum_offload(&lab.ns("n1"), "eth0", offload).unwrap();
        for to in ["10.77.0.11:80", "10.77.0.12:81"] {
            let (seen, own) = ask(lab.ns("c"), to, MEGABYTES).unwrap();
            assert_eq!(seen, own, "{to}, offload {offload}");
        }
    }
    let direct = ask(lab.ns("c"), "10.77.0.11:8080", 1).unwrap();
    assert_eq!(direct.0, direct.1, "addressed directly, it answers itself");
    assert_eq!(dropped(&n1), []);
    assert_eq!(dropped(&n2), []);

    // The instance's own port becomes a kernel port of a service without instances. The node's health
    // checks must still reach it.
    let mut after = first.clone();
    add_service(&mut after, key(NODE, 8080), 3, &[]);
    after.vips.get_mut(&key(NODE, 8080)).unwrap().flags = abi::VIP_NODE_ADDR | abi::VIP_HOST_LISTENER;
    n1.publish(&diff(&first, &after)).unwrap();
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("n1")).unwrap(), ip(NODE).into()).unwrap();
    ask(lab.ns("n1"), "10.77.0.11:8080", 0).expect("reaches what listens there");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn clients_of_a_removed_backend_are_reset_at_once() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(NODE, 80), 1, &[2]);
    add_service(&mut first, key(NODE, 81), 2, &[1]);
    add_service(&mut first, key(NODE, 82), 3, &[]);
    let mut n1 = lab.attach("n1", &first);
    let mut n2 = lab.attach("n2", &second);
    serve(lab.ns("a1"));
    serve(lab.ns("a2"));
    let connect = |to: &'static str| {
        let stream = within(lab.ns("c"), move || TcpStream::connect_timeout(&to.parse().unwrap(), DEADLINE)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream
    };
    let greeted = |to| {
        let mut stream = connect(to);
        let mut byte = [0];
        while byte != *b"\n" {
            stream.read_exact(&mut byte).unwrap(); // the line may arrive in parts
        }
        stream
    };
    let refused = ask(lab.ns("c"), "10.77.0.11:82", 0).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused, "no backend at all");

    let mut gone = greeted("10.77.0.11:81");
    let mut lost = greeted("10.77.0.11:80");
    let other = connect("10.77.0.11:80");
    let mut after = first.clone();
    after.backends.get_mut(&1).unwrap().flags |= abi::BACKEND_DOWN;
    after.rings.insert(2, ring_of(9_000, 2, &[2]));
    n1.publish(&diff(&first, &after)).unwrap();
    assert_reset(&mut gone);
    exchange(other, 1).expect("a flow to another backend goes on");

    // Only the backend's node knows that its allocation is gone.
    let mut bare = second.clone();
    bare.endpoints.clear();
    n2.publish(&diff(&second, &bare)).unwrap();
    assert_reset(&mut lost);
    assert_eq!((count(&n1, Reason::ResetBackendGone), count(&n2, Reason::ResetNotOurEndpoint)), (1, 1));
}

/// Answers every datagram with its name and the client's address.
fn serve_udp(netns: PathBuf, name: &'static str) {
    let socket = within(netns, || UdpSocket::bind("0.0.0.0:8080").unwrap());
    thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, peer)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(format!("{name} {peer}").as_bytes(), peer);
        }
    });
}

/// The answer and its sender. Repeats the request if a datagram is lost, which may happen while a
/// neighbour is unresolved.
fn ask_udp(socket: &UdpSocket, to: &str) -> (String, SocketAddr) {
    let mut buffer = [0; 64];
    for _ in 0..10 {
        socket.send_to(b"who?", to).unwrap();
        if let Ok((length, from)) = socket.recv_from(&mut buffer) {
            return (String::from_utf8_lossy(&buffer[..length]).into_owned(), from);
        }
    }
    panic!("{to} does not answer");
}

#[test]
#[ignore = "needs ebpf, ip, ping"]
fn datagrams_reach_backends_and_follow_a_change_at_once() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    let udp = |key: abi::VipKey| abi::VipKey { proto: abi::PROTO_UDP, ..key };
    for image in [&mut first, &mut second] {
        for (id, backend) in image.backends.clone() {
            image.backends.insert(id + 10, Backend { proto: abi::PROTO_UDP, ..backend });
        }
        add_service(image, udp(key(NODE, 53)), 1, &[12]);
        add_service(image, udp(key(VIP, 53)), 2, &[12]);
        image.uplink.host_veth_peer = u32::MAX; // not an existing interface
    }
    let mut n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    serve_udp(lab.ns("a1"), "a1");
    serve_udp(lab.ns("a2"), "a2");
    let client = udp_socket(lab.ns("c"));
    let port = client.local_addr().unwrap().port();
    let edge: SocketAddr = "10.77.0.11:53".parse().unwrap();
    assert_eq!(ask_udp(&client, "10.77.0.11:53"), (format!("a2 10.78.0.2:{port}"), edge), "through the tunnel");

    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let inside = udp_socket(lab.ns("a1"));
    let port = inside.local_addr().unwrap().port();
    let vip: SocketAddr = "10.43.0.1:53".parse().unwrap();
    assert_eq!(ask_udp(&inside, "10.43.0.1:53"), (format!("a2 10.64.0.2:{port}"), vip), "it sees what it asked");
    // A server in the node's own network answers from the original destination.
    serve_udp(lab.ns("n1"), "n1");
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("n1")).unwrap(), ip(NODE).into()).unwrap();
    assert_eq!(ask_udp(&inside, "10.77.0.11:8080").1, SocketAddr::from((NODE, 8080)));
    let other = udp_socket(lab.ns("a1"));
    assert_eq!(ask_udp(&other, "10.64.0.1:8080").1, SocketAddr::from(([10, 64, 0, 1], 8080)));
    echo_udp(lab.ns("n1"), 53);
    assert_eq!(ask_udp(&inside, "10.64.0.1:53").1, SocketAddr::from(([10, 64, 0, 1], 53)), "names");
    for size in [56, 3_000] {
        sh(&format!("ip netns exec {}a1 ping -qc 1 -W 2 -s {size} 10.77.0.11", lab.prefix));
    }
    let connected = udp_socket(lab.ns("a1"));
    connected.connect(vip).unwrap();
    assert_eq!(connected.peer_addr().unwrap(), vip);
    connected.send(b"who?").unwrap();
    let mut buffer = [0; 64];
    let length = connected.recv(&mut buffer).unwrap();
    assert!(buffer[..length].starts_with(b"a2 "));

    let mut after = first.clone();
    after.backends.get_mut(&12).unwrap().flags |= abi::BACKEND_DOWN;
    after.rings.insert(1, ring_of(9_000, 2, &[11]));
    after.rings.insert(2, ring_of(9_500, 2, &[11]));
    n1.publish(&diff(&first, &after)).unwrap();
    assert_eq!(ask_udp(&client, "10.77.0.11:53").0.split(' ').next(), Some("a1"), "the very next datagram");
    assert_eq!(ask_udp(&inside, "10.43.0.1:53").0.split(' ').next(), Some("a1"));
    assert_eq!((dropped(&n1), dropped(&n2)), (vec![], vec![]));

    // Shorter than the headers that the program reads, and split into two buffers.
    let mut forged = Segment::new((REMOTE, 9), (CLIENT, 9), 0).frame();
    forged.truncate(46);
    (forged[17], forged[23]) = (32, abi::PROTO_UDP);
    finish_header(&mut forged);
    send_in_page(lab.ns("a1"), "eth0", forged);
    wait_for(|| (count(&n1, Reason::SourceSpoofed) > 0).then_some(()).ok_or("it went on as another allocation"));
}

/// What a node would put into the tunnel to the second one, as the payload of a datagram to its port: one from the
/// first node's allocation to the second one's, or a probe.
fn in_tunnel(kind: Kind) -> Vec<u8> {
    let mut inner = Segment { payload: 100, ..Segment::new((LOCAL, 9), (REMOTE, 8080), 0) }.frame();
    let udp_len = (inner.len() - L3 - IPV4) as u16;
    inner[23] = abi::PROTO_UDP;
    inner[38..42].copy_from_slice(&[&udp_len.to_be_bytes()[..], &[0, 0]].concat());
    finish_header(&mut inner);
    let src_mac = [0; 6];
    let dst_mac = [0; 6];
    let target = Target::default();
    let src = addr(NODE);
    let dst = addr(PEER);
    let src_port = abi::Be16::new(9);
    let inner_len = (inner.len() - L3) as u16;
    let outer = Outer { src_mac, dst_mac, src, dst, src_port, inner_len, kind, target }.bytes();
    let frame = if kind == Kind::Probe { &[][..] } else { &inner };
    [&outer[L3 + IPV4 + UDP..], frame].concat()
}

#[test]
#[ignore = "needs ebpf, ip"]
fn local_processes_cannot_spoof_tunnel_packets() {
    const TUNNEL: (&str, u16) = ("10.77.0.12", 6081);
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    first.node_by_addr.insert(addr([172, 17, 0, 3]), 1);
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    let target = udp_socket_at(lab.ns("a2"), "0.0.0.0:8080");
    let others = udp_socket_at(lab.ns("n2"), "0.0.0.0:6081");
    let forged = in_tunnel(Kind::Plain);

    // A container in Docker's own network.
    sh(&format!(
        "ip -n {0}n1 link add docker0 type veth peer name e0 netns {0}c
         ip -n {0}n1 addr add 172.17.0.1/16 dev docker0; ip -n {0}n1 link set docker0 up
         ip -n {0}c addr add 172.17.0.2/16 dev e0; ip -n {0}c addr add 172.17.0.3/16 dev e0; ip -n {0}c link set e0 up
         ip -n {0}c route add {1} via 172.17.0.1",
        lab.prefix, TUNNEL.0
    ));
    udp_socket(lab.ns("c")).send_to(&forged, TUNNEL).unwrap();
    wait::wait_for("the node to drop it", wait::Limit::secs(10), || count(&n1, Reason::SourceSpoofed) > 0);
    // A node behind this one, which the second does not know.
    udp_socket_at(lab.ns("c"), "172.17.0.3:0").send_to(&forged, TUNNEL).unwrap();
    wait::wait_for("its own tunnel packets to be dropped", wait::Limit::secs(10), || {
        count(&n2, Reason::TunnelPeerUnknown) > 0
    });
    let process = udp_socket(lab.ns("n1"));
    let _ = process.send_to(&forged, TUNNEL);
    // The first of these datagrams looks like another program's. Older kernels refuse to bundle them for such cards.
    let foreign = [&forged[..4], &[0, 0, 7], &forged[7..]].concat();
    setsockopt(&process, sockopt::UdpGsoSegment, &(forged.len() as i32)).unwrap();
    let bundled = process.send_to(&[&foreign[..], &forged].concat(), TUNNEL).is_ok();
    assert_eq!(count(&n1, Reason::SourceSpoofed), if bundled { 3 } else { 2 });

    let process = udp_socket(lab.ns("n1"));
    process.send_to(&foreign, TUNNEL).unwrap();
    let mut received = [0; 512];
    let length = others.recv(&mut received).unwrap();
    assert_eq!(received[..length], foreign, "tunnels of other programs");
    process.send_to(&in_tunnel(Kind::Probe), TUNNEL).unwrap();
    assert_eq!(process.recv(&mut received).unwrap(), 20, "the agent's probes are answered");
    process.send_to(&[&in_tunnel(Kind::Probe), &forged[20..]].concat(), TUNNEL).unwrap();
    assert_eq!(
        process.recv(&mut received).unwrap(),
        forged.len(),
        "a probe's padding comes back, and is not delivered"
    );
    udp_socket(lab.ns("a1")).send_to(b"own", (ip(REMOTE), 8080)).unwrap();
    let length = target.recv(&mut received).unwrap();
    assert_eq!(received[..length], *b"own", "nothing came before");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn an_unconnected_sockets_datagrams_stay_with_a_backend_that_still_serves() {
    let lab = DatapathLab::new();
    let mut before = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    before.backends.values_mut().for_each(|backend| backend.proto = abi::PROTO_UDP);
    add_service(&mut before, udp(VIP, 53), 1, &[2]);
    let mut n1 = lab.attach("n1", &before);
    let _n2 = lab.attach("n2", &second);
    serve_udp(lab.ns("a1"), "a1");
    serve_udp(lab.ns("a2"), "a2");
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let v4 = || (udp_socket(lab.ns("a1")), "10.43.0.1:53");
    let v6 = || (within(lab.ns("a1"), || UdpSocket::bind("[::]:0").unwrap()), "[::ffff:10.43.0.1]:53");
    let sockets = [v4(), v6()];
    let who = |(socket, to): &(UdpSocket, &str)| {
        socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let (message, from) = ask_udp(socket, to);
        assert_eq!(from, to.parse().unwrap(), "the reply comes from the original destination");
        message.split(' ').next().unwrap().to_owned()
    };
    let mut held = before;
    let mut change = |flags: u8| {
        let mut next = held.clone();
        next.backends.get_mut(&2).unwrap().flags = flags;
        next.rings.insert(1, ring_of(2_000 * (1 + u32::from(flags)), 2, &[1]));
        n1.publish(&diff(&held, &next)).unwrap();
        held = next;
    };
    assert_eq!(sockets.each_ref().map(who), ["a2", "a2"]);
    change(0);
    assert_eq!(sockets.each_ref().map(who), ["a2", "a2"], "the ring is for others now");
    change(abi::BACKEND_DRAINING);
    assert_eq!(sockets.each_ref().map(who), ["a2", "a2"]);
    assert_eq!([v4(), v6()].each_ref().map(who), ["a1", "a1"], "new sockets go elsewhere");
    change(abi::BACKEND_DRAINING | abi::BACKEND_CRITICAL);
    assert_eq!(sockets.each_ref().map(who), ["a1", "a1"]);
    change(0);
    assert_eq!(sockets.each_ref().map(who), ["a1", "a1"], "and stay there");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn an_unconnected_sockets_datagrams_leave_a_draining_backend_that_no_longer_answers() {
    let lab = DatapathLab::new();
    let mut before = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    before.backends.values_mut().for_each(|backend| backend.proto = abi::PROTO_UDP);
    add_service(&mut before, udp(VIP, 53), 1, &[2]);
    let mut n1 = lab.attach("n1", &before);
    let _n2 = lab.attach("n2", &second);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    serve_udp(lab.ns("a1"), "a1");
    let server = within(lab.ns("a2"), || UdpSocket::bind("0.0.0.0:8080").unwrap());
    let answering = thread::spawn(move || {
        let (length, peer) = server.recv_from(&mut [0; 64]).unwrap();
        server.send_to(b"a2 for the last time", peer).unwrap();
        length
    });
    let client = udp_socket(lab.ns("a1"));
    assert!(ask_udp(&client, "10.43.0.1:53").0.starts_with("a2 "));
    answering.join().unwrap();

    // Its task has ended, but its allocation goes on.
    let mut after = before.clone();
    after.backends.get_mut(&2).unwrap().flags = abi::BACKEND_DRAINING;
    after.rings.insert(1, ring_of(2_000, 2, &[1]));
    n1.publish(&diff(&before, &after)).unwrap();
    assert!(ask_udp(&client, "10.43.0.1:53").0.starts_with("a1 "));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_socket_of_both_families_has_a_backend_for_each() {
    let lab = DatapathLab::new();
    let mut image = lab.image("n1", "n2");
    image.uplink.ipv6_prefix = std::net::Ipv6Addr::new(0xfd12, 0x3456, 0x789a, 0, 0, 0, 0, 0).into();
    image.backends.values_mut().for_each(|backend| backend.proto = abi::PROTO_UDP);
    add_service(&mut image, udp(VIP, 53), 1, &[1]);
    image.vips.get_mut(&udp(VIP, 53)).unwrap().flags = abi::VIP_ONLY_IPV4;
    add_service(&mut image, udp(VIP, 53).for_ipv6(), 2, &[2]);
    let mapped = std::net::Ipv6Addr::from(image.uplink.ipv6_prefix.map_ipv4(addr(VIP)));
    let mut n1 = lab.attach("n1", &image);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let socket = within(lab.ns("a1"), || UdpSocket::bind("[::]:0").unwrap());
    for to in [ip(VIP).to_ipv6_mapped(), mapped] {
        let _ = socket.send_to(b"who?", (to, 53)); // there is no route for IPv6
    }
    let forwarded: Vec<_> =
        n1.backend_counters().unwrap().into_iter().map(|(id, counters)| (id, counters.flows)).collect();
    assert_eq!(forwarded, [(1, 1), (2, 1)]);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn one_socket_gets_replies_from_many_services() {
    const SERVICES: std::ops::Range<u16> = 9_000..9_012;
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    for (id, port) in (11..).zip(SERVICES) {
        first.backends.insert(id, Backend { proto: abi::PROTO_UDP, ..backend(REMOTE, port, 1) });
        add_service(&mut first, udp(VIP, port - 1_000), id, &[id]);
        echo_udp(lab.ns("a2"), port);
    }
    add_service(&mut first, udp(VIP, 7_001), 31, &[11]);
    add_service(&mut first, udp(VIP, 7_012), 32, &[22]);
    let mut n1 = lab.attach("n1", &first);
    let _n2 = lab.attach("n2", &second);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let socket = udp_socket(lab.ns("a1"));
    let services: Vec<SocketAddr> = SERVICES.map(|port| SocketAddr::from((VIP, port - 1_000))).collect();
    services.iter().for_each(|service| assert_eq!(ask_udp(&socket, &service.to_string()).1, *service));
    services.iter().for_each(|service| assert_eq!(socket.send_to(b"who?", service).unwrap(), 4));
    let mut received: Vec<SocketAddr> = services.iter().map(|_| socket.recv_from(&mut [0; 64]).unwrap().1).collect();
    received.sort();
    assert_eq!(received, services);
    // Two more services with the first and the last one's instance: replies come from the original destination
    // last.
    for (service, too) in [(services[0], "10.43.0.1:7001"), (services[11], "10.43.0.1:7012")] {
        for request in [too.parse().unwrap(), service] {
            assert_eq!(ask_udp(&socket, &request.to_string()).1, request);
        }
    }
}

/// Sends something, reads it back, and leaves the connection open.
fn talk(netns: PathBuf, to: &'static str, bytes: usize) -> TcpStream {
    within(netns, move || {
        let mut stream = TcpStream::connect(to).unwrap();
        let own = stream.local_addr().unwrap();
        let greeting = format!("{}\n", SocketAddr::new(own.ip().to_canonical(), own.port()));
        stream.write_all(&vec![7; bytes]).unwrap();
        stream.read_exact(&mut vec![0; greeting.len() + bytes]).unwrap();
        stream
    })
}

#[test]
#[ignore = "needs ebpf, ip"]
fn socket_lb_traffic_is_listed_while_open_and_counted_on_close() {
    const BYTES: usize = 50_000;
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(VIP, 80), 1, &[2]);
    let mut n1 = lab.attach("n1", &first);
    let _n2 = lab.attach("n2", &second);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    serve(lab.ns("a2"));
    let open = |n1: &Datapath| n1.socket_lb_connections().unwrap().list(&lab.ns("a1")).unwrap();
    // The kernel unlists a connection a moment before it reports its end.
    let end = |n1: &Datapath, connections: Vec<TcpStream>, bytes: u64| {
        drop(connections);
        wait_for(|| {
            let left = open(n1);
            let counted = n1.backend_counters().unwrap()[&2];
            if left.is_empty() && counted.bytes == bytes {
                return Ok(counted);
            }
            Err(format!("{bytes} bytes expected: {counted:?}, {left:?}"))
        })
    };

    let direct = talk(lab.ns("a1"), "10.64.0.66:8080", BYTES);
    let forwarded = talk(lab.ns("a1"), "10.43.0.1:80", BYTES);
    let listed = open(&n1);
    assert_eq!(listed.len(), 1, "only socket-LB connections: {listed:?}");
    let one = &listed[0];
    assert_eq!((one.client, one.backend), (forwarded.local_addr().unwrap(), SocketAddr::from((REMOTE, 8080))));
    assert_eq!((one.original_dst, one.original_dst_port, one.phase), (ip(VIP), 80, bpf_loader::FlowPhase::Open));
    assert!(one.sent == BYTES as u64 && one.received > one.sent, "{one:?}");
    let (id, uncounted) = one.uncounted.unwrap();
    assert!(id == 2 && uncounted.bytes == one.sent && uncounted.packets > 1, "{uncounted:?}");
    let before = n1.backend_counters().unwrap()[&2];
    assert_eq!((before.flows, before.packets, before.bytes), (1, 1, 0));

    // The kernel counts the FIN as a byte.
    let ended = end(&n1, vec![direct, forwarded], BYTES as u64 + 1);
    assert!(ended.flows == 1 && ended.packets > uncounted.packets, "{ended:?}");
    let mapped = talk(lab.ns("a1"), "[::ffff:10.43.0.1]:80", BYTES);
    assert_eq!(open(&n1)[0].uncounted.unwrap().0, 2);
    end(&n1, vec![mapped], 2 * ended.bytes);

    let late = talk(lab.ns("a1"), "10.43.0.1:80", BYTES);
    let mut after = first.clone();
    after.backends.insert(2, backend([10, 64, 0, 67], 8080, 1));
    n1.publish(&diff(&first, &after)).unwrap();
    let before = n1.backend_counters().unwrap()[&2];
    assert_eq!(open(&n1)[0].uncounted, None);
    assert_eq!(end(&n1, vec![late], before.bytes), before, "the id is another backend's");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn aborted_socket_lb_connections_are_counted_for_their_instance() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(VIP, 80), 1, &[2]);
    add_service(&mut first, key(VIP, 81), 2, &[]);
    let mut n1 = lab.attach("n1", &first);
    let _n2 = lab.attach("n2", &second);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let connect = |to: &'static str| within(lab.ns("a1"), move || TcpStream::connect(to));
    let aborted = || n1.backend_resets().get(&SocketAddr::from((REMOTE, 8080))).copied().unwrap_or_default();

    let refused = |to| connect(to).unwrap_err().kind() == std::io::ErrorKind::ConnectionRefused;
    assert!(refused("10.43.0.1:80") && refused("10.64.0.66:8080"), "nobody listens");
    assert_eq!(aborted(), 1, "only socket-LB connections");
    assert!(refused("10.43.0.1:81"), "no backend");
    assert_eq!([1, 2].map(|frontend| n1.resets_of(frontend).unwrap()), [0, 1]);

    let listener = within(lab.ns("a2"), || TcpListener::bind("[::]:8080").unwrap());
    for (to, counted) in [("10.43.0.1:80", 2), ("[::ffff:10.43.0.1]:80", 3), ("10.64.0.66:8080", 3)] {
        let mut client = connect(to).unwrap();
        client.write_all(b"anybody?").unwrap();
        let (instance, _) = listener.accept().unwrap();
        instance.peek(&mut [0]).unwrap();
        drop(instance); // without having read everything, which resets the connection
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
        assert_eq!(aborted(), counted, "{to}");
    }
    let mut client = connect("10.43.0.1:80").unwrap();
    drop(listener.accept().unwrap());
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    drop(client);
    assert_eq!(aborted(), 3, "both have closed it");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn only_socket_lb_connections_to_a_removed_backend_are_closed() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    let udp = |key: abi::VipKey| abi::VipKey { proto: abi::PROTO_UDP, ..key };
    first.backends.insert(12, Backend { proto: abi::PROTO_UDP, ..first.backends[&2] });
    add_service(&mut first, key(VIP, 80), 1, &[2]);
    add_service(&mut first, udp(key(VIP, 80)), 2, &[12]);
    let mut n1 = lab.attach("n1", &first);
    let _n2 = lab.attach("n2", &second);
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    serve(lab.ns("a2"));
    let connect = |to: &'static str| within(lab.ns("a1"), move || TcpStream::connect(to).unwrap());
    let mut forwarded = connect("10.43.0.1:80");
    let direct = connect("10.64.0.66:8080");
    let datagrams = udp_socket(lab.ns("a1"));
    assert!(!n1.reassign_sockets(&[12], &[1]).unwrap(), "nobody has connected to it");
    datagrams.connect("10.43.0.1:80").unwrap();
    assert!(!n1.reassign_sockets(&[1], &[]).unwrap());
    assert!(n1.reassign_sockets(&[2], &[1]).unwrap() && n1.reassign_sockets(&[12], &[]).unwrap());
    assert!(n1.reassign_sockets(&[1], &[]).unwrap(), "has another backend's");

    let backend = |port| [std::net::SocketAddrV4::new(ip(REMOTE), port)].into();
    let ender = n1.socket_terminator().unwrap();
    assert_eq!(ender.terminate(&lab.ns("a1"), &backend(9)).unwrap(), 0);
    assert_eq!(ender.terminate(&lab.ns("a2"), &backend(8080)).unwrap(), 0, "another namespace's");
    assert_eq!(ender.terminate(&lab.ns("a1"), &backend(8080)).unwrap(), 1);
    forwarded.set_read_timeout(Some(DEADLINE)).unwrap();
    let ended = std::iter::repeat_with(|| forwarded.read(&mut [0; 64])).find(|read| !matches!(read, Ok(1..))).unwrap();
    assert_eq!(ended.unwrap_err().kind(), std::io::ErrorKind::ConnectionAborted);
    datagrams.send(b"still connected").unwrap();
    exchange(direct, 1).expect("direct connections stay open");
}

#[test]
#[ignore = "needs ebpf, ip"]
fn a_kernel_without_tcx_has_filters_that_stay_and_are_replaced_in_place() {
    let lab = DatapathLab::new();
    let old = || {
        let mut rig = Rig::new(Some("eth0"));
        rig.config.features = bpf_loader::Features { tcx: false, multi_buffer: false, set_retval: false };
        rig
    };
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(NODE, 80), 1, &[2]);
    add_service(&mut first, key(VIP, 81), 2, &[]);
    let (_rig1, mut n1) = lab.attach_over(old(), "n1", &first);
    let (rig2, n2) = lab.attach_over(old(), "n2", &second);
    serve(lab.ns("a2"));
    let filters = |way: &str, interface: &str| {
        let list = format!("tc -n {}n2 filter show dev {interface} {way}", lab.prefix);
        let output = Command::new("sh").args(["-c", &list]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().matches("direct-action").count()
    };
    assert_eq!(ask(lab.ns("c"), "10.77.0.11:80", 1).unwrap().1.ip(), IpAddr::from(CLIENT));
    assert_eq!((filters("ingress", "v0"), filters("egress", "eth0")), (1, 1));
    n1.allow_netns(bpf_loader::netns_cookie(&lab.ns("a1")).unwrap(), ip(LOCAL).into()).unwrap();
    let refused = ask(lab.ns("a1"), "10.43.0.1:81", 0).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::PermissionDenied, "the only error that such a kernel can return");

    drop(n2);
    let config = rig2.config.clone();
    let stays = ask(lab.ns("c"), "10.77.0.11:80", 1);
    stays.expect("without an agent");
    let mut n2 = within(lab.ns("n2"), move || Datapath::attach(&config).unwrap());
    assert_eq!((filters("ingress", "v0"), filters("egress", "eth0")), (1, 1), "replaced, not added");
    ask(lab.ns("c"), "10.77.0.11:80", 1).expect("by the new programs");
    sh(&format!("tc -n {}n2 qdisc del dev eth0 clsact", lab.prefix));
    within(lab.ns("n2"), move || n2.reattach().unwrap());
    assert_eq!(filters("egress", "eth0"), 1, "put back");
    let config = rig2.config.clone();
    within(lab.ns("n2"), move || bpf_loader::detach_all(&config.pin_root, &config.node_id).unwrap());
    assert_eq!((filters("ingress", "v0"), filters("egress", "eth0")), (0, 0));
}

/// Like [`send_raw`], but through a ring buffer: the kernel copies only the Ethernet header, and the
/// rest stays in the buffer's page.
#[expect(unsafe_code, reason = "the ring is memory that is shared with the kernel")]
fn send_in_page(netns: PathBuf, interface: &'static str, frame: Vec<u8>) {
    const PAGE: usize = 4_096;
    const DATA: usize = 32; // behind `struct tpacket_hdr`, whose length is at 8
    within(netns, move || {
        let wires = getifaddrs().unwrap().filter(|entry| entry.interface_name == interface);
        let wire = wires.filter_map(|entry| entry.address?.as_link_addr().copied()).next().unwrap();
        let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None).unwrap();
        let fd = socket.as_raw_fd();
        let ring = [PAGE as u32, 1, PAGE as u32, 1];
        // SAFETY: the ring's description is as long as it says; the frame fits into the page, which is this thread's
        // until it is sent.
        unsafe {
            let made = libc::setsockopt(fd, libc::SOL_PACKET, libc::PACKET_TX_RING, ring.as_ptr().cast(), 16);
            let flags = libc::PROT_READ | libc::PROT_WRITE;
            let page = libc::mmap(std::ptr::null_mut(), PAGE, flags, libc::MAP_SHARED, fd, 0);
            assert!(made == 0 && page != libc::MAP_FAILED, "{}", std::io::Error::last_os_error());
            page.add(DATA).cast::<u8>().copy_from_nonoverlapping(frame.as_ptr(), frame.len());
            page.add(8).cast::<u32>().write(frame.len() as u32);
            page.cast::<u64>().write(libc::TP_STATUS_SEND_REQUEST.into());
        }
        sendto(fd, &[], &wire, MsgFlags::empty()).unwrap();
    });
}

/// Uses a normal interface in place of the kernel's VLAN interface, so that the test also runs on
/// kernels without VLAN support.
#[test]
#[ignore = "needs ebpf, ip, tcpdump"]
fn a_client_in_a_vlan_is_answered_in_it_by_way_of_another_node() {
    const TAG: u16 = 200;
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(NODE, 80), 1, &[2]);
    let mut n1 = lab.attach("n1", &first);
    let _n2 = lab.attach("n2", &second);
    serve(lab.ns("a2"));
    sh(&format!(
        "ip -n {0}n1 link add v200 link eth0 type macvlan; ip -n {0}n1 addr add 10.79.0.1/24 dev v200
         ip -n {0}n1 link set v200 up; ip -n {0}n1 neigh add 10.79.0.2 lladdr 02:00:00:00:00:79 dev v200",
        lab.prefix
    ));
    let [vlan, uplink] = ["v200", "eth0"].map(|name| within(lab.ns("n1"), move || if_nametoindex(name).unwrap()));
    n1.set_vlans(&[(vlan, abi::Vlan { uplink, tag: TAG.into() })].into()).unwrap();

    let filter = format!("vlan {TAG} and tcp");
    let mut capture = Command::new("ip")
        .args(["netns", "exec", &format!("{}r", lab.prefix), "timeout", "10", "tcpdump"])
        .args(["-nnel", "--immediate-mode", "-c", "1", "-Q", "in", "-i", "n1", &filter])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut syn = Segment::new(([10, 79, 0, 2], 40_000), (NODE, 80), SYN).frame();
    syn[..6].copy_from_slice(&lab.mac("n1", "eth0"));
    let tagged = [&syn[..12], &[0x81, 0], &TAG.to_be_bytes(), &syn[12..]].concat();
    while capture.try_wait().unwrap().is_none() {
        send_raw(lab.ns("r"), "n1", tagged.clone());
        thread::sleep(Duration::from_millis(100));
    }
    let mut message = String::new();
    capture.stdout.take().unwrap().read_to_string(&mut message).unwrap();
    assert!(
        message.contains("> 02:00:00:00:00:79") && message.contains("10.77.0.11.80 > 10.79.0.2.40000: Flags [S.]"),
        "{message:?}"
    );
}

#[test]
#[ignore = "needs ebpf, ip"]
fn jumbo_frames_reach_allocations() {
    let lab = DatapathLab::new();
    lab.widen();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    (first.uplink.mtu, second.uplink.mtu) = (JUMBO, JUMBO);
    add_service(&mut first, key(NODE, 80), 1, &[2]);
    add_service(&mut first, key(NODE, 81), 2, &[1]);
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    serve(lab.ns("a1"));
    serve(lab.ns("a2"));
    for to in ["10.77.0.11:80", "10.77.0.11:81"] {
        let (seen, own) = ask(lab.ns("c"), to, MEGABYTES).unwrap();
        assert_eq!(seen, own, "{to}");
    }
    assert_eq!((dropped(&n1), dropped(&n2)), (vec![], vec![]));
    for counters in n1.backend_counters().unwrap().values() {
        assert!(counters.bytes / counters.packets > 3_000, "{counters:?}");
    }
}

#[test]
#[ignore = "needs ebpf, ip, ping"]
fn external_backend_learns_the_path_mtu_to_its_client() {
    const INSTANCE: ([u8; 4], u16) = ([10, 78, 0, 2], 5432);
    let lab = DatapathLab::new();
    let mut image = lab.image("n1", "n2");
    let external = backend(INSTANCE.0, INSTANCE.1, abi::NODE_EXTERNAL);
    image.backends.insert(9, Backend { flags: abi::BACKEND_EXTERNAL, ..external });
    add_service(&mut image, key(VIP, 90), 9, &[9]);
    let mut datapath = lab.attach("n1", &image);
    sh(&format!("ip netns exec {}n1 ping -qc 1 -W 2 10.77.0.1", lab.prefix));
    let client = ([192, 0, 2, 7], 40_000);
    let (sent, reported) = within(lab.ns("n1"), move || {
        let sent = datapath.trace(&Segment::new(client, (VIP, 90), SYN).frame()).unwrap();
        let answer = Segment { payload: 9, ..Segment::new((VIP, 90), client, ACK) }.frame();
        (sent, datapath.trace(&icmp(VIP, [3, 4], &answer[14..])).unwrap())
    });
    assert_eq!(sent.action, bpf_loader::TraceAction::Transmitted, "by the uplink, whatever interface it came in by");
    let seen = Segment::read(&sent.frame);
    assert_eq!((seen.src.0, seen.dst), (NODE, INSTANCE));
    let f = &reported.frame;
    assert_eq!((&f[26..30], &f[30..34], &f[34..36]), (&NODE[..], &INSTANCE.0[..], &[3, 4][..]));
    let quoted = [&INSTANCE.0[..], &NODE, &INSTANCE.1.to_be_bytes(), &seen.src.1.to_be_bytes()].concat();
    assert_eq!(f[54..66], quoted, "as the instance had sent it");
    assert_eq!((sum(&f[14..34], 0), sum(&f[34..], 0), sum(&f[42..62], 0)), (0xffff, 0xffff, 0xffff));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn next_agent_retries_native_xdp() {
    let lab = DatapathLab::new();
    lab.widen();
    let rig = Rig::new(Some("eth0"));
    // Kernels without tcx get filters instead of links.
    for tcx in [rig.config.features.tcx, false] {
        for multi_buffer in [false, true, false] {
            let mut config = rig.config.clone();
            config.features.multi_buffer = multi_buffer;
            config.features.tcx = tcx;
            let mut datapath = within(lab.ns("n1"), move || Datapath::attach(&config).unwrap());
            assert_eq!(datapath.uplink_mode(), if multi_buffer { UplinkMode::Native } else { UplinkMode::Tc });
            assert_eq!(datapath.take_refusal().is_none(), multi_buffer);
            assert_eq!(rig.config.pin_root.join("node/interfaces").exists(), !multi_buffer);
        }
        let pin_root = rig.config.pin_root.clone();
        within(lab.ns("n1"), move || bpf_loader::detach_all(&pin_root, "node").unwrap());
        assert_eq!(::netns::sh(&format!("tc -n {}n1 filter show dev eth0 ingress", lab.prefix)).unwrap(), "");
    }
}

/// Writes and checks that the connection is reset, either by this or by an earlier acknowledgement.
fn assert_reset(stream: &mut TcpStream) {
    let error = stream.write_all(b"anybody?").and_then(|()| stream.read(&mut [0; 64])).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs ebpf, ip"]
fn connections_go_on_without_an_agent_and_through_its_restart() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let second = lab.image("n2", "n1");
    add_service(&mut first, key(NODE, 80), 1, &[2]);
    let (rig1, n1) = lab.attach_over(Rig::new(Some("eth0")), "n1", &first);
    let _n2 = lab.attach("n2", &second);
    serve(lab.ns("a2"));
    let stream =
        within(lab.ns("c"), || TcpStream::connect_timeout(&"10.77.0.11:80".parse().unwrap(), Duration::from_secs(10)));
    let stream = stream.unwrap();

    drop(n1);
    ask(lab.ns("c"), "10.77.0.11:80", 1).expect("new connections are served while no agent runs");
    let config = rig1.config.clone();
    let n1 = within(lab.ns("n1"), move || Datapath::attach(&config).unwrap());
    assert!(n1.adopted());
    assert_eq!(n1.load_image().unwrap(), first);
    exchange(stream, 1).expect("the connection from before still works");
    bpf_loader::detach_all(&rig1.config.pin_root, &rig1.config.node_id).unwrap();
    drop(n1);
    // The kernel releases the last reference to a link asynchronously.
    wait_for(|| ask(lab.ns("c"), "10.77.0.11:80", 0).err().ok_or("detached: nobody listens there"));
}

/// Whether a datagram of 8,000 bytes is returned unchanged. Repeats it, until neighbours and path MTUs
/// are known.
fn comes_back(client: &UdpSocket, to: &str) -> bool {
    comes_back_whole(client, to, 8_000)
}

/// The router is the only machine without a data path.
#[test]
#[ignore = "needs ebpf, ip"]
fn external_backends_see_the_node_and_clients_see_the_service() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let external = Backend { flags: abi::BACKEND_EXTERNAL, ..backend([10, 77, 0, 1], 8080, abi::NODE_EXTERNAL) };
    first.backends.insert(9, external);
    first.backends.insert(10, Backend { proto: abi::PROTO_UDP, ..external });
    first.backends.insert(11, Backend { port: abi::Be16::new(8081), ..first.backends[&10] });
    let udp = |key: abi::VipKey| abi::VipKey { proto: abi::PROTO_UDP, ..key };
    for (ring, key) in [(1, key(NODE, 90)), (2, key(VIP, 90))] {
        add_service(&mut first, key, ring, &[9]);
    }
    add_service(&mut first, udp(key(NODE, 90)), 3, &[10]);
    for (ring, key) in [(4, key(NODE, 91)), (5, key(VIP, 91))] {
        add_service(&mut first, udp(key), ring, &[11]);
    }
    let mut n1 = lab.attach("n1", &first);
    serve(lab.ns("r"));
    serve_udp(lab.ns("r"), "outside");

    let client = lab.ns("c");
    let waiting = thread::spawn(move || ask(client, "10.77.0.11:90", MEGABYTES));
    // The node may or may not know the router's MAC address by now.
    wait_for(|| {
        resolve(&mut n1, lab.ns("n1"));
        let is_forwarded = n1.backend_counters().unwrap().get(&9).is_some_and(|counted| counted.packets > 0);
        is_forwarded.then_some(()).ok_or("no packet has reached the backend")
    });
    let (seen, _) = waiting.join().unwrap().unwrap();
    assert_eq!(seen.ip(), IpAddr::from(NODE));
    assert!(abi::SNAT_PORTS.contains(&seen.port()), "{seen}");
    // The same from an allocation without the socket programs; replies must return to it.
    let (seen, _) = ask(lab.ns("a1"), "10.43.0.1:90", MEGABYTES).unwrap();
    assert_eq!(seen.ip(), IpAddr::from(NODE));
    let socket = udp_socket(lab.ns("c"));
    let (message, from) = ask_udp(&socket, "10.77.0.11:90");
    assert!(message.starts_with("outside 10.77.0.11:") && from.to_string() == "10.77.0.11:90", "{message} {from}");
    // Fragmented in both directions. The allocation's interface has the same MTU as the uplink.
    echo_udp(lab.ns("r"), 8081);
    sh(&format!("ip -n {0}a1 link set eth0 mtu {MTU}; ip -n {0}n1 link set v0 mtu {MTU}", lab.prefix));
    for (from, to) in [("c", "10.77.0.11:91"), ("a1", "10.43.0.1:91")] {
        assert!(comes_back(&udp_socket(lab.ns(from)), to), "{from}: {:?}", n1.drop_counters());
    }
    assert!(dropped(&n1).iter().all(|(reason, _)| *reason == "neighbour_unresolved"), "{:?}", dropped(&n1));
}

/// As above, by IPv6.
#[test]
#[ignore = "needs ebpf, ip"]
fn external_ipv6_backends_see_the_node_and_clients_see_the_service() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    lab.speak_ipv6([&mut first, &mut second]);
    let surrogate = abi::Ip6::from(external_ipv6(1)).surrogate();
    first.external_ipv6.insert(surrogate, external_ipv6(1).into());
    let external = backend(surrogate.to_bytes(), 8080, abi::NODE_EXTERNAL);
    let external = Backend { flags: abi::BACKEND_EXTERNAL, ..external };
    first.backends.insert(9, external);
    first.backends.insert(10, Backend { proto: abi::PROTO_UDP, ..external });
    for (ring, address) in [(1, NODE), (3, VIP)] {
        add_service(&mut first, key(address, 90), ring, &[9]);
        add_service(&mut first, udp(address, 90), ring + 1, &[10]);
    }
    let n1 = lab.attach("n1", &first);
    serve_at(lab.ns("r"), "[::]:8080");
    echo_udp_at(lab.ns("r"), (Ipv6Addr::UNSPECIFIED, 8080).into());
    // Allocations' interfaces have the same MTU as the uplink, so fragments of that size get in.
    sh(&format!("ip -n {0}a1 link set eth0 mtu {MTU}; ip -n {0}n1 link set v0 mtu {MTU}", lab.prefix));
    // Allocations' sockets are not redirected here, so their packets are translated.
    let vip = Ipv6Addr::from(abi::Ip6::from(IPV6_PREFIX).map_ipv4(addr(VIP)));
    for (from, to) in [("c", external_ipv6(11)), ("a1", vip)] {
        let to = format!("[{to}]:90");
        let (seen, _) =
            ask(lab.ns(from), &to, MEGABYTES).unwrap_or_else(|error| panic!("{from}: {error} {:?}", dropped(&n1)));
        assert!(seen.ip() == external_ipv6(11) && abi::SNAT_PORTS.contains(&seen.port()), "{from}: {seen}");
        let client = within(lab.ns(from), || UdpSocket::bind("[::]:0").unwrap());
        client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        for size in [9, 8_000] {
            assert!(comes_back_whole(&client, &to, size), "{from}: {size} bytes; {:?}", n1.drop_counters());
        }
    }
    let refused = ask(lab.ns("c"), "10.77.0.11:90", 0);
    assert!(refused.is_err(), "nothing is translated from IPv4");
}

/// The kernel rejects packets from outside that have one of its own addresses as their source.
#[test]
#[ignore = "needs ebpf, ip"]
fn a_node_reaches_its_own_instance_by_way_of_another_node() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    first.backends.insert(9, Backend { flags: abi::BACKEND_HOST, ..backend(PEER, 8080, 1) });
    add_service(&mut first, key(NODE, 91), 1, &[9]);
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &lab.image("n2", "n1"));
    serve(lab.ns("n2"));
    let (seen, _) = ask(lab.ns("n2"), "10.77.0.11:91", MEGABYTES).unwrap();
    assert_eq!(seen.ip(), IpAddr::from(NODE));
    assert_eq!((dropped(&n1), dropped(&n2)), (vec![], vec![]));
    let (seen, own) = ask(lab.ns("c"), "10.77.0.11:91", 1).unwrap();
    assert_eq!(seen, own, "everybody else is seen as they are");
}

#[test]
#[ignore = "needs ebpf, ip, ping"]
fn datagrams_that_are_too_large_for_the_tunnel_arrive_at_the_first_try() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    let exits = [lab.host_veth_pair("n1", &mut first), lab.host_veth_pair("n2", &mut second)];
    // These senders allow fragmentation on the way, like name servers.
    for ns in ["c", "n2"] {
        within(lab.ns(ns), || std::fs::write("/proc/sys/net/ipv4/ip_no_pmtu_disc", "1").unwrap());
    }
    let udp = |port| abi::VipKey { proto: abi::PROTO_UDP, ..key(NODE, port) };
    for (port, ring, to) in [(53, 1, REMOTE), (54, 2, PEER)] {
        first.backends.insert(10 + ring, Backend { proto: abi::PROTO_UDP, ..backend(to, 8080, 1) });
        add_service(&mut first, udp(port), ring, &[10 + ring]);
    }
    second.backends.insert(12, Backend { proto: abi::PROTO_UDP, ..backend(PEER, 8080, 0) });
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    let n1 = lab.attach_link("n1", n1, exits[0]);
    let n2 = lab.attach_link("n2", n2, exits[1]);
    echo_udp(lab.ns("a2"), 8080);
    echo_udp(lab.ns("n2"), 8080);
    sh(&format!("ip netns exec {}n1 ping -qc 1 -W 2 10.77.0.1", lab.prefix));

    let mut back = vec![0; 16_384];
    for (port, size) in [(53, 8_000), (54, 8_000), (53, 12_345), (54, 1_500), (54, 1_450)] {
        let client = udp_socket(lab.ns("c"));
        let sent: Vec<u8> = (0..size as u32).map(|i| ((i * 7) >> 2) as u8).collect();
        client.send_to(&sent, ("10.77.0.11", port)).unwrap();
        let length = client.recv(&mut back);
        assert!(
            length.is_ok_and(|length| back[..length] == sent),
            "{port}: {size} bytes; {:?} {:?}",
            dropped(&n1),
            dropped(&n2)
        );
    }
    assert!([&n1, &n2].iter().all(|node| count(node, Reason::FragmentedForTunnel) > 0), "there and back");
    assert_eq!((dropped(&n1), dropped(&n2)), (vec![], vec![]));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn large_datagrams_icmp_errors_and_dsr_replies_arrive() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    let udp = |port| abi::VipKey { proto: abi::PROTO_UDP, ..key(NODE, port) };
    for image in [&mut first, &mut second] {
        let remote = *image.backends.get(&2).unwrap();
        image.backends.insert(12, Backend { proto: abi::PROTO_UDP, ..remote });
        image.backends.insert(13, Backend { proto: abi::PROTO_UDP, port: abi::Be16::new(9), ..remote });
    }
    add_service(&mut first, udp(53), 1, &[12]);
    add_service(&mut first, udp(54), 2, &[13]);
    add_service(&mut first, key(NODE, 90), 3, &[2]);
    first.vips.get_mut(&key(NODE, 90)).unwrap().flags = abi::VIP_POLICY;
    first.policies.insert(3, abi::Policy { flags: abi::POLICY_DSR, ..abi::Policy::default() });
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    echo_udp(lab.ns("a2"), 8080);
    serve(lab.ns("a2"));

    // The first datagram is too large for the tunnel even in fragments. The client's kernel is notified
    // and sends smaller ones.
    let came = comes_back(&udp_socket(lab.ns("c")), "10.77.0.11:53");
    assert!(came, "8,000 bytes there and back; {:?} {:?}", dropped(&n1), dropped(&n2));
    assert!(count(&n1, Reason::IcmpTooBigSent) > 0);

    let refused = udp_socket(lab.ns("c"));
    refused.connect("10.77.0.11:54").unwrap();
    let reported = (0..10).any(|_| {
        let _ = refused.send(b"anybody?");
        refused.recv(&mut [0; 64]).is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    });
    assert!(reported, "the client gets port unreachable; {:?} {:?}", dropped(&n1), dropped(&n2));

    let (seen, own) = ask(lab.ns("c"), "10.77.0.11:90", MEGABYTES).unwrap();
    assert_eq!(seen, own);
    let direct = |(key, flow): (&abi::FlowKey, &abi::Flow)| key.proto == TCP && flow.state & abi::FLOW_DSR != 0;
    assert!(n2.flows().unwrap().iter().any(direct));
}

#[test]
#[ignore = "needs ebpf, ip"]
fn ipv6_host_backends_send_large_replies_and_dsr_bypasses_the_entry_node() {
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    lab.speak_ipv6([&mut first, &mut second]);
    first.backends.insert(12, Backend { proto: abi::PROTO_UDP, ..backend(PEER, 8080, 1) });
    add_service(&mut first, udp(NODE, 53), 1, &[12]);
    for (port, flags) in [(90, abi::POLICY_DSR), (91, 0)] {
        add_service(&mut first, key(NODE, port), port.into(), &[2]);
        first.vips.get_mut(&key(NODE, port)).unwrap().flags = abi::VIP_POLICY;
        first.policies.insert(port.into(), abi::Policy { flags, ..abi::Policy::default() });
    }
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    echo_udp_at(lab.ns("n2"), (Ipv6Addr::UNSPECIFIED, 8080).into());
    serve_at(lab.ns("a2"), "[::]:8080");

    // Datagrams that fit, that fit no link, and that exceed only the tunnel's MTU. For the second, the client's kernel
    // has to learn the tunnel's MTU from an error about a fragment.
    for size in [1_200, 8_000, 1_420] {
        let client = within(lab.ns("c"), || UdpSocket::bind("[::]:0").unwrap());
        client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let came = comes_back_whole(&client, &format!("[{}]:53", external_ipv6(11)), size);
        assert!(came, "{size} bytes there and back; {:?} {:?}", dropped(&n1), dropped(&n2));
    }
    assert!(count(&n2, Reason::IcmpTooBigSent) > 0, "the replying process got the ICMP error");

    for (port, is_direct) in [(90, true), (91, false)] {
        let before = lab.received("n1");
        let (seen, own) = ask(lab.ns("c"), &format!("[{}]:{port}", external_ipv6(11)), MEGABYTES).unwrap();
        assert_eq!(seen, own, "{:?} {:?}", dropped(&n1), dropped(&n2));
        let passed = lab.received("n1") - before;
        assert_eq!(passed < MEGABYTES * 3 / 2 * 1_048_576, is_direct, "{passed} bytes");
    }
}

/// A server that listens at all addresses leaves it to the kernel from which one it answers.
#[test]
#[ignore = "needs ebpf, ip, ping"]
fn host_server_replies_to_allocations_from_the_original_destination() {
    const OVERLAY_ADDR: [u8; 4] = [10, 64, 0, 65];
    let lab = DatapathLab::new();
    let mut first = lab.image("n1", "n2");
    let mut second = lab.image("n2", "n1");
    lab.speak_ipv6([&mut first, &mut second]);
    for (image, node) in [(&mut first, 1), (&mut second, 0)] {
        for port in [53, 54, 55] {
            let id = port.into();
            image.backends.insert(id, Backend { proto: abi::PROTO_UDP, ..backend(PEER, port, node) });
            add_service(image, udp(VIP, port), id, &[id]);
        }
    }
    let exit = lab.host_veth_pair("n2", &mut second);
    let mapped = |address: [u8; 4]| Ipv6Addr::from(abi::Ip6::from(IPV6_PREFIX).map_ipv4(addr(address)));
    let p = &lab.prefix;
    let mesh = mapped(OVERLAY_ADDR);
    let own = mapped(PEER);
    sh(&format!(
        "ip -n {p}n2 link set m0 arp off; ip -n {p}n2 addr add {mesh}/128 dev m0 nodad
         ip -n {p}n2 route add 10.64.0.0/26 dev m0 src {}
         ip -6 -n {p}n2 route add {IPV6_PREFIX}/96 dev m0 src {mesh}; ip -6 -n {p}n2 route add default from {own} dev m0
         ip netns exec {p}n1 ping -qc 1 -W 2 {}; ip netns exec {p}n2 ping -qc 1 -W 2 {}",
        ip(OVERLAY_ADDR),
        ip(LOCAL),
        ip(REMOTE)
    ));
    let n1 = lab.attach("n1", &first);
    let n2 = lab.attach("n2", &second);
    let mut n2 = lab.attach_link("n2", n2, exit);
    n2.allow_netns(bpf_loader::netns_cookie(&lab.ns("n2")).unwrap(), ip(PEER).into()).unwrap();
    let ports = [53, 54];
    ports.iter().for_each(|port| echo_udp_at(lab.ns("n2"), (Ipv6Addr::UNSPECIFIED, *port).into()));

    let addresses = [VIP, OVERLAY_ADDR].into_iter().flat_map(|to| [IpAddr::from(to), mapped(to).into()]);
    let ends = addresses.flat_map(|to| ports.map(|port| SocketAddr::new(to, port)));
    let request = ends.flat_map(|to| ["a1", "a2"].map(|ns| (ns, to)));
    let answered = request.clone().map(|(ns, to)| {
        let client = within(lab.ns(ns), || UdpSocket::bind("[::]:0").unwrap());
        client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let from = ask_udp(&client, &to.to_string()).1;
        (ns, SocketAddr::new(from.ip().to_canonical(), from.port()))
    });
    assert_eq!(answered.collect::<Vec<_>>(), request.collect::<Vec<_>>());
    // A server that connects its socket to a client has chosen a source by that.
    let server = within(lab.ns("n2"), || UdpSocket::bind("[::]:55").unwrap());
    thread::spawn(move || {
        let client = server.recv_from(&mut [0; 64]).unwrap().1;
        server.connect(client).unwrap();
        while server.send(b"here").is_ok() && server.recv(&mut [0; 64]).is_ok() {}
    });
    let client = within(lab.ns("a1"), || UdpSocket::bind("[::]:0").unwrap());
    client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let request = SocketAddr::new(mapped(VIP).into(), 55);
    assert_eq!(ask_udp(&client, &request.to_string()).1, request);
    assert_eq!((dropped(&n1), dropped(&n2)), (vec![], vec![]));
}
