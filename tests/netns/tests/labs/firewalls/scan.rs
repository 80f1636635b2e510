//! Runs random jobs under random rules, calls every address of each from every kind of caller, and compares what answers
//! with the model of [`super::plan`]. `MESHCTL_SCAN_SEED` chooses other jobs and rules.

use super::plan::{self, Caller, Door, INGRESS_PORT, Job, NAMESPACES, Network, OPEN_SIDE, Rules, Tag, Way};
use anyhow::{Context, Result, ensure};
use netns::app::{self, App, Instance};
use netns::cluster::ipv6_counterpart;
use netns::http::Connection;
use netns::mesh::{TIMEOUT, api};
use netns::{Cluster, ClusterOptions, Machine, wait_for};
use rand::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus as Random;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const ROUNDS: usize = 5;
/// A call that is admitted and takes longer is repeated with the next scan.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The networks behind the nodes.
const SIDES: [&str; 2] = ["10.90.0", "10.91.0"];

struct Scene {
    cluster: Cluster,
    jobs: Vec<Job>,
    /// In the order of the jobs.
    running: Vec<Running>,
    /// Each with the address that it calls from, and the node that it is behind.
    outsiders: Vec<(Machine, IpAddr, Option<usize>)>,
}

struct Running {
    instance: Instance,
    host_port: u16,
    /// Its virtual addresses and those of its own network.
    inner: Vec<(Way, SocketAddr)>,
}

struct Call<'a> {
    from: &'a Machine,
    caller: Caller,
    job: usize,
    way: Way,
    at: SocketAddr,
}

