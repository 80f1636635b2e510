//! The standard lab: a client behind a router, and servers and nodes on one segment, which run the real
//! binary. Some nodes can be in another zone, whose segment is only connected through the router.

use crate::artifacts;
use crate::lab::Lab;
use crate::link::{pass_everything, wire};
use crate::machine::Machine;
use crate::process::Process;
use crate::{sh, wait_for};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// An agent is ready once the kernel has verified its programs, which takes long on a busy machine.
pub const START_TIMEOUT: Duration = Duration::from_secs(90);

/// Keeps agents from deleting files of terminated tasks, however full the machine's disk is: tests look at
/// them.
const AGENT_SETTINGS: &str = "client {\n  gc_disk_usage_threshold  = 100\n  gc_inode_usage_threshold = 100\n}\n\
                              ports { ingress_tls = 9443 }\ningress { tcp_ports = \"9444\" }\n";

/// The load of other tests must not show as CPU pressure. Earlier releases do not have the setting.
const NO_CPU_PRESSURE: &str = "client {\n  pressure { max_cpu_wait_percent = 0 }\n}\n";

/// How many machines of each kind.
#[derive(Clone, Copy)]
pub struct ClusterOptions {
    pub servers: usize,
    pub nodes: usize,
}

/// Machines and their processes. Dropping it removes everything, unless [`Lab::keep`] was called.
pub struct Cluster {
    pub client: Machine,
    pub router: Machine,
    pub servers: Vec<Server>,
    pub nodes: Vec<Node>,
    /// Additional flags for every server.
    pub server_flags: Vec<String>,
    /// Additional flags for every agent.
    pub agent_flags: Vec<String>,
    /// The binary of servers and agents that are started from now on. `None`: the one that was built last.
    pub binary: Option<String>,
    captures: Vec<Process>,
    // Last, because fields are dropped in this order, and the lab removes what the processes above created.
    pub lab: Lab,
}

pub struct Server {
    pub name: String,
    pub machine: Machine,
    pub address: String,
    pub process: Option<Process>,
}

impl Server {
    /// A token for clients other than `meshctl` run by root.
    pub fn management_token(&self) -> Result<String> {
        let binary = artifacts::binary();
        let token = self.machine.run(&[&*binary, "acl", "token", "create", "-type", "management", "-json"])?;
        let token: serde_json::Value = serde_json::from_str(&token)?;
        Ok(token["SecretID"].as_str().context("no SecretID")?.to_owned())
    }
}

pub struct Node {
    pub name: String,
    pub machine: Machine,
    pub address: String,
    pub uplink: &'static str,
    /// Further HCL for the `client` block of its next agent.
    pub settings: &'static str,
    /// Further flags for its next agent.
    pub flags: Vec<String>,
    pub agent: Option<Process>,
}

/// The IPv6 address of a member, derived from its IPv4 address: the numbers of segment and machine are the
/// same in both.
pub fn ipv6_counterpart(address: &str) -> String {
    format!("2001:db8:{}::{}", part(address, 1), part(address, 3))
}

fn part(address: &str, number: usize) -> &str {
    address.split('.').nth(number).unwrap_or_default()
}

/// A bridge on the router, with its name, the zone of its nodes, and its first address. Machines on it reach
/// each other without the router.
struct Segment {
    bridge: &'static str,
    zone: &'static str,
    gateway: &'static str,
}

const NEAR: Segment = Segment { bridge: "br0", zone: "a", gateway: "10.77.0.1" };
const FAR: Segment = Segment { bridge: "br1", zone: "b", gateway: "10.76.0.1" };

impl Segment {
    fn of(address: &str) -> &'static Segment {
        if part(address, 1) == part(FAR.gateway, 1) { &FAR } else { &NEAR }
    }

    fn create(&self, router: &Machine) -> Result<()> {
        let Segment { bridge, gateway, .. } = self;
        router.sh(&format!("ip link add {bridge} type bridge"))?;
        router.sh(&format!("ip addr add {gateway}/24 dev {bridge}"))?;
        router.sh(&format!("ip link set {bridge} up"))?;
        // A container engine on this machine may have set this for all bridges. Ours stand for switches.
        let values = ["iptables", "ip6tables", "arptables"].map(|call| format!("net.bridge.bridge-nf-call-{call}=0"));
        router.sh(&format!("sysctl -eqw {}", values.join(" ")))?;
        enable_ipv6(router, bridge, &ipv6_counterpart(gateway))
    }
}

