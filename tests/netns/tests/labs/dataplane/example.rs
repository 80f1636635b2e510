//! The job of examples/demo.nomad.hcl through its life: what operators and its own tasks see of it, and what its clients
//! notice of updates, a drain and failures. The clients come in at the first node, whose maps are the ones that count.

use super::{CLIENT, NODES, Services};
use anyhow::{Context, Result, ensure};
use netns::app;
use netns::instances::{active_backends, wait_for_backends};
use netns::mesh::{TIMEOUT, api};
use netns::traffic::http_load::Load;
use netns::{artifacts, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, TcpStream};
use std::os::unix::fs::MetadataExt;

const FILE: &str = "examples/demo.nomad.hcl";
const SERVICE: &str = "web";
const INSTANCES: usize = 6;
const EDGE: SocketAddr = SocketAddr::V4(SocketAddrV4::new(NODES[0], 80));
/// Enough for each instance to get some, and for each node's share to be near a third.
const REQUESTS: usize = 300;
/// The length of `/slow`, which nginx sends in three seconds.
const SLOW_LENGTH: usize = 300_000;
const DOWNLOADS: usize = 12;

const ROLLING: &str = "max_parallel = 3";
const START_FIRST: &str = "max_parallel = 6\norder = \"start-first\"";

/// Leaves the job running, and all nodes connected and eligible.
pub fn all(lab: &Services) -> Result<()> {
    lab.cluster.meshctl(&["job", "run", &artifacts::repository_file(FILE)])?;
    wait_for_backends(&lab.cluster, SERVICE, INSTANCES)?;
    each_allocation_has_its_own_network(lab).context("networks")?;
    connections_are_spread_and_counted(lab).context("port 80")?;
    commands_show_the_job(lab).context("commands")?;
    tasks_resolve_the_service(lab).context("names")?;

    let load = Load::patient(8, &lab.cluster.client, EDGE, 100)?;
    for (name, policy) in [("rolling", ROLLING), ("start-first", START_FIRST)] {
        roll_out(lab, name, policy).and_then(|()| has_no_failures(&load)).context(name)?;
    }
    promote_a_canary(lab).and_then(|()| has_no_failures(&load)).context("a canary")?;
    downloads_outlast_a_drain(lab).and_then(|()| has_no_failures(&load)).context("a drain")?;
    drop(load);

    a_killed_task_leaves_the_maps_and_returns(lab).context("a killed task")?;
    a_lost_nodes_instances_are_replaced(lab).context("a lost node")
}

fn each_allocation_has_its_own_network(lab: &Services) -> Result<()> {
    let instances = app::instances(&lab.cluster, SERVICE)?;
    let addresses: BTreeSet<IpAddr> = instances.iter().map(|instance| instance.address.ip()).collect();
    ensure!(addresses.len() == INSTANCES, "the addresses are {addresses:?}");
    let mut namespaces = BTreeSet::new();
    for instance in &instances {
        namespaces.insert(fs::metadata(format!("/proc/{}/ns/net", nginx_of(&instance.alloc_id)?))?.ino());
    }
    ensure!(namespaces.len() == INSTANCES, "the network namespaces are {namespaces:?}");
    Ok(())
}

fn connections_are_spread_and_counted(lab: &Services) -> Result<()> {
    every_instance_answers(lab, SERVICE, 80)?;
    let backends = backends(lab)?;
    ensure!(backends.iter().all(|backend| backend["packets"].as_u64() > Some(0)), "{backends:?}");
    let mut flows = 0;
    let mut tunnelled = 0;
    for backend in &backends {
        let count = backend["flows"].as_u64().context("a backend without flows")?;
        flows += count;
        if backend["node"] != "n1" {
            tunnelled += count;
        }
    }
    ensure!(flows >= REQUESTS as u64, "{flows} flows were counted for {REQUESTS} connections");
    // Six standard deviations around two thirds.
    ensure!((50..84).contains(&(tunnelled * 100 / flows)), "{tunnelled} of {flows} flows went to another node");

    for instance in app::instances(&lab.cluster, SERVICE)? {
        wait_for("the client's address in the log", TIMEOUT, || {
            let log = lab.cluster.meshctl(&["alloc", "logs", "-tail", "-n", "200", &instance.alloc_id])?;
            Ok(log.contains(&format!("{CLIENT}:")).then_some(()))
        })?;
    }
    every_instance_answers(lab, "web.example", 9999).context("the ingress")
}