#[test]
#[ignore = "needs lab, nft"]
fn only_what_was_asked_for_answers() -> Result<()> {
    let seed = std::env::var("MESHCTL_SCAN_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let mut random = Random::seed_from_u64(seed);
    let mut scene = Scene::start(&mut random)?;
    let from_outside =
        scene.calls()?.into_iter().filter(|call| !matches!(call.way, Way::VirtualAddress | Way::Instance));
    let ports: Vec<u16> = from_outside.map(|call| call.at.port()).collect();

    let mut before = Rules { firewalls: [None, None], trusted_namespace: None, denials: Vec::new() };
    for round in 0..=ROUNDS {
        let compared = wait_for("the scan to match the model", TIMEOUT, || scene.compare(&before).map(Some));
        compared.with_context(|| format!("seed {seed}, round {round}: {:?}\n{before:?}", scene.jobs))?;
        if round < ROUNDS {
            let rules = Rules::random(&mut random, &scene.jobs, &ports);
            scene.replace_rules(&before, &rules)?;
            before = rules;
        }
    }
    super::upgrade::a_closed_port_is_reported_and_an_upgrade_keeps_it_open(&mut scene.cluster)?;
    scene.cluster.lab.passed();
    Ok(())
}

impl Scene {
    fn start(random: &mut Random) -> Result<Self> {
        let mut cluster = Cluster::create("scan", ClusterOptions { servers: 1, nodes: 2 })?;
        let neighbour = cluster.add_machine("near", "10.77.0.50")?;
        neighbour.sh("sysctl -qw net.ipv6.conf.eth0.accept_dad=0 net.ipv6.conf.eth0.disable_ipv6=0")?;
        neighbour.sh("ip addr add 2001:db8:77::50/64 dev eth0 nodad")?;
        let mut outsiders = Vec::new();
        for (machine, address) in [(&cluster.client, "10.78.0.2"), (&neighbour, "10.77.0.50")] {
            outsiders.push((machine.clone(), address.parse()?, None));
            outsiders.push((machine.clone(), ipv6_counterpart(address).parse()?, None));
        }
        for (node, side) in SIDES.into_iter().enumerate() {
            let machine = cluster.behind(node, &format!("far{node}"), side)?;
            machine.sh(&format!("ip route add default via {side}.1"))?;
            outsiders.push((machine, format!("{side}.2").parse()?, Some(node)));
        }
        cluster.nodes[plan::ROUTER].machine.sh("sysctl -qw net.ipv4.ip_forward=1")?;
        cluster.nodes[OPEN_SIDE].settings = "kernel_port_interfaces = [\"side\"]";
        app::start_with_image(&mut cluster)?;
        cluster.meshctl(&["namespace", "apply", NAMESPACES[1]])?;
        app::push_image(&cluster, NAMESPACES[1])?;

        let jobs = plan::jobs(random, cluster.nodes[0].address.parse()?);
        jobs.iter().try_for_each(|job| submit(&cluster, job))?;
        let running: Vec<Running> = jobs.iter().map(|job| find(&cluster, job)).collect::<Result<_>>()?;

        // A neighbour can send a node whatever it likes.
        for (job, running) in jobs.iter().zip(&running) {
            let node = &cluster.nodes[job.node].address;
            for (_, at) in running.inner.iter().filter(|(way, _)| *way != Way::Instance || job.network != Network::Host)
            {
                let gateway = if at.is_ipv4() { node.clone() } else { ipv6_counterpart(node) };
                neighbour.sh(&format!("ip route replace {} via {gateway}", at.ip()))?;
            }
        }
        Ok(Self { cluster, jobs, running, outsiders })
    }

    fn replace_rules(&self, old: &Rules, new: &Rules) -> Result<()> {
        let cluster = &self.cluster;
        for (node, firewall) in cluster.nodes.iter().zip(&new.firewalls) {
            let table = firewall.as_ref().map(plan::Firewall::text).unwrap_or_default();
            node.machine.run(&["nft", &format!("add table inet fw; delete table inet fw\n{table}")])?;
        }

        let other = |source| NAMESPACES.into_iter().find(|name| *name != source).unwrap_or_default();
        if let Some(source) = old.trusted_namespace {
            cluster.meshctl(&["namespace", "allow", "-remove", source, other(source)])?;
        }
        if let Some(source) = new.trusted_namespace {
            cluster.meshctl(&["namespace", "allow", source, other(source)])?;
        }

        let name = |job: &usize| qualified_name(&self.jobs[*job]);
        for (source, destination) in &old.denials {
            cluster.meshctl(&["intention", "delete", &name(source), &name(destination)])?;
        }
        for (source, destination) in &new.denials {
            cluster.meshctl(&["intention", "create", "-deny", &name(source), &name(destination)])?;
        }
        Ok(())
    }

    /// Makes all calls at once.
    fn compare(&self, rules: &Rules) -> Result<()> {
        let calls = self.calls()?;
        let start = |call: &Call<'_>| {
            let at = call.at;
            let path = format!("/{}", self.jobs[call.job].name);
            call.from.enter(move || Connection::open(at, CALL_TIMEOUT).ok()?.get(&path).ok())
        };
        let threads = calls.iter().map(start).collect::<Result<Vec<_>>>()?;

        let mut wrong = Vec::new();
        for (Call { caller, job, way, at, .. }, thread) in calls.iter().zip(threads) {
            let response = thread.join().ok().flatten().context("a call has panicked")?;
            let answers =
                response.is_some_and(|response| response.body.contains(&self.running[*job].instance.alloc_id));
            if answers != rules.admit(&self.jobs, *caller, *job, *way, *at) {
                let outcome = if answers { "reaches" } else { "does not reach" };
                wrong.push(format!("{caller:?} {outcome} j{job} at {at}, {way:?}"));
            }
        }
        ensure!(wrong.is_empty(), "{} of {} calls differ:\n{}", wrong.len(), calls.len(), wrong.join("\n"));
        Ok(())
    }

    fn calls(&self) -> Result<Vec<Call<'_>>> {
        let mut calls = Vec::new();
        for (job, running) in self.running.iter().enumerate() {
            let is_in_host = self.jobs[job].network == Network::Host;
            for (from, client, behind) in &self.outsiders {
                let mut ways = self.ways_from_outside(job, client.is_ipv6(), *behind)?;
                let is_inner = |(way, at): &&(Way, SocketAddr)| {
                    behind.is_none() && at.is_ipv6() == client.is_ipv6() && !(is_in_host && *way == Way::Instance)
                };
                ways.extend(running.inner.iter().filter(is_inner));
                let caller = Caller::Outsider(*client);
                calls.extend(ways.into_iter().map(|(way, at)| Call { from, caller, job, way, at }));
            }

            // A task in its node's network counts as the node.
            let has_network = |source: &usize| *source != job && self.jobs[*source].network != Network::Host;
            let tasks = (0..self.jobs.len()).filter(has_network);
            let tasks = tasks.map(|source| (&self.running[source].instance.network, Caller::Task(source)));
            let at_node = self.ways_from_outside(job, false, None)?.into_iter();
            let host_ports: Vec<_> = at_node
                .chain(self.ways_from_outside(job, true, None)?)
                .filter(|(way, _)| matches!(way, Way::HostPort(door) if door.node == self.jobs[job].node))
                .collect();
            for (from, caller) in tasks.clone() {
                calls.extend(host_ports.iter().map(|&(way, at)| Call { from, caller, job, way, at }));
            }
            for (from, caller) in tasks.chain(self.cluster.nodes.iter().map(|node| (&node.machine, Caller::Node))) {
                calls.extend(running.inner.iter().map(|&(way, at)| Call { from, caller, job, way, at }));
            }
        }
        Ok(calls)
    }

    /// The ports of a job at all addresses of the nodes to which a client has a route, whether or not they should be open there.
    fn ways_from_outside(&self, job: usize, is_ipv6: bool, behind: Option<usize>) -> Result<Vec<(Way, SocketAddr)>> {
        let mut ways = Vec::new();
        for (node, machine) in self.cluster.nodes.iter().enumerate() {
            let door = |interface, is_detour| Door { node, interface, is_detour };
            let doors = match behind {
                Some(own) if own != node => continue,
                Some(_) => vec![
                    (door("side", false), format!("{}.1", SIDES[node])),
                    (door("side", true), machine.address.clone()),
                ],
                None if is_ipv6 => vec![(door("eth0", false), ipv6_counterpart(&machine.address))],
                None => vec![(door("eth0", false), machine.address.clone())],
            };
            for (door, address) in doors {
                let of_tag = match self.jobs[job].tag {
                    Tag::None => None,
                    Tag::KernelPort(port) => Some((Way::KernelPort(door), port)),
                    Tag::KernelPortAt(at) => Some((Way::KernelPort(door), at.port())),
                    Tag::HttpRoute => Some((Way::HttpRoute(door), INGRESS_PORT)),
                };
                let address: IpAddr = address.parse()?;
                let ports = of_tag.into_iter().chain([(Way::HostPort(door), self.running[job].host_port)]);
                ways.extend(ports.map(|(way, port)| (way, SocketAddr::new(address, port))));
            }
        }
        Ok(ways)
    }
}

