//! The demo: runs a real job on three servers and three nodes, and shows its traffic and how it survives
//! failures. Every line marked `ok` was checked; the first failed check ends the demo with an error.

mod datapath;
mod failures;
mod mesh;
pub mod regions;
mod tasks;

use crate::progress::step;
use crate::{build, setup};
use anyhow::{Context, Result, ensure};
use netns::alb::{Exit, Scenario};
use netns::docker::Engine;
use netns::traffic::http_load::{Counts, Load};
use netns::{Cluster, ClusterOptions, Lab, artifacts, traffic::same_port, wait_for};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

const JOB: &str = "examples/demo.nomad.hcl";
const JOB_NAME: &str = "demo";
/// A second job, registered as [`SECOND_NAME`] after the leader was lost.
const SECOND_JOB: &str = "examples/web.nomad.hcl";
const SECOND_NAME: &str = "hello";
const INSTANCES: usize = 6;
const CURLS: usize = 1000;
const CLIENT: &str = "10.78.0.2";
/// A container starts within half a second here; the rest is reserve for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What becomes of the lab after the demo.
#[derive(Clone, Copy)]
pub enum Ending {
    CleanUp,
    Keep,
}

pub fn run(ending: Ending) -> Result<()> {
    prepare()?;
    remove_old_labs()?;
    let started = Instant::now();
    let mut demo = Demo::set_up()?;
    let result = demo.show();
    match &result {
        Ok(()) => demo.cluster.lab.passed(),
        Err(_) => eprintln!("{}", demo.cluster.logs()),
    }
    let ended = match ending {
        Ending::CleanUp => step("clean up, and nothing is left behind", || demo.end()),
        Ending::Keep => demo.keep(),
    };
    println!("the demo took {:.1} s after the build", started.elapsed().as_secs_f64());
    result.and(ended)
}

fn prepare() -> Result<()> {
    step("prepare the machine", || setup::run().map(|()| String::new()))?;
    build::meshctl()?;
    build::lab_programs()
}

fn remove_old_labs() -> Result<()> {
    step("remove what killed or kept labs left behind", || {
        let reaped = [Lab::reap_dead()?, Lab::reap_kept()?].concat();
        Ok(if reaped.is_empty() { "nothing was left".to_owned() } else { reaped.join(", ") })
    })
}

fn joined<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().ok().context("a thread of the demo has panicked")?
}

struct Demo {
    cluster: Cluster,
    engine: Engine,
}

impl Demo {
    fn set_up() -> Result<Demo> {
        let mut cluster = None;
        step("set up a client, three servers and three nodes, one of them in another zone behind a router", || {
            cluster = Some(Cluster::create_isolated("demo", ClusterOptions { servers: 3, nodes: 3 }, 1)?);
            Ok(String::new())
        })?;
        let mut cluster = cluster.context("the lab was not set up")?;
        let engine = Engine::start()?;
        cluster.agent_flags = vec!["--docker-socket".to_owned(), engine.socket().display().to_string()];
        Ok(Demo { cluster, engine })
    }

