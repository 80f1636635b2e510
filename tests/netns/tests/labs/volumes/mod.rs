//! The data of host volumes on real nodes: claims, the commands of backups, failures, permissions and drains. The page
//! "Run a database" and the chaos test cover paused backups and moves under faults.

mod records;
mod recovery;

use anyhow::{Context, Result, ensure};
use netns::mesh::{TIMEOUT, api};
use netns::{Cluster, ClusterOptions, wait_for};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

const JOB: &str = r#"job "db" {
  group "db" {
    update { min_healthy_time = "1s" }
    disconnect {
      lost_after = "24h"
      replace    = false
    }
    volume "data" {
      type   = "host"
      source = "data"
      sticky = true
    }
    task "app" {
      driver      = "exec"
      kill_signal = "SIGKILL"
      volume_mount {
        volume      = "data"
        destination = "/data"
      }
      config {
        command = "/bin/sh"
        args    = ["-c", "echo start >>/data/log; exec sleep 600"]
      }
    }
  }
}"#;

const COMMANDS: &str = r#"backup {
  before = ["/bin/sh", "-c", "touch /data/locked"]
  after  = ["/bin/rm", "/data/locked"]
}"#;

#[test]
#[ignore = "needs lab"]
fn a_volume_is_found_again_backed_up_and_named_by_a_drain() -> Result<()> {
    let mut cluster = start()?;
    let data = create(&cluster, "data", "n1", COMMANDS)?;
    cluster.meshctl(&["job", "run", &write(&cluster, "db.nomad.hcl", JOB)?])?;
    create(&cluster, "data", "n2", "")?;
    commands_run_around_a_backup(&cluster)?;
    a_node_that_never_had_the_share_makes_no_backup(&cluster)?;
    a_static_volume_is_restored_only_when_it_is_empty(&cluster)?;
    a_forced_restore_keeps_the_data_of_a_mount_point(&cluster)?;
    a_broken_store_hides_no_backup_of_another(&cluster)?;
    an_empty_backup_is_not_restored_unasked(&cluster)?;
    a_failed_backup_is_an_event(&cluster)?;
    a_move_strands_no_batch_job(&cluster)?;
    backups_need_their_capability_in_their_namespace(&cluster)?;

    // The only node that takes work has an empty volume of the same name.
    cluster.meshctl(&["job", "scale", "-detach", "db", "0"])?;
    wait_for("the allocation to be collected", TIMEOUT, || {
        cluster.meshctl(&["system", "gc"])?;
        Ok((api(&cluster, "/v1/job/db/allocations")?[0].is_null()).then_some(()))
    })?;
    cluster.meshctl(&["node", "eligibility", "-disable", "n1"])?;
    cluster.meshctl(&["job", "scale", "-detach", "db", "1"])?;
    shows(&cluster, &["job", "status", "db"], "volume `data` is on node `n1`")?;
    cluster.meshctl(&["node", "eligibility", "-enable", "n1"])?;
    wait_for("the second start", TIMEOUT, || {
        Ok((fs::read_to_string(data.join("log"))? == "start\nstart\n").then_some(()))
    })?;

    ensure!(fs::write(data.join("filler"), vec![1; 200 << 20]).is_err(), "the disk is not full");
    shows(&cluster, &["volume", "status"], "(full)")?;
    shows(&cluster, &["job", "status", "db"], "is full")?;
    fs::remove_file(data.join("filler"))?;

    let slow = create(&cluster, "slow", "n1", "move {\non_drain = true\nrate = \"100KB\"\n}")?;
    fs::write(slow.join("file"), vec![1; 30 << 20])?;
    cluster.meshctl(&["node", "drain", "-enable", "-detach", "-yes", "n1"])?;
    shows(&cluster, &["operator", "api", "/v1/volumes/status"], "so the drain waits")?;
    // At its rate, the move would take five minutes.
    cluster.meshctl(&["node", "drain", "-enable", "-force", "-yes", "n1"])?;
    wait_for("the move", TIMEOUT, || path_of(&cluster, "slow", "n2").map(Some))?;
    cluster.meshctl(&["node", "eligibility", "-enable", "n1"])?;
    wait_for("the third start", TIMEOUT, || {
        Ok((fs::read_to_string(data.join("log"))?.lines().count() == 3).then_some(()))
    })?;
    a_lost_node_is_replaced_as_the_manual_says(&cluster)?;
    a_new_volume_of_the_same_name_is_not_the_claimed_one(&cluster)?;
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn a_backup_follows_writers_that_are_missing_start_or_restart() -> Result<()> {
    let mut cluster = start()?;
    let held =
        COMMANDS.replace("touch /data/locked", "touch /data/locked; while [ -e /data/hold ]; do sleep 0.1; done");
    let data = create(&cluster, "data", "n1", &held)?;
    let line = format!("{:?} volume backup data 2>&1", netns::artifacts::binary());
    let output = cluster.servers[0].machine.run(&["sh", "-c", &line])?;
    ensure!(output.contains("`before` has not run"), "{output}");

    cluster.meshctl(&["job", "run", &write(&cluster, "db.nomad.hcl", JOB)?])?;
    let begin_backup = || {
        fs::write(data.join("hold"), "")?;
        cluster.meshctl(&["volume", "backup", "-detach", "data"])?;
        wait_for("`before`", TIMEOUT, || Ok(data.join("locked").exists().then_some(())))
    };
    begin_backup()?;
    let short = JOB.replace("job \"db\" {", "job \"short\" {\ntype = \"batch\"").replace("exec sleep 600", "true");
    let short = short.replace("update { min_healthy_time = \"1s\" }", "");
    cluster.meshctl(&["job", "run", "-detach", &write(&cluster, "short.nomad.hcl", &short)?])?;
    wait_for("the short job", TIMEOUT, || {
        Ok((api(&cluster, "/v1/job/short/allocations")?[0]["ClientStatus"] == "complete").then_some(()))
    })?;
    cluster.meshctl(&["job", "stop", "-purge", "short"])?;
    fs::remove_file(data.join("hold"))?;
    shows(&cluster, &["operator", "api", "/v1/volumes/status"], "was started, stopped or signaled")?;

    begin_backup()?;
    cluster.meshctl(&["job", "restart", "db"])?;
    wait_for("`after`", TIMEOUT, || Ok((!data.join("locked").exists()).then_some(())))?;

    // Without any limit on disruptions, the volume alone makes a replacement wait for its preparation.
    let output = cluster.meshctl(&["job", "restart", "-reschedule", "-yes", "db"])?;
    let allocs = api(&cluster, "/v1/job/db/allocations")?.to_string();
    ensure!(output.contains("replaced by") && allocs.contains("Restart Queued"), "{output}\n{allocs}");
    cluster.lab.passed();
    Ok(())
}

fn a_lost_node_is_replaced_as_the_manual_says(cluster: &Cluster) -> Result<()> {
    let empty = api(cluster, &format!("/v1/volumes/status?volume=data&node_id={}", node_id(cluster, "n2")?))?;
    cluster.meshctl(&["volume", "delete", "-type", "host", empty[0]["ID"].as_str().unwrap_or_default()])?;
    cluster.disconnect(&cluster.nodes[0].machine)?;
    let delete = ["volume", "delete", "-type", "host", "-force", "data"];
    wait_for("the advice", TIMEOUT, || refused(cluster, &delete, "meshctl node bar n1").map(Some))?;

    cluster.meshctl(&["node", "bar", "n1"])?;
    let allocs = api(cluster, "/v1/job/db/allocations")?;
    let waiting = allocs.as_array().into_iter().flatten().find(|alloc| alloc["DesiredStatus"] == "run");
    cluster.meshctl(&[
        "alloc",
        "stop",
        "-detach",
        waiting.and_then(|alloc| alloc["ID"].as_str()).unwrap_or_default(),
    ])?;
    wait_for("the deletion", TIMEOUT, || cluster.meshctl(&delete).map(Some))?;
    cluster.meshctl(&["volume", "restore", "data"])?;
    let claims = api(cluster, "/v1/volumes/claims")?;
    cluster.meshctl(&["volume", "claim", "delete", "-y", claims[0]["ID"].as_str().unwrap_or_default()])?;
    let log = path_of(cluster, "data", "n2")?.join("log");
    wait_for("a start on the restored data", TIMEOUT, || {
        Ok((fs::read_to_string(&log)? == "start\nstart\n").then_some(()))
    })
}

fn a_new_volume_of_the_same_name_is_not_the_claimed_one(cluster: &Cluster) -> Result<()> {
    cluster.meshctl(&["job", "scale", "-detach", "db", "0"])?;
    let kept = path_of(cluster, "data", "n2")?.with_extension("deleted");
    wait_for("the deletion", TIMEOUT, || cluster.meshctl(&["volume", "delete", "-type", "host", "data"]).map(Some))?;
    ensure!(kept.join("log").exists(), "the deleted volume's data is gone at once");
    let log = create(cluster, "data", "n2", "backup { after = [\"/bin/true\"] }")?.join("log");
    cluster.meshctl(&["job", "scale", "-detach", "db", "1"])?;
    shows(cluster, &["job", "status", "db"], "is not the one that had")?;
    ensure!(!log.exists(), "the job has started on the empty volume");

    let claims = api(cluster, "/v1/volumes/claims")?;
    cluster.meshctl(&["volume", "claim", "delete", "-y", claims[0]["ID"].as_str().unwrap_or_default()])?;
    wait_for("a start", TIMEOUT, || Ok(log.exists().then_some(())))?;
    // `after` alone does nothing for the files that were read before it, so the writer is paused.
    let output = cluster.meshctl(&["volume", "backup", "data"])?;
    ensure!(output.contains("Paused the writers"), "{output}");

    fs::remove_dir_all(cluster.lab.dir().join("backups/namespaces"))?;
    refused(cluster, &["volume", "backup", "data"], "mount the store")
}

fn start() -> Result<Cluster> {
    let mut cluster = Cluster::create("volumes", ClusterOptions { servers: 1, nodes: 2 })?;
    let [backups, files, volumes] = ["backups", "files", "volumes"].map(|name| cluster.lab.dir().join(name));
    fs::create_dir(&backups)?;
    cluster.lab.small_disk(&files, 100)?;
    cluster.lab.small_disk(&volumes, 100)?;
    let password = write(&cluster, "password", "secret")?;
    let other = cluster.lab.dir().join("other-backups");
    fs::create_dir(&other)?;
    let other_password = write(&cluster, "other-password", "secret")?;
    let settings = format!(
        r#"client {{
          host_volumes_dir = {volumes:?}
          host_volume "files" {{ path = {files:?} }}
          backup_store "default" {{
            destination   = {backups:?}
            password_file = {password:?}
          }}
          backup_store "other" {{
            destination   = {other:?}
            password_file = {other_password:?}
          }}
        }}"#
    );
    cluster.agent_flags = vec!["--config".to_owned(), write(&cluster, "stores.hcl", &settings)?];
    cluster.start_servers()?;
    cluster.start_agents()?;
    Ok(cluster)
}

