//! The shapes of providers' networks. Each test rewires the standard lab before its agents start.

use super::{prepare, restart, script, usual_edges, wait_for_mode, wait_for_output};
use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::cluster::START_TIMEOUT;
use netns::scenarios::side_by_side;
use netns::traffic::probe;
use netns::{Cluster, Machine, mesh, paths, wait_for, wire};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const PUBLIC_PORTS: &str = r#"kernel_port_interfaces = ["eth0"]"#;

/// As at most clouds. The nodes' modes differ.
#[test]
#[ignore = "needs lab, nft"]
fn nodes_with_a_lone_address_behind_source_checks_serve_at_translated_addresses() -> Result<()> {
    let (mut cluster, _world) = prepare("routed")?;
    route_and_translate(&mut cluster, "oifname client")?;
    cluster.enable_offloads(&cluster.nodes[1].machine)?;
    cluster.start_agents()?;
    let edges = ["203.0.113.1".parse()?, "203.0.113.2".parse()?];
    paths::deploy(&cluster, &edges)?;
    wait_for_mode(&cluster, 0, "native", "passed its test")?;
    wait_for_mode(&cluster, 1, "tc", "checksum offload")?;
    paths::check(&cluster, &edges)?;

    // The route to the other node changes, to a dead router and back. The periodic pass can follow only one of those.
    let node = &cluster.nodes[0].machine;
    node.sh("ip neigh add 172.31.1.9 dev eth0 lladdr 02:00:00:00:00:09")?;
    for (router, is_alive) in [("172.31.1.9", false), ("172.31.1.1", true)] {
        node.sh(&format!("ip route replace 192.168.2.2 via {router} dev eth0 onlink"))?;
        wait_for(&format!("the tunnel to use {router}"), Duration::from_secs(25), || {
            let answers = cluster.client.sh("curl -sf -m 3 http://203.0.113.1:8002/").is_ok();
            Ok((answers == is_alive).then_some(()))
        })?;
    }
    cluster.lab.passed();
    Ok(())
}

