//! Random jobs and rules, and a plain model of who may reach what under them.

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_xoshiro::Xoshiro256PlusPlus as Random;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

pub const NAMESPACES: [&str; 2] = ["default", "staging"];
pub const INGRESS_PORT: u16 = 9999;
/// The one node that lists its second interface in `kernel_port_interfaces`.
pub const OPEN_SIDE: usize = 0;
/// The one node that forwards packets of its own accord, as a machine with Docker does.
pub const ROUTER: usize = 1;

/// The addresses of the machines outside the cluster: behind a router, on the nodes' segment, and behind each node.
const OUTSIDERS: [&str; 6] = ["10.78.0.2", "2001:db8:78::2", "10.77.0.50", "2001:db8:77::50", "10.90.0.2", "10.91.0.2"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// A container without a network mode, as most jobs for Nomad have.
    Default,
    Bridge,
    Host,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    None,
    KernelPort(u16),
    /// A kernel port at the IPv4 address of the first node.
    KernelPortAt(SocketAddr),
    HttpRoute,
}

#[derive(Debug)]
pub struct Job {
    pub name: String,
    pub namespace: &'static str,
    pub node: usize,
    pub network: Network,
    pub static_port: Option<u16>,
    pub tag: Tag,
    /// Its `mesh.allow`. Empty for none.
    pub allow: Vec<IpAddr>,
}

/// One rule of an input chain. A field without a value matches everything.
#[derive(Debug)]
pub struct Rule {
    interface: Option<&'static str>,
    source: Option<IpAddr>,
    ports: Option<RangeInclusive<u16>>,
    verdict: &'static str,
}

#[derive(Debug)]
pub struct Firewall {
    rules: Vec<Rule>,
    policy: &'static str,
}

/// What the operator changes while the jobs run.
#[derive(Debug)]
pub struct Rules {
    /// By node.
    pub firewalls: [Option<Firewall>; 2],
    /// The namespace that may call the other one.
    pub trusted_namespace: Option<&'static str>,
    /// Intentions that deny, as positions of the source's job and the destination's.
    pub denials: Vec<(usize, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Outsider(IpAddr),
    Node,
    /// The task of the job at this position.
    Task(usize),
}

/// One of the ways to a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    KernelPort(Door),
    HostPort(Door),
    HttpRoute(Door),
    VirtualAddress,
    Instance,
}

/// An address of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Door {
    pub node: usize,
    /// Where the client arrives.
    pub interface: &'static str,
    /// Whether the address is the uplink's, although that is another interface.
    pub is_detour: bool,
}

/// Each network mode and each kind of tag occurs, in random combinations.
pub fn jobs(random: &mut Random, first_node: IpAddr) -> Vec<Job> {
    let networks = [Network::Default, Network::Bridge, Network::Default, Network::Host];
    let shift = random.random_range(0..4);
    let job = |number: u16| {
        let network = networks[usize::from(number) % 4];
        let tag = match (number + number / 4 + shift) % 4 {
            0 => Tag::KernelPort(7400 + number),
            1 => Tag::KernelPortAt(SocketAddr::new(first_node, 7400 + number)),
            2 => Tag::HttpRoute,
            _ => Tag::None,
        };
        // The routes without a host belong to one namespace.
        let namespace = if tag == Tag::HttpRoute { NAMESPACES[0] } else { pick(random, &NAMESPACES) };
        let has_static_port = network == Network::Host || network == Network::Default && random.random_bool(0.3);
        // A list with only IPv6 would give a container that family.
        let mut allow = Vec::new();
        if random.random_bool(0.35) {
            allow = vec![outsider(random), outsider(random), IpAddr::from([192, 0, 2, 1])];
        }
        let name = format!("j{number}");
        let node = random.random_range(0..2);
        Job { name, namespace, node, network, static_port: has_static_port.then_some(7500 + number), tag, allow }
    };
    (0..8).map(job).collect()
}

impl Rules {
    /// `ports` are those that the jobs have at the nodes.
    pub fn random(random: &mut Random, jobs: &[Job], ports: &[u16]) -> Self {
        let firewalls = [(); 2].map(|()| random.random_bool(0.8).then(|| Firewall::random(random, ports)));
        let trusted_namespace = random.random_bool(0.5).then(|| pick(random, &NAMESPACES));
        let isolated: Vec<usize> = (0..jobs.len()).filter(|job| jobs[*job].network != Network::Host).collect();
        let mut denials: Vec<_> = (0..4).map(|_| (pick(random, &isolated), pick(random, &isolated))).collect();
        denials.retain(|(source, destination)| source != destination);
        denials.sort_unstable();
        denials.dedup();
        Self { firewalls, trusted_namespace, denials }
    }

