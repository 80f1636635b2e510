//! Tests with the real kernel, in separate network namespaces. Require root; without it they fail
//! instead of being skipped.

use crate::alloc::netns;
use crate::*;
use model::AllocId;
use nix::sched::CloneFlags;
use std::collections::hash_map::RandomState;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::future::Future;
use std::hash::{BuildHasher, Hasher};
use std::net::{IpAddr, Ipv6Addr, SocketAddrV4, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;
use wait::{Limit, wait_for};

const OVERLAY: &str = "10.64.9.1";

fn random() -> u128 {
    let half = || u128::from(RandomState::new().build_hasher().finish());
    half() << 64 | half()
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address in a test")
}

/// Removes everything that the test's node has left, even after a panic.
struct Sweeper(String);

impl Drop for Sweeper {
    fn drop(&mut self) {
        let entries = fs::read_dir(NETNS_DIR).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&self.0)) {
            drop(netns::remove(&entry.path()));
        }
    }
}

/// Runs the test on a thread in a new network namespace, whose interfaces and routes disappear with the
/// thread.
fn in_fresh_namespace<F: Future<Output = ()>>(test: impl FnOnce(Network) -> F + Send + 'static) {
    let thread = std::thread::spawn(move || {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace: run the tests as root");
        // A new namespace inherits the machine's settings.
        for all in ["all", "default"] {
            node::sysctl(&node::forwarding_path(all), "0").expect("no forwarding yet");
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let network = Network::open(NodeId::from_random(random())).expect("rtnetlink");
            let _sweeper = Sweeper(network.netns_prefix());
            test(network).await;
        });
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn attachment(address: &str) -> Attachment {
    let address = ip(address);
    let gateway = ip(OVERLAY);
    Attachment { alloc_id: AllocId::from_random(random()), address, gateway, mtu: 1_500, path_mtu: 1_438, ipv6: None }
}

/// `fd00::` combined with the IPv4 address.
fn mapped_ipv6(address: IpAddr) -> Ipv6Addr {
    let IpAddr::V4(address) = address else { panic!("{address} has no twin") };
    Ipv6Addr::from(0xfd00_u128 << 112 | u128::from(u32::from(address)))
}

fn both_families(address: &str) -> Attachment {
    let attachment = attachment(address);
    let ipv6 = AllocIpv6 { address: mapped_ipv6(attachment.address), gateway: mapped_ipv6(attachment.gateway) };
    Attachment { ipv6: Some(ipv6), ..attachment }
}

async fn prepared(network: &Network) {
    network.add_overlay_address(ip(OVERLAY)).await.expect("the overlay address");
    network.add_overlay_address(ip(OVERLAY)).await.expect("the overlay address, again");
}

#[test]
#[ignore = "needs root, ip"]
fn an_attached_allocation_talks_to_its_node_and_back() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let wanted = attachment("10.64.9.2");
        let attached = network.attach(&wanted).await.expect("attaches");
        assert!(attached.netns.exists() && netns::is_namespace(&attached.netns));
        let ephemeral = [&[2], &wanted.alloc_id.0.as_bytes()[..5]].concat();
        assert_eq!(attached.host_mac[..], ephemeral, "an address that udev leaves alone");
        let server_socket = TcpListener::bind((OVERLAY, 0)).expect("listens on the overlay address");
        let port = server_socket.local_addr().expect("an address").port();
        let connect =
            move || TcpStream::connect((OVERLAY, port)).map(|stream| stream.local_addr().map(|addr| addr.ip()));
        let from = network.run_in_netns(wanted.alloc_id, connect).await.expect("enters").expect("connects");
        assert_eq!(from.expect("an address"), wanted.address);
        let listen = || TcpListener::bind("10.64.9.2:8080");
        let _inside = network.run_in_netns(wanted.alloc_id, listen).await.expect("enters").expect("listens");
        TcpStream::connect("10.64.9.2:8080").expect("connects to the allocation");
        network.detach(wanted.alloc_id).await.expect("detaches");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn attaching_again_adopts_what_exists() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let wanted = attachment("10.64.9.3");
        let first = network.attach(&wanted).await.expect("attaches");
        let inode = fs::metadata(&first.netns).map(|meta| std::os::unix::fs::MetadataExt::ino(&meta)).expect("exists");
        let again = network.attach(&wanted).await.expect("attaches again");
        assert_eq!(again, first);
        let again = fs::metadata(&first.netns).map(|meta| std::os::unix::fs::MetadataExt::ino(&meta)).expect("exists");
        assert_eq!(inode, again);
        let found = network.list().await.expect("lists");
        let found = &found[&wanted.alloc_id.short()];
        assert_eq!(
            (found.address, found.link.clone()),
            (Some(wanted.address), Some((first.link.clone(), first.ifindex)))
        );
        network.detach(wanted.alloc_id).await.expect("detaches");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn a_short_id_conflict_is_refused_and_nothing_else_forwards() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let first = attachment("10.64.9.9");
        let attached = network.attach(&first).await.expect("attaches");
        let read =
            |name: &str| fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{name}/forwarding")).expect("reads");
        assert_eq!([read(&attached.link).trim(), read("lo").trim()], ["1", "0"]);
        let mapped = AllocId::from_random(first.alloc_id.0.as_u128() ^ 1 << 8);
        assert_eq!(mapped.short(), first.alloc_id.short());
        let refused = network.attach(&Attachment { alloc_id: mapped, ..first.clone() }).await;
        assert!(matches!(refused, Err(Error::NameConflict { .. })), "{refused:?}");
        assert_eq!(network.list().await.expect("lists")[&mapped.short()].owner, Some(first.alloc_id));
        network.detach(first.alloc_id).await.expect("detaches");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn what_a_crash_left_half_done_is_completed() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let wanted = attachment("10.64.9.4");
        let path = network.netns_path(wanted.alloc_id);
        fs::write(&path, "").expect("a file that stands for no namespace");
        let attached = network.attach(&wanted).await.expect("attaches over the plain file");
        assert!(netns::is_namespace(&path));
        netns::remove(&path).expect("the namespace goes, and the veth with it");
        for _ in 0..50 {
            if network.find_link(&attached.link).await.expect("looks").is_none() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        network.attach(&wanted).await.expect("attaches anew");
        network.detach(wanted.alloc_id).await.expect("detaches");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn detaching_leaves_nothing_and_can_be_repeated() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let one = attachment("10.64.9.5");
        let two = attachment("10.64.9.6");
        let attached = network.attach(&one).await.expect("attaches");
        network.attach(&two).await.expect("attaches");
        assert_eq!(network.list().await.expect("lists").len(), 2);
        network.detach(one.alloc_id).await.expect("detaches");
        network.detach(one.alloc_id).await.expect("detaches again");
        assert!(!Path::new(&attached.netns).exists());
        let left = network.list().await.expect("lists");
        assert_eq!(left.keys().cloned().collect::<Vec<_>>(), [two.alloc_id.short()]);
        for existing in left.values() {
            network.remove_existing(existing).await.expect("removes");
        }
        assert!(network.list().await.expect("lists").is_empty());
    });
}