/// Enables IPv6, which is off by default to avoid its solicitations and its delay for duplicate address
/// detection.
fn enable_ipv6(machine: &Machine, interface: &str, address: &str) -> Result<()> {
    let conf = format!("net.ipv6.conf.{interface}");
    // Packets from a machine to itself use `lo`.
    let values = "accept_dad=0 accept_ra=0 disable_ipv6=0".split(' ').map(|value| format!("{conf}.{value}"));
    let values: Vec<String> = values.chain(["net.ipv6.conf.lo.disable_ipv6=0".to_owned()]).collect();
    machine.sh(&format!("sysctl -qw {}", values.join(" ")))?;
    machine.sh(&format!("ip addr add {address}/64 dev {interface} nodad")).map(drop)
}

/// Gives an interface on a segment its addresses and default routes.
fn configure(machine: &Machine, interface: &str, address: &str) -> Result<()> {
    let gateway = Segment::of(address).gateway;
    machine.sh(&format!("ip addr add {address}/24 dev {interface}"))?;
    machine.sh(&format!("ip route add default via {gateway}"))?;
    enable_ipv6(machine, interface, &ipv6_counterpart(address))?;
    machine.sh(&format!("ip -6 route add default via {}", ipv6_counterpart(gateway))).map(drop)
}

impl Cluster {
    /// Creates machines and links, but starts nothing of ours.
    pub fn create(purpose: &str, options: ClusterOptions) -> Result<Cluster> {
        Self::create_isolated(purpose, options, 0)
    }

    /// As [`Self::create`], with the last `apart` nodes in another zone behind the router.
    pub fn create_isolated(purpose: &str, options: ClusterOptions, apart: usize) -> Result<Cluster> {
        let lab = Lab::new(purpose)?;
        let router = lab.machine("router")?;
        NEAR.create(&router)?;
        if apart > 0 {
            FAR.create(&router)?;
        }
        router.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")?;
        let client = lab.machine("client")?;
        wire(&client, "eth0", &router, "client")?;
        router.sh("ip addr add 10.78.0.1/24 dev client")?;
        client.sh("ip addr add 10.78.0.2/24 dev eth0")?;
        client.sh("ip route add default via 10.78.0.1")?;
        enable_ipv6(&router, "client", "2001:db8:78::1")?;
        enable_ipv6(&client, "eth0", "2001:db8:78::2")?;
        client.sh("ip -6 route add default via 2001:db8:78::1")?;
        let mut captures = vec![lab.capture(&router, "br0", "segment")?, lab.capture(&router, "client", "client")?];
        if apart > 0 {
            captures.push(lab.capture(&router, "br1", "far-segment")?);
        }
        let (servers, nodes, server_flags, agent_flags) = Default::default();
        let mut cluster =
            Cluster { client, router, servers, nodes, server_flags, agent_flags, binary: None, captures, lab };
        for number in 1..=options.servers {
            let name = format!("s{number}");
            let address = format!("10.77.0.{}", 20 + number);
            let machine = cluster.member(&name, &address)?;
            cluster.servers.push(Server { name, machine, address, process: None });
        }
        for number in 1..=options.nodes {
            let net = if number > options.nodes - apart { 76 } else { 77 };
            let name = format!("n{number}");
            let address = format!("10.{net}.0.{}", 10 + number);
            let machine = cluster.member(&name, &address)?;
            cluster.nodes.push(Node {
                name,
                machine,
                address,
                uplink: "eth0",
                settings: "",
                flags: Vec::new(),
                agent: None,
            });
        }
        Ok(cluster)
    }

    /// Stops recording packets, which would distort measurements.
    pub fn stop_captures(&mut self) {
        self.captures.clear();
    }

    /// Adds a machine to the segment on which nothing of ours runs. Its link is as fast as a veth can be.
    pub fn add_machine(&self, name: &str, address: &str) -> Result<Machine> {
        let machine = self.lab.machine(name)?;
        wire(&machine, "eth0", &self.router, name)?;
        self.router.sh(&format!("ip link set {name} master br0"))?;
        machine.sh(&format!("ip addr add {address}/24 dev eth0"))?;
        machine.sh("ip route add default via 10.77.0.1")?;
        Ok(machine)
    }