fn commands_run_around_a_backup(cluster: &Cluster) -> Result<()> {
    let output = cluster.meshctl(&["volume", "backup", "-node", "n1", "data"])?;
    ensure!(output.contains("consistent: yes (commands run)"), "{output}");
    cluster.meshctl(&["volume", "restore", "-from-node", "n1", "-node", "n2", "-to", "copy", "data"])?;
    ensure!(path_of(cluster, "copy", "n2")?.join("locked").exists(), "`before` ran too late");
    ensure!(!path_of(cluster, "data", "n1")?.join("locked").exists(), "`after` did not run");
    Ok(())
}

/// n1 has made a backup, and n2 none.
fn a_node_that_never_had_the_share_makes_no_backup(cluster: &Cluster) -> Result<()> {
    let [mount_point, share] = ["backups", "share"].map(|name| cluster.lab.dir().join(name));
    fs::rename(&mount_point, &share)?;
    fs::create_dir(&mount_point)?;
    refused(cluster, &["volume", "backup", "-node", "n2", "data"], "-start-anew")?;
    refused(cluster, &["volume", "backups", "-node", "n1", "data"], "mount it")?;
    fs::remove_dir(&mount_point).context("the node has written to its own disk")?;
    Ok(fs::rename(&share, &mount_point)?)
}