#[test]
#[ignore = "needs root, ip"]
fn neighbours_are_resolved_and_changes_are_reported() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let wanted = attachment("10.64.9.7");
        let attached = network.attach(&wanted).await.expect("attaches");
        let hop = network.next_hop(wanted.address).await.expect("a route");
        assert_eq!(hop, NextHop { ifindex: attached.ifindex, address: wanted.address });
        let mut watch = network.watch().expect("a watch");
        let known = async || network.neighbours().await.expect("lists").get(&hop).copied();
        assert_eq!(known().await, Some(Neighbour::Permanent(attached.mac)));
        network.resolve_once(hop).await.expect("asks for a resolution");
        network.resolve(hop).await.expect("asks for a lasting one");
        sees_change(&mut watch, |changes| !changes.neighbours.is_empty()).await;
        sh("ip addr add 192.0.2.9/32 dev lo");
        sees_change(&mut watch, |changes| changes.addresses).await;
        for _ in 0..100 {
            if known().await.is_some() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        assert_eq!(known().await, Some(Neighbour::Resolved(attached.mac)), "resolved by ARP");
        network.release(hop).await.expect("forgets it");
        network.release(hop).await.expect("again");
        assert_eq!(known().await, None, "nobody needs it");
        assert!(matches!(network.next_hop(ip("192.0.2.1")).await, Err(Error::NoRoute(_) | Error::Netlink { .. })));
        network.detach(wanted.alloc_id).await.expect("detaches");
    });
}

/// Waits for a particular change. Others may be reported first, because interfaces get addresses
/// automatically.
async fn sees_change(watch: &mut Watch, wanted: fn(Changes) -> bool) {
    let changes = async { while !wanted(watch.changed().await.expect("the netlink watch stays open")) {} };
    tokio::time::timeout(std::time::Duration::from_secs(5), changes).await.expect("the change is reported in time");
}

#[test]
#[ignore = "needs root, ip"]
fn an_uplink_has_an_ethernet_address_and_loopback_is_none() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let wanted = both_families("10.64.9.8");
        let attached = network.attach(&wanted).await.expect("attaches");
        let uplink = network.uplink(&attached.link).await.expect("a link");
        assert_eq!((uplink.ifindex, uplink.mac, uplink.mtu), (attached.ifindex, Some(attached.host_mac), 1_500));
        sh(&format!(
            "ip addr add 192.0.2.5 peer 192.0.2.1 dev {0}
             ip addr add 2001:db8::5/64 dev {0} nodad; ip addr add 2001:db8::1/64 dev {0} nodad preferred_lft 0",
            attached.link
        ));
        let addresses = network.uplink(&attached.link).await.expect("a link").addresses;
        let own = [ip("192.0.2.5"), ip("2001:db8::5")];
        assert_eq!(addresses, own, "neither a peer's nor one that clients could not count on");
        assert!(matches!(network.uplink("lo").await, Err(Error::NotEthernet(_))));
        assert!(matches!(network.uplink("nothing0").await, Err(Error::NoInterface(_))));
        network.detach(wanted.alloc_id).await.expect("detaches");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn the_overlay_link_routes_exactly_the_given_blocks() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let link = network.create_overlay_link(1_500, 1_438).await.expect("makes");
        assert_eq!(network.create_overlay_link(1_500, 1_438).await.expect("finds"), link);
        let block = |text: &str| text.parse::<ipnet::IpNet>().expect("a block");
        for wanted in [vec!["10.64.1.0/26", "10.64.2.0/26"], vec!["10.64.2.0/26", "10.64.3.0/26"], vec![]] {
            let blocks: std::collections::BTreeSet<_> = wanted.iter().map(|text| block(text)).collect();
            network.route_blocks(&link, &blocks, ip(OVERLAY)).await.expect("routes");
            for (number, text) in [(1, "10.64.1.0/26"), (2, "10.64.2.0/26"), (3, "10.64.3.0/26")] {
                let hop = network.next_hop(IpAddr::from([10, 64, number, 9])).await;
                let into = hop.is_ok_and(|hop| hop.ifindex == link.entry_ifindex);
                assert_eq!(into, wanted.contains(&text), "{text} of {wanted:?}");
            }
            let narrow = std::process::Command::new("ip").args(["route"]).output().expect("ip of iproute2");
            let narrow = String::from_utf8_lossy(&narrow.stdout).matches("mtu 1438").count();
            assert_eq!(narrow, wanted.len(), "what is routed there leaves room for the tunnel");
        }
        network.remove_overlay_link().await.expect("removes");
        network.remove_overlay_addresses().await.expect("removes");
        network.remove_overlay_addresses().await.expect("removes again");
        assert!(TcpListener::bind((OVERLAY, 0)).is_err(), "the overlay address is gone");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn blocks_of_neighbours_are_routed_by_them_and_only_out_of_the_uplink() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        let link = network.create_overlay_link(1_500, 1_438).await.expect("makes");
        let uplink = network.uplink("up0").await.expect("the uplink").ifindex;
        let block = |text: &str| text.parse::<ipnet::IpNet>().expect("a block");
        network.route_blocks(&link, &[block("10.64.1.0/26")].into(), ip(OVERLAY)).await.expect("routes");
        let by = |oif: &str| {
            let output =
                std::process::Command::new("sh").args(["-c", &format!("ip route get 10.64.1.9 {oif}")]).output();
            String::from_utf8_lossy(&output.expect("ip of iproute2").stdout).into_owned()
        };
        for neighbour in ["192.0.2.2", "192.0.2.3"] {
            let blocks =
                BTreeMap::from([(block("10.64.1.0/26"), ip(neighbour)), (block("10.64.2.0/26"), ip(neighbour))]);
            network.set_plain_routes(uplink, &blocks).await.expect("routes");
            assert!(by("oif up0").contains(&format!("via {neighbour} dev up0")), "{}", by("oif up0"));
            assert!(
                by("").contains(&format!("dev {}", link.entry)),
                "the route into the overlay link stays: {}",
                by("")
            );
        }
        let far = BTreeMap::from([(block("10.64.3.0/26"), ip("198.51.100.7"))]);
        let refused = network.set_plain_routes(uplink, &far).await.expect_err("it is nobody's neighbour");
        assert!(refused.to_string().contains("198.51.100.7"), "{refused}");
        network.set_plain_routes(uplink, &BTreeMap::new()).await.expect("removes");
        assert!(!by("oif up0").contains("via"), "{}", by("oif up0"));
    });
}

