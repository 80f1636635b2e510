//! Two volumes of one task, with their backups in a real S3 server that has a bad day, and then their node dies.

use super::{JOB, create, path_of, refused, shows, write};
use anyhow::{Context, Result, ensure};
use netns::mesh::{TIMEOUT, api};
use netns::s3::{Fault, S3};
use netns::{Cluster, ClusterOptions, wait_for};
use std::fs;

const POLICY: &str = "backup {\nstore = \"s3\"\nverify_percent = 100\n}";
const SECOND_VOLUME: &str = "volume \"wal\" {\ntype = \"host\"\nsource = \"wal\"\n}\ntask ";
const SECOND_MOUNT: &str = "volume_mount {\nvolume = \"wal\"\ndestination = \"/wal\"\n}\nconfig {";

#[test]
#[ignore = "needs lab, seaweedfs"]
fn a_tasks_volumes_outlast_a_bad_store_and_their_node() -> Result<()> {
    let mut cluster = Cluster::create("recovery", ClusterOptions { servers: 1, nodes: 2 })?;
    cluster.stop_captures();
    let s3 = S3::start(&cluster, &write(&cluster, "password", "secret")?)?;
    cluster.agent_flags =
        vec!["--config".to_owned(), write(&cluster, "s3.hcl", &format!("client {{\n{}\n}}", s3.store))?];
    cluster.start_servers()?;
    cluster.start_agents()?;
    for name in ["data", "wal"] {
        netns::sh(&format!(
            "dd if=/dev/urandom bs=1M count=1 of={}",
            create(&cluster, name, "n2", POLICY)?.join("table").display()
        ))?;
    }
    let job = JOB.replace("task ", SECOND_VOLUME).replace("config {", SECOND_MOUNT);
    cluster.meshctl(&["job", "run", &write(&cluster, "db.nomad.hcl", &job)?])?;
    cluster.meshctl(&["volume", "move", "data"])?;
    wait_for_starts(&cluster, "n1", 2)?;

    backups_outlast_faults(&cluster, &s3)?;
    a_restore_stops_nothing_until_it_has_the_data(&cluster, &s3)?;
    one_command_recovers_both(&cluster)?;

    // The earlier recovery says nothing about a node that has fallen silent since.
    refused(&cluster, &["volume", "recover", "-yes", "-to", "n1", "data"], "still has it")?;
    refused(&cluster, &["volume", "recover", "-yes", "-backup", "0123", "data"], "still has it")?;
    a_lost_directory_is_recovered_beside_a_volume_that_begins_anew(&cluster)?;
    cluster.nodes[0].agent.take().context("no agent")?.kill()?;
    refused(&cluster, &["volume", "recover", "-yes", "data"], "does not answer")?;
    cluster.lab.passed();
    Ok(())
}

fn backups_outlast_faults(cluster: &Cluster, s3: &S3) -> Result<()> {
    let faults = [Fault::AskForChecksum, Fault::None, Fault::Unavailable, Fault::Close, Fault::None, Fault::Stall];
    s3.behavior.lock().faults.extend(faults);
    s3.behavior.lock().bytes_per_second = Some(1e6);
    ensure!(cluster.meshctl(&["volume", "backup", "data"])?.contains("writers paused"));
    ensure!(s3.behavior.lock().uploads_with_checksum > 0);
    ensure!(api(cluster, "/v1/volumes/backups?volume=data")?[0]["VerifiedAt"].as_u64() > Some(0));
    let time_of = |name| anyhow::Ok(api(cluster, &format!("/v1/volumes/backups?volume={name}"))?[0]["Time"].clone());
    ensure!(time_of("wal")?.is_u64() && time_of("wal")? == time_of("data")?, "the volumes are not of one pause");

    // The store loses all data, and the next backup brings the files' content back.
    let first = api(cluster, "/v1/volumes/backups?volume=wal")?[0].take();
    let repository = first["Repository"].as_str().context("no backup")?;
    cluster.servers[0].machine.sh(&format!(
        "curl -fs -X DELETE http://127.0.0.1:8888/buckets/backups/volumes/{repository}/data?recursive=true"
    ))?;
    shows(cluster, &["volume", "backups", "wal"], "BROKEN")?;
    refused(cluster, &["volume", "verify", "wal"], "broken")?;
    refused(cluster, &["volume", "restore", "-force", "wal"], "broken")?;
    cluster.meshctl(&["volume", "backups", "-delete", first["ID"].as_str().unwrap_or_default(), "wal"])?;
    cluster.meshctl(&["volume", "backup", "wal"])?;
    cluster.meshctl(&["volume", "verify", "-all", "wal"]).map(drop)
}