fn commands_show_the_job(lab: &Services) -> Result<()> {
    let table = lab.cluster.meshctl_on(lab.node(0), &["route", SERVICE])?;
    ensure!(table.lines().any(|line| line.starts_with("http: web.example/")), "{table}");
    let instances = app::instances(&lab.cluster, SERVICE)?;
    ensure!(instances.iter().all(|instance| table.contains(&instance.address.to_string())), "{table}");

    let source = format!("{CLIENT}:40000");
    let trace = lab.cluster.meshctl_on(lab.node(0), &["route", "trace", "-src", &source, "-dst", &EDGE.to_string()])?;
    ensure!(trace.contains("belongs to web (kernel port)") && trace.contains("verdict:"), "{trace}");

    let job = lab.cluster.meshctl(&["job", "status", "demo"])?;
    ensure!(job.contains("running"), "{job}");
    let alloc = lab.cluster.meshctl(&["alloc", "status", &instances[0].alloc_id])?;
    ensure!(alloc.contains(&instances[0].address.ip().to_string()), "{alloc}");
    Ok(())
}

/// Asks as the task's own programs do, with its resolv.conf.
fn tasks_resolve_the_service(lab: &Services) -> Result<()> {
    let instances = app::instances(&lab.cluster, SERVICE)?;
    let exec = |line: &str| -> Result<String> {
        let output = lab.cluster.meshctl(&["alloc", "exec", &instances[0].alloc_id, "/bin/sh", "-c", line])?;
        Ok(output.trim().to_owned())
    };
    let vip = app::vip(&lab.cluster, SERVICE)?.ip().to_string();
    let ipv6_vip = super::mapped_ipv6_vip(lab, SERVICE)?.to_string();
    for (kind, family, vip) in [("A", "-4", vip), ("AAAA", "-6", ipv6_vip)] {
        // A name gets a family's record only once the node has seen the instances listen in that family.
        wait_for(&format!("{vip} as the {kind} record"), TIMEOUT, || {
            Ok((exec(&format!("dig +short {kind} web.cluster"))? == vip).then_some(()))
        })?;
        let seen = exec(&format!("curl {family} -sS -o /dev/null -w '%{{http_code}} %{{remote_ip}}' web.cluster"))?;
        ensure!(seen == format!("200 {vip}"), "a request to {vip} gave {seen:?}");
    }
    let resolved: BTreeSet<String> = exec("dig +short web.service.cluster")?.lines().map(str::to_owned).collect();
    let known: BTreeSet<String> = instances.iter().map(|instance| instance.address.ip().to_string()).collect();
    ensure!(resolved == known, "web.service.cluster is {resolved:?}, and the catalog has {known:?}");
    Ok(())
}

fn roll_out(lab: &Services, name: &str, policy: &str) -> Result<()> {
    let followed = lab.cluster.meshctl(&["job", "run", &write_version(lab, name, policy)?])?;
    ensure!(followed.contains("successful"), "the deployment was not followed to its end:\n{followed}");
    wait_for_newest_version(lab)
}

fn promote_a_canary(lab: &Services) -> Result<()> {
    let file = write_version(lab, "canary", &format!("{START_FIRST}\ncanary = 1"))?;
    lab.cluster.meshctl(&["job", "run", "-detach", &file])?;
    let deployment = || api(&lab.cluster, "/v1/job/demo/deployment");
    wait_for("a healthy canary", TIMEOUT, || {
        let group = &deployment()?["TaskGroups"]["web"];
        Ok((group["DesiredCanaries"] == 1 && group["Promoted"] == false && group["HealthyAllocs"] == 1).then_some(()))
    })?;
    ensure!(of_newest_version(lab)? == 1, "others than the canary were replaced before the promotion");
    lab.cluster.meshctl(&["job", "promote", "demo"])?;
    wait_for("the deployment's end", TIMEOUT, || Ok((deployment()?["Status"] == "successful").then_some(())))?;
    wait_for_newest_version(lab)
}

