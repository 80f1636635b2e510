//! Guarantees 7 to 9: a change that fails says so and leaves what serves alone. So does a node's bad day.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{self, TIMEOUT};
use netns::{Cluster, Process, wait_for};
use std::fs;

const SHOP: App<'_> = App { tags: &["urlprefix-:80 proto=tcp", "urlprefix-/"], ..App::plain("shop") };

fn fails_with(cluster: &Cluster, command: &[&str], cause: &str) -> Result<()> {
    let binary = cluster.binary();
    let output = cluster.servers[0].machine.command(&[&["timeout", "120", &binary], command].concat()).output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1) && text.contains(cause), "{command:?}, {}: {text}", output.status);
    Ok(())
}

/// The process that listens for the shop.
fn shop_process(cluster: &Cluster) -> Result<String> {
    let listener = app::instance(cluster, "shop")?.network.sh("ss -Hltnp sport = :8080")?;
    Ok(listener.split_once("pid=").context("the shop does not listen")?.1.to_owned())
}

fn ensure_shop_answers(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        for port in [80, 9999] {
            cluster.servers[0].machine.sh(&format!("curl -sSf -m 10 {}:{port}/health", node.address))?;
        }
    }
    Ok(())
}

/// Serves the lab's directory at port 8000 of a node.
fn serve_files(cluster: &Cluster, node: usize) -> Result<Process> {
    let machine = &cluster.nodes[node].machine;
    let directory = cluster.lab.dir().display().to_string();
    let server = cluster.lab.spawn(machine, "files", &["busybox", "httpd", "-f", "-p", "8000", "-h", &directory])?;
    wait_for("the file server", TIMEOUT, || machine.sh("curl -s 127.0.0.1:8000").map(Some))?;
    Ok(server)
}

/// Without a limit or a volume, a job follows Nomad's rules, and its replacements are not prepared.
fn write_with_limit(cluster: &Cluster, app: App<'_>) -> Result<String> {
    let file = app.write(cluster)?;
    fs::write(&file, fs::read_to_string(&file)?.replace("update {", "update {\nmax_parallel = 1"))?;
    Ok(file)
}

fn shop_with_artifact(cluster: &Cluster, name: &str) -> Result<String> {
    let file = write_with_limit(cluster, SHOP)?;
    let block = format!("artifact {{ source = \"http://{}:8000/{name}\" }}\nresources {{", cluster.nodes[0].address);
    fs::write(&file, fs::read_to_string(&file)?.replace("resources {", &block))?;
    Ok(file)
}

