//! Nodes with the real ufw and firewalld beside Docker, on which only the documented ports are open.

mod plan;
mod scan;
mod upgrade;

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::docker::Engine;
use netns::mesh::{TIMEOUT, api, set_mode, wait_for_status};
use netns::{Cluster, Machine, artifacts, wait_for};
use std::net::{SocketAddr, TcpListener};

const KERNEL_PORT: u16 = 7480;
const HOST_MODE_PORT: u16 = 7481;

const APPS: [App<'_>; 3] = [
    App { node: Some("n1"), calls: &["db"], tags: &["urlprefix-/", "urlprefix-:7480 proto=tcp"], ..App::named("web") },
    App { node: Some("n2"), ..App::named("db") },
    App { node: Some("n2"), host_port: Some(HOST_MODE_PORT), ..App::named("host") },
];

struct Scene {
    cluster: Cluster,
    /// They outlive the cluster.
    _engines: Vec<Engine>,
}

#[test]
#[ignore = "slow: starts Docker on each node, and reloads the firewall; needs lab, docker, firewalls, iptables, nft"]
fn everything_works_behind_ufw() -> Result<()> {
    let mut scene = Scene::start("ufw")?;
    scene
        .on_nodes("ufw allow meshctl-node && ufw allow meshctl-ingress && ufw allow 7480/tcp && ufw --force enable")?;
    scene.check_with_and_without_the_mesh("ufw reload")?;
    scene.on_nodes("ufw default reject incoming && ufw default reject routed")?;
    scene.check().context("with rejection as the default")?;
    scene.a_denied_tunnel_holds_the_mesh_off()?;
    scene.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "slow: starts Docker on each node, and reloads the firewall; needs lab, docker, firewalls, iptables, nft"]
fn everything_works_behind_firewalld() -> Result<()> {
    let mut scene = Scene::start("fwd")?;
    let mut daemons = Vec::new();
    for node in 0..scene.cluster.nodes.len() {
        let bus = "dbus-daemon --nofork --config-file /mnt/bus.conf";
        for (name, line) in [("bus", bus), ("firewalld", "firewalld --nofork --nopid")] {
            let words = scene.words(node, &format!("exec {line}"))?;
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            daemons.push(scene.cluster.lab.spawn(
                &scene.cluster.nodes[node].machine,
                &format!("{name}{node}"),
                &words,
            )?);
            wait_for("the bus", TIMEOUT, || Ok(std::fs::exists(scene.state(node) + "/bus")?.then_some(())))?;
        }
    }
    wait_for("firewalld", TIMEOUT, || scene.on_nodes("firewall-cmd --state").map(Some))?;
    scene.on_nodes(
        "firewall-cmd --permanent --add-port=6081/udp --add-port=7480/tcp --add-port=9998-9999/tcp && firewall-cmd --reload",
    )?;
    scene.check_with_and_without_the_mesh("firewall-cmd --reload")?;

    // The profiles suffice by themselves, as they must where firewalld lets nobody else change its table.
    scene.on_nodes(
        "sed -i s/^IPv6_rpfilter=.*/IPv6_rpfilter=no/ /etc/firewalld/firewalld.conf && \
         firewall-cmd --permanent --zone=meshctl --add-interface=mc+ && \
         firewall-cmd --permanent --add-service=meshctl-node && firewall-cmd --reload",
    )?;
    scene.check().context("with the profiles")?;
    scene.on_nodes("! nft list table inet firewalld | grep 'comment \"meshctl-'")?;

    // The commands of the manual's requirements open the nodes' ports, to the nodes alone.
    scene.on_nodes(
        "firewall-cmd --permanent --remove-service=meshctl-node && firewall-cmd --permanent --remove-port=6081/udp && \
         firewall-cmd --permanent --zone=internal --add-source=10.77.0.0/24 && \
         firewall-cmd --permanent --zone=internal --add-port=9998-9999/tcp && \
         firewall-cmd --permanent --zone=internal --add-service=meshctl-node && firewall-cmd --reload",
    )?;
    scene.check().context("with the zone `internal`")?;
    drop(daemons);
    scene.cluster.lab.passed();
    Ok(())
}

impl Scene {
    fn start(purpose: &str) -> Result<Self> {
        let cluster = app::start_cluster(purpose, 2)?;
        let engines = cluster.nodes.iter().map(|node| Engine::start_on(&node.machine)).collect::<Result<_>>()?;
        Ok(Self { cluster, _engines: engines })
    }

    fn check_with_and_without_the_mesh(&self, reload: &str) -> Result<()> {
        app::submit_together(&self.cluster, "apps", &APPS)?;
        APPS.iter().try_for_each(|app| app.wait_until_routed(&self.cluster))?;
        for mode in ["off", "strict"] {
            set_mode(&self.cluster, None, mode)?;
            self.check().with_context(|| format!("in mode {mode}"))?;
            self.on_nodes(reload)?;
            self.check().with_context(|| format!("in mode {mode}, after a reload"))?;
        }
        Ok(())
    }

