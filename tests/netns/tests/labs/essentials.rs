//! The main job from end to end, on three servers and two nodes: what every `cargo xtask test` proves.
//!
//! ```text
//! client ──► kernel port or ingress of a node ──► web (n1, n2) ──► db.cluster (n2)
//! ```

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{self, TIMEOUT, Wiretap};
use netns::scenarios::Scenarios;
use netns::{Cluster, ClusterOptions, Machine, instances, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

const KERNEL_PORT: u16 = 8000;
const INGRESS_PORT: u16 = 9999;
/// One of three instances gets none of so many connections in less than one of a billion runs.
const CONNECTIONS: usize = 60;

const WEB: App<'static> =
    App { count: 2, tags: &["urlprefix-:8000 proto=tcp", "urlprefix-/shop"], calls: &["db"], ..App::named("web") };
const DB: App<'static> = App { node: Some("n2"), ..App::named("db") };

#[test]
#[ignore = "needs lab"]
fn a_job_is_reached_in_every_way_and_outlives_its_leader() -> Result<()> {
    let mut cluster = Cluster::create("essentials", ClusterOptions { servers: 3, nodes: 2 })?;
    app::add_volume(&mut cluster)?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    for app in [DB, WEB] {
        cluster.meshctl(&["job", "run", &app.write(&cluster)?])?;
        app.wait_until_routed(&cluster)?;
    }

    let scenarios = Scenarios::from_env();
    scenarios.run("web.cluster", || the_name_leads_to_every_instance(&cluster));
    scenarios.run("kernel port", || xdp_forwards_to_every_instance(&cluster));
    scenarios.run("route", || route_shows_an_instance_on_each_node(&cluster));
    scenarios.run("ingress", || the_ingress_routes_by_path(&cluster));
    scenarios.run("denial", || a_denial_needs_no_mesh(&cluster));
    scenarios.run("namespaces", || another_namespace_is_refused_until_it_is_allowed(&cluster));
    scenarios.run("mesh", || the_mesh_encrypts_and_follows_intentions(&cluster));
    scenarios.run("namespaces in the mesh", || another_namespace_is_refused_until_it_is_allowed(&cluster));
    scenarios.run("lost leader", || traffic_and_scheduling_outlive_the_leader(&mut cluster));
    scenarios.finish()?;
    cluster.lab.passed();
    Ok(())
}

fn the_name_leads_to_every_instance(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        let answer = node.machine.sh("dig +short -p 8600 @127.0.0.1 web.cluster")?;
        let address = answer.trim().parse().with_context(|| format!("dig answers {answer:?}"))?;
        expect_every_instance(cluster, &node.machine, SocketAddr::new(address, 80))?;
    }
    Ok(())
}

fn xdp_forwards_to_every_instance(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        let uplink = node.machine.sh("ip link show eth0")?;
        ensure!(uplink.contains(" xdp "), "no native XDP: {uplink}");
        expect_every_instance(cluster, &cluster.client, SocketAddr::new(node.address.parse()?, KERNEL_PORT))?;
    }
    Ok(())
}

fn route_shows_an_instance_on_each_node(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0].machine;
    let report: Value = serde_json::from_str(&cluster.meshctl_on(node, &["route", "-json", "web"])?)?;
    let backends = report["services"][0]["backends"].as_array().context("no backends")?;
    let nodes: BTreeSet<&str> = backends.iter().filter_map(|backend| backend["node"].as_str()).collect();
    ensure!(nodes == ["n1", "n2"].into(), "{report}");

    let instances = app::instances(cluster, "web")?;
    for text in [cluster.meshctl_on(node, &["route", "web"])?, cluster.meshctl(&["route", "web"])?] {
        ensure!(instances.iter().all(|instance| text.contains(&instance.address.to_string())), "{text}");
    }
    Ok(())
}