fn a_static_volume_is_restored_only_when_it_is_empty(cluster: &Cluster) -> Result<()> {
    let file = cluster.lab.dir().join("files/note");
    fs::write(&file, "first")?;
    cluster.meshctl(&["volume", "backup", "-node", "n1", "files"])?;
    fs::write(&file, "second")?;
    let restore = ["volume", "restore", "-node", "n1", "files"];
    refused(cluster, &restore, "-force")?;
    ensure!(fs::read_to_string(&file)? == "second");
    fs::remove_file(&file)?;
    cluster.meshctl(&restore)?;
    ensure!(fs::read_to_string(&file)? == "first");
    Ok(())
}

fn a_forced_restore_keeps_the_data_of_a_mount_point(cluster: &Cluster) -> Result<()> {
    let file = cluster.lab.dir().join("files/note");
    fs::write(&file, "third")?;
    cluster.meshctl(&["volume", "restore", "-force", "-node", "n1", "files"])?;
    let status = api(cluster, &format!("/v1/volumes/status?volume=files&node_id={}", node_id(cluster, "n1")?))?;
    let kept = status[0]["Condition"]["Replaced"][0]["HostPath"].as_str().context("no replaced data")?;
    ensure!(fs::read_to_string(&file)? == "first" && fs::read_to_string(format!("{kept}/note"))? == "third");
    Ok(())
}

