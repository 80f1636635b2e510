//! Addresses from pools move between nodes and keep their connections, on a segment and behind a router.

use anyhow::{Context, Result, ensure};
use netns::addresses::{Connections, WEB, holder, outage, status, stop_flooding};
use netns::app::{self, App};
use netns::bgp::{Daemons, wait_for_paths};
use netns::browser::Browser;
use netns::http::Connection;
use netns::instances::{self, Instance};
use netns::mesh::{self, TIMEOUT};
use netns::traffic::echo;
use netns::{Cluster, Machine, Process, wait_for};
use std::fs::Permissions;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const fn lan(last: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 77, 0, last))
}

/// Those that [`WEB`] gets, as the first to ask.
const WEB_ADDRESSES: [IpAddr; 2] = [lan(200), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0x200))];
const INGRESS: IpAddr = lan(202);
const CONNECTIONS: usize = 24;

/// Shares the addresses of [`WEB`]. The test answers in place of its task.
const UDP_JOB: &str = r#"
job "time" {
  group "time" {
    constraint {
      attribute = "${node.unique.name}"
      value     = "n3"
    }
    network {
      mode = "bridge"
      port "udp" { to = 7000 }
    }
    service {
      name = "time"
      port = "udp"
      tags = ["urlprefix-10.77.0.200:123 proto=udp", "urlprefix-[2001:db8:77::200]:123 proto=udp"]
    }
    task "idle" {
      driver = "exec"
      config {
        command = "/bin/busybox"
        args    = ["sleep", "100000"]
      }
    }
  }
}
"#;

fn at_443(addresses: [IpAddr; 2]) -> [SocketAddr; 2] {
    addresses.map(|address| SocketAddr::new(address, 443))
}

fn meshctl(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.meshctl(&line.split(' ').collect::<Vec<_>>())
}

fn refuses(outcome: Result<impl Sized>, reason: &str) -> Result<()> {
    let error = format!("{:#}", outcome.err().with_context(|| format!("expected `{reason}`"))?);
    ensure!(error.contains(reason), "expected `{reason}`: {error}");
    Ok(())
}

fn wait_for_text(cluster: &Cluster, line: &str, text: &str) -> Result<()> {
    wait_for(&format!("`{text}`"), TIMEOUT, || {
        let shown = meshctl(cluster, line)?;
        ensure!(shown.contains(text), "{shown}");
        Ok(Some(()))
    })
}

fn drain(cluster: &Cluster, node: usize, flag: &str) -> Result<()> {
    meshctl(cluster, &format!("node drain {flag} -yes -detach {}", cluster.nodes[node].name)).map(drop)
}

fn restart_agent(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.nodes[node].agent.take().map(Process::stop).transpose()?;
    // Longer than the loss of a machine takes to be noticed.
    std::thread::sleep(Duration::from_secs(2));
    cluster.start_agent(node, None)?;
    wait_for("the agent's addresses", TIMEOUT, || {
        Ok(cluster.meshctl_on(&cluster.nodes[node].machine, &["route"])?.contains("Held By").then_some(()))
    })
}

#[test]
#[ignore = "needs lab, bird, frr, chromium, nft"]
fn addresses_keep_their_connections_on_a_segment_and_behind_a_router() -> Result<()> {
    let mut cluster = app::start_without_agents("addr", 3)?;
    // A new port may change the bridge's MAC address, which the nodes cache as their router's.
    let foreign = cluster.add_machine("foreign", "10.77.0.210")?;
    cluster.start_agents()?;
    stop_flooding(&cluster)?;
    let ranges = "10.77.0.200-10.77.0.202 2001:db8:77::200/120";
    meshctl(&cluster, &format!("address pool apply -nodes n1,n2 -ingress {INGRESS} lan {ranges}"))?;
    WEB.submit(&cluster)?;
    serves_services_and_the_ingress(&cluster)?;
    let udp = instances::run(&cluster, "time", UDP_JOB, 1)?;
    wait_for("answers by UDP", TIMEOUT, || answers_datagrams(&cluster, &udp[0]).map(Some))?;
    announces_no_wrong_address(&cluster, &foreign)?;
    mesh::set_mode(&cluster, None, "strict")?;

    let mut connections = Connections::open(&cluster.client, &at_443(WEB_ADDRESSES), CONNECTIONS)?;
    survives_a_restart_and_a_drain(&mut cluster, &mut connections)?;
    hands_over_at_shutdown(&mut cluster, &mut connections)?;
    answers_datagrams(&cluster, &udp[0])?;
    survives_the_loss_of_a_node(&cluster, &mut connections)?;
    is_announced_by_bird_and_frr(&mut cluster)?;
    fails_over_without_servers(&mut cluster, &mut connections)?;
    cluster.lab.passed();
    Ok(())
}