#[test]
#[ignore = "needs root, ip"]
fn a_block_is_unreachable_only_while_no_route_leads_into_the_overlay() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        sh("ip route replace default via 192.0.2.2");
        let link = network.create_overlay_link(1_500, 1_438).await.expect("makes");
        let blocks = ["10.64.1.0/26".parse().expect("a block")].into();
        let route = || {
            let output = std::process::Command::new("ip").args(["route", "get", "10.64.1.9"]).output();
            String::from_utf8_lossy(&output.expect("ip of iproute2").stdout).into_owned()
        };
        network.route_blocks(&link, &blocks, ip(OVERLAY)).await.expect("routes");
        network.set_unreachable_routes(&blocks).await.expect("adds");
        assert!(route().contains(&link.entry), "{}", route());
        network.route_blocks(&link, &[].into(), ip(OVERLAY)).await.expect("removes");
        network.remove_plain_routes().await.expect("there are none");
        assert_eq!(route(), "");
        network.remove_wireguard().await.expect("removes");
        assert!(route().contains("via 192.0.2.2"), "{}", route());
    });
}

fn sh(line: &str) {
    let output = std::process::Command::new("sh").args(["-ec", line]).output().expect("a shell");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A neighbour at the node's uplink `up0`, which has a route to allocations.
fn world(network: &Network) -> std::path::PathBuf {
    let name = format!("{}world", network.netns_prefix());
    let path = Path::new(NETNS_DIR).join(&name);
    netns::create(&path).expect("a namespace");
    sh(&format!(
        "ip link add up0 type veth peer name w0 netns {name}
         ip addr add 192.0.2.1/24 dev up0; ip link set up0 up
         ip -n {name} addr add 192.0.2.2/24 dev w0; ip -n {name} link set w0 up
         ip -n {name} route add 10.64.0.0/11 via 192.0.2.1"
    ));
    path
}

fn forwards(link: &str) -> bool {
    node::is_forwarding(link)
}

#[test]
#[ignore = "needs root, ip"]
fn egress_is_masqueraded_and_unsolicited_ingress_is_dropped() {
    use std::io::{Read, Write};
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let world = world(&network);
        let one = attachment("10.64.9.10");
        let two = attachment("10.64.9.11");
        network.attach(&one).await.expect("attaches");
        network.attach(&two).await.expect("attaches");
        assert!(!forwards("up0"));
        network.apply_firewall(Some("up0")).expect("guards");
        assert!(forwards("up0") && network.has_firewall().expect("lists"));

        let server_socket =
            netns::run_in(&world, |_| TcpListener::bind("192.0.2.2:0")).expect("enters").expect("listens");
        let address = server_socket.local_addr().expect("an address");
        let dial = move || TcpStream::connect_timeout(&address, Duration::from_secs(3));
        let mut inner = network.run_in_netns(one.alloc_id, dial).await.expect("enters").expect("reaches the world");
        let (mut outer, peer) = server_socket.accept().expect("a connection");
        assert_eq!(peer.ip(), ip("192.0.2.1"), "the node's address");
        assert!(node::port_range("/proc/sys/net/ipv4/ip_local_port_range").expect("a range").contains(&peer.port()));

        network.apply_firewall(Some("up0")).expect("guards again");
        inner.write_all(b"x").expect("sends over the connection of before");
        let mut byte = [0];
        outer.read_exact(&mut byte).expect("receives");

        let listen = || TcpListener::bind("10.64.9.10:8080");
        let inside = network.run_in_netns(one.alloc_id, listen).await.expect("enters").expect("listens");
        let neighbour = || TcpStream::connect_timeout(&"10.64.9.10:8080".parse().expect("one"), Duration::from_secs(3));
        let _held =
            network.run_in_netns(two.alloc_id, neighbour).await.expect("enters").expect("reaches its neighbour");
        assert_eq!(inside.accept().expect("a connection").1.ip(), two.address, "between allocations as it is");
        let intrude =
            |_: &_| TcpStream::connect_timeout(&"10.64.9.10:8080".parse().expect("one"), Duration::from_millis(400));
        assert!(netns::run_in(&world, intrude).expect("enters").is_err(), "reached from outside");

        network.remove_firewall().expect("removes the rules");
        network.remove_firewall().expect("again");
        assert!(!forwards("up0") && !network.has_firewall().expect("lists"), "as it was before");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn connections_are_tracked_only_while_an_allocation_needs_it() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        let tracked = || {
            let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap_or_default();
            count.trim().parse().unwrap_or(0_u32)
        };
        let is_tracking = || {
            let before = tracked();
            let listener = TcpListener::bind("192.0.2.1:0").expect("listens");
            let _client = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
            tracked() > before
        };
        network.apply_firewall(Some("up0")).expect("guards");
        assert!(network.has_firewall().expect("lists") && !is_tracking());

        let alloc = attachment("10.64.9.10");
        network.attach(&alloc).await.expect("attaches");
        assert!(!network.has_firewall().expect("lists"));
        network.apply_firewall(Some("up0")).expect("adds the rules");
        assert!(network.has_firewall().expect("lists") && is_tracking());

        network.detach(alloc.alloc_id).await.expect("detaches");
        network.apply_firewall(Some("up0")).expect("removes the rules");
        assert!(network.has_firewall().expect("lists") && !is_tracking());
    });
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_port_at_another_interface_is_forwarded_to_its_allocation() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let world = world(&network);
        let alloc = attachment("10.64.9.13");
        network.attach(&alloc).await.expect("attaches");
        network.apply_firewall(None).expect("guards");
        let listen = || TcpListener::bind("10.64.9.13:8080");
        let inside = network.run_in_netns(alloc.alloc_id, listen).await.expect("enters").expect("listens");
        let dial = |port: u16| {
            let dial = move |_: &_| TcpStream::connect_timeout(&([192, 0, 2, 1], port).into(), Duration::from_secs(1));
            netns::run_in(&world, dial).expect("enters")
        };
        let port = |allow: Option<&str>| ForwardedPort {
            link: "up0".to_owned(),
            is_uplink: false,
            at: "192.0.2.1:80".parse().expect("an address"),
            is_udp: false,
            to: "10.64.9.13:8080".parse().expect("an address"),
            allow: allow.map(|range| vec![range.parse().expect("a range")]),
            allow_by_link: [].into(),
        };
        assert!(dial(80).is_err());
        for allow in [None, Some("192.0.2.0/24")] {
            network.forward_ports(&[port(allow)].into()).expect("forwards");
            let client = dial(80).expect("reaches the allocation");
            let seen = inside.accept().expect("a connection").1;
            assert_eq!(seen, client.local_addr().expect("it has one"), "the client's own address");
            assert!(dial(81).is_err() && refuses_from("up0"), "nothing else is forwarded");
        }
        let many = |number: u16| ForwardedPort { at: SocketAddrV4::new([192, 0, 2, 1].into(), number), ..port(None) };
        network.forward_ports(&(1..=1000).map(many).collect()).expect("forwards a thousand");
        assert!(dial(1).is_ok() && dial(1000).is_ok() && dial(1001).is_err());
        network.forward_ports(&[port(Some("198.51.100.0/24"))].into()).expect("forwards");
        assert!(dial(80).is_err(), "only others may");
        for (link, range, is_admitted) in
            [("up0", "198.51.100.0/24", false), ("up0", "192.0.2.0/24", true), ("up1", "10.0.0.0/8", true)]
        {
            let allow_by_link = [(link.to_owned(), vec![range.parse().expect("a range")])].into();
            network.forward_ports(&[ForwardedPort { allow_by_link, ..port(None) }].into()).expect("forwards");
            assert_eq!(dial(80).is_ok(), is_admitted, "{link} admits {range}");
        }
        network.forward_ports(&[ForwardedPort { is_uplink: true, ..port(None) }].into()).expect("forwards");
        assert!(dial(80).is_err(), "what comes in by the uplink is for the programs");
        let elsewhere = ForwardedPort { link: "up1".to_owned(), is_uplink: true, ..port(None) };
        network.forward_ports(&[elsewhere].into()).expect("forwards");
        assert!(dial(80).is_err() && forwards("up0"), "without ports of its own, an interface only brings replies");
        network.forward_ports(&BTreeSet::new()).expect("forwards nothing");
        assert!(dial(80).is_err() && refuses_from("up0"));
        network.forward_ports(&[port(None)].into()).expect("forwards");
        let marks = network.saved_state().expect("lists");
        sh("nft flush ruleset");
        network.restore(&marks).expect("restores");
        network.apply_firewall(None).expect("guards");
        network.forward_ports(&[port(None)].into()).expect("forwards");
        assert!(dial(80).is_ok() && refuses_from("up0"), "as before somebody flushed the rules");
        network.remove_firewall().expect("removes the rules");
        assert!(!forwards("up0") && !refuses_from("up0"), "as it was before");
    });
}

