//! Agents restart, mesh processes are replaced and the CA is rotated, while a strict service is under load.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::instances::wait_for_backends;
use netns::mesh::{TIMEOUT, set_mode, wait_for_status};
use netns::traffic::http_load::Load;
use netns::{Cluster, wait_for};
use std::collections::BTreeSet;

const CLIENT: App<'static> = App { node: Some("n1"), ..App::named("upgrade-client") };
const SERVER: App<'static> = App { node: Some("n2"), ..App::named("upgrade-server") };
/// Requests per second.
const RATE: u32 = 100;
const REQUESTS_PER_STEP: u64 = 50;

pub fn restarts_upgrades_and_a_new_ca_fail_no_request(cluster: &mut Cluster) -> Result<()> {
    app::submit_together(cluster, "upgrade", &[CLIENT, SERVER])?;
    wait_for_backends(cluster, CLIENT.name, 1).and_then(|()| wait_for_backends(cluster, SERVER.name, 1))?;
    set_mode(cluster, Some(SERVER.name), "strict")?;
    let client = app::instances(cluster, CLIENT.name)?.pop().context("the client has no instance")?.network;
    let vip = app::vip(cluster, SERVER.name)?;
    wait_for_status(&client, vip, "/", 200)?;
    let load = Load::of_clients(8, &client, vip, RATE)?;
    let check = |step: &str| {
        load.wait_for(REQUESTS_PER_STEP, TIMEOUT)?;
        let counts = load.take();
        ensure!(counts.failures + counts.connections_lost == 0, "{step}: {counts:?}");
        Ok(())
    };

    let first = mesh_processes(cluster)?;
    stop_agents(cluster)?;
    check("without agents")?;
    start_agents(cluster)?;
    check("after a restart of the agents")?;
    ensure!(mesh_processes(cluster)? == first, "the agents have not adopted the mesh processes");

    // To an agent, another file is another release.
    let copy = cluster.lab.dir().join("meshctl");
    std::fs::copy(cluster.binary(), &copy)?;
    cluster.binary = Some(copy.display().to_string());
    stop_agents(cluster).and_then(|()| start_agents(cluster))?;
    wait_for("new mesh processes", TIMEOUT, || {
        Ok((mesh_processes(cluster)?.difference(&first).count() == cluster.nodes.len()).then_some(()))
    })?;
    check("after an upgrade")?;

    cluster.meshctl(&["operator", "ca", "rotate"])?;
    let server = cluster.servers[0].machine.clone();
    wait_for("the old CA to be retired", TIMEOUT, || {
        cluster.meshctl_on(&server, &["operator", "ca", "retire"]).map(Some)
    })?;
    check("after a rotation of the CA")?;
    set_mode(cluster, Some(SERVER.name), "inherit")?;
    check("after leaving the mesh")?;

    drop(load);
    cluster.meshctl(&["job", "stop", "-detach", "upgrade"])?;
    wait_for("the replaced processes to exit", TIMEOUT, || {
        Ok(mesh_processes(cluster)?.is_disjoint(&first).then_some(()))
    })
}

fn mesh_processes(cluster: &Cluster) -> Result<BTreeSet<u32>> {
    let of_node = |index| netns::pids_with_argument(&cluster.agent_dir(index).join("connect").to_string_lossy());
    Ok((0..cluster.nodes.len()).map(of_node).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

fn stop_agents(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes.iter_mut().try_for_each(|node| node.agent.take().context("the agent does not run")?.kill())
}

/// Returns when the new agents have applied the routing.
fn start_agents(cluster: &mut Cluster) -> Result<()> {
    (0..cluster.nodes.len()).try_for_each(|index| cluster.start_agent(index, None))?;
    // Only running agents confirm a change. No connection goes to this service.
    set_mode(cluster, Some(CLIENT.name), "permissive")?;
    set_mode(cluster, Some(CLIENT.name), "inherit").map(drop)
}
