//! The filter of an allocation with an egress policy, ahead of the data path: `a1` has one.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    process::Command,
    time::Duration,
};

use ::model::{EgressPolicy, MappedIpv6Prefix, RoutingSnapshot};
use abi::Reason;
use bpf_loader::{Datapath, EgressFilters, EgressGrants, Features, FilteredAlloc};
use nix::net::if_::if_nametoindex;
use packet::L3;

use crate::common::{lab::*, *};

const ROUTER: [u8; 4] = [10, 77, 0, 1];

struct Filtered {
    n1: Datapath,
    rig: Rig,
    _n2: Pooled,
    lab: DatapathLab,
}

fn prefix() -> MappedIpv6Prefix {
    MappedIpv6Prefix::from_bytes(*IPV6_PREFIX.octets().first_chunk().unwrap())
}

fn alloc() -> FilteredAlloc {
    FilteredAlloc { short_id: "a1".to_owned(), address: ip(LOCAL) }
}

impl Filtered {
    fn new(features: Features, list: &str) -> Self {
        let lab = DatapathLab::new();
        let mut first = lab.image("n1", "n2");
        let mut second = lab.image("n2", "n1");
        lab.speak_ipv6([&mut first, &mut second]);
        add_service(&mut first, key(NODE, 80), 1, &[1]);
        // As on a node, the veth's host side has its checksum offload, and neighbours are static.
        bpf_loader::set_tx_checksum_offload(&lab.ns("n1"), "v0", true).unwrap();
        let mac = |ns, link| lab.mac(ns, link).map(|byte| format!("{byte:02x}")).join(":");
        let p = &lab.prefix;
        let own = prefix().map(ip(LOCAL));
        for (ns, link, peer, addresses) in [
            ("a1", "eth0", mac("n1", "v0"), "10.64.0.1 fe80::1".to_owned()),
            ("n1", "v0", mac("a1", "eth0"), format!("10.64.0.2 {own}")),
        ] {
            sh(&format!("for a in {addresses}; do ip -n {p}{ns} neigh replace $a lladdr {peer} dev {link}; done"));
        }
        sh(&format!(
            "ip -n {p}r route add 10.64.0.2 via 10.77.0.11; ip -n {p}r route add {own} via {}",
            external_ipv6(11)
        ));
        let mut rig = Rig::new(Some("eth0"));
        rig.config.features = features;
        let (rig, n1) = lab.attach_over(rig, "n1", &first);
        let filtered = Self { n1, rig, _n2: lab.attach("n2", &second), lab };

        let routing = RoutingSnapshot { ipv6_prefix: Some(prefix()), ..RoutingSnapshot::default() };
        let policy = EgressPolicy::parse(list, "default").unwrap();
        let mut filters = filtered.attach();
        filters.set_ipv6_address(&alloc(), own).unwrap();
        for entry in dataplane::egress::compile(&policy, [10, 64, 0, 1].into(), &routing).entries(ip(LOCAL)) {
            filters.add_rule(&entry).unwrap();
        }
        filtered
    }

    fn attach(&self) -> EgressFilters {
        let filters = EgressFilters::open(&self.rig.config).unwrap();
        let inside = self.lab.ns("a1");
        within(self.lab.ns("n1"), move || {
            filters.attach(&alloc(), if_nametoindex("v0").unwrap(), &inside, "eth0").unwrap();
            filters
        })
    }

    fn grants(&self) -> EgressGrants {
        EgressGrants::open(&EgressFilters::open(&self.rig.config).unwrap().grants_path(&alloc()), ip(LOCAL)).unwrap()
    }

    /// The filter runs before a send call returns.
    fn denies(&self, send: impl FnOnce()) -> bool {
        let before = count(&self.n1, Reason::EgressDenied);
        send();
        count(&self.n1, Reason::EgressDenied) > before
    }

    fn denies_frame(&self, frame: Vec<u8>) -> bool {
        self.denies(|| send_raw(self.lab.ns("a1"), "eth0", frame))
    }

    fn refuses(&self, to: &str) -> bool {
        self.denies(|| assert_eq!(ask(self.lab.ns("a1"), to, 0).unwrap_err().kind(), ErrorKind::ConnectionRefused))
    }

    fn pings(&self, from: &str, to: &str) -> bool {
        let netns = format!("{}{from}", self.lab.prefix);
        let ping = ["netns", "exec", &netns, "ping", "-qc1", "-W5", to];
        Command::new("ip").args(ping).output().unwrap().status.success()
    }
}