fn serves_services_and_the_ingress(cluster: &Cluster) -> Result<()> {
    let mail = App { tags: &["urlprefix-10.77.0.201:443 proto=tcp"], host_port: Some(8443), count: 1, ..WEB };
    App { name: "mail", ..mail }.submit(cluster)?;
    WEB.wait_until_routed(cluster)?;
    let of_mail = SocketAddr::new(lan(201), 443);
    for target in at_443(WEB_ADDRESSES).into_iter().chain([of_mail, SocketAddr::new(INGRESS, 9999)]) {
        // The holder is among the nodes.
        for client in [&cluster.client, &cluster.nodes[0].machine, &cluster.nodes[1].machine] {
            mesh::wait_for_status(client, target, "/", 200)?;
        }
    }
    let web = app::instances(cluster, "web")?;
    let is_from_web = |target| -> Result<bool> {
        let body = mesh::get(&cluster.client, target, "/")?.body;
        Ok(web.iter().any(|instance| body.starts_with(&instance.alloc_id)))
    };
    ensure!(is_from_web(at_443(WEB_ADDRESSES)[0])? && !is_from_web(of_mail)?, "port 443 leads to the wrong service");
    ensure!(mesh::get(&web[0].network, of_mail, "/")?.status == 200, "an allocation does not reach the address");

    for (address, port) in [(INGRESS, 9998), (WEB_ADDRESSES[0], 9999), (WEB_ADDRESSES[1], 9999)] {
        let url = format!("http://{}/", SocketAddr::new(address, port));
        ensure!(cluster.client.run(&["curl", "-sm", "0.3", &url]).is_err(), "{url} reaches the node itself");
    }
    Ok(())
}

fn answers_datagrams(cluster: &Cluster, instance: &Instance) -> Result<()> {
    for address in WEB_ADDRESSES {
        let target = SocketAddr::new(address, 123);
        let reply = echo::by_udp(&cluster.client.path(), 0, target)?;
        ensure!(reply.from == target && reply.by == instance.name, "{target} gave {reply:?}");
    }
    Ok(())
}

fn announces_no_wrong_address(cluster: &Cluster, foreign: &Machine) -> Result<()> {
    refuses(meshctl(cluster, "address pool apply other 10.77.0.192/28"), "overlaps pool `lan`")?;
    refuses(meshctl(cluster, "address pool delete lan"), "would lose its address")?;
    refuses(App { name: "third", ..WEB }.submit(cluster), "no free IPv4 address")?;

    foreign.sh("sysctl -qw net.ipv6.conf.eth0.accept_dad=0 net.ipv6.conf.eth0.disable_ipv6=0")?;
    foreign.sh("ip address add 2001:db8:77::310/64 dev eth0 nodad")?;
    let wrong = ["10.77.0.210", "2001:db8:77::310", "192.0.2.7"];
    meshctl(cluster, &format!("address pool apply -ingress {} wrong {}", wrong.join(","), wrong.join(" ")))?;
    for (address, problem) in wrong.into_iter().zip(["in use by the machine", "in use by the machine", "outside"]) {
        wait_for(&format!("the problem with {address}"), TIMEOUT, || {
            let status = status(cluster, address.parse()?)?;
            ensure!(status["Problems"].to_string().contains(problem) && status["Holders"][0].is_null(), "{status}");
            Ok(Some(()))
        })?;
    }
    meshctl(cluster, "address pool delete wrong")?;

    foreign.sh("ip address add 10.77.0.201/32 dev eth0")?;
    let node = &cluster.nodes[holder(cluster, lan(201))?].machine;
    wait_for("doctor's finding", TIMEOUT, || {
        // The holder looks for other machines only after a client has asked for the address.
        cluster.router.run(&["sh", "-c", "ip neighbour flush to 10.77.0.201; curl -s -m 1 10.77.0.201:443 || true"])?;
        let output = String::from_utf8(node.command(&[&cluster.binary(), "doctor"]).output()?.stdout)?;
        ensure!(output.contains("the foreign machine"), "{output}");
        Ok(Some(()))
    })?;
    foreign.sh("ip address del 10.77.0.201/32 dev eth0").map(drop)
}