fn a_move_strands_no_batch_job(cluster: &Cluster) -> Result<()> {
    let log = create(cluster, "work", "n1", "")?.join("log");
    let run = |name: &str, settings: &str| {
        let pin = "constraint {\nattribute = \"${node.unique.name}\"\nvalue = \"n1\"\n}";
        let volume = "volume \"data\" {\ntype = \"host\"\nsource = \"work\"\n}";
        let task = &JOB[JOB.find("task ").unwrap_or_default()..];
        let job = format!("job {name:?} {{\n{settings}\n{pin}\ngroup \"g\" {{\n{volume}\n{task}");
        cluster.meshctl(&["job", "run", "-detach", &write(cluster, "batch.nomad.hcl", &job)?])
    };
    run("later", "type = \"batch\"\nparameterized {}")?;
    refused(cluster, &["volume", "move", "work"], "could not run on node")?;
    run("once", "type = \"sysbatch\"")?;
    wait_for("the sysbatch job", TIMEOUT, || Ok(log.exists().then_some(())))?;
    refused(cluster, &["volume", "move", "work"], "would not start again")?;
    cluster.meshctl(&["job", "stop", "-detach", "once"]).map(drop)
}

fn a_broken_store_hides_no_backup_of_another(cluster: &Cluster) -> Result<()> {
    fs::remove_file(cluster.lab.dir().join("other-password"))?;
    let listed = cluster.meshctl(&["volume", "backups", "-node", "n1", "files"])?;
    ensure!(listed.contains("yes (no writer)"), "{listed}");
    write(cluster, "other-password", "secret").map(drop)
}

fn an_empty_backup_is_not_restored_unasked(cluster: &Cluster) -> Result<()> {
    let file = create(cluster, "wiped", "n1", "")?.join("file");
    fs::write(&file, "rows")?;
    cluster.meshctl(&["volume", "backup", "wiped"])?;
    fs::remove_file(&file)?;
    cluster.meshctl(&["volume", "backup", "wiped"])?;
    refused(cluster, &["volume", "restore", "wiped"], "is empty, unlike the older")?;
    cluster.meshctl(&["volume", "delete", "-type", "host", "wiped"]).map(drop)
}