#[test]
#[ignore = "needs root, ip, nft, sysctl"]
fn global_forwarding_is_left_enabled() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        let refuses_others = || refuses_from("up0");
        network.apply_firewall(Some("up0")).expect("guards");
        assert!(refuses_others() && !network.is_router(Some("up0"))[0]);
        sh("sysctl -qw net.ipv4.ip_forward=1"); // like Docker
        assert!(network.is_router(Some("up0"))[0]);
        network.apply_firewall(Some("up0")).expect("guards again");
        assert!(!refuses_others(), "answers to its containers");
        network.remove_firewall().expect("removes the rules");
        assert!(forwards("up0"), "its containers need it");
        sh("sysctl -qw net.ipv4.ip_forward=0");
        network.apply_firewall(Some("up0")).expect("guards");
        sh("sysctl -qw net.ipv4.ip_forward=1");
        network.remove_firewall().expect("removes the rules without a prior check");
        assert!(forwards("up0"));
        let attached = network.attach(&attachment("10.64.9.12")).await.expect("attaches");
        sh("sysctl -qw net.ipv4.ip_forward=0");
        network.apply_firewall(Some("up0")).expect("guards");
        assert!(forwards("up0") && forwards(&attached.link) && refuses_others(), "what is ours goes on");
    });
}