fn survives_a_restart_and_a_drain(cluster: &mut Cluster, connections: &mut Connections) -> Result<()> {
    let first = holder(cluster, INGRESS)?;
    let mut at_ingress = Connections::open(&cluster.client, &[SocketAddr::new(INGRESS, 9999)], 1)?;
    let before = status(cluster, INGRESS)?;
    restart_agent(cluster, first)?;
    ensure!(holder(cluster, INGRESS)? == first && status(cluster, INGRESS)?["Since"] == before["Since"]);
    ensure!(connections.count_lost() + at_ingress.count_lost() == 0, "a restart has broken connections");

    // Whichever node has an address, one of the two drains moves it.
    for drained in [first, 1 - first] {
        drain(cluster, drained, "-enable")?;
        for address in WEB_ADDRESSES.into_iter().chain([INGRESS]) {
            wait_for("the handover", TIMEOUT, || Ok((holder(cluster, address)? != drained).then_some(())))?;
        }
        ensure!(connections.count_lost() == 0, "a drain has broken connections");
        wait_for_text(cluster, "route", &format!("{} was drained", cluster.nodes[drained].name))?;
        meshctl(cluster, &format!("node drain -disable -yes {}", cluster.nodes[drained].name))?;
    }

    let browser = Browser::open(&cluster.lab, &cluster.servers[0].machine)?;
    browser.visit(cluster.meshctl(&["ui", "-authenticate"])?.trim())?;
    browser.wait_until("document.querySelector('.stat') !== null")?;
    browser.visit("http://127.0.0.1:4646/ui/routes")?;
    browser.see("was drained or shut down")?;
    browser.has_no_errors()
}

/// The agent has only just started, so it has yet to hear of the node that could take over.
fn hands_over_at_shutdown(cluster: &mut Cluster, connections: &mut Connections) -> Result<()> {
    // Unlike the others, the address of the ingress does not move back to a node that has returned.
    let leaving = holder(cluster, INGRESS)?;
    cluster.binary = Some(binary_that_sees_a_shutdown(cluster)?);
    restart_agent(cluster, leaving)?;
    cluster.binary = None;
    let on_uplink = cluster.nodes[leaving].machine.sh(&format!("ip -o address show dev eth0 to {INGRESS}"))?;
    ensure!(on_uplink.contains("dynamic"), "the address would outlive its agent: {on_uplink}");

    cluster.nodes[leaving].agent.take().map(Process::stop).transpose()?;
    cluster.disconnect(&cluster.nodes[leaving].machine)?;
    for address in WEB_ADDRESSES.into_iter().chain([INGRESS]) {
        ensure!(holder(cluster, address)? != leaving, "the agent has exited without handing over {address}");
    }
    ensure!(connections.count_lost() == 0, "the handover has broken connections");
    cluster.reconnect(&cluster.nodes[leaving].machine)?;
    restart_agent(cluster, leaving)
}

/// A script that runs meshctl with a `systemctl` which reports that the machine is shutting down.
fn binary_that_sees_a_shutdown(cluster: &Cluster) -> Result<String> {
    let directory = cluster.lab.dir().join("shutdown");
    std::fs::create_dir(&directory)?;
    let wrapper = format!("PATH={}:$PATH exec {} \"$@\"", directory.display(), cluster.binary());
    for (name, line) in [("systemctl", "echo 1 shutdown.target start waiting"), ("meshctl", &wrapper)] {
        std::fs::write(directory.join(name), format!("#!/bin/sh\n{line}\n"))?;
        std::fs::set_permissions(directory.join(name), Permissions::from_mode(0o755))?;
    }
    Ok(directory.join("meshctl").display().to_string())
}

/// Also for a client that sends nothing while it waits, so that its instance's node never hears of the move.
fn survives_the_loss_of_a_node(cluster: &Cluster, connections: &mut Connections) -> Result<()> {
    let lost = &cluster.nodes[holder(cluster, WEB_ADDRESSES[0])?];
    let mut waiting = Vec::new();
    for target in at_443(WEB_ADDRESSES) {
        waiting.push(cluster.client.enter(move || anyhow::Ok(Connection::open(target, TIMEOUT)?.get("/work/2000")?))?);
    }
    std::thread::sleep(Duration::from_millis(500));
    outage(&cluster.client, at_443(WEB_ADDRESSES)[0], || cluster.disconnect(&lost.machine))?;
    ensure!(connections.count_lost() == 0, "the loss of the holder has broken connections");
    wait_for_text(cluster, "address list", &format!("{} stopped answering", lost.name))?;
    for request in waiting {
        ensure!(matches!(request.join(), Ok(Some(Ok(_)))), "a waiting client got no answer");
    }
    cluster.reconnect(&lost.machine)?;
    wait_for(
        "all nodes",
        TIMEOUT,
        || Ok((meshctl(cluster, "node status")?.matches("ready").count() == 3).then_some(())),
    )
}