fn only_listed_destinations_and_callers_are_reached(features: Features) {
    let filtered = Filtered::new(features, &format!("10.77.0.0/29:8080, [{}]:8080, 10.78.0.1", external_ipv6(1)));
    let lab = &filtered.lab;
    for ns in ["a1", "a2", "r", "c"] {
        serve_at(lab.ns(ns), "[::]:8080");
        echo_udp_at(lab.ns(ns), (Ipv6Addr::UNSPECIFIED, 8080).into());
    }
    serve_at(lab.ns("r"), "[::]:8081");
    let socket = udp_socket_at(lab.ns("a1"), "[::]:0");
    let as_ipv6 = |to: &str| match to.parse().unwrap() {
        SocketAddr::V4(to) => SocketAddr::from((to.ip().to_ipv6_mapped(), to.port())).to_string(),
        to => to.to_string(),
    };
    let nothing_is_denied = !filtered.denies(|| {
        for to in ["10.77.0.1:8080".to_owned(), format!("[{}]:8080", external_ipv6(1))] {
            ask(lab.ns("a1"), &to, 1).unwrap();
            assert!([9, 4_000].iter().all(|size| comes_back_whole(&socket, &as_ipv6(&to), *size)), "{to}");
        }
        // Through XDP, which passes no hook at the veth's host side, and through the node's stack.
        for (from, to) in [("c", "10.77.0.11:80"), ("n1", "10.64.0.2:8080")] {
            ask(lab.ns(from), to, 1).unwrap();
        }
        ask(lab.ns("r"), &format!("[{}]:8080", prefix().map(ip(LOCAL))), 1).unwrap();
        assert!(comes_back_whole(&udp_socket(lab.ns("c")), "10.64.0.2:8080", 4_000));
        assert!(filtered.pings("a1", "10.78.0.1") && filtered.pings("c", "10.64.0.2"));
        let closed = udp_socket(lab.ns("n1"));
        closed.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        closed.connect("10.64.0.2:9").and_then(|()| closed.send(b"?")).unwrap();
        assert_eq!(closed.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused, "by an ICMP error");
    });
    assert!(nothing_is_denied);

    let others = [format!("[{}]:8081", external_ipv6(1)), format!("[{}]:8080", prefix().map(ip(REMOTE)))];
    for to in ["10.77.0.1:8081", "10.78.0.2:8080", "10.64.0.66:8080", &others[0], &others[1]] {
        assert!(filtered.refuses(to), "{to}");
        assert!(filtered.denies(|| drop(socket.send_to(b"?", as_ipv6(to)))), "{to}");
    }
}

#[test]
#[ignore = "needs ebpf, ip, ping"]
fn a_policy_lets_only_listed_destinations_and_callers_be_reached() {
    only_listed_destinations_and_callers_are_reached(Features::default());
}

#[test]
#[ignore = "needs ebpf, ip, ping"]
fn a_policy_holds_on_kernels_without_tcx() {
    only_listed_destinations_and_callers_are_reached(Features { tcx: false, ..Features::default() });
}

#[test]
#[ignore = "needs ebpf, ip"]
fn raw_packets_are_judged_and_grants_end_without_their_connections() {
    let filtered = Filtered::new(Features::default(), "10.77.0.1:8080");
    let segment = |src, dst, flags| Segment { payload: 8, ..Segment::new((src, 4000), (dst, 8080), flags) }.frame();
    let edited = |at: usize, value: u8| {
        let mut frame = segment(LOCAL, ROUTER, ACK);
        frame[at] = value;
        finish_header(&mut frame);
        frame
    };
    assert!(!filtered.denies_frame(segment(LOCAL, ROUTER, ACK)));
    let denied = [
        ("a segment of no connection", segment(LOCAL, CLIENT, ACK)),
        ("an answer to no SYN", segment(LOCAL, CLIENT, SYN | ACK)),
        ("another source", segment(CLIENT, ROUTER, ACK)),
        ("IP options", edited(L3, 0x46)),
        ("a fragment of no datagram", edited(L3 + 7, 1)),
        ("a protocol without ports", edited(L3 + 9, 47)),
        ("no IP", edited(12, 0x88)),
        ("an error about no packet", {
            let mut error = icmp(CLIENT, [3, 3], &segment(CLIENT, LOCAL, ACK)[L3..]);
            error[L3 + 12..L3 + 16].copy_from_slice(&LOCAL);
            error
        }),
    ];
    for (what, frame) in denied {
        assert!(filtered.denies_frame(frame), "{what}");
    }

    serve(filtered.lab.ns("c"));
    let mut grants = filtered.grants();
    let to = SocketAddr::from((CLIENT, 8080));
    grants.grant(to, 0).unwrap();
    assert!(filtered.refuses("10.78.0.2:8080"), "it has expired");
    grants.grant(to, 60).unwrap();
    grants.grant(to, 0).unwrap();
    assert!(filtered.refuses("10.78.0.2:8081"), "another port");
    let open = within(filtered.lab.ns("a1"), move || TcpStream::connect_timeout(&to, Duration::from_secs(10))).unwrap();
    for number in 0..abi::egress::GRANTS_MAX as u32 {
        grants.grant((Ipv4Addr::from_bits(0xc612_0000 + number), 443).into(), 600).unwrap();
    }
    assert_eq!(grants.seconds_left(to), None, "the one that ends first makes room");
    filtered.attach();
    assert!(filtered.refuses("10.78.0.2:8080"));
    exchange(open, 1).expect("the connection outlives its grant and the program");
}