#[test]
#[ignore = "needs root, ip, sysctl"]
fn drifted_sysctls_are_reported_and_restored() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        network.create_overlay_link(1_500, 1_438).await.expect("makes");
        network.attach(&both_families("10.64.9.14")).await.expect("attaches");
        let ports = [50_051].into();
        let lost = || {
            let needs = RequiredSysctls {
                egress_link: Some("up0"),
                is_uplink: true,
                ipv6: true,
                ports: Some(&ports),
                others: &network.other_links(),
                with_ports: &BTreeSet::new(),
            };
            network.drifted_sysctls(needs)
        };
        let reapply = || {
            network.apply_firewall(Some("up0")).expect("guards");
            network.apply_firewall_ipv6(Some("up0")).expect("guards IPv6");
            network.loosen_reverse_path("up0").expect("loosens");
            network.reserve_ports(&ports).expect("keeps");
        };
        sh("sysctl -qw net.ipv6.conf.all.forwarding=0");
        reapply();
        assert_eq!(lost(), BTreeSet::new());
        for change in [
            "sysctl -qw net.ipv4.ip_forward=1; sysctl -qw net.ipv4.ip_forward=0",
            "sysctl -qw net.ipv6.conf.all.forwarding=0",
            "sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.up0.rp_filter=1",
            "echo > /proc/sys/net/ipv4/ip_local_reserved_ports",
        ] {
            sh(change);
            assert_ne!(lost(), BTreeSet::new(), "{change}");
            reapply();
            assert_eq!(lost(), BTreeSet::new(), "{change}");
        }
    });
}

#[test]
#[ignore = "needs root, ip, nft, sysctl"]
fn an_uplink_that_a_router_leaves_out_leads_to_allocations_alone() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.up0.forwarding=0");
        for _ in 0..2 {
            network.apply_firewall(Some("up0")).expect("guards");
            network.reserve_ports(&[50_052].into()).expect("keeps");
            assert!(forwards("up0") && refuses_from("up0"));
        }
        network.remove_firewall().expect("removes the rules");
        assert!(!forwards("up0"), "as it was");
    });
}

fn refuses_from(link: &str) -> bool {
    let rules = std::process::Command::new("nft").args(["list", "ruleset"]).output().expect("nft");
    String::from_utf8_lossy(&rules.stdout).contains(&format!("iifname \"{link}\""))
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_machine_is_as_it_was_also_after_somebody_has_flushed_the_rules() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        network.apply_firewall(Some("up0")).expect("guards");
        network.reserve_ports(&[50_051].into()).expect("keeps");
        let marks = network.saved_state().expect("lists");
        sh("nft flush ruleset");
        network.restore(&SavedState::from_text(&marks.to_text())).expect("remembers");
        assert!(!network.has_firewall().expect("lists"), "the rules are another matter");
        network.apply_firewall(Some("up0")).expect("guards again");
        assert_eq!(network.saved_state().expect("lists"), marks);
        network.remove_firewall().expect("removes the rules");
        let reserved = fs::read_to_string("/proc/sys/net/ipv4/ip_local_reserved_ports").expect("a parameter");
        assert_eq!((forwards("up0"), reserved.trim()), (false, ""));
    });
}

#[test]
#[ignore = "needs root, ip, sysctl"]
fn a_strict_reverse_path_check_is_strict_again_without_the_node() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        let check = || fs::read_to_string("/proc/sys/net/ipv4/conf/up0/rp_filter").expect("a parameter");
        sh("sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.up0.rp_filter=1");
        network.loosen_reverse_path("up0").expect("loosens");
        network.apply_firewall(Some("up0")).expect("guards");
        assert_eq!(check().trim(), "2");
        network.remove_firewall().expect("removes the rules");
        assert_eq!(check().trim(), "1");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn lower_devices_are_found_and_disabled_offloads_recorded() {
    in_fresh_namespace(|network| async move {
        // Some kernels for tests have no VLANs; a macvlan has the same relation to its parent interface.
        sh("ip link add v0 type veth peer name other; ip link add b0 type bridge; ip link set v0 master b0
            ip tuntap add t0 mode tap; ip link set t0 master b0; ip link add link b0 name m0 type macvlan");
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        assert_eq!(network.lower_devices("m0").await.expect("lists"), names(&["b0", "v0"]));
        assert_eq!(network.lower_devices("v0").await.expect("lists"), names(&[]));
        let off = |link: &str| Offload { link: link.to_owned(), feature: "rx-gro".to_owned() };
        network.record_disabled_offloads(&[off("v0"), off("b0")].into()).expect("remembers");
        network.apply_firewall(Some("m0")).expect("guards");
        assert_eq!(network.disabled_offloads().expect("lists"), [off("b0"), off("v0")].into());
        network.record_disabled_offloads(&[off("v0")].into()).expect("forgets one");
        assert_eq!(network.disabled_offloads().expect("lists"), [off("v0")].into());
    });
}

#[test]
#[ignore = "needs root, ip, sysctl"]
fn containers_in_an_engines_own_network_reach_allocations() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let world = world(&network);
        let wanted = attachment("10.64.9.13");
        network.attach(&wanted).await.expect("attaches");
        sh("sysctl -qw net.ipv4.ip_forward=1");
        network.apply_firewall(Some("up0")).expect("guards");
        let listen = || TcpListener::bind("10.64.9.13:8080");
        let inside = network.run_in_netns(wanted.alloc_id, listen).await.expect("enters").expect("listens");
        let dial =
            |_: &_| TcpStream::connect_timeout(&"10.64.9.13:8080".parse().expect("one"), Duration::from_millis(400));
        assert!(netns::run_in(&world, dial).expect("enters").is_err(), "reached from outside");
        sh("ip link set up0 down; ip link set up0 name docker0; ip link set docker0 up");
        sh(&format!("ip -n {}world route replace 10.64.0.0/11 via 192.0.2.1", network.netns_prefix()));
        let _held = netns::run_in(&world, dial).expect("enters").expect("a container reaches it");
        assert_eq!(inside.accept().expect("a connection").1.ip(), ip(OVERLAY), "which other nodes have a route to");
    });
}