    fn show(&mut self) -> Result<()> {
        step("three servers: one makes the CA, two join with one-time tokens", || {
            self.cluster.start_servers()?;
            self.cluster.meshctl(&["server", "members"])
        })?;
        step("three agents join with one-time tokens", || {
            self.cluster.start_agents()?;
            self.cluster.meshctl(&["node", "status"])
        })?;
        step("meshctl job run examples/demo.nomad.hcl", || self.run_job())?;
        step("1,000 curls from the client to one node, port 80", || self.curls())?;
        step("the web servers' own logs show the client's address", || self.client_address())?;
        step("one client port to two node addresses at once, 60 times", || self.same_ports())?;
        step("the same by IPv6: 60 curls to the node's address, and to the service by name", || self.by_ipv6())?;
        step("datagrams of both families, to a service that stays in its zone", || self.datagrams())?;
        step("an HTTP route by tag: 100 curls for web.example to one node, port 9999", || self.http_route())?;
        let load = Load::start(&self.cluster.client, self.edge(0)?, 200)?;
        let loaded = Instant::now();
        step("meshctl route trace, and the reasons for dropped packets", || self.explain())?;
        step("inside an allocation: names", || self.dns())?;
        step("inside an allocation: the VIP is balanced at the socket", || self.socket_hook())?;
        step("meshctl route, from the kernel's maps", || self.route_table())?;
        step("meshctl job status, alloc status", || self.status())?;
        step("200 requests/s for 3 s or more, nothing broken", || {
            std::thread::sleep(Duration::from_secs(3).saturating_sub(loaded.elapsed()));
            check_no_failures(load.take())
        })?;
        std::thread::scope(|scope| {
            // Rollouts mostly wait, so these start meanwhile.
            let others = scope.spawn(|| tasks::show(&self.cluster, &self.engine));
            self.updates(&load)?;
            step("meanwhile: a container, a Java program and a script", || joined(others))
        })?;
        step("drain a node while downloads go on", || self.drain(&load))?;
        step("a batch job runs once to its end", || self.batch())?;
        step("kill -9 one web server", || self.kill_web_server(&load))?;
        step("kill -9 an agent for five seconds; the next one puts its programs in the places of the old", || {
            self.kill_agent(&load)
        })?;
        step("kill -9 an agent twenty times while tasks come and go", || self.kill_agent_often(&load))?;
        step("pull a node's cable, and plug it in again", || self.cut_off_node(&load))?;
        step("add a server and remove it again, under writes", || self.change_servers(&load))?;
        step("kill -9 the Raft leader", || self.kill_leader(&load))?;
        drop(load);
        step(
            "in a second lab, behind HAProxy set up as an ALB: no POST fails on a kernel port or the ingress",
            || {
                Ok(Scenario {
                    rate: 200,
                    exit: Exit::Abrupt,
                    direct: netns::alb::Direct::DeclaredPort,
                    prefers_node: false,
                }
                .run()?
                .check()?
                .to_string())
            },
        )?;
        mesh::show()
    }

    fn updates(&self, load: &Load) -> Result<()> {
        step("a rolling update, three at a time", || self.roll_out(load, "rolling", "max_parallel = 3"))?;
        step("an update that starts the new before it stops the old", || {
            self.roll_out(load, "start-first", "max_parallel = 6\n      order = \"start-first\"")
        })?;
        step("a canary, and its promotion", || self.canary(load))
    }

    fn run_job(&self) -> Result<String> {
        let monitored = self.cluster.meshctl(&["job", "run", &artifacts::repository_file(JOB)])?;
        let allocations = wait_for("six running, healthy allocations", TIMEOUT, || {
            let running = self.running()?;
            Ok((running.len() == INSTANCES && self.active_backends(0)? == INSTANCES).then_some(running))
        })?;
        let addresses: BTreeSet<&str> = allocations.iter().map(|alloc| alloc.address.as_str()).collect();
        ensure!(addresses.len() == INSTANCES, "each allocation has an address of its own, but these are {addresses:?}");
        let namespaces: BTreeSet<u64> =
            allocations.iter().map(|alloc| self.namespace_of(alloc)).collect::<Result<_>>()?;
        ensure!(namespaces.len() == INSTANCES, "each allocation has a network namespace of its own");
        wait_for("six backends in every node's maps", TIMEOUT, || {
            let counts: Vec<usize> = (0..3).map(|node| self.active_backends(node)).collect::<Result<_>>()?;
            Ok(counts.iter().all(|count| *count == INSTANCES).then_some(()))
        })?;
        Ok(monitored)
    }