    /// Whether the job at position `called` was asked to answer this caller at this address.
    pub fn admit(&self, jobs: &[Job], caller: Caller, called: usize, way: Way, at: SocketAddr) -> bool {
        let job = &jobs[called];
        // Like Docker's, a container's default network has only IPv4.
        let is_by_proxy = matches!(way, Way::HttpRoute(_));
        let is_from_default = matches!(caller, Caller::Task(source) if jobs[source].network == Network::Default);
        if at.is_ipv6() && (is_from_default || job.network == Network::Default && !is_by_proxy) {
            return false;
        }

        match (caller, way) {
            (Caller::Outsider(_), Way::VirtualAddress | Way::Instance) => false,
            (Caller::Outsider(client), Way::KernelPort(door) | Way::HostPort(door) | Way::HttpRoute(door)) => {
                let is_served = door.interface == "eth0" || door.node == OPEN_SIDE;
                let is_open = match (way, job.tag) {
                    // A task in the node's network listens at all of its addresses.
                    (Way::HostPort(_), _) => {
                        door.node == job.node
                            && (door.interface == "eth0"
                                || job.network == Network::Host
                                || door.is_detour && door.node == ROUTER)
                    }
                    (Way::KernelPort(_), _) if door.is_detour => false,
                    (Way::KernelPort(_), Tag::KernelPortAt(named)) => at == named,
                    _ => is_served,
                };
                let passes = |node: usize, interface, port| {
                    self.firewalls[node].as_ref().is_none_or(|firewall| firewall.admits(interface, client, port))
                };
                // Behind a kernel port, such a task has its own port in its own node's firewall.
                let own_port = job.static_port.filter(|_| job.network == Network::Host && !is_by_proxy);
                let arrives_at = if door.node == job.node { door.interface } else { "eth0" };
                is_open
                    && (job.allow.is_empty() || job.allow.contains(&client))
                    && passes(door.node, door.interface, at.port())
                    && own_port.is_none_or(|port| passes(job.node, arrives_at, port))
            }
            // Health checks come from the nodes.
            (Caller::Node, way) => job.allow.is_empty() || way == Way::Instance,
            (Caller::Task(source), _) => {
                let from = jobs[source].namespace;
                let is_published =
                    job.static_port.is_some() || matches!(job.tag, Tag::KernelPort(_) | Tag::KernelPortAt(_));
                (from == job.namespace || self.trusted_namespace == Some(from) || is_published)
                    && !self.denials.contains(&(source, called))
                    && job.allow.is_empty()
            }
        }
    }
}

impl Firewall {
    fn random(random: &mut Random, ports: &[u16]) -> Self {
        let rule = |_| {
            let first = pick(random, ports);
            Rule {
                interface: random.random_bool(0.3).then(|| pick(random, &["eth0", "side"])),
                source: random.random_bool(0.6).then(|| outsider(random)),
                ports: random.random_bool(0.8).then(|| first..=first + pick(random, &[0, 0, 3, 120])),
                verdict: pick(random, &["accept", "accept", "drop", "reject"]),
            }
        };
        Self { rules: (0..10).map(rule).collect(), policy: pick(random, &["accept", "drop"]) }
    }

    fn admits(&self, interface: &str, client: IpAddr, port: u16) -> bool {
        let matching = self.rules.iter().find(|rule| {
            rule.interface.is_none_or(|own| own == interface)
                && rule.source.is_none_or(|own| own == client)
                && rule.ports.as_ref().is_none_or(|own| own.contains(&port))
        });
        matching.map_or(self.policy, |rule| rule.verdict) == "accept"
    }

    /// The table `inet fw`. It begins with what the cluster's own machines and allocations need.
    pub fn text(&self) -> String {
        let rules: String = self.rules.iter().map(Rule::text).collect();
        format!(
            "table inet fw {{ chain input {{ type filter hook input priority 0; policy {};
               ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept
               ip saddr {{ 10.77.0.0/27, 10.64.0.0/16 }} accept
               ip6 saddr {{ 2001:db8:77::/123, fc00::/7 }} accept\n{rules} }}\n}}\n",
            self.policy
        )
    }
}

impl Rule {
    fn text(&self) -> String {
        let interface = self.interface.map(|name| format!("iifname {name}"));
        let source = self.source.map(|ip| format!("{} saddr {ip}", if ip.is_ipv4() { "ip" } else { "ip6" }));
        let ports = self.ports.as_ref().map(|ports| format!("tcp dport {{ {}-{} }}", ports.start(), ports.end()));
        let matches: Vec<String> = [interface, source, ports].into_iter().flatten().collect();
        format!("{} {}\n", matches.join(" "), self.verdict)
    }
}

fn outsider(random: &mut Random) -> IpAddr {
    pick(random, &OUTSIDERS).parse().expect("a constant address")
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    *choices.choose(random).expect("at least one choice")
}
