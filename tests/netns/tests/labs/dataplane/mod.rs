//! The data path between real namespaces, with jobs that the real binary runs: traffic from allocations to
//! the outside, UDP, nodes' addresses reached from inside the mesh, backends in a node's own network
//! namespace, and the output of `meshctl route`.
//!
//! `SCENARIO=word` runs only the scenarios whose name contains the word.

mod clients;
mod example;
mod forwarding;
mod ingress;
mod reports;
mod restarts;
mod tasks;

use anyhow::{Context, Result, ensure};
use netns::docker::{Engine, IMAGE};
use netns::instances::{self, Instance};
use netns::scenarios::{Scenarios, side_by_side};
use netns::traffic::echo::{Echo, EchoReply, Line, by_tcp, by_udp};
use netns::{Cluster, ClusterOptions, Machine, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 2);
/// The last node is behind the router.
const NODES: [Ipv4Addr; 3] = [Ipv4Addr::new(10, 77, 0, 11), Ipv4Addr::new(10, 77, 0, 12), Ipv4Addr::new(10, 76, 0, 13)];
const CLIENT_IPV6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0x78, 0, 0, 0, 0, 2);
/// The address at which the client's machine serves, as "the world" outside the mesh.
const WORLD: SocketAddrV4 = SocketAddrV4::new(CLIENT, 9000);
/// The same server, at an address that is in none of the overlay's ranges.
const APPLIANCE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 9), 9000);

/// The port at which a service's nodes are reached for direct replies, counted from its other one.
const DIRECT: u16 = 5;
/// The port of the service that prefers instances in its entry node's zone.
const NEAR: u16 = 7009;
/// The port of the service whose nodes prefer their own instances.
const LOCAL: u16 = 7008;

const MAPPED_PORT: &str = r#"port "echo" { to = 7000 }"#;
const EXEC: &str = r#"driver = "exec"
      config {
        command = "/bin/busybox"
        args    = ["sleep", "100000"]
      }"#;

/// A job with one allocation per node. The test's own server runs in the allocations' namespaces. They are a second
/// service as well, whose replies go straight to clients.
fn job(name: &str, network: &str, task: &str, edge: u16) -> String {
    let direct = edge + DIRECT;
    format!(
        r#"
job "{name}" {{
  group "g" {{
    count = 3
    constraint {{
      operator = "distinct_hosts"
      value    = "true"
    }}
    network {{
      {network}
    }}
    service {{
      name = "{name}"
      port = "echo"
      tags = ["urlprefix-:{edge} proto=tcp", "urlprefix-:{edge} proto=udp"]
      meta {{
        vip_port = "7000"
      }}
    }}
    service {{
      name = "{name}-direct"
      port = "echo"
      tags = ["urlprefix-:{direct} proto=tcp", "urlprefix-:{direct} proto=udp"]
      meta = {{ "mesh.mode" = "direct" }}
    }}
    task "t" {{
      {task}
      resources {{
        cpu    = 20
        memory = 16
      }}
    }}
  }}
}}
"#
    )
}

/// As [`job`], of Docker's containers in the default network mode. One more service stays in its zone, and one on its node.
/// The last one gives the containers IPv6 addresses.
fn plain() -> String {
    let near = format!(
        r#"service {{
      name = "near"
      port = "echo"
      tags = ["urlprefix-:{NEAR} proto=tcp", "urlprefix-:{NEAR} proto=udp"]
      meta = {{ "mesh.zone" = "prefer" }}
    }}
    service {{
      name = "nearest"
      port = "echo"
      tags = ["urlprefix-:{LOCAL} proto=tcp"]
      meta = {{ "mesh.node" = "prefer", vip_port = "7000" }}
    }}
    service {{
      name = "six"
      port = "echo"
      meta = {{ "mesh.families" = "ipv6" }}
    }}
    task "t""#
    );
    let container = format!(
        r#"driver = "docker"
      kill_signal = "SIGKILL"
      config {{
        image = {IMAGE:?}
        args  = ["sleep", "100000"]
        ports = ["echo"]
      }}"#
    );
    job("boxed", MAPPED_PORT, &container, 7000).replace("task \"t\"", &near)
}

/// As [`job`], for a service with every port of its address. No program leads the sockets of its allocations, so what
/// they send is balanced packet by packet.
fn whole() -> String {
    let text = job("whole", &format!("mode = \"bridge\"\n{MAPPED_PORT}"), EXEC, 7003).replace("\"7000\"", "\"any\"");
    text.replace("count = 3", "count = 3\n    meta = { \"mesh.sockets\" = \"off\" }")
}

struct Services {
    cluster: Cluster,
    plain: Vec<Instance>,
    hosted: Vec<Instance>,
    whole: Vec<Instance>,
    vip: SocketAddrV4,
    _world: Echo,
    engine: Engine,
}