    /// Sends requests with curl. The page contains the name of the allocation that served it.
    fn curls(&self) -> Result<String> {
        let before = self.flows(0)?;
        let url = format!("http://{}/?[1-{CURLS}]", self.cluster.nodes[0].address);
        // `Connection: close` makes every transfer open a new connection, for which a backend is chosen anew.
        let format = "%{http_code} ";
        let words = ["curl", "-s", "-H", "Connection: close", "--max-time", "5", "-w", format, &url];
        let printed = self.cluster.client.run(&words)?;
        let ok = printed.split_whitespace().filter(|word| *word == "200").count();
        let mut spread: BTreeMap<&str, usize> = BTreeMap::new();
        for alloc in printed.split_whitespace().filter(|word| word.starts_with("alloc=")) {
            *spread.entry(alloc).or_default() += 1;
        }
        ensure!(
            ok == CURLS && spread.len() == INSTANCES,
            "{ok} of {CURLS} were 200, from {} instances: {spread:?}",
            spread.len()
        );
        let after = self.flows(0)?;
        let grown = |(alloc, (node, flows)): (&String, &(String, u64))| {
            (node.clone(), flows - before.get(alloc).map_or(0, |(_, flows)| *flows))
        };
        let flows: Vec<(String, u64)> = after.iter().map(grown).collect();
        let all: u64 = flows.iter().map(|(_, flows)| flows).sum();
        let entry = &self.cluster.nodes[0].name;
        let crossed: u64 = flows.iter().filter(|(node, _)| node != entry).map(|(_, flows)| flows).sum();
        ensure!(all >= CURLS as u64, "the entry's maps counted {all} new flows for {CURLS} connections");
        let share = crossed as f64 / all as f64;
        ensure!(
            (0.5..0.84).contains(&share),
            "{crossed} of {all} flows crossed to another node; two thirds were expected"
        );
        let spread: Vec<String> = spread.values().map(usize::to_string).collect();
        Ok(format!(
            "{ok} answers 200, by instance: {}\n{crossed} of {all} flows crossed to another node through the tunnel",
            spread.join(" ")
        ))
    }

    fn client_address(&self) -> Result<String> {
        let mut seen = 0;
        for alloc in self.running()? {
            let log = self.cluster.meshctl(&["alloc", "logs", "-tail", "-n", "200", &alloc.id])?;
            ensure!(log.contains(CLIENT), "the log of {} does not name {CLIENT}:\n{log}", alloc.id);
            seen += log.lines().filter(|line| line.contains(CLIENT)).count();
        }
        Ok(format!("{CLIENT} in {seen} of the newest lines of six logs"))
    }

    fn same_ports(&self) -> Result<String> {
        let targets = (0..2).map(|node| self.edge_v4(node)).collect::<Result<Vec<_>>>()?;
        // Below the ephemeral range, as the ports used by the curls are not free again yet.
        let held = same_port::same_port_to_each(&self.cluster.client, 21000..21060, targets)?;
        let aliased = self.report(0)?["drops"]["flow_aliased"].as_u64().unwrap_or(0)
            + self.report(1)?["drops"]["flow_aliased"].as_u64().unwrap_or(0)
            + self.report(2)?["drops"]["flow_aliased"].as_u64().unwrap_or(0);
        ensure!(aliased > 0, "no two of {held} connections looked the same to a backend, so nothing was shown");
        Ok(format!("{held} connections held open, two rounds of requests over each; {aliased} had their port replaced"))
    }

    fn by_ipv6(&self) -> Result<String> {
        let url = format!("http://[{}]/?[1-60]", netns::ipv6_counterpart(&self.cluster.nodes[1].address));
        let printed = self.cluster.client.run(&["curl", "-s", "-H", "Connection: close", "--max-time", "5", &url])?;
        let answers: Vec<&str> = printed.lines().filter(|line| line.contains("client=2001:db8:78::2:")).collect();
        let instances: BTreeSet<&str> = answers.iter().filter_map(|line| line.split_whitespace().next()).collect();
        ensure!(answers.len() == 60 && instances.len() == INSTANCES, "{} answers of {instances:?}", answers.len());
        let alloc = self.running()?.into_iter().next().context("no allocation runs")?;
        let vip = self.inside(&alloc, &["dig", "+short", "AAAA", "web.cluster"])?;
        let curl = ["curl", "-6", "-s", "-o", "/dev/null", "-w", "%{http_code} %{remote_ip}", "http://web.cluster/"];
        let seen = self.inside(&alloc, &curl)?;
        ensure!(seen == format!("200 {}", vip.trim()), "web.cluster is {vip:?}, and a request to it gave {seen:?}");
        Ok(format!(
            "60 answers of {INSTANCES} instances, which see the client's address; web.cluster is {}",
            vip.trim()
        ))
    }

