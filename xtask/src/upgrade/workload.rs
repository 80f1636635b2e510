//! What runs in the cluster and what is stored there while it is upgraded.

use super::TIMEOUT;
use anyhow::{Context, Result, ensure};
use netns::cluster::Node;
use netns::docker::IMAGE;
use netns::http::Connection;
use netns::tasks::Tasks;
use netns::{Cluster, Process, instances, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use test_images::programs;
use test_images::registry::Storage;

/// Web servers behind port 80 of every node and behind its HTTP ingress.
const WEB: &str = include_str!("web.nomad.hcl");
/// Every node has a registry here, where no runtime asks for TLS.
const REGISTRY: &str = "127.0.0.1:5000";
pub(super) const INSTANCES: usize = 6;

/// Jobs with a task `t` each: their names, and what is special about them.
const JOBS: [(&str, &str, &str); 6] = [
    ("host", "", r#"driver = "raw_exec""#),
    (
        "container",
        // The first node may have the built-in runtime, which lacks the engine's image.
        r#"constraint {
          attribute = "${node.unique.name}"
          operator  = "!="
          value     = "n1"
        }"#,
        r#"driver = "docker""#,
    ),
    (
        "volume",
        r#"volume "data" {
          type   = "host"
          source = "data"
        }"#,
        r#"driver = "exec"
        volume_mount {
          volume      = "data"
          destination = "/data"
        }"#,
    ),
    ("batch", "", r#"driver = "exec""#),
    ("ended", "", r#"driver = "exec""#),
    ("periodic", "", r#"driver = "raw_exec""#),
];

/// What the API says of everything that was stored.
const FACTS: [&str; 8] = [
    "/v1/kv/kept/?recurse",
    "/v1/session/list",
    "/v1/vars",
    "/v1/var/nomad/jobs/host",
    "/v1/acl/policies",
    "/v1/acl/policy/reader",
    "/v1/acl/tokens",
    "/v1/namespaces",
];

const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4646);

/// A configuration file with a host volume.
pub(super) fn volumes(cluster: &Cluster) -> Result<String> {
    let directory = cluster.lab.dir().join("data");
    let file = cluster.lab.dir().join("volumes.hcl");
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o777))?; // tasks have a user of their own
    fs::write(&file, format!("client {{\n  host_volume \"data\" {{ path = {directory:?} }}\n}}\n"))?;
    Ok(file.to_string_lossy().into_owned())
}

pub(super) fn start_registries(cluster: &Cluster) -> Result<Vec<Process>> {
    let storage = Storage::new(&cluster.lab.dir().join("registry"));
    storage.publish("nginx", "1", &[&programs::nginx()]);
    let command = storage.command(REGISTRY, "");
    let start = |node: &Node| {
        cluster.lab.spawn(&node.machine, &format!("{}-registry", node.name), &command.each_ref().map(String::as_str))
    };
    cluster.nodes.iter().map(start).collect()
}

/// Starts the jobs, and waits until clients are answered. Earlier releases let only allocations in network mode
/// `bridge` call through the mesh.
pub(super) fn start(cluster: &Cluster, is_in_mesh: bool) -> Result<()> {
    let network = if is_in_mesh { "network {\n mode = \"bridge\"" } else { "network {" };
    register(cluster, "demo", &WEB.replace("network {", network).replace("@REGISTRY@", REGISTRY))?;
    for (name, group, task) in JOBS {
        register(cluster, name, &job(name, group, task))?;
    }
    instances::wait_for_tcp_backends(cluster, "web", INSTANCES)?;
    for (name, status) in [("host", "running"), ("container", "running"), ("volume", "running"), ("ended", "complete")]
    {
        await_tasks(cluster, name, status, 1)?;
    }
    wait_for("the ingress to answer", TIMEOUT, || {
        let url = format!("http://{}:9999/", cluster.nodes[0].address);
        cluster.client.run(&["curl", "-sf", "--max-time", "2", &url]).map(Some)
    })
    .map(drop)
}