    /// Adds a machine behind a node: a link of its own leads to the node's interface `side`, where the node has the
    /// address `.1` of the /24 network.
    pub fn behind(&self, node: usize, name: &str, network: &str) -> Result<Machine> {
        let machine = self.lab.machine(name)?;
        let node = &self.nodes[node].machine;
        wire(&machine, "eth0", node, "side")?;
        node.sh(&format!("ip addr add {network}.1/24 dev side"))?;
        machine.sh(&format!("ip addr add {network}.2/24 dev eth0"))?;
        Ok(machine)
    }

    fn member(&self, name: &str, address: &str) -> Result<Machine> {
        let machine = self.lab.machine(name)?;
        // A new namespace inherits this setting, and most machines are not routers.
        machine.sh("sysctl -qw net.ipv4.ip_forward=0")?;
        self.connect(&machine, name, address)?;
        Ok(machine)
    }

    fn connect(&self, machine: &Machine, name: &str, address: &str) -> Result<()> {
        wire(machine, "eth0", &self.router, name)?;
        self.router.sh(&format!("ip link set {name} master {}", Segment::of(address).bridge))?;
        configure(machine, "eth0", address)
    }

    /// Moves a node's addresses to a bridge `vmbr0` on top of its `eth0`.
    pub fn use_bridge_as_uplink(&mut self, node: usize) -> Result<()> {
        let Node { machine, address, uplink, .. } = &mut self.nodes[node];
        machine.sh("ip addr flush dev eth0")?;
        machine.sh("sysctl -qw net.ipv6.conf.eth0.disable_ipv6=1")?;
        machine.sh(&format!("ip link add vmbr0 up address 02:00:00:00:00:{node:02} type bridge"))?;
        machine.sh("ip link set eth0 master vmbr0")?;
        *uplink = "vmbr0";
        configure(machine, uplink, address)
    }

    /// Gives a node that has lost its interface a new one with the same name and address.
    pub fn replace_uplink(&self, node: usize) -> Result<()> {
        let Node { name, machine, address, .. } = &self.nodes[node];
        self.connect(machine, name, address)
    }

    /// Lets a machine's link carry merged segments and unfinished checksums, as veths do by default.
    pub fn enable_offloads(&self, machine: &Machine) -> Result<()> {
        machine.sh("ethtool -K eth0 tx on")?;
        self.router.sh(&format!("ethtool -K {} tx on", machine.name())).map(drop)
    }

    /// Attaches a foreign XDP program to a node's uplink.
    pub fn occupy_uplink(&self, node: usize) -> Result<()> {
        pass_everything(&self.nodes[node].machine, "eth0")
    }

    /// Starts the servers: the first creates the cluster, the others join with tokens.
    pub fn start_servers(&mut self) -> Result<()> {
        for index in 0..self.servers.len() {
            let mode = match index {
                0 => vec!["init".to_owned()],
                _ => {
                    let token = self.token("server")?;
                    vec!["join".to_owned(), "--servers".into(), self.rpc(0), "--token".into(), token]
                }
            };
            self.start_server(index, &mode)?;
            wait_for(&format!("{} voters", index + 1), START_TIMEOUT, || self.wait_for_voters(index + 1))?;
        }
        Ok(())
    }

    /// Disconnects a machine from the network; its processes go on.
    pub fn disconnect(&self, machine: &Machine) -> Result<()> {
        self.router.sh(&format!("ip link set {} down", machine.name())).map(drop)
    }

    pub fn reconnect(&self, machine: &Machine) -> Result<()> {
        self.router.sh(&format!("ip link set {} up", machine.name())).map(drop)
    }

    /// Silently drops all frames between a machine and `others`, which matches machines' names in nftables's syntax.
    pub fn cut(&self, machine: &str, others: &str) -> Result<()> {
        self.drop_at_switch(&[
            &format!("iifname {machine} oifname {others}"),
            &format!("oifname {machine} iifname {others}"),
        ])
    }

