//! Guarantee 6: nodes avoid what is dead without a server, and a stale node does no harm. Every fault here lasts until it
//! is repaired, so no verdict depends on the machine's speed. `cargo xtask bench failover` has the times.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::failover::{Circumstance, FailoverLab, Fault, Load, Path, Variant};
use netns::instances::wait_for_backends;
use netns::mesh::{self, TIMEOUT};
use netns::{Cluster, Machine, wait_for};
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

/// More than can succeed before a request to a silent instance times out.
const STREAK: u64 = 70;
/// An instance here is one backend for TCP and one for UDP.
const PROTOCOLS: usize = 2;

fn start_loads(lab: &FailoverLab) -> Result<Vec<Load>> {
    Path::OURS.into_iter().map(|path| Load::start(lab, path)).collect()
}

fn wait_until_all_work(loads: &[Load]) -> Result<()> {
    loads.iter().for_each(Load::reset_streak);
    loads.iter().try_for_each(|load| load.wait_for_streak(STREAK))
}

fn wait_for_output(cluster: &Cluster, machine: &Machine, command: &[&str], text: &str) -> Result<()> {
    wait_for(&format!("`{text}` from {command:?}"), TIMEOUT, || {
        let output = cluster.meshctl_on(machine, command)?;
        ensure!(output.contains(text), "{output}");
        Ok(Some(()))
    })
}

fn wait_for_route(cluster: &Cluster, text: &str) -> Result<()> {
    wait_for_output(cluster, &cluster.nodes[0].machine, &["route", "--json"], text)
}

fn port(cluster: &Cluster, node: usize, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(cluster.nodes[node].address.parse()?, port))
}

/// So many that each instance gets one.
fn connect_udp(lab: &FailoverLab) -> Result<Vec<UdpSocket>> {
    let vip = app::vip(&lab.cluster, "web")?;
    let connect = move |_| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        socket.connect(vip)?;
        Ok(socket)
    };
    lab.caller.enter(move || (0..20).map(connect).collect())?.join().ok().flatten().context("the thread panicked")?
}