fn job(name: &str, group: &str, task: &str) -> String {
    let kind = if ["batch", "ended", "periodic"].contains(&name) { "batch" } else { "service" };
    let periodic = r#"periodic { crons = ["*/2 * * * * * *"] }"#;
    let script =
        if ["ended", "periodic"].contains(&name) { "echo once" } else { "while :; do echo more; sleep 1; done" };
    let image = if task.contains("docker") { format!("image = {IMAGE:?}") } else { String::new() };
    format!(
        r#"job "{name}" {{
  type = "{kind}"
  {}
  group "g" {{
    {group}
    task "t" {{
      {task}
      config {{
        {image}
        command = "/bin/sh"
        args    = ["-c", "{script}"]
      }}
      resources {{
        cpu    = 20
        memory = 32
      }}
      kill_timeout = "1s"
    }}
  }}
}}
"#,
        if name == "periodic" { periodic } else { "" }
    )
}

/// Runs a task on a certain node.
pub(super) fn place(cluster: &Cluster, name: &str, node: &str) -> Result<()> {
    let there = format!("constraint {{\n attribute = \"${{node.unique.name}}\"\n value = {node:?}\n}}");
    register(cluster, name, &job(name, &there, r#"driver = "exec""#))?;
    await_tasks(cluster, name, "running", 1).map(drop)
}

/// The tasks that run on a node, without those that soon end by themselves.
pub(super) fn tasks(cluster: &Cluster, node: usize) -> Result<Tasks> {
    let allocs = api(cluster, "/v1/allocations")?;
    let mut running = netns::tasks::running(cluster, node)?;
    let lasting = allocs
        .as_array()
        .into_iter()
        .flatten()
        .filter(|alloc| alloc["JobID"].as_str().is_some_and(|job| !job.starts_with("periodic/")));
    let lasting: BTreeSet<&str> = lasting.filter_map(|alloc| alloc["ID"].as_str()).collect();
    running.retain(|(alloc, _), _| lasting.contains(alloc.as_str()));
    Ok(running)
}

fn register(cluster: &Cluster, name: &str, text: &str) -> Result<()> {
    let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()]).map(drop)
}

/// Waits until as many of a job's allocations have a status. Returns the id of one.
fn await_tasks(cluster: &Cluster, name: &str, status: &str, count: usize) -> Result<String> {
    let mut allocs = Value::Null;
    let found = wait_for(&format!("{count} {status} of {name}"), TIMEOUT, || {
        allocs = api(cluster, &format!("/v1/job/{name}/allocations"))?;
        let found = allocs.as_array().into_iter().flatten().filter(|alloc| alloc["ClientStatus"] == status);
        let found: Vec<&str> = found.filter_map(|alloc| alloc["ID"].as_str()).collect();
        Ok((found.len() == count).then(|| found.first().map(|id| (*id).to_owned()).unwrap_or_default()))
    });
    found.with_context(|| format!("their tasks are {:?}", last_events(&allocs)))
}

fn last_events(allocs: &Value) -> Vec<&str> {
    let tasks = allocs.as_array().into_iter().flatten().filter_map(|alloc| alloc["TaskStates"].as_object());
    let events = tasks.flat_map(|tasks| tasks.values()).filter_map(|task| task["Events"].as_array()?.last());
    events.filter_map(|event| event["DisplayMessage"].as_str()).collect()
}

