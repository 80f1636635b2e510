//! Runs one program with the mesh off and strict, and compares what it sees.

use super::kernel::group;
use anyhow::{Context, Result, ensure};
use netns::instances::wait_for_backends;
use netns::{Cluster, Machine, app, artifacts, mesh};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Command;

/// The cases of `observe.py` that differ, in general or on one way. docs/reference/mesh.md has the reasons.
const DIFFERENCES: [&str; 9] = [
    "IP_MTU",
    "urgent data",
    "client on loopback",
    "listener for IPv6 only",
    "client on a device, node to a service",
    "client's address, node to a service",
    "client's address on any address, node to a service",
    "server's peer, node to a service",
    "server's peer, allocation to host mode",
];

const CALLEES: [&str; 3] = ["same-far", "same-host", "same-near"];

struct Way<'a> {
    name: &'static str,
    client: &'a Machine,
    server: &'a Machine,
    destination: SocketAddr,
    server_address: SocketAddr,
    flags: &'a [&'a str],
}

pub fn a_program_sees_the_same_with_and_without_the_mesh(cluster: &Cluster) -> Result<()> {
    // The tasks only sleep. The program makes both ends of each connection in their namespaces.
    let bridge = "mode = \"bridge\"\nport \"p\" { to = 7000 }";
    let groups = [
        ("same-caller", "n1", bridge),
        ("same-near", "n1", bridge),
        ("same-far", "n2", bridge),
        ("same-host", "n2", "port \"p\" { static = 7410 }"),
    ];
    let mut text = String::new();
    for (name, node, network) in groups {
        let service = format!("service {{\n name = {name:?}\n port = \"p\"\n meta = {{ vip_port = \"80\" }}\n}}");
        text += &group(name, node, network, &service, "command = \"/bin/sleep\"\nargs = [\"600\"]");
    }
    app::submit_text(cluster, "same", &format!("job \"same\" {{\n{text}}}\n"))?;
    for (name, ..) in groups {
        wait_for_backends(cluster, name, 1)?;
    }

    let [caller, near, far, host] = groups.map(|(name, ..)| app::instance(cluster, name));
    let caller = caller?;
    let near = near?;
    let far = far?;
    let host = host?;
    let n1 = &cluster.nodes[0].machine;
    let n2 = &cluster.nodes[1].machine;
    let way = |name, client, server, destination, server_address| Way {
        name,
        client,
        server,
        destination,
        server_address,
        flags: &[],
    };
    let far_vip = app::vip(cluster, "same-far")?;
    let ways = [
        way("allocation to an address", &caller.network, &far.network, far.address, far.address),
        way(
            "allocation to its own node",
            &caller.network,
            &near.network,
            app::vip(cluster, "same-near")?,
            near.address,
        ),
        way("allocation to host mode", &caller.network, n2, app::vip(cluster, "same-host")?, host.address),
        way("node to a service", n1, &far.network, far_vip, far.address),
        way("node to host mode", n1, n2, host.address, host.address),
        Way {
            flags: &["--timeouts"],
            ..way("allocation to a service", &caller.network, &far.network, far_vip, far.address)
        },
    ];

    let plain = observe(&ways)?;
    set_modes(cluster, "strict")?;
    let strict = observe(&ways);
    let routes = cluster.meshctl_on(n1, &["route", "same-far"])?;
    set_modes(cluster, "inherit")?;
    cluster.meshctl(&["job", "stop", "-detach", "same"])?;
    compare(&plain, &strict?).with_context(|| format!("{far_vip} was called; in strict mode, n1 had:\n{routes}"))
}

fn set_modes(cluster: &Cluster, mode: &str) -> Result<()> {
    for service in CALLEES {
        cluster.meshctl(&["mesh", "mode", "-detach", "-service", service, mode])?;
    }
    CALLEES.iter().try_for_each(|service| mesh::set_mode(cluster, Some(service), mode).map(drop))
}

/// The results by case and way.
type Observations = BTreeMap<(String, &'static str), String>;

fn observe(ways: &[Way<'_>]) -> Result<Observations> {
    let mut observations = Observations::new();
    for way in ways {
        let mut program = Command::new("/usr/bin/python3");
        program.arg(artifacts::repository_file("tests/netns/tests/labs/mesh/observe.py"));
        program.args([way.client.path(), way.server.path()]);
        program.args([way.destination.to_string(), way.server_address.to_string()]).args(way.flags);
        for line in netns::run(&mut program)?.lines() {
            let (case, result) = line.split_once(": ").with_context(|| format!("unexpected line: {line}"))?;
            observations.insert((case.to_owned(), way.name), result.to_owned());
        }
    }
    Ok(observations)
}

fn compare(plain: &Observations, strict: &Observations) -> Result<()> {
    let basic = ("listener on its own address".to_owned(), "allocation to a service");
    let results = [&plain[&basic], &strict[&basic]];
    ensure!(results == ["b'x'"; 2], "the program does not work without the mesh, or with it: {results:?}");
    let mut differing = BTreeSet::new();
    let mut report = String::new();
    for ((key, before), after) in plain.iter().zip(strict.values()).filter(|((_, before), after)| before != after) {
        let (case, way) = key;
        differing.insert(if DIFFERENCES.contains(&case.as_str()) { case.clone() } else { format!("{case}, {way}") });
        report += &format!("\n{case}, {way}: {before} without the mesh, {after} with it");
    }
    ensure!(
        differing == BTreeSet::from(DIFFERENCES.map(str::to_owned)),
        "expected differences in {DIFFERENCES:?}, found:{report}"
    );
    Ok(())
}