#[test]
#[ignore = "needs lab"]
fn a_change_that_cannot_work_fails_and_leaves_the_service_alone() -> Result<()> {
    let mut cluster = app::start_container_cluster("changes", 2)?;
    let _files = [serve_files(&cluster, 0)?, serve_files(&cluster, 1)?];
    let artifact = cluster.lab.dir().join("v1");
    fs::write(&artifact, "1")?;
    cluster.meshctl(&["job", "run", &shop_with_artifact(&cluster, "v1")?])?;
    ensure_shop_answers(&cluster)?;
    let process = shop_process(&cluster)?;

    for (tag, cause) in [
        ("urlprefix-:80 proto=tcp", "shop"),
        ("urlprefix-:8000 proto=tcp", "another program"),
        ("urlprefix-192.0.2.1:81 proto=tcp", "no ready node has the address"),
    ] {
        let admin = App { tags: &[tag], ..App::plain("admin") }.write(&cluster)?;
        fails_with(&cluster, &["job", "run", &admin], cause)?;
    }
    let on_host = |port| App { host_port: Some(port), ..App::named("metrics") }.write(&cluster);
    cluster.meshctl(&["job", "run", &on_host(7000)?])?;
    fails_with(&cluster, &["job", "run", &on_host(80)?], "is a kernel port of service `shop`")?;
    cluster.meshctl(&["job", "scale", "admin", "0"])?;
    wait_for("admin to stop", TIMEOUT, || Ok(app::instances(&cluster, "admin")?.is_empty().then_some(())))?;
    fails_with(&cluster, &["job", "restart", "-batch-size", "1", "admin"], "nothing was restarted")?;
    fails_with(&cluster, &["job", "restart", "admin"], "nothing was restarted")?;

    let at_busy_port = write_with_limit(&cluster, App { host_port: Some(8000), ..SHOP })?;
    fails_with(&cluster, &["job", "run", &at_busy_port], "in use by another program")?;

    fs::write(&artifact, "{{ if }}")?;
    for (source, cause) in [("v1", "template `local/out`"), ("typo", "not found")] {
        let file = shop_with_artifact(&cluster, "v1")?;
        let block = format!("template {{\nsource = \"local/{source}\"\ndestination = \"local/out\"\n}}\nresources {{");
        fs::write(&file, fs::read_to_string(&file)?.replace("resources {", &block))?;
        fails_with(&cluster, &["job", "run", &file], cause)?;
    }

    fs::remove_file(&artifact)?;
    let node = mesh::api(&cluster, "/v1/service/shop")?[0]["NodeID"].as_str().context("no node")?.to_owned();
    fails_with(&cluster, &["node", "drain", "-enable", "-yes", &node], "404")?;
    cluster.meshctl(&["node", "drain", "-disable", "-yes", &node])?;
    fails_with(&cluster, &["job", "restart", "shop"], "404")?;
    let update = shop_with_artifact(&cluster, "v2")?;
    fails_with(&cluster, &["job", "run", &update], "404")?;
    let deployment = mesh::api(&cluster, "/v1/job/shop/deployment")?;
    fails_with(&cluster, &["deployment", "status", "-monitor", deployment["ID"].as_str().context("no ID")?], "404")?;
    ensure!(shop_process(&cluster)? == process, "the shop was restarted");
    ensure_shop_answers(&cluster)?;

    fs::write(cluster.lab.dir().join("v2"), "2")?;
    cluster.meshctl(&["job", "run", &update])?;
    ensure!(shop_process(&cluster)? != process, "the same file was not tried again");
    ensure_shop_answers(&cluster)?;
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn every_command_that_waits_for_a_rollout_fails_with_it() -> Result<()> {
    let mut cluster = app::start_container_cluster("rollouts", 1)?;
    let _files = serve_files(&cluster, 0)?;
    let artifact = cluster.lab.dir().join("v1");
    let submit = |build: &str, flags: &[&str]| {
        let file = shop_with_artifact(&cluster, "v1")?;
        let policy = "count = 2\nupdate {\ncanary = 1\nhealthy_deadline = \"10s\"\nprogress_deadline = \"11s\"\n}";
        let text = fs::read_to_string(&file)?.replace("count = 1", policy);
        fs::write(&file, text.replace("env {", &format!("env {{\nBUILD = {build:?}")))?;
        cluster.meshctl(&[&["job", "run"], flags, &[&file]].concat())
    };
    fs::write(&artifact, "1")?;
    submit("1", &[])?;
    submit("2", &["-detach"])?;
    wait_for("a healthy canary", TIMEOUT, || {
        let deployment = mesh::api(&cluster, "/v1/job/shop/deployment")?;
        Ok((deployment["JobVersion"] == 1 && deployment["TaskGroups"]["shop"]["HealthyAllocs"] == 1).then_some(()))
    })?;

    // From now on, no further allocation can start.
    fs::remove_file(&artifact)?;
    fails_with(&cluster, &["job", "promote", "shop"], "404")?;
    fails_with(&cluster, &["job", "revert", "shop", "0"], "404")?;
    fails_with(&cluster, &["job", "scale", "shop", "3"], "404")?;
    cluster.meshctl(&["job", "stop", "shop"])?;
    fails_with(&cluster, &["job", "start", "shop"], "404")?;
    cluster.lab.passed();
    Ok(())
}

const REPORT: &str = r#"job "report" {
  type = "batch"
  task "report" {
    driver = "exec"
    config {
      command = "/bin/sleep"
      args    = ["20"]
    }
  }
}"#;

/// Waits until all of the job's allocations have this status.
fn wait_for_status(cluster: &Cluster, job: &str, status: &str) -> Result<()> {
    wait_for(&format!("{job} to be {status}"), 2 * TIMEOUT, || {
        let allocs = mesh::api(cluster, &format!("/v1/job/{job}/allocations"))?;
        let all = allocs.as_array().context("no list")?;
        Ok((!all.is_empty() && all.iter().all(|alloc| alloc["ClientStatus"] == status)).then_some(()))
    })
}

fn kill_agent(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes[0].agent.take().context("no agent")?.kill()
}