    /// Makes one attempt at each way, which may take a retransmission or two.
    fn check(&self) -> Result<()> {
        let Cluster { client, nodes, .. } = &self.cluster;
        let web = app::instance(&self.cluster, "web")?;
        let db = app::instance(&self.cluster, "db")?;
        let curl = |from: &Machine, url: String| from.sh(&format!("curl -fsSg -m 8 {url}")).map(drop);

        // Each request to `web` makes it resolve `db`, and call that on the other node.
        for node in nodes {
            for port in [KERNEL_PORT, 9999] {
                curl(client, format!("http://{}:{port}/", node.address))?;
            }
            curl(client, format!("http://{}:9998/health", node.address))?;
            curl(&node.machine, format!("http://{}/", app::vip(&self.cluster, "db")?))?;
        }
        curl(&web.network, format!("http://{}/", db.address))?;

        // Masquerading, for both families.
        let outside = client.enter(|| TcpListener::bind("[::]:0"))?.join().ok().flatten().context("no listener")??;
        for ip in ["10.78.0.2", "2001:db8:78::2"] {
            web.network.run(&[
                "timeout",
                "8",
                "bash",
                "-c",
                &format!(": </dev/tcp/{ip}/{}", outside.local_addr()?.port()),
            ])?;
        }

        // A node reaches the other's allocations over IPv6: it is refused, as the application listens for IPv4 only.
        let addresses = db.network.sh("ip -6 -o addr show dev eth0 scope global")?;
        let ipv6 =
            addresses.split_whitespace().nth(3).and_then(|net| net.split('/').next()).context("no IPv6 address")?;
        let refused = nodes[0].machine.run(&["timeout", "8", "bash", "-c", &format!(": </dev/tcp/{ipv6}/1")]);
        let error = refused.err().context("port 1 is open")?.to_string();
        ensure!(error.contains("refused"), "no answer over IPv6: {error}");

        // A port that the firewall does not open stays closed, whether it is a job's or a program's.
        let _listener = nodes[1].machine.enter(|| TcpListener::bind("0.0.0.0:7482"))?.join().ok().flatten();
        let db_port = app::host_port(&self.cluster, &db.alloc_id)?;
        for (from, port) in [(client, HOST_MODE_PORT), (client, db_port), (client, 7482), (&db.network, 7482)] {
            let line = format!(": </dev/tcp/{}/{port}", nodes[1].address);
            ensure!(
                from.run(&["timeout", "1", "bash", "-c", &line]).is_err(),
                "port {port} is open to {}",
                from.name()
            );
        }

        for node in nodes {
            let routes = self.cluster.meshctl_on(&node.machine, &["route", "--json"])?;
            ensure!(!routes.contains("by default"), "{} reports a firewall: {routes}", node.name);
        }
        Ok(())
    }

    fn a_denied_tunnel_holds_the_mesh_off(&self) -> Result<()> {
        let cluster = &self.cluster;
        set_mode(cluster, None, "off")?;
        self.on_node(1, "ufw deny 15008/tcp")?;
        cluster.meshctl(&["mesh", "mode", "-detach", "strict"])?;
        let explanation = "n1 cannot open tunnels to n2 (timed out): the firewall of n2 probably denies TCP port 15008";
        wait_for("the status to name the nodes", TIMEOUT, || {
            let status = cluster.meshctl(&["mesh", "status"])?;
            ensure!(status.contains(explanation) && status.contains("in progress"), "{status}");
            Ok(Some(()))
        })?;
        let doctor = cluster.nodes[0].machine.command(&[&artifacts::binary(), "doctor"]).output()?;
        ensure!(String::from_utf8_lossy(&doctor.stdout).contains(explanation), "{doctor:?}");
        ensure!(api(cluster, "/v1/mesh/mtls")?["Modes"][0]["Stage"] == "accepting", "the rollout has gone on");
        self.check().context("while the rollout is held")?;

        set_mode(cluster, None, "off")?;
        cluster.meshctl(&["mesh", "mode", "-detach", "strict"])?;
        self.on_node(1, "ufw delete deny 15008/tcp")?;
        set_mode(cluster, None, "strict")?;
        wait_for_status(&cluster.client, SocketAddr::new(cluster.nodes[1].address.parse()?, KERNEL_PORT), "/", 200)
    }

    fn on_nodes(&self, line: &str) -> Result<()> {
        (0..self.cluster.nodes.len()).try_for_each(|node| self.on_node(node, line))
    }

    fn on_node(&self, node: usize, line: &str) -> Result<()> {
        let words = self.words(node, line)?;
        self.cluster.nodes[node].machine.run(&words.iter().map(String::as_str).collect::<Vec<_>>()).map(drop)
    }

    /// A command that runs a line of shell with both firewalls installed.
    fn words(&self, node: usize, line: &str) -> Result<Vec<String>> {
        let packages = artifacts::firewalls().context("the firewalls are missing: use `cargo xtask slow-tests`")?;
        let script = artifacts::repository_file("tests/netns/tests/labs/firewalls/with-firewalls.sh");
        let profiles = artifacts::repository_file("packaging");
        let words = ["unshare", "--mount", &script, &packages, &profiles, &self.state(node), "sh", "-c", line];
        Ok(words.map(str::to_owned).to_vec())
    }

    fn state(&self, node: usize) -> String {
        self.cluster.lab.dir().join(format!("firewall{node}")).display().to_string()
    }
}