fn downloads_outlast_a_drain(lab: &Services) -> Result<()> {
    let mut downloads = Vec::new();
    for _ in 0..DOWNLOADS {
        let mut body = begin_download(lab)?;
        downloads.push(std::thread::spawn(move || std::io::copy(&mut body, &mut std::io::sink())));
    }
    lab.cluster.meshctl(&["node", "drain", "-enable", "-yes", "-detach", "-deadline", "2m", "n2"])?;
    wait_for("the node to be empty", TIMEOUT, || {
        let running = running(lab)?;
        let is_empty = running.iter().all(|alloc| alloc["NodeName"] != "n2") && active_on(lab, "n2")? == 0;
        Ok((is_empty && active_backends(&lab.cluster, 0, SERVICE)? == INSTANCES).then_some(()))
    })?;
    for download in downloads {
        let length = download.join().ok().context("a download's thread panicked")??;
        ensure!(length == SLOW_LENGTH as u64, "a download ended after {length} bytes");
    }
    lab.cluster.meshctl(&["node", "drain", "-disable", "-yes", "n2"]).map(drop)
}

/// Requests `/slow`, and returns the connection at the beginning of the body.
fn begin_download(lab: &Services) -> Result<BufReader<TcpStream>> {
    let opened = lab.cluster.client.enter(|| TcpStream::connect_timeout(&EDGE, TIMEOUT))?;
    let mut stream = opened.join().ok().flatten().context("the client's thread panicked")??;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /slow HTTP/1.0\r\n\r\n")?;
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the response ends in its head: {head}");
    }
    Ok(reader)
}

fn a_killed_task_leaves_the_maps_and_returns(lab: &Services) -> Result<()> {
    let alloc = running(lab)?.into_iter().find(|alloc| alloc["NodeName"] == "n1").context("nothing runs on n1")?;
    let id = alloc["ID"].as_str().context("an allocation without an ID")?;
    // Keeps the restarted task from listening until the test has seen the maps without it.
    let hold = lab.cluster.agent_dir(0).join(format!("alloc/{id}/nginx/local/hold"));
    fs::write(&hold, "")?;
    kill(Pid::from_raw(nginx_of(id)?.cast_signed()), Signal::SIGKILL)?;
    wait_for_backends(&lab.cluster, SERVICE, INSTANCES - 1)?;
    ensure!(answering(lab, SERVICE, 80)?.len() == INSTANCES - 1, "not all of the others answer");
    fs::remove_file(hold)?;
    wait_for_backends(&lab.cluster, SERVICE, INSTANCES)
}

/// The node's tasks run on while it is cut off, and are stopped when it returns.
fn a_lost_nodes_instances_are_replaced(lab: &Services) -> Result<()> {
    ensure!(active_on(lab, "n3")? > 0, "nothing runs on n3");
    lab.cluster.disconnect(lab.node(2))?;
    wait_for("other instances in place of the node's", TIMEOUT, || {
        Ok((active_on(lab, "n3")? == 0 && active_backends(&lab.cluster, 0, SERVICE)? == INSTANCES).then_some(()))
    })?;
    every_instance_answers(lab, SERVICE, 80)?;

    lab.cluster.reconnect(lab.node(2))?;
    wait_for("one copy of each instance", TIMEOUT, || {
        let ready = lab.cluster.meshctl(&["node", "status"])?.matches(" ready").count();
        let allocs = allocations(lab)?;
        let ids = allocs.iter().filter_map(|alloc| alloc["ID"].as_str());
        let copies = ids.filter(|id| nginx_of(id).is_ok()).count();
        Ok((ready == NODES.len() && copies == INSTANCES && running(lab)?.len() == INSTANCES).then_some(()))
    })
}