fn never_answers(client: &Machine, address: SocketAddr) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(15) {
        let has_answered = mesh::get(client, address, "/").is_ok_and(|answer| answer.status == 200);
        ensure!(!has_answered, "another service answered at {address} after {:?}", began.elapsed());
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

fn crash_without_agent(lab: &mut FailoverLab, loads: &[Load]) -> Result<()> {
    let victim = lab.victim_pid()?;
    lab.prepare(Circumstance::AgentDead)?;
    lab.inject(Fault::Crash, victim)?;
    wait_for_route(&lab.cluster, "it refuses connections")?;
    wait_until_all_work(loads)?;
    kernel_port_works_at_n3(&lab.cluster, 20)
}

/// n3 avoids nothing without its agent. A connection that its own instance refuses goes elsewhere with its second SYN.
fn kernel_port_works_at_n3(cluster: &Cluster, requests: usize) -> Result<()> {
    for _ in 0..requests {
        let answer = mesh::get(&cluster.client, port(cluster, 2, 80)?, "/")?;
        ensure!(answer.status == 200, "n3 answered {}", answer.status);
    }
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn a_node_avoids_what_is_dead_without_a_server() -> Result<()> {
    let mut lab = FailoverLab::start(Variant::Plain, 1, None)?;
    let firewall = "table inet own { chain input { type filter hook input priority 0; policy drop; \
                    ct state established accept; iif lo accept; meta l4proto { tcp, icmpv6 } accept; udp dport 6081 accept; }; }";
    lab.cluster.nodes[0].machine.run(&["nft", firewall])?;
    let loads = start_loads(&lab)?;
    crash_without_agent(&mut lab, &loads)?;
    let server = &lab.cluster.servers[0].machine;
    wait_for_output(&lab.cluster, server, &["job", "status", "web"], "on `n3` are refused")?;
    ensure!(app::instances(&lab.cluster, "web")?.len() == 3, "avoiding has reached the catalog");

    lab.heal()?;

    let victim = lab.victim_pid()?;
    let sockets = connect_udp(&lab)?;
    lab.prepare(Circumstance::NoQuorum)?;
    wait_for_route(&lab.cluster, "this node has had no server since")?;
    lab.inject(Fault::CutFromPeer, victim)?;
    wait_for_route(&lab.cluster, "its node does not answer")?;
    wait_until_all_work(&loads)?;
    for socket in sockets {
        wait_for("an echo", TIMEOUT, || Ok(Some(socket.send(b"a").and_then(|_| socket.recv(&mut [0; 512]))?)))?;
    }

    // An agent that starts without a server takes the instance back, and goes on judging.
    lab.kill_agent(0)?;
    lab.cluster.heal_switch()?;
    lab.cluster.start_agent(0, None)?;
    wait_for_backends(&lab.cluster, "web", 3 * PROTOCOLS)?;
    lab.inject(Fault::Freeze, victim)?;
    wait_for_route(&lab.cluster, "its agent reports a failing check")?;
    wait_until_all_work(&loads)?;
    let admin = port(&lab.cluster, 0, 9998)?;
    mesh::wait_for_status(&lab.cluster.client, admin, "/health", 200)?;
    lab.cluster.client.sh(&format!("curl -fsS -m 10 --http2-prior-knowledge http://{admin}/health"))?;
    lab.heal()?;
    lab.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn an_instance_in_a_strict_mesh_is_probed_without_its_agent() -> Result<()> {
    let mut lab = FailoverLab::start(Variant::StrictMesh, 1, None)?;
    let loads = start_loads(&lab)?;
    crash_without_agent(&mut lab, &loads)?;
    lab.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn a_node_without_its_agent_gives_up_its_preference_for_a_dead_instance() -> Result<()> {
    let mut lab = FailoverLab::start(Variant::PreferNode, 1, None)?;
    let victim = lab.victim_pid()?;
    lab.prepare(Circumstance::AgentDead)?;
    lab.inject(Fault::Crash, victim)?;
    wait_for("the instance to end", TIMEOUT, || Ok(lab.victim_pid().err().map(drop)))?;
    kernel_port_works_at_n3(&lab.cluster, 5)?;
    lab.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn a_stale_node_reaches_no_other_service_and_leaves_the_balancer() -> Result<()> {
    let mut cluster = app::start_cluster("stale", 2)?;
    cluster.nodes[1].machine.sh("ip address add 10.77.0.99/32 dev lo")?;
    let internal = App { node: Some("n1"), host_port: Some(7000), ..App::named("internal") };
    let shop =
        App { name: "shop", tags: &["urlprefix-/", "urlprefix-:80 proto=tcp", "urlprefix-:80 proto=udp"], ..internal };
    shop.submit(&cluster)?;
    wait_for_backends(&cluster, "shop", PROTOCOLS)?;
    mesh::wait_for_status(&cluster.client, port(&cluster, 1, 9999)?, "/", 200)?;

    let fences = cluster.agent_dir(0).join("fences.json");
    wait_for("n2's second address", TIMEOUT, || Ok(std::fs::read_to_string(&fences)?.find("10.77.0.99")))?;

    // While n2 is away, another service gets the port. n1 has to remember the former one over a restart.
    cluster.nodes[1].agent.take().unwrap().stop()?;
    cluster.meshctl(&["job", "stop", "shop"])?;
    let shared = port(&cluster, 0, 7000)?;
    wait_for("the shop to stop", TIMEOUT, || Ok(mesh::get(&cluster.client, shared, "/").err().map(drop)))?;
    cluster.nodes[0].agent.take().unwrap().stop()?;
    cluster.start_agent(0, None)?;
    // Not one request may get through: from the task's start until after the servers have missed n2.
    let public = [port(&cluster, 1, 80)?, port(&cluster, 1, 9999)?];
    let client = &cluster.client;
    std::thread::scope(|threads| {
        let callers = public.map(|address| threads.spawn(move || never_answers(client, address)));
        internal.submit(&cluster)?;
        mesh::wait_for_status(client, shared, "/", 200)?;
        callers.into_iter().try_for_each(|caller| caller.join().unwrap())
    })?;
    mesh::wait_for_status(&cluster.client, port(&cluster, 1, 9998)?, "/health", 503)?;
    let from_second_address = format!("curl -sSf --noproxy * -m 2 --interface 10.77.0.99 {shared}");
    let from_second_address: Vec<&str> = from_second_address.split(' ').collect();
    ensure!(cluster.nodes[1].machine.run(&from_second_address).is_err(), "n2's second address is not fenced");

    cluster.start_agent(1, None)?;
    mesh::wait_for_status(&cluster.nodes[1].machine, shared, "/", 200)?;
    wait_for("an answer", TIMEOUT, || cluster.nodes[1].machine.run(&from_second_address).map(Some))?;
    mesh::wait_for_status(&cluster.client, port(&cluster, 1, 9998)?, "/health", 200)?;

    // The same holds if the port becomes a kernel port.
    let exposed = App { name: "exposed", host_port: Some(7001), tags: &["urlprefix-/"], ..internal };
    exposed.submit(&cluster)?;
    mesh::wait_for_status(&cluster.client, port(&cluster, 1, 9999)?, "/", 200)?;
    cluster.nodes[1].agent.take().unwrap().stop()?;
    // The agent looks for listeners every two seconds, and must not remember this one as another program's.
    std::thread::sleep(Duration::from_secs(3));
    cluster.meshctl(&["job", "stop", "-purge", "exposed"])?;
    let shared = port(&cluster, 0, 7001)?;
    wait_for("the job to stop", TIMEOUT, || Ok(mesh::get(&cluster.client, shared, "/").err().map(drop)))?;
    App { node: Some("n1"), tags: &["urlprefix-:7001 proto=tcp"], ..App::named("successor") }.submit(&cluster)?;
    mesh::wait_for_status(&cluster.client, shared, "/", 200)?;
    never_answers(&cluster.client, port(&cluster, 1, 9999)?)?;
    cluster.start_agent(1, None)?;
    mesh::wait_for_status(&cluster.nodes[1].machine, shared, "/", 200)?;

    // A node learns of a new server during its session.
    let added = cluster.add_server(&[])?;
    let servers = ["operator", "api", "/v1/agent/servers"];
    wait_for_output(&cluster, &cluster.nodes[0].machine, &servers, &cluster.servers[added].address)?;
    cluster.lab.passed();
    Ok(())
}
