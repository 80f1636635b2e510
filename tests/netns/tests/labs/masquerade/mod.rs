//! Masquerading by eBPF: programs see the same as with nftables, and connections outlive every change of the way.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{TIMEOUT, drops};
use netns::{Cluster, Machine, artifacts, wait_for};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Command;

const PEER_ADDRESSES: [&str; 2] = ["10.78.0.2", "2001:db8:78::2"];

struct Scene {
    cluster: Cluster,
    allocs: Vec<Machine>,
    /// The ends in an allocation and at the peer.
    connections: Vec<[TcpStream; 2]>,
}

#[test]
#[ignore = "needs lab, nft"]
fn ebpf_masquerades_like_nftables_and_yields_to_a_firewall() -> Result<()> {
    let mut scene = Scene::start("masq", "32768 60999")?;
    let node = scene.node().clone();
    let with_ebpf = scene.observe(40_000)?;
    ensure!(with_ebpf.contains("tcp source: ('10.77.0.11', True)") && !with_ebpf.contains("timeout"), "{with_ebpf}");
    let rules = node.sh("nft list ruleset")?;
    ensure!(!rules.contains(" ct ") && !rules.contains("type nat"), "connections are tracked: {rules}");

    // Connections need no agent.
    scene.connect()?;
    scene.cluster.nodes[0].agent.take().context("no agent")?.kill()?;
    scene.connect()?;
    scene.cluster.start_agent(0, None)?;
    scene.wait_for_way("ebpf: ")?;

    // Each of these needs connection tracking for as long as it lasts.
    let causes = [
        ("ip addr add 10.99.0.1/24 dev eth0", "several source addresses", "ip addr del 10.99.0.1/24 dev eth0"),
        ("ip link add vpn up type veth; ip route add 10.98.0.0/24 dev vpn table 7", "interface vpn", "ip link del vpn"),
        (
            "nft 'add table inet t; add chain inet t in { type filter hook input priority 0; ct state invalid drop; }'",
            "chain in of table t",
            "nft delete table inet t",
        ),
        (
            "nft 'add table netdev t; add chain netdev t wire { type filter hook ingress device eth0 priority 0; tcp dport 25 drop; }'",
            "chain wire of table t",
            "nft delete table netdev t",
        ),
    ];
    for (add, cause, remove) in causes {
        node.run(&["sh", "-ec", add])?;
        scene.wait_for_way(cause)?;
        node.sh(remove)?;
        scene.wait_for_way("ebpf: ")?;
    }

    node.run(&[
        "nft",
        "add table inet t; add chain inet t pass { type filter hook forward priority 0; tcp dport 25 drop; }",
    ])?;
    scene.wait_for_way("nftables: chain pass of table t")?;
    let with_nftables = scene.observe(41_000)?;
    ensure!(with_ebpf == with_nftables, "with eBPF:\n{with_ebpf}\nwith nftables:\n{with_nftables}");
    scene.connect()?;
    node.sh("nft delete table inet t")?;
    scene.wait_for_way("nftables: connections that nftables has translated")?;

    for mode in ["ebpf", "nftables"] {
        let file = scene.cluster.lab.dir().join(format!("{mode}.hcl"));
        std::fs::write(&file, format!("client {{ masquerade = {mode:?} }}"))?;
        scene.cluster.agent_flags.extend(["--config".to_owned(), file.display().to_string()]);
        scene.cluster.nodes[0].agent.take().context("no agent")?.stop()?;
        scene.cluster.start_agent(0, None)?;
        scene.wait_for_way(&format!("{mode}: `client.masquerade` says so"))?;
        scene.connect()?;
    }
    scene.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, nft"]
fn flows_without_a_free_port_are_counted_and_replace_no_connection() -> Result<()> {
    let mut scene = Scene::start("masqfull", "32768 60999")?;
    // The table exists by now, but has no flow that depends on its range.
    scene.node().run(&["sysctl", "-qw", "net.ipv4.ip_local_port_range=40000 40199"])?;
    scene.cluster.nodes[0].agent.take().context("no agent")?.stop()?;
    scene.cluster.start_agent(0, None)?;
    scene.wait_for_way("ebpf: ")?;
    scene.connect()?;
    let peer = inside(&scene.cluster.client, || UdpSocket::bind("10.78.0.2:7000"))?;
    inside(&scene.allocs[0], move || {
        peer.set_read_timeout(Some(std::time::Duration::from_millis(50)))?;
        for port in 10_000..10_300 {
            UdpSocket::bind(("0.0.0.0", port))?.send_to(b"x", "10.78.0.2:7000")?;
            if let Ok((_, sender)) = peer.recv_from(&mut [0]) {
                peer.send_to(b"x", sender)?;
            }
        }
        Ok(())
    })?;
    let dropped = drops(&scene.cluster, 0, "masquerade_exhausted")?;
    ensure!((100..120).contains(&dropped), "{dropped} of 300 flows found none of 200 ports");
    let report = scene.cluster.meshctl_on(scene.node(), &["route", "--json"])?;
    ensure!(report.contains("no free source port"), "{report}");
    scene.connect()?;
    scene.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, nft"]
fn a_udp_flow_that_a_new_firewall_has_tracked_first_stays_masqueraded() -> Result<()> {
    let mut scene = Scene::start("masqudp", "32768 60999")?;
    let peer = inside(&scene.cluster.client, || UdpSocket::bind("10.78.0.2:7000"))?;
    let own = inside(&scene.allocs[0], || UdpSocket::bind("0.0.0.0:40000"))?;
    peer.set_read_timeout(Some(TIMEOUT))?;
    own.set_read_timeout(Some(TIMEOUT))?;
    let exchange = || -> Result<usize> {
        own.send_to(b"x", "10.78.0.2:7000")?;
        let (_, sender) = peer.recv_from(&mut [0])?;
        ensure!(sender.to_string() == "10.77.0.11:40000", "{sender}");
        peer.send_to(b"x", sender)?;
        Ok(own.recv(&mut [0])?)
    };

    scene.cluster.nodes[0].agent.take().context("no agent")?.kill()?;
    let rules = "add table inet t; add chain inet t in { type filter hook input priority 0; ct state new accept; }";
    scene.node().run(&["nft", rules])?;
    exchange()?;
    scene.cluster.start_agent(0, None)?;
    scene.wait_for_way("nftables: chain in")?;
    exchange()?;
    scene.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, nft"]
fn connections_outlive_a_firewalls_own_masquerade_rule() -> Result<()> {
    let mut scene = Scene::start("masqnat", "32768 60999")?;
    scene.connect()?;
    // That rule can only guess the ports that the allocation has chosen itself.
    scene.connections.truncate(PEER_ADDRESSES.len());
    scene.cluster.nodes[0].agent.take().context("no agent")?.kill()?;
    let rules = "add table inet t; add chain inet t out { type nat hook postrouting priority 100; masquerade; }";
    scene.node().run(&["nft", rules])?;
    // Replies get through only once the agent has written its rules for connection tracking.
    for [own, peer] in &mut scene.connections {
        own.write_all(b"x")?;
        peer.read_exact(&mut [0])?;
    }
    scene.cluster.start_agent(0, None)?;
    scene.wait_for_way("nftables: chain out")?;
    scene.cluster.lab.passed();
    Ok(())
}

impl Scene {
    fn start(purpose: &str, ports: &str) -> Result<Self> {
        let mut cluster = app::start_without_agents(purpose, 1)?;
        cluster.nodes[0].machine.run(&["sysctl", "-qw", &format!("net.ipv4.ip_local_port_range={ports}")])?;
        // The cases follow each other faster than errors may by default.
        for machine in cluster.machines() {
            machine.sh("sysctl -qw net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0")?;
        }
        cluster.start_agents()?;
        let web = App { count: 2, ..App::named("web") };
        web.submit(&cluster)?;
        web.wait_until_routed(&cluster)?;
        let allocs = app::instances(&cluster, "web")?.into_iter().map(|instance| instance.network).collect();
        let mut scene = Self { cluster, allocs, connections: Vec::new() };
        scene.wait_for_way("ebpf: ")?;
        Ok(scene)
    }

    fn node(&self) -> &Machine {
        &self.cluster.nodes[0].machine
    }

    fn observe(&self, first_port: u16) -> Result<String> {
        let observe = |address: &&str| {
            let mut program = Command::new("/usr/bin/python3");
            program.arg(artifacts::repository_file("tests/netns/tests/labs/masquerade/observe.py"));
            program.args(self.allocs.iter().chain([self.node(), &self.cluster.client]).map(Machine::path));
            netns::run(program.arg(address).arg(first_port.to_string()))
        };
        PEER_ADDRESSES.iter().map(observe).collect()
    }

    /// Waits until `doctor` has this text, and then uses all connections.
    fn wait_for_way(&mut self, text: &str) -> Result<()> {
        wait_for(text, netns::cluster::START_TIMEOUT, || {
            let output = self.node().command(&[&artifacts::binary(), "doctor"]).output()?;
            let output = String::from_utf8_lossy(&output.stdout);
            ensure!(output.lines().any(|line| line.contains("masquerade") && line.contains(text)), "{output}");
            Ok(Some(()))
        })?;
        self.use_connections().with_context(|| format!("after {text:?}"))
    }

    /// Opens connections in both families. The second allocation's cannot keep their ports.
    fn connect(&mut self) -> Result<()> {
        self.allocs[1].run(&["sysctl", "-qw", "net.ipv4.ip_local_port_range=20000 21000"])?;
        let listener = inside(&self.cluster.client, || TcpListener::bind("[::]:0"))?;
        let port = listener.local_addr()?.port();
        for alloc in &self.allocs {
            for address in PEER_ADDRESSES {
                let address = std::net::SocketAddr::new(address.parse()?, port);
                let client = inside(alloc, move || TcpStream::connect_timeout(&address, TIMEOUT))?;
                self.connections.push([client, listener.accept()?.0]);
            }
        }
        self.use_connections()
    }

    /// On every other connection, the peer sends first.
    fn use_connections(&mut self) -> Result<()> {
        for (number, ends) in self.connections.iter_mut().enumerate() {
            for sender in [number % 2, 1 - number % 2] {
                ends[sender].write_all(b"x")?;
                ends[1 - sender].set_read_timeout(Some(TIMEOUT))?;
                ends[1 - sender].read_exact(&mut [0]).with_context(|| format!("connection {number} is broken"))?;
            }
        }
        Ok(())
    }
}

fn inside<T: Send + 'static>(
    machine: &Machine,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T> {
    Ok(machine.enter(work)?.join().ok().flatten().context("the thread failed")??)
}