fn a_failed_backup_is_an_event(cluster: &Cluster) -> Result<()> {
    write(cluster, "password", "another")?;
    refused(cluster, &["volume", "backup", "-node", "n1", "data"], "password")?;
    write(cluster, "password", "secret")?;
    shows(cluster, &["node", "status", "n1"], "backup")?;
    shows(cluster, &["job", "status", "db"], "Backup of volume data on n1 FAILED")?;
    let metrics = cluster.nodes[0].machine.sh("curl -s http://127.0.0.1:4646/v1/metrics?format=prometheus")?;
    let failed = r#"meshctl_volume_backup_failed{node="n1",namespace="default",volume="data"} 1"#;
    ensure!(metrics.contains(failed), "{metrics}");
    Ok(())
}

fn backups_need_their_capability_in_their_namespace(cluster: &Cluster) -> Result<()> {
    cluster.meshctl(&["namespace", "apply", "other"])?;
    let rules = r#"namespace "default" { policy = "write" }
                   namespace "other" { capabilities = ["host-volume-write", "host-volume-backup"] }"#;
    cluster.meshctl(&["acl", "policy", "apply", "tenant", &write(cluster, "policy.hcl", rules)?])?;
    let token: Value =
        serde_json::from_str(&cluster.meshctl(&["acl", "token", "create", "-json", "-policy", "tenant"])?)?;
    let token = format!("-token={}", token["SecretID"].as_str().context("the token has no secret")?);
    refused(cluster, &["volume", "backups", &token, "data"], "403")?;
    refused(cluster, &["volume", "backup", &token, "-node", "n1", "data"], "403")?;
    for name in ["data", "files", "../default/data"] {
        let restore = ["volume", "restore", &token, "-namespace=other", "-to", "stolen", name];
        ensure!(cluster.meshctl(&restore).is_err(), "another namespace has restored {name}");
    }
    Ok(())
}

/// Returns the volume's directory.
fn create(cluster: &Cluster, name: &str, node: &str, more: &str) -> Result<PathBuf> {
    let id = node_id(cluster, node)?;
    let text =
        format!("type = \"host\"\nname = {name:?}\nnode_id = {id:?}\nparameters {{ mode = \"0777\" }}\n{more}\n");
    cluster.meshctl(&["volume", "create", &write(cluster, "volume.hcl", &text)?])?;
    path_of(cluster, name, node)
}

fn path_of(cluster: &Cluster, name: &str, node: &str) -> Result<PathBuf> {
    let found = api(cluster, &format!("/v1/volumes/status?volume={name}&node_id={}", node_id(cluster, node)?))?;
    found[0]["HostPath"].as_str().map(PathBuf::from).with_context(|| format!("{node} has no volume {name}"))
}

fn node_id(cluster: &Cluster, name: &str) -> Result<String> {
    let nodes = api(cluster, "/v1/nodes")?;
    let node = nodes.as_array().into_iter().flatten().find(|node| node["Name"] == name);
    node.and_then(|node| node["ID"].as_str()).map(str::to_owned).with_context(|| format!("no node {name}"))
}

fn shows(cluster: &Cluster, command: &[&str], text: &str) -> Result<()> {
    wait_for(&format!("`{text}` in {command:?}"), TIMEOUT, || {
        let output = cluster.meshctl(command)?;
        ensure!(output.contains(text), "{output}");
        Ok(Some(()))
    })
}

fn refused(cluster: &Cluster, command: &[&str], reason: &str) -> Result<()> {
    let error = cluster.meshctl(command).err().with_context(|| format!("{command:?} has succeeded"))?;
    ensure!(format!("{error:#}").contains(reason), error);
    Ok(())
}

fn write(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let file = cluster.lab.dir().join(name);
    fs::write(&file, text)?;
    Ok(file.display().to_string())
}