    fn dns(&self) -> Result<String> {
        let alloc = self.running()?.into_iter().next().context("no allocation runs")?;
        let vip = self.inside(&alloc, &["dig", "+short", "web.cluster"])?;
        let vip_address: Ipv4Addr = vip.trim().parse().with_context(|| format!("web.cluster gave {vip:?}"))?;
        ensure!(vip_address.octets()[..2] == [10, 43], "the VIP {vip_address} is not of the service range");
        let instances = self.inside(&alloc, &["dig", "+short", "web.service.cluster"])?;
        let request: BTreeSet<String> = instances.split_whitespace().map(str::to_owned).collect();
        let known: BTreeSet<String> = self.running()?.into_iter().map(|alloc| alloc.address).collect();
        ensure!(request == known, "web.service.cluster gave {request:?}, the catalog has {known:?}");
        Ok(format!(
            "web.cluster is {vip_address}; web.service.cluster is {}",
            instances.split_whitespace().collect::<Vec<_>>().join(" ")
        ))
    }

    /// Programs see the virtual address that they connected to, while the kernel is connected to instances. Each curl
    /// closes its connection first, so the allocation's socket table still shows the instance in TIME-WAIT.
    fn socket_hook(&self) -> Result<String> {
        let alloc = self.running()?.into_iter().next().context("no allocation runs")?;
        let curls = r#"for i in 1 2 3 4 5 6; do for j in 1 2 3 4 5 6 7 8 9 10; do
            curl -4 -s -o /dev/null -w '%{remote_ip}\n' http://web.cluster/; done; done"#;
        let seen = self.inside(&alloc, &["sh", "-c", curls])?;
        let seen: BTreeSet<&str> = seen.split_whitespace().collect();
        let vip = self.inside(&alloc, &["dig", "+short", "web.cluster"])?;
        ensure!(seen == BTreeSet::from([vip.trim()]), "the sockets' peers are shown as {seen:?}, not as {vip}");
        let sockets = self.inside(&alloc, &["cat", "/proc/net/tcp"])?;
        let peers: BTreeSet<String> = sockets.lines().filter_map(ended_peer).collect();
        let known: BTreeSet<String> = self.running()?.into_iter().map(|alloc| alloc.address).collect();
        ensure!(known.is_subset(&peers), "60 connections spoke to {peers:?}, the instances are {known:?}");
        ensure!(!peers.contains(vip.trim()), "a socket speaks to the VIP itself");
        Ok("60 connections to web.cluster show the VIP and speak to the six instances: no packet was rewritten"
            .to_owned())
    }

    fn route_table(&self) -> Result<String> {
        let table = self.cluster.meshctl_on(&self.cluster.nodes[0].machine, &["route"])?;
        for (instance, backend) in self.running()?.iter().zip(self.backends(0)?) {
            ensure!(table.contains(&format!("{}:8080", instance.address)), "{} is missing:\n{table}", instance.address);
            ensure!(backend["packets"].as_u64() > Some(0), "a backend without packets:\n{table}");
        }
        Ok(table)
    }

    fn status(&self) -> Result<String> {
        let alloc = self.running()?.into_iter().next().context("no allocation runs")?;
        let job = self.cluster.meshctl(&["job", "status", JOB_NAME])?;
        let status = self.cluster.meshctl(&["alloc", "status", &alloc.id])?;
        ensure!(
            job.contains("running") && status.contains(&alloc.address),
            "the status does not fit:\n{job}\n{status}"
        );
        Ok(format!("{job}\n{status}"))
    }

    /// Registers the demo job with a changed environment and this update policy, and follows its deployment to
    /// the end.
    fn roll_out(&self, load: &Load, name: &str, policy: &str) -> Result<String> {
        load.take();
        let began = Instant::now();
        let followed = self.cluster.meshctl(&["job", "run", &self.version(name, policy)?])?;
        ensure!(followed.contains("successful"), "the deployment was not followed to its end:\n{followed}");
        self.settled(load, began)
    }