/// Stores something of every kind.
pub(super) fn store(cluster: &Cluster) -> Result<String> {
    cluster.meshctl(&["var", "put", "nomad/jobs/host", "password=secret"])?;
    let rules = cluster.lab.dir().join("reader.hcl");
    fs::write(&rules, "namespace \"default\" { policy = \"read\" }\nkey_prefix \"kept/\" { policy = \"read\" }\n")?;
    cluster.meshctl(&["acl", "policy", "apply", "reader", &rules.to_string_lossy()])?;
    cluster.meshctl(&["acl", "token", "create", "-name", "reader", "-policy", "reader"])?;
    cluster.meshctl(&["namespace", "apply", "team"])?;
    cluster.meshctl(&["kv", "put", "kept/key", "value"])?;
    let session: Value = serde_json::from_str(&put(cluster, "/v1/session/create", r#"{"Name":"holder"}"#)?)?;
    let session = session["ID"].as_str().context("no session")?;
    let locked = put(cluster, &format!("/v1/kv/kept/lock?acquire={session}"), "held")?;
    ensure!(locked.trim() == "true", "the key is not locked: {locked}");
    Ok(String::new())
}

/// Sends a request that no command sends.
fn put(cluster: &Cluster, path: &str, body: &str) -> Result<String> {
    let server = &cluster.servers[0];
    let token = server.management_token()?;
    let path = path.to_owned();
    let body = body.to_owned();
    let request = server.machine.enter(move || {
        let mut connection = Connection::open(SERVER, TIMEOUT)?;
        connection.token = Some(token);
        let answer = connection.request("PUT", &path, &body)?;
        ensure!(answer.status == 200, "{path}: {} {}", answer.status, answer.body);
        Ok(answer.body)
    })?;
    request.join().ok().flatten().context("the request's thread panicked")?
}

pub(super) fn api(cluster: &Cluster, path: &str) -> Result<Value> {
    serde_json::from_str(&cluster.meshctl(&["operator", "api", path])?).with_context(|| format!("{path} is not JSON"))
}

pub(super) fn facts(cluster: &Cluster) -> Result<Vec<Value>> {
    FACTS.iter().map(|path| api(cluster, path)).collect()
}

/// Checks that everything that was said before is still said. There may be more.
pub(super) fn compare(before: &[Value], after: &[Value]) -> Result<()> {
    for ((path, before), after) in FACTS.iter().zip(before).zip(after) {
        ensure!(holds(after, before), "{path} was\n{before}\nand is\n{after}");
    }
    Ok(())
}

fn holds(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => {
            part.iter().all(|(key, value)| whole.get(key).is_some_and(|whole| holds(whole, value)))
        }
        (Value::Array(whole), Value::Array(part)) => {
            part.iter().all(|part| whole.iter().any(|whole| holds(whole, part)))
        }
        _ => whole == part,
    }
}

/// Runs a job that grows and ends.
pub(super) fn come_and_go(cluster: &Cluster) -> Result<()> {
    register(cluster, "guest", &job("guest", "", r#"driver = "exec""#))?;
    await_tasks(cluster, "guest", "running", 1)?;
    cluster.meshctl(&["job", "scale", "-detach", "guest", "g", "3"])?;
    await_tasks(cluster, "guest", "running", 3)?;
    cluster.meshctl(&["job", "stop", "-detach", "guest"])?;
    await_tasks(cluster, "guest", "complete", 3)?;
    cluster.meshctl(&["job", "stop", "-detach", "-purge", "guest"]).map(drop)
}

/// Uses the tasks that the earlier revision started.
pub(super) fn handle(cluster: &Cluster) -> Result<String> {
    for name in ["host", "container", "volume"] {
        let alloc = await_tasks(cluster, name, "running", 1)?;
        let log = cluster.meshctl(&["alloc", "logs", "-tail", "-n", "2", &alloc])?;
        ensure!(log.contains("more"), "the log of {name} is {log:?}");
        let output = cluster.meshctl(&["alloc", "exec", &alloc, "/bin/sh", "-c", "echo inside"])?;
        ensure!(output.trim() == "inside", "a command in {name} said {output:?}");
        cluster.meshctl(&["alloc", "restart", &alloc])?;
        await_tasks(cluster, name, "running", 1)?;
        cluster.meshctl(&["job", "stop", "-detach", name])?;
        await_tasks(cluster, name, "complete", 1)?;
    }
    let launched = || anyhow::Ok(api(cluster, "/v1/jobs?prefix=periodic/")?.as_array().map_or(0, Vec::len));
    let before = launched()?;
    wait_for("the periodic job to be launched again", TIMEOUT, || Ok((launched()? > before).then_some(())))?;
    await_tasks(cluster, "ended", "complete", 1)?;
    Ok(String::new())
}

/// Checks what only the snapshot and its key can have brought.
pub(super) fn check_restored(cluster: &Cluster) -> Result<()> {
    let secret = cluster.meshctl(&["var", "get", "nomad/jobs/host"])?;
    ensure!(secret.contains("secret"), "the variable is {secret}");
    let jobs = cluster.meshctl(&["job", "status"])?;
    ensure!(JOBS.iter().all(|(name, ..)| jobs.contains(name)), "the jobs are {jobs}");
    Ok(())
}