/// Writes the example with another environment and this update policy, and returns the file's path.
fn write_version(lab: &Services, name: &str, policy: &str) -> Result<String> {
    let mut text = fs::read_to_string(artifacts::repository_file(FILE))?;
    for (old, new) in [
        ("count = var.instances", format!("count = var.instances\nupdate {{\n{policy}\n}}")),
        ("DEMO = \"web\"", format!("DEMO = {name:?}")),
        ("interval = \"2s\"", "interval = \"1s\"".to_owned()),
        // Other tests keep the machine busy.
        ("timeout  = \"1s\"", "timeout = \"10s\"".to_owned()),
        ("mkdir -p /local/nginx", "while [ -e /local/hold ]; do sleep 0.1; done; mkdir -p /local/nginx".to_owned()),
    ] {
        ensure!(text.contains(old), "{FILE} has no `{old}`");
        text = text.replace(old, &new);
    }
    let file = lab.cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    fs::write(&file, text)?;
    Ok(file.display().to_string())
}

fn wait_for_newest_version(lab: &Services) -> Result<()> {
    wait_for("all instances to be of the newest version", TIMEOUT, || {
        let is_replaced = running(lab)?.len() == INSTANCES && of_newest_version(lab)? == INSTANCES;
        Ok((is_replaced && active_backends(&lab.cluster, 0, SERVICE)? == INSTANCES).then_some(()))
    })
}

/// An old instance closes its keep-alive connections between two requests, which is no failure.
fn has_no_failures(load: &Load) -> Result<()> {
    load.wait_for(20, TIMEOUT)?;
    let counts = load.take();
    ensure!(counts.failures == 0, "{counts:?}");
    Ok(())
}

fn every_instance_answers(lab: &Services, host: &str, port: u16) -> Result<()> {
    let answering = answering(lab, host, port)?;
    ensure!(answering.len() == INSTANCES, "only {answering:?} answer");
    Ok(())
}

/// Sends requests, each over a new connection, of which none may fail. Returns the allocations that have answered.
fn answering(lab: &Services, host: &str, port: u16) -> Result<BTreeSet<String>> {
    let host = format!("Host: {host}");
    let urls = format!("http://{}:{port}/?[1-{REQUESTS}]", NODES[0]);
    let curl = ["curl", "-sSf", "--fail-early", "-m", "15", "-H", "Connection: close", "-H", &host, &urls];
    let pages = lab.cluster.client.run(&curl)?;
    let allocs: Vec<&str> = pages.split_whitespace().filter_map(|word| word.strip_prefix("alloc=")).collect();
    ensure!(allocs.len() == REQUESTS, "{} of {REQUESTS} requests were answered by the job", allocs.len());
    Ok(allocs.into_iter().map(str::to_owned).collect())
}

fn allocations(lab: &Services) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(api(&lab.cluster, "/v1/job/demo/allocations")?)?)
}

fn running(lab: &Services) -> Result<Vec<Value>> {
    let mut allocs = allocations(lab)?;
    allocs.retain(|alloc| alloc["ClientStatus"] == "running");
    Ok(allocs)
}

fn of_newest_version(lab: &Services) -> Result<usize> {
    let job = api(&lab.cluster, "/v1/job/demo")?;
    Ok(running(lab)?.iter().filter(|alloc| alloc["JobVersion"] == job["Version"]).count())
}

fn backends(lab: &Services) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(lab.route(0, &[SERVICE])?["services"][0]["backends"].take())?)
}

/// The number of a node's instances that get new connections.
fn active_on(lab: &Services, node: &str) -> Result<usize> {
    let backends = backends(lab)?;
    Ok(backends.iter().filter(|backend| backend["node"] == node && backend["ring_share"].as_f64() > Some(0.0)).count())
}

/// The pid of an allocation's nginx.
fn nginx_of(alloc_id: &str) -> Result<u32> {
    let masters = netns::pids_with_argument("nginx: master")?;
    let own = masters.into_iter().find(|pid| netns::in_cgroup(*pid, &format!("/{alloc_id}.")));
    own.with_context(|| format!("allocation {alloc_id} has no nginx"))
}
