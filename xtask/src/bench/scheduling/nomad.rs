//! Registrations and task starts, against Nomad. Each product has one server and one client with data directories, on
//! machines of their own, without ACLs. Both get the same requests at their server.

use crate::setup;
use anyhow::{Context, Result, ensure};
use bench_report::{ROUNDS, Report, Row, Series, alternate};
use netns::artifacts::NOMAD;
use netns::http::Connection;
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, wait_for};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const REGISTRATIONS: usize = 320;
const TASKS: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const SETTINGS: &str = r#"
data_dir             = "DIRECTORY"
disable_update_check = true
log_level            = "warn"
advertise {
  http = "ADDRESS"
  rpc  = "ADDRESS"
  serf = "ADDRESS"
}
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
"#;

const SERVER: &str = "server {\nenabled = true\nbootstrap_expect = 1\n}\n";

/// Without the list, Nomad would ask the clouds' metadata addresses.
const CLIENT: &str = r#"
client {
  enabled           = true
  servers           = ["SERVER"]
  network_interface = "lo"
  cpu_total_compute = 4000
  gc_max_allocs     = 1000
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean"
    "driver.allowlist"     = "raw_exec"
  }
}
plugin "raw_exec" {
  config {
    enabled = true
  }
}
"#;

struct Contender {
    name: String,
    server: Machine,
    /// How many jobs it has got, so that each has a new name.
    jobs: AtomicUsize,
}

pub fn measure(report: &mut Report) -> Result<()> {
    Lab::reap_dead()?;
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::create("bjobs", ClusterOptions { servers: 2, nodes: 2 })?;
    cluster.stop_captures();
    let (nomad, _processes) = start_nomad(&mut cluster, directory.path())?;
    let contenders = [start_meshctl(&mut cluster)?, nomad];
    contenders.iter().try_for_each(Contender::wait_until_ready)?;

    let series = |samples: Vec<Vec<f64>>| [0, 1].map(|at| Series::values(&contenders[at].name, samples[at].clone()));
    let [ours, theirs] = series(alternate(ROUNDS, &contenders, Contender::start_tasks)?);
    report.add(Row::cost(format!("from a job's submission to {TASKS} running tasks"), "s", ours).baseline(theirs));
    for (clients, name) in [(1, "registrations of jobs, 1 client"), (16, "registrations of jobs, 16 clients")] {
        let [ours, theirs] = series(alternate(ROUNDS, &contenders, |contender| contender.register_jobs(clients))?);
        report.add(Row::rate(name, "jobs/s", ours).baseline(theirs));
    }
    cluster.lab.passed();
    Ok(())
}

/// Takes the second server's and the second node's machines out of the cluster.
fn start_nomad(cluster: &mut Cluster, directory: &Path) -> Result<(Contender, [Process; 2])> {
    // As an ordinary user, Nomad leaves the machine's cgroups alone. That user may not reach the repository.
    let program = directory.join("nomad");
    std::fs::copy(setup::conda_tool("nomad", NOMAD)?, &program)?;
    netns::run(std::process::Command::new("chown").arg("nobody").arg(directory))?;
    let server = cluster.servers.remove(1);
    let node = cluster.nodes.remove(1);
    let start = |machine: &Machine, address: &str, role: &str| {
        let data = directory.join(machine.name());
        let file = data.with_extension("hcl");
        let settings = SETTINGS.replace("DIRECTORY", &data.to_string_lossy()).replace("ADDRESS", address);
        std::fs::write(&file, settings + role)?;
        let command = format!(
            "setpriv --reuid nobody --regid nogroup --clear-groups {} agent -config {}",
            program.display(),
            file.display()
        );
        cluster.lab.spawn(machine, machine.name(), &command.split(' ').collect::<Vec<_>>())
    };
    let processes = [
        start(&server.machine, &server.address, SERVER)?,
        start(&node.machine, &node.address, &CLIENT.replace("SERVER", &server.address))?,
    ];
    Ok((Contender::new(format!("Nomad {NOMAD}"), server.machine), processes))
}

fn start_meshctl(cluster: &mut Cluster) -> Result<Contender> {
    cluster.agent_flags.push("--raw-exec".to_owned());
    crate::bench::consul::start_without_acls(cluster)?;
    Ok(Contender::new("meshctl".to_owned(), cluster.servers[0].machine.clone()))
}

