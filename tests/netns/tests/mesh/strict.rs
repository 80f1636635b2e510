//! Life in a strict cluster: new work, restarted agents and a new certificate authority fail no request.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{TIMEOUT, api, set_mode, wait_for_status};
use netns::traffic::http_load::Load;
use netns::{Cluster, wait_for};
use std::net::SocketAddr;

const SERVICE: App<'static> = App { node: Some("n1"), ..App::named("strict-db") };
const CLIENT: App<'static> = App { node: Some("n2"), calls: &["strict-db"], ..App::named("strict-web") };
/// Requests per second. For each, the client opens a new connection to the service.
const RATE: u32 = 40;
const REQUESTS_PER_STEP: u64 = 20;

pub fn new_work_restarts_and_a_new_ca_fail_no_request(cluster: &mut Cluster) -> Result<()> {
    set_mode(cluster, None, "strict")?;
    let outcome = run(cluster);
    set_mode(cluster, None, "off")?;
    outcome
}

fn run(cluster: &mut Cluster) -> Result<()> {
    app::submit_together(cluster, "strict", &[SERVICE, CLIENT])?;
    [SERVICE, CLIENT].iter().try_for_each(|app| app.wait_until_routed(cluster))?;
    // From the other node, so that a request crosses the network in both directions.
    let (node, client) = (cluster.nodes[0].machine.clone(), app::vip(cluster, CLIENT.name)?);
    wait_for_status(&node, client, "/", 200)?;
    let load = Load::of_clients(2, &node, client, RATE)?;
    let check = |step: &str| {
        load.wait_for(REQUESTS_PER_STEP, TIMEOUT)?;
        let counts = load.take();
        ensure!(counts.failures == 0, "{step}: {} failures, the first: {:?}", counts.failures, counts.first_error);
        Ok(())
    };

    first_connections_work(cluster, app::vip(cluster, SERVICE.name)?)?;
    check("new allocations")?;

    cluster.nodes.iter_mut().try_for_each(|node| node.agent.take().context("its agent runs")?.kill())?;
    check("without agents")?;
    (0..cluster.nodes.len()).try_for_each(|index| cluster.start_agent(index, None))?;
    wait_for("both nodes to be ready again", TIMEOUT, || {
        Ok((api(cluster, "/v1/mesh/mtls")?["Settled"] == true).then_some(()))
    })?;
    check("restarted agents")?;

    cluster.meshctl(&["operator", "ca", "rotate"])?;
    wait_for("the new CA to sign", TIMEOUT, || {
        Ok((api(cluster, "/v1/operator/ca")?["Rotation"] == "settled").then_some(()))
    })?;
    wait_for("the old CA to be retired", TIMEOUT, || cluster.meshctl(&["operator", "ca", "retire"]).map(Some))?;
    check("a new CA")?;
    check("without the old CA")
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
                  args    = ["-fsS", "--max-time", "10", "http://{service}/"]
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
