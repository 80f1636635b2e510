//! `nomad agent` and `consul agent` with files that were written for the real programs.

use anyhow::{Context, Result};
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, artifacts, wait_for};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{chown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Generous, as other tests run at the same time.
const TIMEOUT: Duration = Duration::from_secs(90);
const NOBODY: u32 = 65534;
const AS_NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
/// A root process trusts the user who has started it with `sudo`, as it does the user `consul`.
const WITH_SUDO: [&str; 2] = ["env", "SUDO_UID=65534"];

/// The binary and its two links, where every user can run them.
struct Installation(tempfile::TempDir);

impl Installation {
    fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        netns::sh(&format!("chmod 755 {}", directory.path().display()))?;
        fs::copy(artifacts::binary(), directory.path().join("meshctl"))?;
        for name in ["nomad", "consul"] {
            symlink("meshctl", directory.path().join(name))?;
        }
        Ok(Self(directory))
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Copies files of `drop_in/` into a new configuration directory.
    fn configure(&self, name: &str, data_dir: &Path, files: &[&str]) -> Result<PathBuf> {
        let directory = self.0.path().join(data_dir.file_name().context("no name")?).with_extension("d");
        fs::create_dir_all(&directory)?;
        for file in files {
            let text = fs::read_to_string(
                Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/labs/servers/drop_in").join(file),
            )?;
            let text = text.replace("@DIR@", &data_dir.to_string_lossy()).replace("@NAME@", name);
            fs::write(directory.join(file), text.replace("@MESHCTL@", &self.path("meshctl")))?;
        }
        Ok(directory)
    }

    fn consul(&self, lab: &Lab, machine: &Machine, files: &[&str]) -> Result<Process> {
        let name = format!("{}-consul", machine.name());
        let data_dir = lab.dir().join(&name);
        fs::create_dir_all(&data_dir)?;
        chown(&data_dir, Some(NOBODY), Some(NOBODY))?;
        let flag = format!("-config-dir={}", self.configure(machine.name(), &data_dir, files)?.display());
        lab.spawn(machine, &name, &[&AS_NOBODY[..], &[&self.path("consul"), "agent", &flag]].concat())
    }

    fn nomad(&self, lab: &Lab, machine: &Machine, files: &[&str]) -> Result<Process> {
        let name = format!("{}-nomad", machine.name());
        let directory = self.configure(machine.name(), &lab.dir().join(&name), files)?;
        let mut flags = vec![format!("-config={}", directory.display())];
        if files.contains(&"fabio.properties") {
            flags.push(format!("-config={}", directory.join("fabio.properties").display()));
            fs::write(directory.join("lab.hcl"), format!("client {{ pin_root = {:?} }}", lab.pin_root()))?;
        }
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        lab.spawn(machine, &name, &[&WITH_SUDO[..], &[&self.path("nomad"), "agent"], &flags].concat())
    }
}

fn curl(machine: &Machine, arguments: &[&str]) -> Result<String> {
    machine.run(&[&["curl", "--silent", "--show-error", "--fail-with-body", "--max-time", "10"], arguments].concat())
}

/// Waits until the URL lists this many items.
fn wait_for_items(machine: &Machine, arguments: &[&str], count: usize) -> Vec<Value> {
    let listed = || {
        let items: Vec<Value> = serde_json::from_str(&curl(machine, arguments)?)?;
        anyhow::ensure!(items.len() == count, "it lists {items:?}");
        Ok(Some(items))
    };
    wait_for(&format!("{count} items at {arguments:?}"), TIMEOUT, listed).expect("the list")
}

fn interrupt(mut process: Process) {
    process.signal(Signal::SIGINT).expect("a running process");
    let status = wait_for("the exit", TIMEOUT, || process.ended()).expect("the process exits");
    assert!(status.success(), "{}", process.log());
}

#[test]
#[ignore = "needs lab"]
fn unchanged_files_of_nomad_consul_and_fabio_start_a_cluster() {
    let installation = Installation::new().unwrap();
    let mut cluster = Cluster::create("dropin", ClusterOptions { servers: 3, nodes: 2 }).unwrap();
    let lab = &cluster.lab;
    let nomad = installation.path("nomad");
    let server = cluster.servers[0].machine.clone();
    let node = cluster.nodes[0].machine.clone();
    let mut processes = Vec::new();
    for server in &cluster.servers {
        processes.push(installation.consul(lab, &server.machine, &["consul.hcl", "consul-server.json"]).unwrap());
    }
    processes.push(installation.consul(lab, &node, &["consul.hcl"]).unwrap());
    let nodes = wait_for_items(&node, &["localhost:8500/v1/catalog/nodes"], 4);
    let node_id = |nodes: &[Value]| nodes.iter().find(|node| node["Node"] == "n1").unwrap()["ID"].clone();
    curl(&node, &["-X", "PUT", "-d", "before Nomad", "localhost:8500/v1/kv/note"]).unwrap();
    curl(&node, &["-X", "PUT", "-d", r#"{"Name":"db","Port":5432}"#, "localhost:8500/v1/agent/service/register"])
        .unwrap();

    // The second client starts Nomad first.
    let client_files = ["nomad-client.hcl", "fabio.properties"];
    processes.push(installation.nomad(lab, &cluster.nodes[1].machine, &client_files).unwrap());
    for server in &cluster.servers {
        processes.push(installation.nomad(lab, &server.machine, &["nomad-server.hcl"]).unwrap());
    }
    let client = installation.nomad(lab, &node, &client_files).unwrap();
    processes.push(installation.consul(lab, &cluster.nodes[1].machine, &["consul.hcl"]).unwrap());

    wait_for_items(&server, &["localhost:4646/v1/status/peers"], 3);
    wait_for_items(&server, &["localhost:8500/v1/catalog/service/node-exporter"], 5);
    // As the server's user: it cannot tell other users' processes apart while all are in one cgroup.
    let bootstrap = || server.run(&[&AS_NOBODY[..], &[&nomad, "acl", "bootstrap", "-json"]].concat()).map(Some);
    let token: Value = serde_json::from_str(&wait_for("a token", TIMEOUT, bootstrap).unwrap()).unwrap();
    let token = token["SecretID"].as_str().unwrap();
    assert!(curl(&server, &["localhost:4646/v1/nodes"]).unwrap_err().to_string().contains("403"));
    wait_for_items(&node, &["-H", &format!("X-Nomad-Token: {token}"), "localhost:4646/v1/nodes"], 2);

    let job = installation.configure("web", Path::new("job"), &["web.nomad"]).unwrap().join("web.nomad");
    node.run(&["env", &format!("NOMAD_TOKEN={token}"), &nomad, "run", "-detach", &job.to_string_lossy()]).unwrap();
    wait_for_items(&server, &["localhost:8500/v1/health/service/web?passing"], 2);
    let url = format!("http://{}:8080/", cluster.nodes[0].address);
    let page = wait_for("the ingress", TIMEOUT, || curl(&cluster.client, &[&url]).map(Some)).unwrap();
    assert!(page.starts_with("hello from"), "{page}");
    for machine in [&server, &node] {
        let dig = || machine.sh("dig +short @127.0.0.1 -p 8600 web.service.consul");
        wait_for("two addresses", TIMEOUT, || Ok((dig()?.lines().count() == 2).then_some(()))).unwrap();
    }

    // The node has moved to Nomad's process with its identity and its registrations.
    assert_eq!(node_id(&wait_for_items(&node, &["localhost:8500/v1/catalog/nodes"], 5)), node_id(&nodes));
    assert!(curl(&node, &["localhost:8500/v1/agent/services"]).unwrap().contains("\"db\""));
    assert_eq!(curl(&node, &["localhost:8500/v1/kv/note?raw"]).unwrap().trim(), "before Nomad");

    // `consul reload` reads Consul's files, whichever process serves the port.
    fs::write(installation.path("n1-consul.d/cache.hcl"), "service {\n  name = \"cache\"\n  port = 6379\n}\n").unwrap();
    node.run(&[&installation.path("consul"), "reload"]).unwrap();
    wait_for_items(&server, &["localhost:8500/v1/catalog/service/cache"], 1);

    // What a node has neither takes a share of a job's service nor makes a server.
    let taken = curl(&node, &["-X", "PUT", "-d", r#"{"Name":"WEB"}"#, "localhost:8500/v1/agent/service/register"]);
    assert!(taken.is_err_and(|error| error.to_string().contains("403")));
    let fourth = cluster.add_machine("s4", "10.77.0.24").unwrap();
    let unexpected = installation.consul(lab, &fourth, &["consul.hcl", "consul-server.json"]).unwrap();
    let is_refused = || Ok(unexpected.log().contains("expects no server at 10.77.0.24").then_some(()));
    wait_for("the fourth server to be refused", TIMEOUT, is_refused).unwrap();
    wait_for_items(&server, &["localhost:4646/v1/status/peers"], 3);
    server.run(&["env", &format!("NOMAD_TOKEN={token}"), &nomad, "server", "join", "10.77.0.24:8300"]).unwrap();
    wait_for("the fourth server to join", TIMEOUT, || curl(&fourth, &["localhost:8500/v1/kv/note"]).map(Some)).unwrap();
    processes.push(unexpected);

    // Tasks and routes outlive a restart of Nomad.
    interrupt(client);
    assert!(curl(&cluster.client, &[&url]).unwrap().starts_with("hello from"));
    processes.push(installation.nomad(lab, &node, &client_files).unwrap());
    wait_for_items(&node, &["localhost:8500/v1/health/service/web?passing"], 2);
    wait_for_items(&node, &["-H", &format!("X-Nomad-Token: {token}"), "localhost:4646/v1/allocations"], 2);
    drop(processes);
    cluster.lab.passed();
}

#[test]
#[ignore = "needs lab"]
fn dev_agents_share_a_node_without_root_and_leave_nothing() {
    let installation = Installation::new().unwrap();
    let mut lab = Lab::new("devs").unwrap();
    let machine = lab.machine("laptop").unwrap();
    let temporary = installation.path("tmp");
    fs::create_dir(&temporary).unwrap();
    chown(&temporary, Some(NOBODY), Some(NOBODY)).unwrap();
    let start = |name: &str| {
        let words = ["env", &format!("TMPDIR={temporary}"), &installation.path(name), "agent", "-dev"];
        lab.spawn(&machine, name, &[&AS_NOBODY[..], &words].concat()).unwrap()
    };
    let consul = start("consul");
    wait_for_items(&machine, &["localhost:8500/v1/catalog/nodes"], 1);
    curl(&machine, &["-X", "PUT", "-d", "kept", "localhost:8500/v1/kv/note"]).unwrap();

    let nomad = start("nomad");
    wait_for_items(&machine, &["localhost:4646/v1/nodes"], 1);
    let job = installation.configure("web", Path::new("job"), &["web.nomad"]).unwrap().join("web.nomad");
    machine.run(&[&installation.path("nomad"), "run", "-detach", &job.to_string_lossy()]).unwrap();
    wait_for_items(&machine, &["localhost:8500/v1/health/service/web?passing"], 1);
    wait_for_items(&machine, &["localhost:8500/v1/catalog/nodes"], 1);

    interrupt(nomad);
    let note = wait_for("Consul's port", TIMEOUT, || curl(&machine, &["localhost:8500/v1/kv/note?raw"]).map(Some));
    assert_eq!(note.with_context(|| consul.log()).unwrap().trim(), "kept");
    wait_for_items(&machine, &["localhost:8500/v1/health/service/web?passing"], 0);
    interrupt(consul);
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0);
    assert!(netns::pids_with_argument(&installation.path("")).unwrap().is_empty());
    lab.passed();
}