fn a_restore_stops_nothing_until_it_has_the_data(cluster: &Cluster, s3: &S3) -> Result<()> {
    fs::write(path_of(cluster, "data", "n1")?.join("newer"), "")?;
    s3.behavior.lock().faults.push_back(Fault::Stall);
    cluster.meshctl(&["volume", "restore", "-force", "-detach", "data"])?;
    wait_for("the stall", TIMEOUT, || Ok(s3.behavior.lock().faults.is_empty().then_some(())))?;
    cluster.meshctl(&["volume", "backup", "-cancel", "data"])?;
    ensure!(api(cluster, "/v1/job/db/allocations")?[2].is_null(), "the writer was replaced");

    cluster.meshctl(&["volume", "restore", "-force", "data"])?;
    let status = api(cluster, "/v1/volumes/status?volume=data")?;
    let kept = status[0]["Condition"]["Replaced"][0]["HostPath"].as_str().context("no replaced data")?;
    ensure!(fs::exists(format!("{kept}/newer"))? && !path_of(cluster, "data", "n1")?.join("newer").exists());
    wait_for_starts(cluster, "n1", 3)
}

fn one_command_recovers_both(cluster: &Cluster) -> Result<()> {
    let old_table = path_of(cluster, "wal", "n1")?.join("table");
    refused(cluster, &["volume", "recover", "-yes", "data"], "still has it")?;
    cluster.disconnect(&cluster.nodes[0].machine)?;
    shows(cluster, &["job", "status", "db"], "meshctl volume recover data")?;
    refused(cluster, &["volume", "recover", "data"], "nothing was changed")?;
    cluster.meshctl(&["volume", "recover", "-yes", "-detach", "data"])?;
    ensure!(cluster.meshctl(&["volume", "recover", "-wait-timeout=60", "data"])?.contains("Job db is healthy"));
    wait_for_starts(cluster, "n2", 3)?;

    cluster.reconnect(&cluster.nodes[0].machine)?;
    shows(cluster, &["node", "status", "n1"], "is stale")?;
    ensure!(fs::read(path_of(cluster, "wal", "n2")?.join("table"))? == fs::read(old_table)?);
    cluster.meshctl(&["volume", "backup", "data"])?;
    wait_for_starts(cluster, "n2", 3)
}

fn a_lost_directory_is_recovered_beside_a_volume_that_begins_anew(cluster: &Cluster) -> Result<()> {
    fs::remove_dir_all(path_of(cluster, "data", "n2")?)?;
    fs::remove_dir_all(path_of(cluster, "wal", "n2")?)?;
    shows(cluster, &["volume", "status", "data"], "unavailable")?;
    shows(cluster, &["volume", "status", "wal"], "unavailable")?;
    refused(cluster, &["volume", "recover", "-yes", "-empty", "other", "data"], "not among")?;
    ensure!(cluster.meshctl(&["volume", "recover", "-yes", "-empty", "wal", "data"])?.contains("wal goes on EMPTY"));
    ensure!(path_of(cluster, "data", "n1")?.join("table").exists());
    ensure!(!path_of(cluster, "wal", "n1")?.join("table").exists());
    Ok(())
}

fn wait_for_starts(cluster: &Cluster, node: &str, count: usize) -> Result<()> {
    wait_for(&format!("start {count} on {node}"), TIMEOUT, || {
        Ok((fs::read_to_string(path_of(cluster, "data", node)?.join("log"))?.lines().count() == count).then_some(()))
    })
}