#[test]
#[ignore = "needs root, ip, sysctl"]
fn frontend_ports_are_never_used_as_source_ports() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let reserved = || fs::read_to_string("/proc/sys/net/ipv4/ip_local_reserved_ports").expect("a parameter");
        let keep = |ports: &[u16]| network.reserve_ports(&ports.iter().copied().collect()).expect("keeps");
        sh("sysctl -qw net.ipv4.ip_local_port_range='50000 50003' net.ipv4.ip_local_reserved_ports=50000,9000-9001");
        network.apply_firewall(None).expect("guards");
        keep(&[80, 50_000, 50_002]);
        assert_eq!(reserved().trim(), "9000-9001,50000,50002", "nobody is given port 80 anyway");
        let ephemeral: Vec<u16> = (0..2)
            .map(|_| std::net::UdpSocket::bind("127.0.0.1:0").expect("a port"))
            .collect::<Vec<_>>()
            .iter()
            .map(|socket| socket.local_addr().expect("an address").port())
            .collect();
        assert!(ephemeral.iter().all(|port| [50_001, 50_003].contains(port)), "{ephemeral:?}");
        network.apply_firewall(None).expect("guards again");
        keep(&[50_001]);
        assert_eq!(reserved().trim(), "9000-9001,50000-50001");
        network.remove_firewall().expect("removes the rules");
        assert_eq!(reserved().trim(), "9000-9001,50000", "the operator's own stay");
        let many: Vec<String> = (10_000..20_000).step_by(2).map(|port| port.to_string()).collect();
        fs::write("/proc/sys/net/ipv4/ip_local_reserved_ports", many.join(",")).expect("a parameter");
        network.apply_firewall(None).expect("guards");
        keep(&[50_002]);
        assert_eq!(reserved_whole().trim(), many.join(",") + ",50002", "however many they are");
    });
}

#[test]
#[ignore = "needs root, ip, nft, sysctl"]
fn forwarding_that_was_on_before_stays_on() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let _world = world(&network);
        sh("sysctl -qw net.ipv4.conf.up0.forwarding=1");
        network.apply_firewall(Some("up0")).expect("guards");
        sh(&format!("nft delete table ip meshctl-{}", network.node));
        assert!(!network.has_firewall().expect("lists"));
        network.apply_firewall(Some("up0")).expect("guards again");
        network.remove_firewall().expect("removes the rules");
        assert!(forwards("up0"));
    });
}

fn open_firewalls(network: &Network) -> Vec<BlockingChain> {
    let tunnels = Some("10.64.9.1:15008".parse().expect("an address"));
    network.open_other_firewalls(OverlayAddresses { tunnels, ..OverlayAddresses::default() }).expect("lists")
}

/// The rules of a chain of the table `inet own`. Ours are `D` for DNS, `T` for tunnels and `A` for allocations, and
/// the others are `-`.
fn outline(chain: &str) -> String {
    let listed = std::process::Command::new("nft").args(["list chain inet own", chain]).output().expect("nft");
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    let rules = listed.lines().filter(|line| line.starts_with("\t\t") && !line.contains(" hook "));
    let letter = |rule: &str| {
        let letters = [("dport 53 ", 'D'), ("ip daddr 10.64.9.1 tcp dport 15008 ", 'T'), ("", 'A')];
        let own = letters.into_iter().find(|(part, _)| rule.contains(part) && rule.contains("meshctl-"));
        own.map_or('-', |(_, letter)| letter)
    };
    rules.map(letter).collect()
}

#[test]
#[ignore = "needs root, ip, nft"]
fn our_rules_follow_what_another_firewall_denies_on_purpose_and_precede_its_default() {
    in_fresh_namespace(|network| async move {
        let polite = "meta pkttype host limit rate 5/second reject";
        for (hook, policy, rules, expected) in [
            ("input", "accept", "tcp dport 23 drop", "-"),
            ("input", "drop", "tcp dport 22 accept", "DDT-"),
            ("input", "drop", "ip saddr 192.0.2.1 drop; tcp dport 22 accept", "-DDT-"),
            ("input", "accept", "ip saddr 192.0.2.1 jump deny; log; reject; tcp dport 23 drop", "-DDT---"),
            ("input", "drop", &format!("ct state vmap {{ invalid : drop }}; {polite}"), "-DDT-"),
            ("input", "drop", "limit rate over 900/second drop; meta l4proto tcp reject", "-DDT-"),
            ("input", "accept", "jump blocklist; jump deny", "-DDT-"),
            ("input", "drop", "jump allowlist; tcp dport 22 accept", "-DDT-"),
            ("input", "drop", "iifname \"mc*\" udp dport 53 accept", "T-"),
            ("input", "drop", "ip saddr 10.64.0.0/11 tcp dport 15008 accept", "DD-"),
            ("forward", "drop", "ip daddr 192.0.2.0/24 drop", "-AA"),
            ("forward", "drop", "iifname \"mc*\" ip daddr 192.0.2.1 accept", "-"),
            ("output", "drop", "tcp dport 443 accept", "A-"),
        ] {
            sh(&format!(
                "nft 'flush ruleset; table inet own {{
                    chain deny {{ counter reject; }}
                    chain blocklist {{ ip saddr 192.0.2.1 drop; }}
                    chain allowlist {{ fib daddr type local return; drop; }}
                    chain base {{ type filter hook {hook} priority 0; policy {policy}; {rules}; }}
                }}'"
            ));
            for _ in 0..2 {
                assert_eq!(open_firewalls(&network), []);
                assert_eq!(outline("base"), expected, "{hook} {policy} {rules}");
            }
        }
        sh("nft 'add chain inet own incoming { type filter hook input priority 0; policy drop; }'");
        open_firewalls(&network);
        network.open_other_firewalls(OverlayAddresses::default()).expect("lists");
        assert_eq!(outline("incoming"), "DDT", "a new agent keeps the rules until it knows its address");
        sh("nft add rule inet own base ip daddr 192.0.2.1 drop");
        open_firewalls(&network);
        assert_eq!(outline("base"), "--A", "a later rule of the owner counts, too");
        network.remove_firewall().expect("removes the rules");
        assert_eq!(outline("base"), "--");
    });
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_firewall_that_cannot_take_our_rules_is_reported() {
    in_fresh_namespace(|network| async move {
        sh("nft 'table inet own {
                chain both { ip saddr 192.0.2.1 drop; reject; }
                chain base { type filter hook input priority 0; jump both; }
            }'");
        // As firewalld does since 2.2, this keeps a table that only its own socket may change.
        let mut command = std::process::Command::new("nft");
        let mut owner = command.arg("-i").stdin(std::process::Stdio::piped()).spawn().expect("nft");
        let table = "table inet firewalld { flags owner; chain f { type filter hook forward priority 0; reject; }; }\n";
        std::io::Write::write_all(owner.stdin.as_mut().expect("a pipe"), table.as_bytes()).expect("writes");
        let blocking = wait_for("both chains", Limit::secs(20).every_ms(20), || {
            let blocking = open_firewalls(&network);
            if blocking.len() == 2 { Ok(blocking) } else { Err(format!("{blocking:?}")) }
        });
        let found: Vec<_> = blocking.iter().map(|one| (&*one.chain, one.direction, one.is_firewalld())).collect();
        assert_eq!(found, [("base", Direction::Input, false), ("f", Direction::Forward, true)]);
        assert_eq!(outline("base"), "-");
        drop(owner.stdin.take());
        owner.wait().expect("exits");
    });
}