fn submit(cluster: &Cluster, job: &Job) -> Result<()> {
    let tag = match job.tag {
        Tag::None => "plain".to_owned(),
        Tag::KernelPort(port) => format!("urlprefix-:{port} proto=tcp"),
        Tag::KernelPortAt(at) => format!("urlprefix-{at} proto=tcp"),
        Tag::HttpRoute => format!("urlprefix-/{}", job.name),
    };
    let allow = job.allow.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
    let meta = [("mesh.allow", allow.as_str())];
    let app = App {
        tags: &[&tag],
        meta: if allow.is_empty() { &[] } else { &meta },
        env: &[("LAB_IPV6", "1")],
        is_container: job.network == Network::Default,
        host_port: job.static_port,
        node: Some(&cluster.nodes[job.node].name),
        ..App::named(&job.name)
    };
    cluster.meshctl(&["job", "run", "-detach", "-namespace", job.namespace, &app.write(cluster)?]).map(drop)
}

/// Waits for the job's instance, and finds its addresses.
fn find(cluster: &Cluster, job: &Job) -> Result<Running> {
    let instance = app::instance(cluster, &format!("{}?namespace={}", job.name, job.namespace))?;
    let alloc = api(cluster, &format!("/v1/allocation/{}?namespace={}", instance.alloc_id, job.namespace))?;
    let host_port = alloc["AllocatedResources"]["Shared"]["Ports"][0]["Value"].as_u64().context("no host port")?;
    let vip = wait_for("a virtual address", TIMEOUT, || app::vip(cluster, &qualified_name(job)).map(Some))?;
    let mut inner = vec![(Way::VirtualAddress, vip)];
    if job.network == Network::Host {
        inner.push((Way::Instance, instance.address));
    } else {
        let listed = instance.network.sh("ip -o addr show scope global")?;
        ensure!(!listed.is_empty(), "{} has no address", job.name);
        for line in listed.lines() {
            let address = line.split_whitespace().nth(3).and_then(|net| net.split('/').next()).context("no address")?;
            inner.push((Way::Instance, SocketAddr::new(address.parse()?, job.static_port.unwrap_or(8080))));
        }
    }
    Ok(Running { instance, host_port: host_port.try_into()?, inner })
}

fn qualified_name(job: &Job) -> String {
    if job.namespace == NAMESPACES[0] { job.name.clone() } else { format!("{}@{}", job.name, job.namespace) }
}