    fn canary(&self, load: &Load) -> Result<String> {
        load.take();
        let began = Instant::now();
        let file = self.version("canary", "max_parallel = 6\n      order = \"start-first\"\n      canary = 1")?;
        self.cluster.meshctl(&["job", "run", "-detach", &file])?;
        wait_for("a healthy canary", TIMEOUT, || {
            let latest = self.api(&format!("/v1/job/{JOB_NAME}/deployment"))?;
            let web = &latest["TaskGroups"]["web"];
            let waits = web["DesiredCanaries"] == 1 && web["Promoted"] == false && latest["Status"] == "running";
            Ok((waits && web["HealthyAllocs"].as_u64() >= Some(1)).then_some(()))
        })?;
        ensure!(self.of_newest_version()? == 1, "only the canary is to be of the new version before its promotion");
        self.cluster.meshctl(&["job", "promote", JOB_NAME])?;
        wait_for("the promoted version to take over", TIMEOUT, || {
            let latest = self.api(&format!("/v1/job/{JOB_NAME}/deployment"))?;
            Ok((latest["Status"] == "successful").then_some(()))
        })?;
        self.settled(load, began)
    }

    /// Checks that all allocations have the newest version and that no request failed.
    fn settled(&self, load: &Load, began: Instant) -> Result<String> {
        wait_for("all instances to be of the new version", TIMEOUT, || {
            let settled = self.running()?.len() == INSTANCES && self.of_newest_version()? == INSTANCES;
            Ok((settled && self.active_backends(0)? == INSTANCES).then_some(()))
        })?;
        let took = began.elapsed();
        // An old instance closes its persistent connections between requests.
        answered(load.take()).map(|output| format!("done after {took:.1?}\n{output}"))
    }

    fn of_newest_version(&self) -> Result<usize> {
        let version = self.api(&format!("/v1/job/{JOB_NAME}"))?["Version"].clone();
        let stubs = self.api(&format!("/v1/job/{JOB_NAME}/allocations"))?;
        let stubs = stubs.as_array().context("allocations are not a list")?;
        let newest = |stub: &&Value| {
            stub["JobVersion"] == version && stub["ClientStatus"] == "running" && stub["DesiredStatus"] == "run"
        };
        Ok(stubs.iter().filter(newest).count())
    }

    fn version(&self, name: &str, policy: &str) -> Result<String> {
        let text = std::fs::read_to_string(artifacts::repository_file(JOB))?;
        let update = format!(
            "count = var.instances\n\n    update {{\n      \
             healthy_deadline = \"20s\"\n      progress_deadline = \"30s\"\n      {policy}\n    }}"
        );
        let text = text
            .replace("count = var.instances", &update)
            .replace("DEMO = \"web\"", &format!("DEMO = {name:?}"))
            .replace("interval = \"2s\"", "interval = \"1s\"");
        let file = self.cluster.lab.dir().join(format!("{name}.nomad.hcl"));
        std::fs::write(&file, text)?;
        Ok(file.to_string_lossy().into_owned())
    }

    fn batch(&self) -> Result<String> {
        let text = r#"
            job "once" {
              type = "batch"
              group "work" {
                task "say" {
                  driver = "exec"
                  config {
                    command = "/bin/echo"
                    args    = ["done"]
                  }
                  resources {
                    memory = 32
                  }
                }
              }
            }
        "#;
        let file = self.cluster.lab.dir().join("once.nomad.hcl");
        std::fs::write(&file, text)?;
        self.cluster.meshctl(&["job", "run", &file.to_string_lossy()])?;
        wait_for("the job to have ended", TIMEOUT, || {
            let job = self.api("/v1/job/once")?;
            Ok((job["Status"] == "dead").then_some(()))
        })?;
        self.cluster.meshctl(&["job", "eval", "once"])?;
        let allocs = self.api("/v1/job/once/allocations")?;
        let states: Vec<&str> =
            allocs.as_array().into_iter().flatten().filter_map(|stub| stub["ClientStatus"].as_str()).collect();
        ensure!(states == ["complete"], "it is to run once and to succeed, but its allocations are {states:?}");
        self.cluster.meshctl(&["job", "status", "once"])
    }