#[test]
#[ignore = "needs root, ip, iptables"]
fn iptables_understands_our_rules_and_we_recognize_them_after_a_restore() {
    in_fresh_namespace(|network| async move {
        sh("iptables -A INPUT -s 192.0.2.1 -j DROP; iptables -A INPUT -m comment --comment default -j REJECT");
        let comment = format!("meshctl-{}", network.node);
        let prefix = network.link_prefix();
        let dns = |protocol| {
            format!(
                "-A INPUT -i {prefix}+ -p {protocol} -m {protocol} --dport 53 -m comment --comment \"{comment} DNS for \
                 allocations\" -j ACCEPT"
            )
        };
        let tunnels = format!(
            "-A INPUT -d 10.64.9.1/32 -p tcp -m tcp --dport 15008 -m comment --comment \"{comment} tunnels to \
             10.64.9.1:15008\" -j ACCEPT"
        );
        for _ in 0..2 {
            assert_eq!(open_firewalls(&network), []);
            let listed = iptables("INPUT");
            assert_eq!(listed.lines().count(), 6, "{listed}");
            assert_eq!(listed.lines().skip(2).take(3).collect::<Vec<_>>(), [dns("udp"), dns("tcp"), tunnels.clone()]);
            sh("iptables-save | iptables-restore");
        }
    });
}

/// Reads the whole list at once, because a second read of this file returns nothing.
fn reserved_whole() -> String {
    let mut file = fs::File::open("/proc/sys/net/ipv4/ip_local_reserved_ports").expect("a parameter");
    let mut list = vec![0; 1 << 18];
    let length = std::io::Read::read(&mut file, &mut list).expect("reads");
    String::from_utf8_lossy(&list[..length]).into_owned()
}

fn iptables(chain: &str) -> String {
    let listed = std::process::Command::new("iptables").args(["-S", chain]).output().expect("iptables");
    String::from_utf8_lossy(&listed.stdout).into_owned()
}

/// A Docker daemon with default settings, in the calling thread's network namespace.
struct Dockerd(std::process::Child, tempfile::TempDir);

impl Dockerd {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let at = |name: &str| dir.path().join(name).display().to_string();
        let socket = format!("unix://{}", at("sock"));
        let options = ["--data-root", &at("data"), "--exec-root", &at("exec"), "-p", &at("pid"), "-H", &socket];
        let mut command = std::process::Command::new("dockerd");
        command.args(options).stdout(std::process::Stdio::null()).stderr(fs::File::create(at("log")).expect("a log"));
        let daemon = Self(command.spawn().expect("dockerd of docker.io"), dir);
        wait_for("dockerd to set its firewall rules", Limit::secs(60).every_ms(20), || {
            if iptables("FORWARD").contains("-P FORWARD DROP") {
                return Ok(());
            }
            Err(fs::read_to_string(daemon.1.path().join("log")).unwrap_or_default())
        });
        daemon
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        sh(&format!("kill {}", self.0.id()));
        let _ = self.0.wait();
        sh(&format!(
            "for m in $(grep -o '{}[^ ]*' /proc/self/mounts | sort -r); do umount -l $m; done",
            self.1.path().display()
        ));
    }
}

#[test]
#[ignore = "needs root, docker, ip, iptables"]
fn allocations_reach_the_world_beside_a_docker_that_drops_what_is_forwarded() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let world = world(&network);
        let one = attachment("10.64.9.30");
        network.attach(&one).await.expect("attaches");
        network.apply_firewall(Some("up0")).expect("guards");
        let _docker = Dockerd::start();
        let server_socket =
            netns::run_in(&world, |_| TcpListener::bind("192.0.2.2:0")).expect("enters").expect("listens");
        let address = server_socket.local_addr().expect("an address");
        let reaches = async |within: u64| {
            let dial = move || TcpStream::connect_timeout(&address, Duration::from_millis(within)).is_ok();
            network.run_in_netns(one.alloc_id, dial).await.expect("enters")
        };
        assert!(!reaches(400).await, "Docker lets it through by itself");
        let comment = format!("meshctl-{}", network.node);
        let rules = || iptables("DOCKER-USER").matches(&comment).count();
        for _ in 0..2 {
            assert_eq!(open_firewalls(&network), []);
            assert_eq!(rules(), 2, "once, and as iptables understands it");
        }
        assert!(reaches(3_000).await);
        sh("iptables -F DOCKER-USER");
        open_firewalls(&network);
        assert!(reaches(3_000).await);
        let intrude =
            |_: &_| TcpStream::connect_timeout(&"10.64.9.30:8080".parse().expect("one"), Duration::from_millis(400));
        let refused = netns::run_in(&world, intrude).expect("enters").expect_err("nothing listens");
        assert_eq!(refused.kind(), std::io::ErrorKind::TimedOut, "what comes in is dropped, not answered");
        network.remove_firewall().expect("removes the rules");
        assert_eq!(rules(), 0);
    });
}