    /// Drops the frames that match one of these expressions of nftables, until [`Self::heal_switch`].
    pub fn drop_at_switch(&self, matches: &[&str]) -> Result<()> {
        let mut commands =
            "add table bridge cut; add chain bridge cut c { type filter hook forward priority 0; }".to_owned();
        for expression in matches {
            commands += &format!("; add rule bridge cut c {expression} drop");
        }
        self.router.run(&["nft", &commands]).map(drop)
    }

    pub fn heal_switch(&self) -> Result<()> {
        self.router.run(&["nft", "add table bridge cut; delete table bridge cut"]).map(drop)
    }

    /// Adds a server on a new machine, and returns when it can vote. `wrap` is put in front of its command.
    pub fn add_server(&mut self, wrap: &[&str]) -> Result<usize> {
        let index = self.servers.len();
        let name = format!("s{}", index + 1);
        let address = format!("10.77.0.{}", 21 + index);
        let machine = self.member(&name, &address)?;
        self.servers.push(Server { name, machine, address, process: None });
        self.join_server(index, wrap).map(|()| index)
    }

    /// Starts a server that has no data yet, and returns when it can vote.
    pub fn join_server(&mut self, index: usize, wrap: &[&str]) -> Result<()> {
        let through = self.servers.iter().position(|server| server.process.is_some()).context("no server runs")?;
        let token = self.token("server")?;
        let voters = self.voters()?;
        let mode = ["join".to_owned(), "--servers".into(), self.rpc(through), "--token".into(), token];
        self.start_wrapped(index, &mode, wrap)?;
        wait_for("the new server to vote", START_TIMEOUT, || Ok((self.voters()? == voters + 1).then_some(())))
    }

    /// Restarts a server from its data directory.
    pub fn resume_server(&mut self, index: usize) -> Result<()> {
        self.start_server(index, &["run".to_owned()])
    }

    /// Starts a server with these arguments after `meshctl server`, and those of its name, address and directory.
    pub fn start_server(&mut self, index: usize, mode: &[String]) -> Result<()> {
        self.start_wrapped(index, mode, &[])
    }

    fn start_wrapped(&mut self, index: usize, mode: &[String], wrap: &[&str]) -> Result<()> {
        let server = &self.servers[index];
        let data_dir = self.server_dir(index).to_string_lossy().into_owned();
        let rpc = self.rpc(index);
        let binary = self.binary();
        let mut words = [wrap, &[&*binary, "server"]].concat();
        words.extend(mode.iter().map(String::as_str));
        words.extend(["--data-dir", &data_dir, "--name", &server.name, "--rpc", &rpc]);
        words.extend(self.server_flags.iter().map(String::as_str));
        let process = self.lab.spawn(&server.machine, &server.name, &words)?;
        self.servers[index].process = Some(process);
        Ok(())
    }

    /// The path of the binary that servers and agents are started with.
    pub fn binary(&self) -> String {
        self.binary.clone().unwrap_or_else(artifacts::binary)
    }

    /// The data directory of a server.
    pub fn server_dir(&self, index: usize) -> PathBuf {
        self.lab.dir().join(format!("{}-server", self.servers[index].name))
    }

    /// The data directory of an agent.
    pub fn agent_dir(&self, index: usize) -> PathBuf {
        self.lab.dir().join(format!("{}-agent", self.nodes[index].name))
    }

    /// Starts every agent with its own token, and waits until all nodes are ready.
    pub fn start_agents(&mut self) -> Result<()> {
        for index in 0..self.nodes.len() {
            let token = self.token("agent")?;
            self.start_agent(index, Some(&token))?;
        }
        let names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        wait_for("every node to be ready", START_TIMEOUT, || {
            let status = self.meshctl(&["node", "status"])?;
            let is_ready =
                |name: &String| status.lines().any(|line| line.contains(name.as_str()) && line.contains("ready"));
            Ok(names.iter().all(is_ready).then_some(()))
        })
    }

    /// Returns the path of a file that all agents read. It is written only once, because an agent that has just been
    /// started may be reading it.
    fn shared_settings(&self, name: &str, text: &str) -> Result<String> {
        let file = self.lab.dir().join(name);
        if !file.exists() {
            fs::write(&file, text)?;
        }
        Ok(file.to_string_lossy().into_owned())
    }