fn wait_for_log(cluster: &Cluster, text: &str) -> Result<()> {
    let agent = cluster.nodes[0].agent.as_ref().context("no agent")?;
    wait_for(text, TIMEOUT, || Ok(agent.log().contains(text).then_some(())))
}

#[test]
#[ignore = "needs lab"]
fn a_single_node_keeps_its_tasks_on_a_bad_day() -> Result<()> {
    let mut cluster = app::start_container_cluster("bad-day", 1)?;
    cluster.meshctl(&["job", "run", &SHOP.write(&cluster)?])?;
    let process = shop_process(&cluster)?;
    // A deployment shows that the node has acted on all that the servers want.
    let ensure_unharmed = |cluster: &Cluster, next_job: &str| -> Result<()> {
        cluster.meshctl(&["job", "run", &App::named(next_job).write(cluster)?])?;
        ensure!(shop_process(cluster)? == process, "the shop was restarted before {next_job}");
        ensure_shop_answers(cluster)
    };

    let canary = App { group: "update { canary = 1 }", env: &[("BUILD", "2")], ..SHOP };
    canary.submit(&cluster)?;
    wait_for("the canary", TIMEOUT, || Ok((app::instances(&cluster, "shop")?.len() == 2).then_some(())))?;
    app::submit_text(&cluster, "report", REPORT)?;
    wait_for_status(&cluster, "report", "running")?;
    kill_agent(&mut cluster)?;
    wait_for_status(&cluster, "shop", "lost")?;
    wait_for_status(&cluster, "report", "lost")?;
    cluster.meshctl(&["system", "gc"])?;
    cluster.start_agent(0, None)?;
    wait_for_status(&cluster, "report", "complete")?;
    wait_for_status(&cluster, "shop", "running")?;
    cluster.meshctl(&["job", "revert", "shop", "0"])?;
    wait_for("the canary's end", TIMEOUT, || {
        Ok(cluster.meshctl(&["job", "allocs", "shop"])?.contains("complete").then_some(()))
    })?;
    ensure_unharmed(&cluster, "after-absence")?;

    kill_agent(&mut cluster)?;
    fs::write(cluster.agent_dir(0).join("state.redb"), [7; 8192])?;
    cluster.start_agent(0, None)?;
    wait_for_log(&cluster, "rebuilt the state file from the servers allocations=2")?;
    ensure_unharmed(&cluster, "after-corruption")?;

    // The server goes back to before a job, while the node's agent restarts too.
    let directory = cluster.server_dir(0).display().to_string();
    cluster.servers[0].process.take().context("no server")?.stop()?;
    cluster.client.sh(&format!("cp -a {directory} {directory}.old"))?;
    cluster.resume_server(0)?;
    app::instance(&cluster, "shop")?;
    ensure_unharmed(&cluster, "newer")?;
    let newer = app::instance(&cluster, "newer")?.alloc_id;
    cluster.nodes[0].agent.take().context("no agent")?.stop()?;
    cluster.servers[0].process.take().context("no server")?.kill()?;
    fs::remove_dir_all(&directory)?;
    fs::rename(format!("{directory}.old"), &directory)?;
    cluster.resume_server(0)?;
    cluster.start_agent(0, None)?;
    ensure!(app::instance(&cluster, "newer")?.alloc_id == newer, "the newer job was replaced");
    ensure_unharmed(&cluster, "after-revert")?;

    // The node cannot tell the restored servers what it runs, which does not mean that all has ended.
    let snapshot = cluster.lab.dir().join("snapshot").display().to_string();
    cluster.meshctl(&["operator", "snapshot", "save", &snapshot])?;
    kill_agent(&mut cluster)?;
    fs::remove_file(cluster.agent_dir(0).join("state.redb"))?;
    cluster.servers[0].process.take().context("no server")?.kill()?;
    cluster.restore_first_server(&snapshot)?;
    let token = cluster.token("agent")?;
    cluster.start_agent(0, Some(&token))?;
    ensure_unharmed(&cluster, "after-restore")?;

    kill_agent(&mut cluster)?;
    cluster.servers[0].process.take().context("no server")?.kill()?;
    fs::remove_dir_all(cluster.server_dir(0))?;
    cluster.start_servers()?;
    let token = cluster.token("agent")?;
    cluster.start_agent(0, Some(&token))?;
    wait_for_log(&cluster, "joining would stop them all")?;
    ensure_shop_answers(&cluster)?;
    cluster.lab.passed();
    Ok(())
}