/// The lab `federation` shows that gateways work there.
#[test]
#[ignore = "needs lab, nft"]
fn nat_between_nodes_is_named_by_the_agent_and_by_doctor() -> Result<()> {
    let (mut cluster, _world) = prepare("nat")?;
    route_and_translate(&mut cluster, "")?;
    cluster.start_agents()?;
    for command in ["route", "doctor"] {
        wait_for_output(&cluster, &[command], "is behind NAT: the servers see it at 203.0.113.1;")?;
    }

    let file = cluster.lab.dir().join("public.hcl").display().to_string();
    let settings =
        "advertise { http = \"203.0.113.1\" }\nclient {\n network_interface = \"eth0\"\n servers = [\"10.77.0.21\"]\n}";
    std::fs::write(&file, format!("name = \"other\"\ndata_dir = \"{file}.data\"\n{settings}\n"))?;
    for command in [&["doctor", "-config", &file][..], &["agent", "run", "-config", &file]] {
        let code = wait_for_output(&cluster, command, "If a router translates it: the overlay cannot cross NAT")?;
        ensure!(code != 0, "{command:?} accepts the translated address");
    }
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, nft"]
fn a_public_interface_leads_outside_and_has_kernel_ports_only_on_request() -> Result<()> {
    let (mut cluster, _world) = prepare("two")?;
    let private = add_private_network(&mut cluster)?;
    let _database = paths::serve(&cluster, &private)?;
    cluster.nodes[1].settings = PUBLIC_PORTS;
    // firewalld's reverse path filter.
    script(
        &cluster.nodes[1].machine,
        "nft add table inet firewalld
         nft 'add chain inet firewalld filter_PREROUTING { type filter hook prerouting priority 10; }'
         nft add rule inet firewalld filter_PREROUTING meta nfproto ipv6 fib saddr . mark . iif oif missing drop",
    )?;
    cluster.start_agents()?;
    let edges = usual_edges()?;
    let (closed, open) = edges.split_at(2);
    paths::deploy(&cluster, open)?;
    paths::check(&cluster, open)?;
    probe::from_app(&cluster.client, SocketAddr::new(open[0], paths::PORTS[0]), "10.75.0.9:8080".parse()?)?;
    for target in paths::kernel_ports(&["10.75.0.1".parse()?, "10.75.0.2".parse()?]) {
        probe::from_machine(&private, target)?;
    }

    for target in paths::kernel_ports(closed) {
        ensure!(mesh::connect(&cluster.client, target).is_err(), "{target} is open");
    }
    App { tags: &["urlprefix-10.77.0.11:8009 proto=tcp"], ..App::named("named") }.submit(&cluster)?;
    wait_for_output(&cluster, &["route"], "10.77.0.11:8009 is closed, because its interface eth0")?;
    register_external_instance(&cluster)?;
    private_addresses_stay_closed(&cluster)?;

    restart(&mut cluster, 0, PUBLIC_PORTS)?;
    paths::wait_until_served(&cluster, closed)?;
    paths::check(&cluster, closed)?;
    mesh::wait_for_status(&cluster.client, "10.77.0.11:8009".parse()?, "/", 200)?;

    // Some of these calls come back to the caller's own node.
    side_by_side(&paths::kernel_ports(closed), |target| probe::from_machine(&cluster.nodes[1].machine, *target))?;
    let allocation = SocketAddr::new(open[0], paths::PORTS[1]);
    probe::from_app(&cluster.client, allocation, SocketAddr::new(closed[0], paths::PORTS[3]))?;
    wait_for_output(&cluster, &["route"], "the instance at 198.51.100.7, whose route is through eth0")?;

    // Forwarding stays enabled without the agent and its table.
    cluster.nodes[1].agent.take().context("the agent is not running")?.stop()?;
    cluster.nodes[1].machine.sh("nft flush ruleset")?;
    ensure!(cluster.client.sh("curl -sm 2 http://10.75.0.9:8080/").is_err(), "the node has become a router");
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, nft"]
fn replies_get_through_a_smaller_mtu_and_an_asymmetric_route() -> Result<()> {
    let (mut cluster, _world) = prepare("uneven")?;
    let private = add_private_network(&mut cluster)?;
    cluster.nodes[0].settings = PUBLIC_PORTS;
    cluster.nodes[0].machine.sh("ip link set eth0 mtu 1300")?;
    cluster.router.sh("ip link set n1 mtu 1300")?;
    cluster.start_agents()?;
    let public = &usual_edges()?[..2];
    paths::deploy(&cluster, public)?;
    paths::check(&cluster, public)?;

    // Requests come by the private network, and replies take the default route.
    wire(&private, "side", &cluster.router, "side")?;
    script(&cluster.router, "ip addr add 10.74.0.1/24 dev side; ip route add 10.75.0.0/24 via 10.74.0.2")?;
    script(&cluster.router, "sysctl -qw net.ipv4.conf.all.rp_filter=2")?;
    script(&private, "ip addr add 10.74.0.2/24 dev side; ip route replace default via 10.74.0.1")?;
    private.sh("sysctl -qw net.ipv4.ip_forward=1")?;
    for target in paths::kernel_ports(&["10.75.0.1".parse()?]) {
        probe::hold(&cluster.client, target)?.finish()?;
    }

    // Once the uplink has a route to the client, its replies take that one.
    cluster.nodes[0].machine.sh("ip route add default via 10.75.0.9 metric 500")?;
    cluster.router.sh("ip rule add iif br0 from 10.75.0.0/24 blackhole")?;
    for target in paths::kernel_ports(&["10.75.0.1".parse()?]) {
        probe::hold(&cluster.client, target)
            .with_context(|| format!("no reply by the uplink from {target}"))?
            .finish()?;
    }

    // The second node's own route to the client leads through a third interface.
    script(
        &cluster.nodes[1].machine,
        "ip link add vpn0 up arp off type veth peer name vpn1; ip link set vpn1 up
         ip addr add 192.168.9.1/32 dev vpn0; ip route add 10.78.0.0/24 dev vpn0",
    )?;
    paths::wait_until_served(&cluster, public)?;

    // Under a new name, that interface still does not route for others.
    let wait_for_guard = |link: &str| {
        wait_for(&format!("the rule for {link}"), START_TIMEOUT, || {
            let rules = cluster.nodes[1].machine.sh("nft list ruleset ip")?;
            Ok(rules.lines().any(|rule| rule.contains(link) && rule.contains("drop")).then_some(()))
        })
    };
    wait_for_guard("vpn0")?;
    script(&cluster.nodes[1].machine, "ip link set vpn0 down; ip link set vpn0 name wan0 up")?;
    wait_for_guard("wan0")?;

    cluster.router.sh("ip addr del 10.77.0.1/24 dev br0")?;
    wait_for_output(&cluster, &["route"], "default router does not answer")?;
    cluster.nodes[0].machine.sh("ip route flush exact 0.0.0.0/0")?;
    wait_for_output(&cluster, &["route"], "this machine has no default route")?;
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn interfaces_that_are_wrong_missing_or_down_are_named() -> Result<()> {
    let (mut cluster, _world) = prepare("mixed")?;
    add_private_network(&mut cluster)?;
    cluster.nodes[0].settings = r#"kernel_port_interfaces = ["later0"]"#;
    cluster.nodes[1].uplink = "eth0";
    cluster.nodes[1].address = "10.77.0.12".to_owned();
    cluster.start_agents()?;
    wait_for_output(&cluster, &["route"], "the node at 10.77.0.12 does not lead through the uplink eth1")?;
    wait_for_output(&cluster, &["route"], "closed at later0: interface not found")?;
    cluster.nodes[0].machine.sh("ip addr add 10.75.0.77/32 dev eth0")?;
    wait_for_output(&cluster, &["route"], "eth0 also answers ARP")?;
    cluster.nodes[0].machine.sh("ip link set eth1 down")?;
    wait_for_output(&cluster, &["doctor"], "eth1 is down")?;
    cluster.lab.passed();
    Ok(())
}

/// A neighbour at the public interface gets nothing by routing private addresses there, or by using the tunnel's port.
fn private_addresses_stay_closed(cluster: &Cluster) -> Result<()> {
    let allocation = app::instance(cluster, "bridge-2")?;
    let host_port = SocketAddr::new("10.75.0.2".parse()?, app::host_port(cluster, &allocation.alloc_id)?);
    let vip = app::vip(cluster, "bridge-2")?;
    for target in [vip, allocation.address, host_port, "10.75.0.2:8002".parse()?, "10.75.0.9:8080".parse()?] {
        cluster.router.sh(&format!("ip route replace {} via 10.77.0.12", target.ip()))?;
        ensure!(cluster.client.sh(&format!("curl -sm 2 http://{target}/")).is_err(), "{target} is open");
    }
    let frame = r"\x03\0\x65\x58\0\0\0\0\xff\x4d\x02\x02\0\0\0\0\0\0\0\0";
    let before = mesh::drops(cluster, 1, "tunnel_peer_unknown")?;
    for address in ["10.77.0.12", "10.75.0.2"] {
        cluster.client.run(&["bash", "-c", &format!("printf '{frame}' > /dev/udp/{address}/6081")])?;
    }
    ensure!(mesh::drops(cluster, 1, "tunnel_peer_unknown")? == before, "the tunnel has read a public frame");
    Ok(())
}

/// As Tailscale sets it up: an address without a subnet, and routes in a table of their own.
#[test]
#[ignore = "needs lab, socat"]
fn a_tun_device_with_an_mtu_of_1280_can_be_the_uplink() -> Result<()> {
    let (mut cluster, _world) = prepare("tun")?;
    let mut tunnels = Vec::new();
    for (node, (own, peer)) in cluster.nodes.iter_mut().zip([(1, 2), (2, 1)]) {
        let outside = format!("UDP-DATAGRAM:10.77.0.1{peer}:41641,bind=:41641,rcvbuf=4000000");
        let inside = format!("TUN:100.64.0.{own}/32,tun-name=ts0,iff-no-pi,iff-up");
        tunnels.push(cluster.lab.spawn(&node.machine, &format!("vpn{own}"), &["socat", &outside, &inside])?);
        wait_for("the tun device", START_TIMEOUT, || node.machine.sh("ip link set ts0 mtu 1280 up").map(Some))?;
        script(
            &node.machine,
            &format!("ip route add 100.64.0.{peer} dev ts0 table 52; ip rule add pref 5270 lookup 52"),
        )?;
        node.uplink = "ts0";
        node.address = format!("100.64.0.{own}");
        node.settings = PUBLIC_PORTS;
    }
    cluster.start_agents()?;
    let edges: Vec<IpAddr> = usual_edges()?.into_iter().filter(IpAddr::is_ipv4).collect();
    paths::deploy(&cluster, &edges)?;
    paths::check(&cluster, &edges)?;

    for target in paths::kernel_ports(&usual_edges()?) {
        probe::hold(&cluster.client, target)?.finish()?;
    }

    // The VPN's rule also catches the replies of the second node's own instance.
    cluster.client.sh("ip -6 route flush cache")?;
    cluster.nodes[1].machine.sh("ip -6 route add 2001:db8:78::/64 dev ts0 table 52")?;
    cluster.nodes[1].machine.sh("ip -6 rule add pref 5270 lookup 52")?;
    wait_for_output(&cluster, &["route"], "IPv6 does not fit into the tunnel")?;
    for target in paths::kernel_ports(&usual_edges()?[..2]) {
        probe::hold(&cluster.client, target)?.finish()?;
    }
    cluster.lab.passed();
    Ok(())
}

/// As on Proxmox, where bridged frames also pass the firewall.
#[test]
#[ignore = "needs lab, nft"]
fn a_bridge_can_be_the_uplink_and_its_guests_are_left_alone() -> Result<()> {
    let (mut cluster, _world) = prepare("bridge")?;
    let host = cluster.nodes[0].machine.clone();
    let guest = cluster.lab.machine("guest")?;
    cluster.enable_offloads(&host)?;
    wire(&guest, "eth0", &host, "tap0")?;
    script(&guest, "ethtool -K eth0 tx on; ip addr add 10.77.0.90/24 dev eth0; ip route add default via 10.77.0.1")?;
    cluster.use_bridge_as_uplink(0)?;
    script(&host, "ip link set tap0 master vmbr0; sysctl -eqw net.bridge.bridge-nf-call-iptables=1")?;
    script(
        &host,
        "nft 'add table ip own; add chain ip own input { type filter hook input priority 0; ct state new; }'",
    )?;
    let held = [probe::hold(&guest, paths::WORLD)?, probe::hold(&host, paths::WORLD)?];
    let offloads = host.sh("ethtool -k eth0")?;

    cluster.start_agents()?;
    let edges = usual_edges()?;
    paths::deploy(&cluster, &edges)?;
    wait_for_mode(&cluster, 0, "tc", "bridge")?;
    // Not every kernel has br_netfilter loaded.
    if host.sh("sysctl -qw net.bridge.bridge-nf-call-ip6tables=1").is_ok() {
        wait_for_output(&cluster, &["route"], "net.bridge.bridge-nf-call-ip6tables=0")?;
        host.sh("sysctl -qw net.bridge.bridge-nf-call-ip6tables=0")?;
    }
    paths::check(&cluster, &edges)?;
    for target in paths::kernel_ports(&edges[..1]).into_iter().chain([paths::WORLD]) {
        probe::from_machine(&guest, target)?;
    }
    for connection in held {
        connection.finish()?;
    }
    ensure!(host.sh("ethtool -k eth0")? == offloads, "the card's offloads have changed");
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn a_public_bridge_serves_both_families_and_a_strict_mesh_lets_a_node_call_itself() -> Result<()> {
    let (mut cluster, _world) = prepare("pubbr")?;
    cluster.use_bridge_as_uplink(0)?;
    add_private_network(&mut cluster)?;
    cluster.nodes[0].settings = r#"kernel_port_interfaces = ["vmbr0"]"#;
    cluster.start_agents()?;
    let public = &usual_edges()?[..2];
    paths::deploy(&cluster, public)?;

    mesh::set_mode(&cluster, None, "strict")?;
    for entry in [public[0], "10.75.0.1".parse()?] {
        probe::hold(&cluster.nodes[1].machine, SocketAddr::new(entry, paths::PORTS[3]))?.finish()?;
    }
    cluster.lab.passed();
    Ok(())
}

/// Gives an address behind the default route a kernel port.
fn register_external_instance(cluster: &Cluster) -> Result<()> {
    let service = r#"{"Name": "far", "Address": "198.51.100.7", "Port": 8080, "Tags": ["urlprefix-:8010 proto=tcp"]}"#;
    let token = format!("X-Consul-Token: {}", cluster.servers[0].management_token()?);
    let url = "http://127.0.0.1:8500/v1/agent/service/register";
    cluster.nodes[1].machine.run(&["curl", "-sSf", "-X", "PUT", "-H", &token, "-d", service, url]).map(drop)
}

/// Gives each node a /32 address on a link of its own, and a public address at the router. Its packets that match the
/// nftables expression `translated` get that address.
fn route_and_translate(cluster: &mut Cluster, translated: &str) -> Result<()> {
    script(
        &cluster.router,
        "nft add table ip provider
         nft 'add chain ip provider pre { type nat hook prerouting priority -100; }'
         nft 'add chain ip provider post { type nat hook postrouting priority 100; }'",
    )?;
    for (node, number) in cluster.nodes.iter_mut().zip(1..) {
        let address = format!("192.168.{number}.2");
        let at_router = format!(
            "ip link set n{number} nomaster
             ip addr add 172.31.1.1/32 dev n{number}
             ip route add {address} dev n{number}
             sysctl -qw net.ipv4.conf.n{number}.rp_filter=1
             nft add rule ip provider pre ip daddr 203.0.113.{number} dnat to {address}
             nft add rule ip provider post ip saddr {address} {translated} snat to 203.0.113.{number}"
        );
        script(&cluster.router, &at_router)?;
        script(&node.machine, &format!("ip -4 addr flush dev eth0; ip addr add {address}/32 dev eth0"))?;
        node.machine.sh("ip route add default via 172.31.1.1 dev eth0 onlink")?;
        node.address = address;
    }
    Ok(())
}

/// Makes a second interface with a lower MTU each node's uplink. Returns a machine in that network, at 10.75.0.9.
fn add_private_network(cluster: &mut Cluster) -> Result<Machine> {
    let switch = cluster.lab.machine("private")?;
    script(&switch, "ip link add br0 up type bridge; ip addr add 10.75.0.9/24 dev br0")?;
    switch.sh("sysctl -eqw net.bridge.bridge-nf-call-iptables=0")?;
    for (node, number) in cluster.nodes.iter_mut().zip(1..) {
        wire(&node.machine, "eth1", &switch, &node.name)?;
        switch.sh(&format!("ip link set {} mtu 1450 master br0", node.name))?;
        node.uplink = "eth1";
        node.address = format!("10.75.0.{number}");
        script(&node.machine, &format!("ip link set eth1 mtu 1450; ip addr add {}/24 dev eth1", node.address))?;
        node.machine.sh("sysctl -qw net.ipv4.conf.all.rp_filter=1")?;
    }
    switch.sh("ip route add default via 10.75.0.2")?;
    Ok(switch)
}