fn the_ingress_routes_by_path(cluster: &Cluster) -> Result<()> {
    let ingress = first_node(cluster, INGRESS_PORT)?;
    // The ingress hears of instances later than the kernel.
    wait_for("the ingress's routes", TIMEOUT, || expect_every_instance(cluster, &cluster.client, ingress).map(Some))?;
    let status = mesh::get(&cluster.client, ingress, "/other")?.status;
    ensure!(status == 404, "a path without a route has status {status}");
    Ok(())
}

fn wait_until_refused(callers: &[app::Instance], to: SocketAddr) -> Result<()> {
    wait_for(&format!("{to} to refuse its callers"), TIMEOUT, || {
        for caller in callers {
            let error = mesh::connect(&caller.network, to).err().context("a connection is accepted")?;
            let kind = error.downcast::<io::Error>()?.kind();
            ensure!(matches!(kind, io::ErrorKind::PermissionDenied | io::ErrorKind::ConnectionRefused), "{kind}");
        }
        Ok(Some(()))
    })
}

fn wait_until_served(callers: &[app::Instance], to: SocketAddr) -> Result<()> {
    callers.iter().try_for_each(|caller| mesh::wait_for_status(&caller.network, to, "/", 200))
}

fn a_denial_needs_no_mesh(cluster: &Cluster) -> Result<()> {
    let callers = app::instances(cluster, "web")?;
    let db = app::vip(cluster, "db")?;
    cluster.meshctl(&["intention", "create", "-deny", "web", "db"])?;
    let refused = wait_until_refused(&callers, db);
    cluster.meshctl(&["intention", "delete", "web", "db"])?;
    refused.and(wait_until_served(&callers, db))
}

/// With a caller on db's node, and one on the other.
fn another_namespace_is_refused_until_it_is_allowed(cluster: &Cluster) -> Result<()> {
    cluster.meshctl(&["namespace", "apply", "staging"])?;
    let file = App { count: 2, tags: &["urlprefix-visitor.test/"], ..App::named("visitor") }.write(cluster)?;
    cluster.meshctl(&["job", "run", "-namespace", "staging", &file])?;
    let visitors = app::instances(cluster, "visitor?namespace=staging")?;
    ensure!(visitors.len() == 2, "{} visitors run", visitors.len());

    let request = format!("curl -fsS -m 5 -H host:visitor.test http://{}/", first_node(cluster, INGRESS_PORT)?);
    wait_for("the namespace's route", TIMEOUT, || cluster.client.sh(&request).map(Some))?;
    // Root's commands have every right, and curl has no token.
    for machine in [&cluster.servers[0].machine, &cluster.nodes[0].machine] {
        wait_for("the namespace's metrics", TIMEOUT, || {
            Ok(cluster.meshctl_on(machine, &["operator", "api", "/v1/metrics"])?.contains("visitor").then_some(()))
        })?;
        let public = machine.sh("curl -fsS http://127.0.0.1:4646/v1/metrics?format=prometheus")?;
        let leaked = public.lines().find(|line| line.contains("visitor") || line.contains("staging"));
        ensure!(public.contains("\"web\"") && leaked.is_none(), "{} shows {leaked:?}", machine.name());
    }

    let db = [app::vip(cluster, "db")?, app::instance(cluster, "db")?.address];
    wait_until_served(&visitors, first_node(cluster, KERNEL_PORT)?)?;
    for to in db {
        wait_until_served(&app::instances(cluster, "web")?, to)?;
        wait_until_refused(&visitors, to)?;
    }
    let trace = "route trace -try -namespace staging -from visitor http://db.default.ns.cluster/";
    let cause =
        cluster.servers[0].machine.run(&["sh", "-c", &format!("! {} {trace} 2>&1", netns::artifacts::binary())])?;
    ensure!(cause.contains("meshctl namespace allow staging default"), "{cause}");

    cluster.meshctl(&["namespace", "allow", "staging", "default"])?;
    db.into_iter().try_for_each(|to| wait_until_served(&visitors, to))?;
    cluster.meshctl(&["namespace", "allow", "-remove", "staging", "default"])?;
    wait_until_refused(&visitors, db[0])
}