    /// Every pin of the lab's agents with its inode, which would change if a map or link were created anew.
    fn pins(&self) -> Result<BTreeSet<(u64, String)>> {
        let root = self.cluster.lab.pin_root().to_string_lossy().into_owned();
        let listing = netns::run(std::process::Command::new("find").args([&root, "-type", "f", "-printf", "%i %P\n"]))?;
        let pin =
            |line: &str| line.split_once(' ').and_then(|(inode, path)| Some((inode.parse().ok()?, path.to_owned())));
        // New programs use new arrays for their tail calls.
        Ok(listing.lines().filter_map(pin).filter(|(_, path)| !path.to_lowercase().contains("programs-")).collect())
    }

    /// Ends the lab, and checks that nothing of it is left on the machine.
    fn end(self) -> Result<String> {
        let name = self.cluster.lab.name().to_owned();
        let pin_root = self.cluster.lab.pin_root();
        let nodes: Vec<String> = self
            .api("/v1/nodes")?
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|node| Some(node["ID"].as_str()?[..8].to_owned()))
            .collect();
        drop(self);
        let namespaces = netns::sh("ip netns list")?;
        let cgroups = netns::sh("find /sys/fs/cgroup -type d -path */meshctl[/-]*")?;
        let processes = netns::sh("ps -eo args")?;
        for mark in nodes.iter().chain([&name]) {
            ensure!(!namespaces.contains(mark.as_str()), "a namespace of {mark} is left:\n{namespaces}");
            ensure!(!cgroups.contains(mark.as_str()), "a cgroup of {mark} is left:\n{cgroups}");
            ensure!(!processes.contains(mark.as_str()), "a process of {mark} is left:\n{processes}");
        }
        ensure!(!pin_root.exists(), "{} is left", pin_root.display());
        Ok(String::new())
    }

    fn second_job(&self) -> Result<String> {
        let text = std::fs::read_to_string(artifacts::repository_file(SECOND_JOB))?
            .replace("\"web\"", &format!("{SECOND_NAME:?}"));
        let file = self.cluster.lab.dir().join("second.nomad.hcl");
        std::fs::write(&file, text)?;
        Ok(file.to_string_lossy().into_owned())
    }

    fn keep(&mut self) -> Result<()> {
        self.cluster.keep()?;
        println!("the lab stays up; enter a machine with");
        for machine in self.cluster.machines() {
            println!("  nsenter --net={} bash   # {}", machine.path().display(), machine.name());
        }
        println!("the binary is {}; the next demo removes the lab", artifacts::binary());
        Ok(())
    }

    fn edge(&self, node: usize) -> Result<SocketAddr> {
        Ok(self.edge_v4(node)?.into())
    }

    fn edge_v4(&self, node: usize) -> Result<SocketAddrV4> {
        Ok(SocketAddrV4::new(self.cluster.nodes[node].address.parse()?, 80))
    }

    fn api(&self, path: &str) -> Result<Value> {
        serde_json::from_str(&self.cluster.meshctl(&["operator", "api", path])?)
            .with_context(|| format!("{path} is not JSON"))
    }

    fn running(&self) -> Result<Vec<Alloc>> {
        let stubs = self.api(&format!("/v1/job/{JOB_NAME}/allocations"))?;
        let stubs = stubs.as_array().context("allocations are not a list")?;
        let running = stubs.iter().filter(|stub| stub["ClientStatus"] == "running" && stub["DesiredStatus"] == "run");
        let addresses = self.instance_addresses("web")?;
        let alloc = |stub: &Value| {
            let id = stub["ID"].as_str()?.to_owned();
            Some(Alloc { address: addresses.get(&id).cloned().unwrap_or_default(), id })
        };
        Ok(running.filter_map(alloc).collect())
    }

    /// The addresses in the catalog's service list, by allocation id.
    fn instance_addresses(&self, service: &str) -> Result<BTreeMap<String, String>> {
        let instances = self.api(&format!("/v1/service/{service}"))?;
        let pair = |instance: &Value| {
            Some((instance["AllocID"].as_str()?.to_owned(), instance["Address"].as_str()?.to_owned()))
        };
        Ok(instances.as_array().into_iter().flatten().filter_map(pair).collect())
    }

    fn report(&self, node: usize) -> Result<Value> {
        let report = self.cluster.meshctl_on(&self.cluster.nodes[node].machine, &["route", "-json"])?;
        serde_json::from_str(&report).context("meshctl route -json printed no JSON")
    }

    fn backends(&self, node: usize) -> Result<Vec<Value>> {
        let report = self.report(node)?;
        let services = report["services"].as_array().context("no services in the report")?;
        let web = services.iter().find(|service| service["name"] == "web");
        Ok(web.and_then(|web| web["backends"].as_array()).cloned().unwrap_or_default())
    }

    fn active_backends(&self, node: usize) -> Result<usize> {
        Ok(self.backends(node)?.iter().filter(|backend| backend["ring_share"].as_f64() > Some(0.0)).count())
    }

    /// By allocation id: the name of its node, and the number of new flows that this node's programs have sent to
    /// it.
    fn flows(&self, node: usize) -> Result<BTreeMap<String, (String, u64)>> {
        let flows = |backend: &Value| {
            let node = backend["node"].as_str()?.to_owned();
            Some((backend["alloc_id"].as_str()?.to_owned(), (node, backend["flows"].as_u64()?)))
        };
        Ok(self.backends(node)?.iter().filter_map(flows).collect())
    }

    /// Runs a command in the namespaces and root directory of the allocation's main process.
    fn inside(&self, alloc: &Alloc, words: &[&str]) -> Result<String> {
        let pid = self.main_pid(alloc)?;
        let mut command = std::process::Command::new("nsenter");
        netns::run(command.args(["-t", &pid.to_string(), "-n", "-m", "-p", "--"]).args(words))
    }

    fn main_pid(&self, alloc: &Alloc) -> Result<u32> {
        let pids = netns::pids_with_argument("nginx: master")?;
        let own = pids.into_iter().find(|pid| netns::in_cgroup(*pid, &format!("/{}.", alloc.id)));
        own.with_context(|| format!("no web server of allocation {}", alloc.id))
    }

    fn namespace_of(&self, alloc: &Alloc) -> Result<u64> {
        use std::os::unix::fs::MetadataExt;
        Ok(std::fs::metadata(format!("/proc/{}/ns/net", self.main_pid(alloc)?))?.ino())
    }

    fn task_pids(&self) -> Result<BTreeSet<u32>> {
        self.running()?.iter().map(|alloc| self.main_pid(alloc)).collect()
    }
}

struct Alloc {
    id: String,
    address: String,
}

/// The peer of a socket in TIME-WAIT, from a line of /proc/net/tcp.
fn ended_peer(line: &str) -> Option<String> {
    let mut fields = line.split_whitespace().skip(2);
    let peer = fields.next()?;
    let state = fields.next()?;
    let address = u32::from_str_radix(peer.split(':').next()?, 16).ok()?;
    (state == "06").then(|| Ipv4Addr::from(address.to_ne_bytes()).to_string())
}

/// Checks that every request was answered without losing a connection.
fn check_no_failures(counts: Counts) -> Result<String> {
    ensure!(counts.connections_lost == 0, "{}", describe(&counts));
    answered(counts)
}

fn answered(counts: Counts) -> Result<String> {
    let output = describe(&counts);
    ensure!(counts.failures == 0, "{output}; the first: {}", counts.first_error.unwrap_or_default());
    Ok(output)
}

fn describe(counts: &Counts) -> String {
    format!(
        "{} requests, {} failures, {} keep-alive connections reopened, longest gap {:.0?}",
        counts.requests, counts.failures, counts.connections_lost, counts.longest_gap
    )
}