impl Contender {
    fn new(name: String, server: Machine) -> Self {
        Self { name, server, jobs: AtomicUsize::new(0) }
    }

    fn wait_until_ready(&self) -> Result<()> {
        wait_for(&format!("the node of {}", self.name), TIMEOUT, || {
            let nodes = request(&mut self.connect()?, "GET", "/v1/nodes", "")?;
            Ok((nodes[0]["Status"] == "ready" && nodes[0]["Drivers"]["raw_exec"]["Healthy"] == true).then_some(()))
        })
    }

    /// Returns the seconds until the server lists all tasks as running. They are stopped afterwards.
    fn start_tasks(&self) -> Result<f64> {
        let mut connection = self.connect()?;
        let began = Instant::now();
        let id = self.register(&mut connection, TASKS)?;
        self.wait_for_all(&mut connection, &id, "Running")?;
        let seconds = began.elapsed().as_secs_f64();
        request(&mut connection, "DELETE", &format!("/v1/job/{id}"), "")?;
        self.wait_for_all(&mut connection, &id, "Complete")?;
        Ok(seconds)
    }

    fn wait_for_all(&self, connection: &mut Connection, id: &str, state: &str) -> Result<()> {
        let began = Instant::now();
        loop {
            let summary = request(connection, "GET", &format!("/v1/job/{id}/summary"), "")?;
            if summary["Summary"]["group"][state] == TASKS {
                return Ok(());
            }
            ensure!(
                began.elapsed() < TIMEOUT,
                "{}: timed out waiting for all tasks to be {state}: {summary}",
                self.name
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the jobs per second, until all are evaluated. They have no instances, so that no task competes for the CPU.
    fn register_jobs(&self, clients: usize) -> Result<f64> {
        let connections = (0..clients).map(|_| self.connect()).collect::<Result<Vec<_>>>()?;
        let began = Instant::now();
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for connection in connections {
                threads.push(scope.spawn(move || self.register_and_wait(connection, REGISTRATIONS / clients)));
            }
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a client panicked")?)
        })?;
        Ok(REGISTRATIONS as f64 / began.elapsed().as_secs_f64())
    }

    /// Evaluations of the same priority are taken in order, so the last job's is the last to end.
    fn register_and_wait(&self, mut connection: Connection, jobs: usize) -> Result<()> {
        let began = Instant::now();
        let mut last = String::new();
        for _ in 0..jobs {
            last = self.register(&mut connection, 0)?;
        }
        while request(&mut connection, "GET", &format!("/v1/job/{last}/evaluations"), "")?[0]["Status"] != "complete" {
            ensure!(began.elapsed() < TIMEOUT, "{}: timed out waiting for the evaluation of {last}", self.name);
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the new job's ID.
    fn register(&self, connection: &mut Connection, count: usize) -> Result<String> {
        let id = format!("job-{}", self.jobs.fetch_add(1, Relaxed));
        let task = json!({
            "Name": "task",
            "Driver": "raw_exec",
            "Config": { "command": "/bin/sleep", "args": ["600"] },
            "Resources": { "CPU": 10, "MemoryMB": 16 },
            "LogConfig": { "MaxFiles": 1, "MaxFileSizeMB": 1 },
        });
        let group = json!({ "Name": "group", "Count": count, "Tasks": [task], "EphemeralDisk": { "SizeMB": 10 } });
        let job = json!({ "Job": { "ID": id, "Datacenters": ["dc1"], "TaskGroups": [group] } });
        request(connection, "PUT", "/v1/jobs", &job.to_string())?;
        Ok(id)
    }

    fn connect(&self) -> Result<Connection> {
        let open = || Connection::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 4646)), TIMEOUT);
        Ok(self.server.enter(open)?.join().ok().flatten().context("failed to enter the server's machine")??)
    }
}

fn request(connection: &mut Connection, method: &str, path: &str, body: &str) -> Result<Value> {
    let response = connection.request(method, path, body)?;
    ensure!(response.status == 200, "{method} {path}: {} {}", response.status, response.body);
    Ok(serde_json::from_str(&response.body)?)
}
