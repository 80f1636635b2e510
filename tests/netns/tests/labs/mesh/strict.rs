//! Life in a strict cluster: new work, restarted agents, an upgrade and a new certificate authority fail no request.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{TIMEOUT, api, set_mode, wait_for_status};
use netns::traffic::http_load::Load;
use netns::{Cluster, wait_for};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const SERVICE: App<'static> = App { node: Some("n1"), ..App::named("strict-db") };
const CLIENT: App<'static> = App { node: Some("n2"), calls: &["strict-db"], ..App::named("strict-web") };
/// Requests per second of each load.
const RATE: u32 = 50;
const REQUESTS_PER_STEP: u64 = 25;

pub fn new_work_upgrades_and_a_new_ca_fail_no_request(cluster: &mut Cluster) -> Result<()> {
    set_mode(cluster, None, "strict")?;
    let outcome = run(cluster);
    outcome.and(set_mode(cluster, None, "off").map(drop))
}

fn run(cluster: &mut Cluster) -> Result<()> {
    let loads = start_loads(cluster)?;
    let check = |step: &str| {
        loads.iter().try_for_each(|load| {
            load.wait_for(REQUESTS_PER_STEP, TIMEOUT)?;
            let counts = load.take();
            ensure!(counts.failures + counts.connections_lost == 0, "{step}: {counts:?}");
            Ok(())
        })
    };

    first_connections_work(cluster, app::vip(cluster, SERVICE.name)?)?;
    check("new allocations")?;

    let first = mesh_processes(cluster)?;
    stop_agents(cluster)?;
    check("without agents")?;
    start_agents(cluster)?;
    check("after a restart of the agents")?;
    ensure!(mesh_processes(cluster)? == first, "the agents have not adopted the mesh processes");

    upgrade(cluster, &first)?;
    check("after an upgrade")?;

    cluster.meshctl(&["operator", "ca", "rotate"])?;
    wait_for("the new CA to sign", TIMEOUT, || {
        Ok((api(cluster, "/v1/operator/ca")?["Rotation"] == "settled").then_some(()))
    })?;
    wait_for("the old CA to be retired", TIMEOUT, || cluster.meshctl(&["operator", "ca", "retire"]).map(Some))?;
    check("with a new CA")?;
    check("without the old CA")?;
    set_mode(cluster, None, "off")?;
    check("after leaving the mesh")?;

    drop(loads);
    cluster.meshctl(&["job", "stop", "-detach", "strict"])?;
    wait_for("the replaced processes to exit", TIMEOUT, || {
        Ok(mesh_processes(cluster)?.is_disjoint(&first).then_some(()))
    })
}

/// One from a node through the client, which resolves the service's name and connects anew for each request. The other
/// from the client's network, half of it on connections that stay open.
fn start_loads(cluster: &Cluster) -> Result<[Load; 2]> {
    app::submit_together(cluster, "strict", &[SERVICE, CLIENT])?;
    [SERVICE, CLIENT].iter().try_for_each(|app| app.wait_until_routed(cluster))?;
    let start = |clients, from, to: App<'_>| {
        let to = app::vip(cluster, to.name)?;
        wait_for_status(from, to, "/", 200)?;
        Load::patient(clients, from, to, RATE)
    };
    let client = app::instance(cluster, CLIENT.name)?.network;
    Ok([start(2, &cluster.nodes[0].machine, CLIENT)?, start(8, &client, SERVICE)?])
}

/// To an agent, another file is another release.
fn upgrade(cluster: &mut Cluster, old: &BTreeSet<u32>) -> Result<()> {
    let copy = cluster.lab.dir().join("meshctl");
    std::fs::copy(cluster.binary(), &copy)?;
    cluster.binary = Some(copy.display().to_string());
    stop_agents(cluster).and_then(|()| start_agents(cluster))?;
    wait_for("new mesh processes", TIMEOUT, || {
        Ok((mesh_processes(cluster)?.difference(old).count() == cluster.nodes.len()).then_some(()))
    })
}

fn mesh_processes(cluster: &Cluster) -> Result<BTreeSet<u32>> {
    let of_node = |index| netns::pids_with_argument(&cluster.agent_dir(index).join("connect").to_string_lossy());
    Ok((0..cluster.nodes.len()).map(of_node).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

fn stop_agents(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes.iter_mut().try_for_each(|node| node.agent.take().context("the agent does not run")?.kill())
}

/// Returns when the new agents have applied the routing, and their mesh proxies are ready.
fn start_agents(cluster: &mut Cluster) -> Result<()> {
    (0..cluster.nodes.len()).try_for_each(|index| cluster.start_agent(index, None))?;
    // Only running agents confirm a change.
    set_mode(cluster, Some("strict-unused"), "permissive")?;
    set_mode(cluster, Some("strict-unused"), "inherit").map(drop)
}

/// Runs tasks without a service, in an allocation's network and in the node's, that get one attempt.
fn first_connections_work(cluster: &Cluster, service: SocketAddr) -> Result<()> {
    let group = |mode: &str| {
        format!(
            r#"group "{mode}" {{
              network {{ mode = "{mode}" }}
              restart {{ attempts = 0 }}
              reschedule {{ attempts = 0 }}
              task "call" {{
                driver = "exec"
                config {{
                  command = "/usr/bin/curl"
                  args    = ["-fsS", "--max-time", "30", "http://{service}/"]
                }}
                resources {{
                  cpu    = 50
                  memory = 64
                }}
              }}
            }}
            "#
        )
    };
    let on_n2 = "constraint {\n attribute = \"${node.unique.name}\"\n value = \"n2\"\n}";
    let file = cluster.lab.dir().join("strict-once.nomad.hcl");
    let groups = group("bridge") + &group("host");
    std::fs::write(&file, format!("job \"strict-once\" {{\n type = \"batch\"\n{on_n2}\n{groups}}}\n"))?;
    cluster.meshctl(&["job", "run", "-detach", &file.display().to_string()])?;
    let ended = wait_for("both tasks to end", TIMEOUT, || {
        let allocs = api(cluster, "/v1/job/strict-once/allocations")?;
        let statuses = allocs.as_array().into_iter().flatten().filter_map(|alloc| alloc["ClientStatus"].as_str());
        let ended: Vec<String> = statuses.filter(|it| ["complete", "failed"].contains(it)).map(str::to_owned).collect();
        Ok((ended.len() == 2).then_some(ended))
    })?;
    ensure!(ended == ["complete"; 2], "a first connection has failed: {ended:?}");
    Ok(())
}