fn the_mesh_encrypts_and_follows_intentions(cluster: &Cluster) -> Result<()> {
    ensure!(is_readable_between_nodes(cluster, "plain")?, "the capture finds nothing, although the mesh is off");
    mesh::set_mode(cluster, Some("db"), "strict")?;
    ensure!(!is_readable_between_nodes(cluster, "strict")?, "a request to a strict service is readable");

    // The kernel denies the caller on db's own node. The proxy refuses the other one, which takes the SYN filter.
    let callers = app::instances(cluster, "web")?;
    let db = app::vip(cluster, "db")?;
    cluster.meshctl(&["intention", "create", "-deny", "web", "db"])?;
    let denied = wait_for("both callers to be refused", TIMEOUT, || {
        let mut errors = BTreeSet::new();
        for caller in &callers {
            let error = mesh::connect(&caller.network, db).err().context("a connection is accepted")?;
            errors.insert(error.downcast::<io::Error>()?.kind());
        }
        ensure!(errors == [io::ErrorKind::PermissionDenied, io::ErrorKind::ConnectionRefused].into(), "{errors:?}");
        Ok(Some(()))
    });
    cluster.meshctl(&["intention", "delete", "web", "db"])?;
    for caller in &callers {
        mesh::wait_for_status(&caller.network, db, "/", 200)?;
    }
    denied
}

/// Whether somebody on the nodes' network can read a request from `web` to `db`.
fn is_readable_between_nodes(cluster: &Cluster, capture: &str) -> Result<bool> {
    const PATH: &str = "/a-secret-path";
    let db = app::vip(cluster, "db")?;
    let wiretap = Wiretap::start(cluster, capture)?;
    for instance in app::instances(cluster, "web")? {
        let status = mesh::get(&instance.network, db, PATH)?.status;
        ensure!(status == 200, "db answers with status {status}");
    }
    Ok(wiretap.stop()?.count(PATH) > 0)
}

fn traffic_and_scheduling_outlive_the_leader(cluster: &mut Cluster) -> Result<()> {
    let kernel_port = first_node(cluster, KERNEL_PORT)?;
    let before = answering_allocs(&cluster.client, kernel_port)?;
    let leader = cluster.leader()?;
    cluster.servers[leader].process.take().context("the leader does not run")?.kill()?;
    for entry in [kernel_port, first_node(cluster, INGRESS_PORT)?] {
        let now = answering_allocs(&cluster.client, entry)?;
        ensure!(now == before, "{now:?} answer at {entry} instead of {before:?}");
    }

    wait_for("another leader", TIMEOUT, || Ok((cluster.leader()? != leader).then_some(())))?;
    App { count: 3, ..WEB }.submit(cluster)?;
    instances::wait_for_backends(cluster, "web", 3)?;
    let after = answering_allocs(&cluster.client, kernel_port)?;
    ensure!(after.len() == 3 && after.is_superset(&before), "{after:?} answer, after {before:?}");
    Ok(())
}

fn first_node(cluster: &Cluster, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(cluster.nodes[0].address.parse()?, port))
}

fn expect_every_instance(cluster: &Cluster, from: &Machine, to: SocketAddr) -> Result<()> {
    let expected: BTreeSet<String> = app::instances(cluster, "web")?.into_iter().map(|one| one.alloc_id).collect();
    let found = answering_allocs(from, to)?;
    ensure!(found == expected, "{found:?} answer at {to} instead of {expected:?}");
    Ok(())
}

/// Sends each request on a new connection. None may fail.
fn answering_allocs(from: &Machine, to: SocketAddr) -> Result<BTreeSet<String>> {
    let mut allocs = BTreeSet::new();
    for _ in 0..CONNECTIONS {
        let response = mesh::get(from, to, "/shop").with_context(|| format!("no answer from {to}"))?;
        ensure!(response.status == 200, "{to} answers with status {}", response.status);
        allocs.extend(response.body.split(' ').next().map(str::to_owned));
    }
    Ok(allocs)
}