    /// Starts one agent. Without a token it uses the certificate in its data directory.
    pub fn start_agent(&mut self, index: usize, token: Option<&str>) -> Result<()> {
        let servers: Vec<String> = (0..self.servers.len()).map(|server| self.rpc(server)).collect();
        let node = &self.nodes[index];
        let data_dir = self.agent_dir(index).to_string_lossy().into_owned();
        let pin_root = self.lab.pin_root().to_string_lossy().into_owned();
        let binary = self.binary();
        let servers = servers.join(",");
        let mut words =
            vec![&*binary, "agent", "run", "--data-dir", &data_dir, "--name", &node.name, "--servers", &servers];
        let settings = self.shared_settings("agents.hcl", AGENT_SETTINGS)?;
        words.extend(["--config", &settings]);
        let no_pressure = self.shared_settings("no-cpu-pressure.hcl", NO_CPU_PRESSURE)?;
        if self.binary.is_none() {
            words.extend(["--config", &no_pressure]);
        }
        let own_settings = format!("{data_dir}-client.hcl");
        if !node.settings.is_empty() {
            fs::write(&own_settings, format!("client {{\n{}\n}}\n", node.settings))?;
            words.extend(["--config", &own_settings]);
        }
        words.extend(["--advertise", &node.address, "--uplink", node.uplink, "--pin-root", &pin_root]);
        let zone = format!("zone={}", Segment::of(&node.address).zone);
        words.extend(["--meta", &zone]);
        words.extend(token.iter().flat_map(|token| ["--token", *token]));
        words.extend(self.agent_flags.iter().chain(&node.flags).map(String::as_str));
        let agent = self.lab.spawn(&node.machine, &node.name, &words)?;
        self.nodes[index].agent = Some(agent);
        Ok(())
    }

    /// A one-time join token.
    pub fn token(&self, role: &str) -> Result<String> {
        let token = self.meshctl(&["token", "create", "--role", role, "--uses", "1", "--ttl", "10m"])?;
        Ok(token.trim().to_owned())
    }

    /// Runs `meshctl` on the first server whose process is running.
    pub fn meshctl(&self, words: &[&str]) -> Result<String> {
        let server = self.servers.iter().find(|server| server.process.is_some()).context("no server runs")?;
        self.meshctl_on(&server.machine, words)
    }

    /// Runs `meshctl` on a machine.
    pub fn meshctl_on(&self, machine: &Machine, words: &[&str]) -> Result<String> {
        let binary = artifacts::binary();
        machine.run(&[&[&*binary], words].concat())
    }

    /// The index of the server that leads.
    pub fn leader(&self) -> Result<usize> {
        let leader = self.meshctl(&["operator", "api", "/v1/status/leader"])?;
        let leader = leader.trim().trim_matches('"');
        let index = self.servers.iter().position(|server| leader.starts_with(&format!("{}:", server.address)));
        index.with_context(|| format!("no server is the leader {leader:?}"))
    }

    fn wait_for_voters(&self, wanted: usize) -> Result<Option<()>> {
        Ok((self.voters()? == wanted).then_some(()))
    }

    pub fn voters(&self) -> Result<usize> {
        let peers: serde_json::Value =
            serde_json::from_str(&self.meshctl(&["operator", "api", "/v1/status/peers"])?)?;
        Ok(peers.as_array().map_or(0, Vec::len))
    }

    fn rpc(&self, server: usize) -> String {
        format!("{}:4647", self.servers[server].address)
    }

    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        let servers = self.servers.iter().map(|server| &server.machine);
        let nodes = self.nodes.iter().map(|node| &node.machine);
        [&self.client, &self.router].into_iter().chain(servers).chain(nodes)
    }

    /// Keeps machines and processes when this value is dropped.
    pub fn keep(&mut self) -> Result<()> {
        let servers = self.servers.iter_mut().filter_map(|server| server.process.as_mut());
        servers.chain(self.nodes.iter_mut().filter_map(|node| node.agent.as_mut())).for_each(Process::detach);
        self.lab.keep()
    }

    /// The last lines of every log, for a failed run.
    pub fn logs(&self) -> String {
        let dir = self.lab.dir().to_string_lossy().into_owned();
        sh(&format!("tail -n 30 {}", self.log_files(&dir).join(" "))).unwrap_or_default()
    }

    fn log_files(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path().to_string_lossy().into_owned());
        paths.filter(|path| path.ends_with(".log")).collect()
    }
}