impl Services {
    fn set_up(mode: &str) -> Result<Services> {
        let mut cluster = Cluster::create_isolated("route", ClusterOptions { servers: 1, nodes: NODES.len() }, 1)?;
        let engine = Engine::start()?;
        cluster.agent_flags = vec!["--docker-socket".to_owned(), engine.socket().display().to_string()];
        if mode == "tc" {
            for machine in cluster.nodes.iter().map(|node| &node.machine).chain([&cluster.client]) {
                cluster.enable_offloads(machine)?;
            }
            cluster.nodes.iter_mut().for_each(|node| node.settings = r#"uplink_mode = "tc""#);
        }
        cluster.start_servers()?;
        cluster.start_agents()?;
        for node in &cluster.nodes {
            netns::paths::wait_for_mode(mode, "", || cluster.meshctl_on(&node.machine, &["route", "--json"]))?;
        }
        let world = Echo::serve(&cluster.client.path(), WORLD.port(), "world")?;
        let plain = run(&cluster, "boxed", &plain())?;
        let hosted = run(&cluster, "hosted", &job("hosted", r#"port "echo" {}"#, EXEC, 7001))?;
        let whole = run(&cluster, "whole", &whole())?;
        let vip = frontend(&cluster, "boxed")?;
        Ok(Services { cluster, plain, hosted, whole, vip, _world: world, engine })
    }

    fn client(&self) -> PathBuf {
        self.cluster.client.path()
    }

    fn node(&self, node: usize) -> &Machine {
        &self.cluster.nodes[node].machine
    }

    fn route(&self, node: usize, words: &[&str]) -> Result<Value> {
        let output = self.cluster.meshctl_on(self.node(node), &[&["route"], words, &["--json"]].concat())?;
        serde_json::from_str(&output).with_context(|| format!("no JSON: {output}"))
    }

    fn drops(&self, node: usize, reason: &str) -> Result<u64> {
        self.route(node, &["drops"])?[reason].as_u64().with_context(|| format!("no count of {reason}"))
    }
}

/// Runs a job with one instance per node, and waits until every node's maps have all of them for both
/// protocols.
fn run(cluster: &Cluster, name: &str, text: &str) -> Result<Vec<Instance>> {
    let instances = instances::run(cluster, name, text, NODES.len())?;
    for service in [name, &format!("{name}-direct")] {
        instances::wait_for_backends(cluster, service, 2 * NODES.len())?;
    }
    Ok(instances)
}

fn frontend(cluster: &Cluster, service: &str) -> Result<SocketAddrV4> {
    let output = cluster.meshctl_on(&cluster.nodes[0].machine, &["route", "--json", service])?;
    let report: Value = serde_json::from_str(&output)?;
    let vip = report["services"][0]["vip"].as_str().context("no VIP")?;
    Ok(SocketAddrV4::new(vip.parse()?, 7000))
}

fn names(instances: &[Instance]) -> BTreeSet<String> {
    instances.iter().map(|instance| instance.name.clone()).collect()
}

/// The replies to so many requests that one of three instances gets none in only one of 25 million cases. The first may be
/// delayed by address resolution.
fn answering(what: &str, mut ask: impl FnMut(u16) -> Result<EchoReply>) -> Result<Vec<EchoReply>> {
    wait_for(what, TIMEOUT, || ask(0).map(Some))?;
    // A machine may stall for longer than a question waits, so each may be repeated once, from the same port.
    let mut twice = |port| ask(port).or_else(|_| ask(port));
    (0..45).map(|number| twice(22_000 + number).with_context(|| format!("{what}, question {number}"))).collect()
}

fn served_by(reply: &[EchoReply]) -> BTreeSet<String> {
    reply.iter().map(|reply| reply.by.clone()).collect()
}

#[test]
#[ignore = "needs lab, docker, iperf3, java, nft, nginx, ping"]
fn external_and_internal_traffic_is_forwarded_and_reported() -> Result<()> {
    run_scenarios("native", Extent::All)
}

#[test]
#[ignore = "needs lab, docker, iperf3, java, nft, nginx, ping"]
fn tc_mode_forwards_the_same_with_every_offload_on() -> Result<()> {
    run_scenarios("tc", Extent::Packets)
}

#[test]
#[ignore = "slow: repeats what hardly depends on the mode; needs lab, docker, iperf3, java, nft, nginx, ping"]
fn tc_mode_passes_every_scenario() -> Result<()> {
    run_scenarios("tc", Extent::All)
}

#[derive(Clone, Copy, PartialEq)]
enum Extent {
    /// The scenarios that follow packets through the uplink's programs.
    Packets,
    /// Also those about reports, the API and tasks.
    All,
}

fn run_scenarios(mode: &str, extent: Extent) -> Result<()> {
    // A process has one Docker engine, and some scenarios look for their tasks among all processes of the machine.
    static ONE_AT_A_TIME: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();

    let mut lab = Services::set_up(mode)?;
    let scenarios = Scenarios::from_env();
    scenarios.run("what allocations send outside", || world_sees_the_nodes_address(&lab));
    scenarios.run("killed agents", || restarts::tasks_maps_and_connections_outlive_agents(&mut lab));
    scenarios.run("between allocations", || allocations_see_each_other(&lab));
    scenarios.run("from outside", || unsolicited_traffic_is_dropped(&lab));
    scenarios.run("the nodes' addresses", || every_edge(&lab));
    scenarios.run("zones", || a_service_stays_in_its_zone(&lab));
    scenarios.run("mesh.node", || a_service_stays_on_its_node(&lab));
    scenarios.run("virtual addresses", || virtual_addresses(&lab));
    scenarios.run("a socket's real peer", || sockets_are_connected_to_instances(&lab));
    scenarios.run("a service with every port", || every_port_of_an_address(&lab));
    scenarios.run("connections that look the same", || one_port_towards_every_entry(&lab));
    scenarios.run("an edge address reached from inside", || edge_address_reached_from_inside(&lab));
    scenarios.run("a node's ports at its localhost", || ports_at_localhost(&lab));
    scenarios.run("an instance outside the mesh", || an_instance_without_an_agent(&lab));
    scenarios.run("an instance outside the mesh, by IPv6", || an_ipv6_instance_without_an_agent(&lab));
    scenarios.run("IPv6", || allocations_by_ipv6(&lab));
    scenarios.run("another IPv6 address of a node", || another_ipv6_address(&lab));
    if extent == Extent::All {
        scenarios.run("what operators see", || reports::all(&lab));
        scenarios.run("the API through a node", || forwarding::every_route_is_served_or_forwarded(lab.node(1)));
    }
    scenarios.run("what people use", || clients::all(&lab));
    scenarios.run("HTTP routes", || ingress::all(&mut lab));
    scenarios.run("route trace", || trace_predicts_forwarding(&lab));
    scenarios.run("route drops", || drops_are_reported(&lab));
    scenarios.run("a replaced uplink", || replaced_uplink_forwards(&lab));

    // The jobs so far have an instance on every node, and so would hold up a drain.
    if let Err(error) = purge_jobs(&lab) {
        scenarios.add_failure("failed to purge the jobs", &error);
    }
    if extent == Extent::All {
        scenarios.run("further kinds of tasks", || tasks::all(&lab));
        scenarios.run("the example", || example::all(&lab));
    }
    scenarios.run("after the agents", || nothing_is_left(&mut lab));
    if mode == "native" {
        scenarios.run("an uplink with another program", || foreign_program_is_left_alone(&mut lab));
    }
    scenarios.finish()?;
    lab.cluster.lab.passed();
    the_machine_is_left_clean(lab).context("after the lab")
}

fn world_sees_the_nodes_address(lab: &Services) -> Result<()> {
    for allocation in &lab.plain {
        for reply in [by_tcp(&allocation.namespace, 0, WORLD)?, by_udp(&allocation.namespace, 0, WORLD)?] {
            ensure!(reply.client.ip() == NODES[allocation.node], "the world saw {reply:?}");
        }
        // This port could belong to one of the node's services.
        let reply = by_tcp(&allocation.namespace, 7000 + 1, WORLD)?;
        ensure!(reply.client.port() > 32_767, "the answers would have met a route: {reply:?}");
    }
    Ok(())
}

fn allocations_see_each_other(lab: &Services) -> Result<()> {
    let pairs = lab.plain.iter().flat_map(|from| lab.plain.iter().map(move |to| (from, to)));
    for (from, to) in pairs.filter(|(from, to)| from.node != to.node) {
        for reply in [by_tcp(&from.namespace, 0, to.address)?, by_udp(&from.namespace, 0, to.address)?] {
            ensure!(reply.by == to.name && reply.client.ip() == *from.address.ip(), "{reply:?}");
        }
    }
    Ok(())
}

/// Traffic from outside does not reach allocations, even if the router has a route to them, as a neighbour on
/// the segment could add.
fn unsolicited_traffic_is_dropped(lab: &Services) -> Result<()> {
    side_by_side(&lab.plain, |allocation| {
        let route = format!("{}/32 via {}", allocation.address.ip(), NODES[allocation.node]);
        lab.cluster.router.sh(&format!("ip route add {route}"))?;
        side_by_side(&[by_tcp::<SocketAddrV4>, by_udp::<SocketAddrV4>], |ask| {
            let reached = ask(&lab.client(), 0, allocation.address);
            ensure!(reached.is_err(), "{reached:?}");
            Ok(())
        })?;
        lab.cluster.router.sh(&format!("ip route del {route}")).map(drop)
    })
}

/// Clients outside reach every instance through every node. In both address families, with replies that go through the
/// entry node or straight back.
fn every_edge(lab: &Services) -> Result<()> {
    for address in (0..NODES.len()).flat_map(|node| [IpAddr::V4(NODES[node]), edge_ipv6(node)]) {
        for (port, serving) in [(7000, &lab.plain), (7001, &lab.hosted)] {
            serves(lab, SocketAddr::new(address, port), serving)?;
            serves(lab, SocketAddr::new(address, port + DIRECT), serving)?;
        }
    }
    Ok(())
}

fn serves(lab: &Services, edge: SocketAddr, serving: &[Instance]) -> Result<()> {
    let client: IpAddr = if edge.is_ipv4() { CLIENT.into() } else { CLIENT_IPV6.into() };
    for reply in [
        answering(&format!("{edge}, TCP"), |port| by_tcp(&lab.client(), port, edge))?,
        answering(&format!("{edge}, UDP"), |port| by_udp(&lab.client(), port, edge))?,
    ] {
        ensure!(served_by(&reply) == names(serving), "{edge}: {reply:?}");
        ensure!(reply.iter().all(|reply| reply.client.ip() == client && reply.from == edge), "{reply:?}");
    }
    Ok(())
}

/// The first two nodes are in one zone, and the last is in another.
fn a_service_stays_in_its_zone(lab: &Services) -> Result<()> {
    for (entry, zone) in [(0, &[0, 1][..]), (2, &[2])] {
        let in_zone = lab.plain.iter().filter(|instance| zone.contains(&instance.node));
        let in_zone: BTreeSet<String> = in_zone.map(|instance| instance.name.clone()).collect();
        wait_for("the zone's instances, for both protocols", TIMEOUT, || {
            Ok((instances::active_backends(&lab.cluster, entry, "near")? == 2 * zone.len()).then_some(()))
        })?;
        for address in [IpAddr::V4(NODES[entry]), edge_ipv6(entry)] {
            let edge = SocketAddr::new(address, NEAR);
            for ask in [by_tcp::<SocketAddr>, by_udp::<SocketAddr>] {
                let replies = answering(&edge.to_string(), |port| ask(&lab.client(), port, edge))?;
                ensure!(served_by(&replies) == in_zone, "{edge}: {replies:?}");
            }
        }
    }
    Ok(())
}

fn a_service_stays_on_its_node(lab: &Services) -> Result<()> {
    let vip = frontend(&lab.cluster, "nearest")?;
    for own in &lab.plain {
        for (from, to) in [(lab.client(), SocketAddrV4::new(NODES[own.node], LOCAL)), (lab.node(own.node).path(), vip)]
        {
            let replies = answering(&to.to_string(), |_| by_tcp(&from, 0, to))?;
            ensure!(replies.iter().all(|reply| reply.by == own.name), "{to}: {replies:?}");
        }
        let output = lab.cluster.meshctl_on(lab.node(own.node), &["route", "nearest"])?;
        ensure!(output.contains("100% of new connections stay on this node"), "{output}");
    }
    Ok(())
}

/// Allocations and the nodes themselves reach every instance at the service's own address, whether a program leads
/// their sockets or their packets.
fn virtual_addresses(lab: &Services) -> Result<()> {
    let allocations = lab.plain.iter().chain(&lab.whole).map(|instance| instance.namespace.clone());
    let clients: Vec<PathBuf> = allocations.chain((0..NODES.len()).map(|node| lab.node(node).path())).collect();
    for (service, serving) in [("boxed", &lab.plain), ("hosted", &lab.hosted)] {
        let addresses = [IpAddr::V4(*frontend(&lab.cluster, service)?.ip()), mapped_ipv6_vip(lab, service)?.into()];
        for (vip, from) in
            addresses.iter().flat_map(|vip| clients.iter().map(|from| (SocketAddr::new(*vip, 7000), from)))
        {
            let what = format!("{vip} from {}", from.display());
            for reply in [
                answering(&format!("{what}, TCP"), |_| by_tcp(from, 0, vip))?,
                answering(&format!("{what}, UDP"), |_| by_udp(from, 0, vip))?,
            ] {
                ensure!(served_by(&reply) == names(serving), "{what}: {reply:?}");
                ensure!(reply.iter().all(|reply| reply.from == vip), "{what}: {reply:?}");
            }
        }
    }
    Ok(())
}

/// A program sees the virtual address that it asked for, while its socket is connected to an instance. So no packet
/// needs to be rewritten.
fn sockets_are_connected_to_instances(lab: &Services) -> Result<()> {
    let from = &lab.plain[0].namespace;
    let mut line = Line::open(from, 0, lab.vip)?;
    let reply = line.request()?;
    ensure!(reply.from == lab.vip.into(), "{reply:?}");
    let instance = lab.plain.iter().find(|instance| instance.name == reply.by).context("an unknown instance")?;
    let socket = clients::inside(from, &format!("ss -4Htn state established sport = :{}", reply.client.port()))?;
    ensure!(socket.ends_with(&instance.address.to_string()), "{} has answered {socket}", instance.address);
    Ok(())
}

/// Connections of a client to any port of the address reach the same instance.
fn every_port_of_an_address(lab: &Services) -> Result<()> {
    let more = lab.whole.iter().map(|instance| Echo::serve(&instance.namespace, 7100, &instance.name));
    let _more: Vec<Echo> = more.collect::<Result<_>>()?;
    let vip = *frontend(&lab.cluster, "whole")?.ip();
    for from in [&lab.plain[0].namespace, &lab.whole[0].namespace, &lab.node(0).path()] {
        for ask in [by_tcp::<SocketAddrV4>, by_udp::<SocketAddrV4>] {
            let ends = [7000, 7100].map(|port| SocketAddrV4::new(vip, port));
            wait_for("an answer", TIMEOUT, || ask(from, 0, ends[0]).map(Some))?;
            let [one, other] = [ask(from, 0, ends[0])?, ask(from, 0, ends[1])?];
            ensure!(one.by == other.by && [one.from, other.from] == ends.map(Into::into), "{one:?}, {other:?}");
        }
    }
    Ok(())
}

/// One client port is used towards all nodes and both services at once, in both address families. Some of the
/// connections reach the same backend, which sees the same client address and port for them.
fn one_port_towards_every_entry(lab: &Services) -> Result<()> {
    let edges: Vec<SocketAddr> = [7000, 7001]
        .into_iter()
        .flat_map(|port| (0..NODES.len()).flat_map(move |node| [(NODES[node].into(), port), (edge_ipv6(node), port)]))
        .map(SocketAddr::from)
        .collect();
    let mut held = Vec::new();
    for port in 25_000..25_020 {
        for edge in &edges {
            let mut line = Line::open(&lab.client(), port, *edge).with_context(|| format!("{port} to {edge}"))?;
            let reply = line.request().with_context(|| format!("{port} to {edge}"))?;
            held.push((line, reply));
        }
    }
    let replaced = held.iter().filter(|(_, reply)| !(25_000..25_020).contains(&reply.client.port())).count();
    ensure!(replaced > 0, "no two of {} connections met", held.len());
    let counted = (0..NODES.len()).map(|node| lab.drops(node, "flow_aliased")).sum::<Result<u64>>()?;
    ensure!(counted > 0, "{replaced} ports were replaced, and none was counted");
    held.iter_mut().try_for_each(|(line, before)| {
        let reply = line.request()?;
        ensure!(reply == *before, "{before:?} became {reply:?}");
        Ok(())
    })
}

/// An allocation dials another node's address: the connection leaves the mesh, enters it again like any
/// client's, and may end on the allocation's own node.
fn edge_address_reached_from_inside(lab: &Services) -> Result<()> {
    for (allocation, port) in lab.plain.iter().flat_map(|one| [(one, 7000), (one, 7000 + DIRECT)]) {
        let edge = SocketAddrV4::new(NODES[(allocation.node + 1) % NODES.len()], port);
        for reply in [
            answering("another node's edge, TCP", |port| by_tcp(&allocation.namespace, port, edge))?,
            answering("another node's edge, UDP", |port| by_udp(&allocation.namespace, port, edge))?,
        ] {
            ensure!(served_by(&reply) == names(&lab.plain), "{edge}: {reply:?}");
            ensure!(reply.iter().all(|reply| reply.client.ip() == NODES[allocation.node]), "{reply:?}");
        }
    }
    Ok(())
}

/// The node's own programs reach its service ports at localhost, unless one of them listens there itself.
/// Allocations have their own localhost.
fn ports_at_localhost(lab: &Services) -> Result<()> {
    let node = lab.node(0).path();
    let allocation = &lab.plain[0];
    let addresses = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    for localhost in addresses.map(|address| SocketAddr::new(address, 7000)) {
        for reply in [
            answering("localhost, TCP", |_| by_tcp(&node, 0, localhost))?,
            answering("localhost, UDP", |_| by_udp(&node, 0, localhost))?,
        ] {
            ensure!(served_by(&reply) == names(&lab.plain), "{reply:?}");
            ensure!(reply.iter().all(|reply| reply.from == localhost), "{reply:?}");
        }
        ensure!(by_tcp(&allocation.namespace, 0, localhost)?.by == allocation.name, "an allocation was led away");
    }
    let _own = Echo::serve(&node, 7000, "own")?;
    for localhost in addresses.map(|address| SocketAddr::new(address, 7000)) {
        ensure!(by_tcp(&node, 0, localhost)?.by == "own" && by_udp(&node, 0, localhost)?.by == "own", "{localhost}");
    }
    Ok(())
}

/// A server outside the mesh is registered as an instance. The node's edge forwards to it, and `meshctl route
/// trace` reports that it is outside the mesh.
fn an_instance_without_an_agent(lab: &Services) -> Result<()> {
    let instance = APPLIANCE.to_string();
    let edge = SocketAddrV4::new(NODES[0], 7002);
    lab.cluster.client.sh(&format!("ip addr add {}/32 dev eth0", APPLIANCE.ip()))?;
    lab.cluster.router.sh(&format!("ip route add {}/32 via {CLIENT}", APPLIANCE.ip()))?;
    let words = ["service", "register", "world", "--instance", &instance, "--tag", "urlprefix-:7002 proto=tcp"];
    let refused = lab.cluster.meshctl_on(lab.node(1), &words).err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(
        refused.contains("-node-api"),
        "a node's agent passes it on, and the servers say what they take: {refused}"
    );
    lab.cluster.meshctl(&words)?;
    let reply = answering("the edge", |port| by_tcp(&lab.client(), port, edge))?;
    ensure!(served_by(&reply) == ["world".to_owned()].into(), "{reply:?}");
    ensure!(reply.iter().all(|reply| reply.client.ip() == NODES[0]), "the node stands in for its client: {reply:?}");
    let src = format!("{CLIENT}:23200");
    let output = lab.route(0, &["trace", "--src", &src, "--dst", &edge.to_string()])?;
    ensure!(output.to_string().contains("external: it sees this node"), "{output}");
    lab.cluster.meshctl(&["service", "deregister", "world", "--instance", &instance])?;
    wait_for("the instance to be gone", TIMEOUT, || Ok(by_tcp(&lab.client(), 0, edge).is_err().then_some(())))
}

/// An instance outside the mesh with an IPv6 address. Sockets inside the mesh are led there themselves; clients outside
/// have the node stand in for them.
fn an_ipv6_instance_without_an_agent(lab: &Services) -> Result<()> {
    let instance = format!("[{CLIENT_IPV6}]:{}", WORLD.port());
    let edge = SocketAddr::new(edge_ipv6(0), 7004);
    let tags = ["--tag", "urlprefix-:7004 proto=tcp", "--tag", "urlprefix-:7004 proto=udp"];
    lab.cluster.meshctl(&[&["service", "register", "far", "--instance", &instance], &tags[..]].concat())?;
    let vip = wait_for("the node to know of it", TIMEOUT, || Ok(mapped_ipv6_vip(lab, "far").ok()))?;
    let vip = SocketAddr::new(vip.into(), WORLD.port());
    for (namespace, original_dst) in
        [(lab.client(), edge), (lab.plain[0].namespace.clone(), vip), (lab.node(0).path(), vip)]
    {
        for reply in [
            answering("TCP", |_| by_tcp(&namespace, 0, original_dst))?,
            answering("UDP", |_| by_udp(&namespace, 0, original_dst))?,
        ] {
            ensure!(served_by(&reply) == ["world".to_owned()].into(), "{reply:?}");
            let node = if original_dst == vip && namespace != lab.node(0).path() { lab.plain[0].node } else { 0 };
            let seen = |reply: &EchoReply| (reply.client.ip(), reply.from) == (edge_ipv6(node), original_dst);
            ensure!(reply.iter().all(seen), "{reply:?}");
        }
    }
    let from_ipv4 = by_tcp(&lab.client(), 0, SocketAddrV4::new(NODES[0], 7004));
    ensure!(from_ipv4.is_err(), "no IPv4 client is translated: {from_ipv4:?}");
    let flows = lab.route(0, &["flows", "--client", &CLIENT_IPV6.to_string()])?;
    let mut backends = flows["flows"].as_array().into_iter().flatten().filter_map(|flow| flow["backend"].as_str());
    ensure!(backends.any(|backend| backend == CLIENT_IPV6.to_string()), "{flows}");
    lab.cluster.meshctl(&["service", "deregister", "far", "--instance", &instance])?;
    wait_for("the instance to be gone", TIMEOUT, || Ok(by_tcp(&lab.client(), 0, edge).is_err().then_some(())))
}

/// The node's IPv6 address.
fn edge_ipv6(node: usize) -> IpAddr {
    let [_, segment, _, machine] = NODES[node].octets().map(u16::from);
    // Written with the decimal digits of the IPv4 address.
    let digits = |number: u16| number / 10 * 16 + number % 10;
    Ipv6Addr::new(0x2001, 0xdb8, digits(segment), 0, 0, 0, 0, digits(machine)).into()
}

/// Repeats over IPv6 what concerns allocations' own addresses: between them, from the node itself, to the outside, and
/// from outside, which must be refused.
fn allocations_by_ipv6(lab: &Services) -> Result<()> {
    let vip = mapped_ipv6_vip(lab, "boxed")?;
    let mapped = |address: &Ipv4Addr| {
        let mut octets = vip.octets();
        octets[12..].copy_from_slice(&address.octets());
        IpAddr::from(octets)
    };
    let from = lab.plain.iter().map(|instance| instance.namespace.clone()).chain([lab.node(0).path()]);
    for namespace in from {
        for to in lab.plain.iter().chain(&lab.hosted) {
            let reply = by_tcp(&namespace, 0, SocketAddr::new(mapped(to.address.ip()), to.address.port()))?;
            ensure!(reply.by == to.name, "{reply:?}");
        }
    }
    side_by_side(&lab.plain, |allocation| {
        let reply = by_tcp(&allocation.namespace, 0, SocketAddr::new(CLIENT_IPV6.into(), WORLD.port()))?;
        ensure!(reply.client.ip() == edge_ipv6(allocation.node), "the world saw {reply:?}");
        let own = mapped(allocation.address.ip());
        let route = format!("{own}/128 via {}", edge_ipv6(allocation.node));
        lab.cluster.router.sh(&format!("ip -6 route add {route}"))?;
        let reached = by_tcp(&lab.client(), 0, SocketAddr::new(own, allocation.address.port()));
        ensure!(reached.is_err(), "came in unasked: {reached:?}");
        lab.cluster.router.sh(&format!("ip -6 route del {route}")).map(drop)
    })
}

/// Ports of services are served at all IPv6 addresses of the uplink.
fn another_ipv6_address(lab: &Services) -> Result<()> {
    const MORE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0x99);
    lab.node(0).sh(&format!("ip -6 addr add {MORE}/64 dev eth0 nodad"))?;
    for (port, serving) in [(7000, &lab.plain), (7001, &lab.hosted), (7000 + DIRECT, &lab.plain)] {
        serves(lab, SocketAddr::new(MORE.into(), port), serving)?;
    }
    lab.node(0).sh(&format!("ip -6 addr del {MORE}/64 dev eth0")).map(drop)
}

/// The virtual address in IPv6, taken from the service's frontends.
fn mapped_ipv6_vip(lab: &Services, service: &str) -> Result<Ipv6Addr> {
    let report = lab.route(0, &[service])?;
    let frontends = report["services"][0]["frontends"].as_array().cloned().unwrap_or_default();
    let mut addresses = frontends.iter().filter(|one| one["source"] == "vip").filter_map(|one| one["address"].as_str());
    addresses.find_map(|address| address.parse().ok()).with_context(|| format!("no VIP of IPv6 in {report}"))
}

/// `meshctl route trace` predicts what really happens to a packet.
fn trace_predicts_forwarding(lab: &Services) -> Result<()> {
    for (proto, port) in [("tcp", 23_000_u16), ("udp", 23_100)]
        .into_iter()
        .flat_map(|(proto, first)| (first..first + 8).map(move |port| (proto, port)))
    {
        let src = format!("{CLIENT}:{port}");
        let edge = SocketAddrV4::new(NODES[0], 7000);
        let output = lab.route(0, &["trace", "--src", &src, "--dst", &edge.to_string(), "--proto", proto])?;
        let trace = output.to_string();
        let reply =
            if proto == "tcp" { by_tcp(&lab.client(), port, edge)? } else { by_udp(&lab.client(), port, edge)? };
        ensure!(trace.contains(&format!("allocation {}", reply.by)), "{} served, but {trace}", reply.by);
        let local = lab.plain.iter().any(|instance| instance.name == reply.by && instance.node == 0);
        let verdict = output["verdict"].as_str().unwrap_or_default();
        ensure!(
            verdict.contains(if local { "delivered to the allocation" } else { "through the tunnel" }),
            "{verdict}"
        );
    }
    let edge = SocketAddr::new(edge_ipv6(0), 7000);
    for port in 23_200..23_204 {
        let src = SocketAddr::new(CLIENT_IPV6.into(), port).to_string();
        let output = lab.route(0, &["trace", "--src", &src, "--dst", &edge.to_string(), "--proto", "tcp"])?.to_string();
        let reply = by_tcp(&lab.client(), port, edge)?;
        ensure!(output.contains(&format!("allocation {}", reply.by)), "{} served, but {output}", reply.by);
    }
    let nothing = lab.route(0, &["trace", "--src", "10.78.0.2:1", "--dst", "10.77.0.11:9", "--proto", "tcp"])?;
    ensure!(nothing["verdict"].as_str().unwrap_or_default().contains("node's network stack"), "{nothing}");
    Ok(())
}

/// A tunnelled packet from an unknown peer is dropped, and the drop is counted.
fn drops_are_reported(lab: &Services) -> Result<()> {
    const HEADERS: &str = r"\x03\0\x65\x58\0\0\0\0\xff\x4d\x02\x02\0\0\0\0\0\0\0\0";
    let before = lab.drops(0, "tunnel_peer_unknown")?;
    lab.cluster.client.run(&["bash", "-c", &format!("printf '{HEADERS}' > /dev/udp/{}/6081", NODES[0])])?;
    wait_for("it to be counted", TIMEOUT, || Ok((lab.drops(0, "tunnel_peer_unknown")? > before).then_some(())))?;
    let output = lab.cluster.meshctl_on(lab.node(0), &["route", "drops"])?;
    let line = output.lines().find(|line| line.contains("tunnel_peer_unknown")).context("not told")?;
    ensure!(line.contains("dropped"), "{line}");
    Ok(())
}

/// The uplink is removed and replaced. Meanwhile the agent reports the loss and keeps running. Replies of
/// backends on other nodes only leave through the new interface if forwarding is enabled there.
fn replaced_uplink_forwards(lab: &Services) -> Result<()> {
    let agent = lab.cluster.nodes[0].agent.as_ref().context("the agent is not running")?;
    lab.node(0).sh("ip link del eth0")?;
    wait_for("the agent to notice", TIMEOUT, || Ok(agent.log().contains("the uplink is unusable").then_some(())))?;
    ensure!(lab.route(0, &["boxed"])?["services"][0]["backends"].is_array(), "the agent stopped working");
    lab.cluster.replace_uplink(0)?;
    let edge = SocketAddrV4::new(NODES[0], 7000);
    // Each attempt has new flows. Those that began while the node still avoided its peers keep their instance.
    let mut ports = (24_000..25_000).cycle();
    wait_for("the node to follow", TIMEOUT, || {
        let reply: Result<Vec<EchoReply>> =
            ports.by_ref().take(10).map(|port| by_udp(&lab.client(), port, edge)).collect();
        Ok((served_by(&reply?) == names(&lab.plain)).then_some(()))
    })?;
    let forwarding = lab.node(0).sh("sysctl -n net.ipv4.conf.eth0.forwarding")?;
    ensure!(forwarding.trim() == "1", "{forwarding}");
    Ok(())
}

fn purge_jobs(lab: &Services) -> Result<()> {
    let jobs: Vec<Value> = serde_json::from_value(netns::mesh::api(&lab.cluster, "/v1/jobs")?)?;
    for job in &jobs {
        let id = job["ID"].as_str().context("a job without an ID")?;
        lab.cluster.meshctl(&["job", "stop", "-detach", "-purge", id])?;
    }
    Ok(())
}

fn nothing_is_left(lab: &mut Services) -> Result<()> {
    let tables = lab.node(0).sh("nft list tables")?;
    ensure!(tables.contains("meshctl-"), "the rules were not there: {tables}");
    lab.cluster.nodes[0].agent.take().context("the agent is not running")?.stop()?;
    let data = lab.cluster.lab.dir().join("n1-agent");
    let pins = lab.cluster.lab.pin_root();
    let words = ["agent", "purge", "--data-dir", &data.to_string_lossy(), "--pin-root", &pins.to_string_lossy()];
    lab.cluster.meshctl_on(lab.node(0), &words)?;
    let tables = lab.node(0).sh("nft list tables")?;
    ensure!(tables.trim().is_empty(), "left: {tables}");
    let forwarding = lab.node(0).sh("sysctl -n net.ipv4.conf.eth0.forwarding")?;
    ensure!(forwarding.trim() == "0", "the uplink forwards still");
    let ingress = lab.node(0).run(&["curl", "-s", "--max-time", "3", "http://127.0.0.1:9999/"]);
    ensure!(ingress.is_err(), "the ingress serves still: {ingress:?}");
    Ok(())
}

/// If the uplink has a foreign XDP program, the agent names the interface and exits, and that program stays.
fn foreign_program_is_left_alone(lab: &mut Services) -> Result<()> {
    lab.cluster.nodes[1].agent.take().context("the agent is not running")?.stop()?;
    let data = lab.cluster.lab.dir().join("n2-agent");
    let pins = lab.cluster.lab.pin_root();
    let words = ["agent", "detach", "--data-dir", &data.to_string_lossy(), "--pin-root", &pins.to_string_lossy()];
    lab.cluster.meshctl_on(lab.node(1), &words)?;
    lab.cluster.occupy_uplink(1)?;
    lab.cluster.start_agent(1, None)?;
    let agent = lab.cluster.nodes[1].agent.as_mut().context("the agent is not running")?;
    wait_for("the agent to give up", TIMEOUT, || agent.ended())?;
    let output = agent.log();
    ensure!(output.contains("eth0 (check for another program there"), "{output}");
    ensure!(lab.node(1).sh("ip link show eth0")?.contains("xdp"), "the other program is gone");
    Ok(())
}

/// Removes the lab, on two of whose nodes tasks still run.
fn the_machine_is_left_clean(lab: Services) -> Result<()> {
    let pin_root = lab.cluster.lab.pin_root();
    let mut marks = vec![lab.cluster.lab.name().to_owned()];
    let nodes: Vec<Value> = serde_json::from_value(netns::mesh::api(&lab.cluster, "/v1/nodes")?)?;
    for node in &nodes {
        marks.push(node["ID"].as_str().context("a node without an ID")?[..8].to_owned());
    }
    drop(lab);

    let namespaces = netns::sh("ip netns list")?;
    let cgroups = directories_below(Path::new("/sys/fs/cgroup"));
    for mark in &marks {
        ensure!(!namespaces.contains(mark), "a namespace of {mark} is left:\n{namespaces}");
        let cgroup = cgroups.iter().find(|cgroup| cgroup.to_string_lossy().contains(mark));
        ensure!(cgroup.is_none(), "{cgroup:?} is left");
        let processes = netns::pids_with_argument(mark)?;
        ensure!(processes.is_empty(), "processes of {mark} are left: {processes:?}");
    }
    ensure!(!pin_root.exists(), "{} is left", pin_root.display());
    Ok(())
}

/// Ignores errors, because other labs remove their directories meanwhile.
fn directories_below(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(directories_below(&entry.path()));
            found.push(entry.path());
        }
    }
    found
}