#[test]
#[ignore = "needs root, ip"]
fn an_allocation_of_both_families_is_reached_and_guarded_by_both() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        node::sysctl("/proc/sys/net/ipv6/conf/all/forwarding", "0").expect("no forwarding yet");
        let world = world(&network);
        let name = world.file_name().expect("a name").to_string_lossy().into_owned();
        sh(&format!(
            "ip addr add 2001:db8::1/64 dev up0 nodad; ip -n {name} addr add 2001:db8::2/64 dev w0 nodad
             ip -n {name} route add fd00::/96 via 2001:db8::1"
        ));
        let one = both_families("10.64.9.20");
        let two = both_families("10.64.9.21");
        for wanted in [&one, &two, &one] {
            network.attach(wanted).await.expect("attaches, and completes what is there");
        }
        network.add_loopback_ipv6(mapped_ipv6(ip(OVERLAY))).await.expect("a source address");
        network.apply_firewall(Some("up0")).expect("guards");
        network.apply_firewall_ipv6(Some("up0")).expect("guards IPv6");

        let listen = || TcpListener::bind("[::]:8080");
        let inside = network.run_in_netns(one.alloc_id, listen).await.expect("enters").expect("listens");
        let address = (mapped_ipv6(one.address), 8080).into();
        let dial = move || TcpStream::connect_timeout(&address, Duration::from_secs(3));
        dial().expect("the node reaches it");
        assert_eq!(inside.accept().expect("a connection").1.ip(), mapped_ipv6(ip(OVERLAY)));
        network.run_in_netns(two.alloc_id, dial).await.expect("enters").expect("its neighbour reaches it");
        assert_eq!(inside.accept().expect("a connection").1.ip(), mapped_ipv6(two.address));

        let server_socket = netns::run_in(&world, |_| TcpListener::bind("[::]:0")).expect("enters").expect("listens");
        let port = server_socket.local_addr().expect("an address").port();
        let leave = move || {
            TcpStream::connect_timeout(&([0x2001, 0xdb8, 0, 0, 0, 0, 0, 2], port).into(), Duration::from_secs(3))
        };
        network.run_in_netns(one.alloc_id, leave).await.expect("enters").expect("reaches the world");
        assert_eq!(server_socket.accept().expect("a connection").1.ip(), ip("2001:db8::1"), "the node's address");
        let intrude = move |_: &_| TcpStream::connect_timeout(&address, Duration::from_millis(400));
        assert!(netns::run_in(&world, intrude).expect("enters").is_err(), "reached from outside");

        network.remove_firewall().expect("removes the rules");
        let forwards = fs::read_to_string("/proc/sys/net/ipv6/conf/up0/forwarding").expect("a parameter");
        assert_eq!(forwards.trim(), "0", "as it was before");
        network.remove_overlay_addresses().await.expect("removes");
        assert!(TcpListener::bind((mapped_ipv6(ip(OVERLAY)), 0)).is_err(), "the mapped overlay address is gone");
    });
}

#[test]
#[ignore = "needs root, ip"]
fn an_isolated_allocation_has_only_loopback_and_may_bind_any_port() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let server_socket = TcpListener::bind((OVERLAY, 0)).expect("listens");
        let port = server_socket.local_addr().expect("an address").port();
        let id = AllocId::from_random(random());
        let netns = network.create_isolated_netns(id).await.expect("makes");
        assert_eq!(network.create_isolated_netns(id).await.expect("finds it again"), netns);
        let talk = move || {
            let own = TcpListener::bind("127.0.0.1:0").and_then(|own| TcpStream::connect(own.local_addr()?));
            let first = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").expect("reads");
            (own.is_ok(), TcpStream::connect((OVERLAY, port)).is_ok(), first.trim() == "0")
        };
        assert_eq!(network.run_in_netns(id, talk).await.expect("enters"), (true, false, true));
        assert_eq!(network.list().await.expect("lists").len(), 1);
        network.detach(id).await.expect("detaches");
        assert!(!netns.exists());
    });
}

#[test]
#[ignore = "needs root, ip"]
fn what_is_attached_already_can_take_another_mtu() {
    in_fresh_namespace(|network| async move {
        prepared(&network).await;
        let wanted = attachment("10.64.9.10");
        let attached = network.attach(&wanted).await.expect("attaches");
        let narrower = Attachment { mtu: 1_300, path_mtu: 1_238, ..wanted.clone() };
        let again = network.attach(&narrower).await.expect("attaches again");
        assert_eq!(again, attached);
        let outer = network.find_link(&attached.link).await.expect("looks").expect("is there");
        assert_eq!(link_mtu(&outer), Some(1_300));
        for (object, mtu) in [("link", "mtu 1300"), ("route", "mtu 1238")] {
            let inner = move || std::process::Command::new("ip").args(["-o", object, "show", "dev", "eth0"]).output();
            let inner = network.run_in_netns(wanted.alloc_id, inner).await.expect("enters").expect("ip of iproute2");
            assert!(String::from_utf8_lossy(&inner.stdout).contains(mtu), "{inner:?}");
        }
        network.detach(wanted.alloc_id).await.expect("detaches");
    });
}