fn is_announced_by_bird_and_frr(cluster: &mut Cluster) -> Result<()> {
    let addresses: [IpAddr; 2] = ["198.51.100.1".parse()?, "2001:db8:100::1".parse()?];
    let mut daemons = Daemons::start(cluster)?;
    daemons.add_bird(cluster, 0, 254)?;
    daemons.add_frr(cluster, 1)?;
    daemons.add_bird(cluster, 2, 254)?;
    meshctl(
        cluster,
        "address pool apply -route-table 254 -ingress 198.51.100.9 wan 198.51.100.0/24 2001:db8:100::/64",
    )?;
    let shop = App { name: "shop", tags: &["urlprefix-:443 proto=tcp pool=wan"], ..WEB };
    shop.submit(cluster)?;
    shop.wait_until_routed(cluster)?;
    let paths = |cluster: &Cluster, count| addresses.iter().try_for_each(|at| wait_for_paths(cluster, *at, count));
    paths(cluster, 3)?;
    daemons.wait_for_bfd(cluster, 3 * addresses.len())?;
    mesh::wait_for_status(&cluster.client, "198.51.100.9:9999".parse()?, "/", 200)?;
    let mut connections = Connections::open(&cluster.client, &at_443(addresses), CONNECTIONS)?;

    let monitor = cluster.lab.spawn(&cluster.nodes[0].machine, "routes", &["ip", "monitor", "route"])?;
    restart_agent(cluster, 0)?;
    ensure!(!monitor.log().contains("198.51.100."), "a restart has changed routes: {}", monitor.log());

    for drained in 0..2 {
        drain(cluster, drained, "-enable")?;
        paths(cluster, 2 - drained)?;
        ensure!(connections.count_lost() == 0, "a drain has broken connections");
    }
    for node in &cluster.nodes[..2] {
        meshctl(cluster, &format!("node drain -disable -yes {}", node.name))?;
    }
    paths(cluster, 3)?;
    ensure!(connections.count_lost() == 0, "rehashing has broken connections");

    cluster.disconnect(&cluster.nodes[1].machine)?;
    paths(cluster, 2)?;
    ensure!(connections.count_lost() == 0, "the loss of a node has broken connections");
    cluster.reconnect(&cluster.nodes[1].machine)?;

    // A node that alone has lost the servers withdraws its routes. A restarted agent knows at once that it has.
    paths(cluster, 3)?;
    let server = cluster.servers[0].address.clone();
    cluster.nodes[2].machine.sh(&format!("ip route add blackhole {server}"))?;
    cluster.nodes[2].agent.take().map(Process::kill).transpose()?;
    cluster.start_agent(2, None)?;
    paths(cluster, 2)?;
    cluster.nodes[2].machine.sh(&format!("ip route del blackhole {server}"))?;
    paths(cluster, 3)?;

    meshctl(cluster, "job stop -detach shop")?;
    paths(cluster, 0)?;
    wait_for_text(cluster, "address list", "reserved")
}

fn fails_over_without_servers(cluster: &mut Cluster, connections: &mut Connections) -> Result<()> {
    wait_for("all nodes", TIMEOUT, || {
        Ok((meshctl(cluster, "node status")?.matches("ready").count() == 3).then_some(()))
    })?;
    WEB.wait_until_routed(cluster)?;
    cluster.servers[0].process.take().map(Process::kill).transpose()?;
    let standby = 1 - holder(cluster, WEB_ADDRESSES[0])?;
    restart_agent(cluster, standby)?;

    let lost = &cluster.nodes[holder(cluster, WEB_ADDRESSES[0])?].machine;
    outage(&cluster.client, at_443(WEB_ADDRESSES)[0], || cluster.disconnect(lost))?;
    ensure!(connections.count_lost() == 0, "connections broke while the servers were away");
    Ok(())
}
