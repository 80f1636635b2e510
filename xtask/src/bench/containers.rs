//! Measures the built-in container runtime beside Docker and Podman, on one node with the real binary. All of them pull
//! from the same `docker-registry` on the node's loopback.

mod update;

use anyhow::{Context, Result, ensure};
use bench_report::{Parts, ROUNDS, Report, Row, Series, alternate, cpu_time};
use netns::docker::Engine;
use netns::mesh::api;
use netns::{Cluster, ClusterOptions, Lab, Machine, wait_for};
use serde_json::json;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use test_images::registry::Storage;
use test_images::{Image, Layer, programs};

const REGISTRY: &str = "127.0.0.1:5000";
const NGINX: &str = "127.0.0.1:5000/nginx:1";
const LARGE: &str = "127.0.0.1:5000/large:1";
const STARTS: usize = 15;
const CONTAINERS: usize = 100;
const LAYERS: usize = 5;
const LAYER_BYTES: u64 = 60_000_000;
/// Where the files for the large image come from: many small ones and some large ones, as in real images.
const LAYER_SOURCES: [&str; 3] = ["/usr/include", "/usr/bin", "/usr/lib"];
const SOURCE_FILE_BYTES_MAX: u64 = 8_000_000;
const BUSY_LOOP: &str = "while :; do :; done # neighbour of a pull";
const TIMEOUT: Duration = Duration::from_secs(300);

type Part = fn(&mut Bench) -> Result<()>;

/// The large pulls are last, because memory that the runtimes free after them would hide their growth.
const PARTS: [(&str, Part); 5] = [
    ("start", Bench::start),
    ("update", Bench::update),
    ("memory", Bench::memory),
    ("pull", Bench::pull),
    ("neighbours", Bench::neighbours),
];

#[derive(Clone, Copy)]
enum Runtime {
    BuiltIn,
    Docker,
    Podman,
}

struct Bench {
    cluster: Cluster,
    node: Machine,
    engine: Engine,
    storage: Storage,
    report: Report,
    /// Each container gets a new port, so that none answers for its predecessor.
    next_port: u16,
}

pub fn run(parts: &[String]) -> Result<()> {
    let parts = Parts::new(parts, &PARTS.map(|(name, _)| name))?;
    Lab::reap_dead()?;
    let mut cluster = Cluster::create("bimages", ClusterOptions { servers: 1, nodes: 1 })?;
    let node = cluster.nodes[0].machine.clone();
    let storage = Storage::new(&cluster.lab.dir().join("registry"));
    storage.publish("nginx", "1", &[&programs::nginx()]);
    let _registry =
        cluster.lab.spawn(&node, "registry", &storage.command(REGISTRY, "").each_ref().map(String::as_str))?;
    let engine = Engine::start_on(&node)?;
    let settings = cluster.lab.dir().join("containers.hcl");
    fs::write(&settings, "client {\n  containers {\n    runtime = \"built-in\"\n  }\n}\n")?;
    cluster.agent_flags = vec!["--config".to_owned(), settings.display().to_string()];
    cluster.start_servers()?;
    cluster.start_agents()?;

    let mut bench = Bench { cluster, node, engine, storage, report: Report::new("containers"), next_port: 10_000 };
    for (_, measure) in PARTS.iter().filter(|(name, _)| parts.has(name)) {
        measure(&mut bench)?;
    }
    bench.cluster.lab.passed();
    bench.engine.stop()?;
    Ok(bench.report.finish()?)
}

impl Bench {
    /// From the start of `meshctl job run` or `docker run` to nginx's first answer at its published port.
    fn start(&mut self) -> Result<()> {
        self.image(&["pull", NGINX])?;
        self.engine.docker(&["pull", NGINX])?;
        let samples = alternate(STARTS, &[Runtime::BuiltIn, Runtime::Docker], |runtime| self.start_one(*runtime))?;
        let [ours, docker] = series(["meshctl", "docker run"], samples);
        let row = Row::cost("start of a cached image, from the command to the first answer", "ms", ours);
        self.report.add(row.baseline(docker).target_ratio(0.5));
        Ok(())
    }

    fn start_one(&mut self, runtime: Runtime) -> Result<f64> {
        self.next_port += 1;
        let name = format!("web-{}", self.next_port);
        let address = format!("{}:{}", self.cluster.nodes[0].address, self.next_port);
        let network = format!("network {{\nport \"http\" {{\nstatic = {}\nto = 80\n}}\n}}", self.next_port);
        let job = self.job_file(&name, 1, &network, "ports = [\"http\"]")?;

        let began = Instant::now();
        match runtime {
            Runtime::BuiltIn => self.cluster.meshctl(&["job", "run", "-detach", &job])?,
            _ => self.engine.docker(&[
                "run",
                "--detach",
                "--name",
                &name,
                "--publish",
                &format!("{address}:80"),
                NGINX,
            ])?,
        };
        // Earlier requests would begin an ARP lookup that nobody answers yet, and delay Docker by its retry of a second.
        let polling = self.node.enter({
            let address = address.clone();
            move || first_answer(&address)
        })?;
        let answered = polling.join().ok().flatten().flatten().with_context(|| format!("no answer at {address}"))?;

        match runtime {
            Runtime::BuiltIn => self.stop_job(&name)?,
            _ => drop(self.engine.docker(&["rm", "--force", &name])?),
        }
        // Let the kernel finish removing the namespace.
        std::thread::sleep(Duration::from_millis(500));
        Ok((answered - began).as_secs_f64() * 1000.0)
    }

    /// Each pull begins with an empty store and with nothing left to write to the disk.
    fn pull(&mut self) -> Result<()> {
        let image = large_image()?;
        self.storage.publish("large", "1", &[&image]);
        let samples = alternate(ROUNDS, &[Runtime::BuiltIn, Runtime::Docker, Runtime::Podman], |runtime| {
            netns::sh("sync")?;
            let began = Instant::now();
            match runtime {
                Runtime::BuiltIn => self.image(&["pull", LARGE]),
                Runtime::Docker => self.engine.docker(&["pull", LARGE]),
                Runtime::Podman => self.podman(&["pull", "--tls-verify=false", LARGE]),
            }?;
            let took = began.elapsed().as_secs_f64();
            match runtime {
                Runtime::BuiltIn => self.image(&["prune"]),
                Runtime::Docker => self.engine.docker(&["rmi", LARGE]),
                Runtime::Podman => self.podman(&["rmi", LARGE]),
            }?;
            anyhow::Ok(took)
        })?;
        let [ours, docker, podman] = series(["meshctl", "Docker", "Podman"], samples);
        let compressed = image.layers.iter().map(|layer| layer.bytes.len()).sum::<usize>() / 1_000_000;
        let row =
            Row::cost("pull and unpack 300 MB in five layers", "s", ours).note(format!("{compressed} MB with gzip"));
        self.report.add(row.baseline(docker).baseline(podman).target_ratio(1.0));
        Ok(())
    }

    /// The CPU time that busy tasks get while the node pulls an image, and while it does nothing else.
    fn neighbours(&mut self) -> Result<()> {
        self.storage.publish("large", "1", &[&large_image()?]);
        let count = std::thread::available_parallelism()?.get();
        let job = self.job_file("busy", count, "", &format!("entrypoint = [\"/bin/sh\", \"-c\", \"{BUSY_LOOP}\"]"))?;
        self.cluster.meshctl(&["job", "run", "-detach", &job])?;
        let tasks = wait_for("the busy tasks", TIMEOUT, || {
            Ok(Some(netns::pids_with_argument(BUSY_LOOP)?).filter(|pids| pids.len() == count))
        })?;
        let used = || tasks.iter().map(|pid| cpu_time(*pid)).sum::<Result<Duration, _>>();

        let mut pulls = Vec::new();
        let samples = alternate(ROUNDS, &[Some(LARGE), None], |image| {
            self.image(&["prune"])?;
            netns::sh("sync")?;
            let used_before = used()?;
            let began = Instant::now();
            match image {
                Some(image) => {
                    self.image(&["pull", image])?;
                    pulls.push(began.elapsed().as_secs_f64());
                }
                None => std::thread::sleep(Duration::from_secs(3)),
            }
            anyhow::Ok((used()? - used_before).div_duration_f64(began.elapsed()))
        })?;
        self.stop_job("busy")?;

        let [pulling, idle] = series(["meshctl", "without a pull"], samples);
        let row = Row::rate("CPU time of busy tasks during that pull", "cores", pulling);
        let note = format!("the pull then takes {:.1} s", bench_report::median(pulls));
        self.report.add(row.baseline(idle).target_ratio(0.8).note(note));
        Ok(())
    }

    /// How much the runtime's own processes grow. The containers are in the default network and publish no port, which
    /// would cost Docker another process each.
    fn memory(&mut self) -> Result<()> {
        self.image(&["pull", NGINX])?;
        self.engine.docker(&["pull", NGINX])?;
        let agent_dir = self.cluster.agent_dir(0);
        let engine_dir = self.engine.socket().with_file_name("");

        let before = proportional_memory(&agent_dir)?;
        let job = self.job_file("many", CONTAINERS, "", "entrypoint = [\"/bin/sleep\", \"3600\"]")?;
        self.cluster.meshctl(&["job", "run", "-detach", &job])?;
        wait_for("all containers", TIMEOUT, || {
            let summary = api(&self.cluster, "/v1/job/many/summary")?;
            Ok((summary["Summary"]["g"]["Running"] == CONTAINERS).then_some(()))
        })?;
        let ours = settled_growth(&agent_dir, before)?;
        self.stop_job("many")?;

        let before = proportional_memory(&engine_dir)?;
        let run = ["run", "--detach", "--entrypoint", "/bin/sleep", NGINX, "3600"];
        let ids = (0..CONTAINERS).map(|_| self.engine.docker(&run)).collect::<Result<Vec<_>>>()?;
        let docker = settled_growth(&engine_dir, before)?;
        self.engine.docker(&["rm", "--force"].into_iter().chain(ids.iter().map(|id| id.trim())).collect::<Vec<_>>())?;

        let row = Row::cost(
            "memory per container beyond its processes, with 100 running, PSS",
            "MB",
            Series::one("meshctl", ours),
        );
        self.report.add(row.baseline(Series::one("Docker", docker)).target_ratio(0.5));
        Ok(())
    }

    fn job_file(&self, name: &str, count: usize, group: &str, config: &str) -> Result<String> {
        let file = self.cluster.lab.dir().join("job.nomad.hcl");
        let task = format!(
            "task \"t\" {{\ndriver = \"docker\"\nkill_signal = \"SIGKILL\"\nconfig {{\nimage = \"{NGINX}\"\n{config}\n}}\n\
             resources {{\ncpu = 10\nmemory = 32\n}}\n}}"
        );
        fs::write(&file, format!("job \"{name}\" {{\ngroup \"g\" {{\ncount = {count}\n{group}\n{task}\n}}\n}}\n"))?;
        Ok(file.display().to_string())
    }

    /// Returns when the job's containers have lost their networks.
    fn stop_job(&self, name: &str) -> Result<()> {
        self.cluster.meshctl(&["job", "stop", "-detach", "-purge", name])?;
        wait_for("the containers to go", TIMEOUT, || {
            Ok((!self.node.sh("ip route")?.contains("172.17.240.")).then_some(()))
        })
    }

    fn image(&self, words: &[&str]) -> Result<String> {
        self.cluster.meshctl(&[&["image"], words, &["-node-id", "n1"]].concat())
    }

    /// In a mount namespace of its own, so that its mounts do not stay.
    fn podman(&self, words: &[&str]) -> Result<String> {
        let [root, run] = ["podman", "podman-run"].map(|name| self.cluster.lab.dir().join(name).display().to_string());
        let podman =
            ["unshare", "--mount", "podman", "--root", &root, "--runroot", &run, "--storage-driver", "overlay"];
        self.node.run(&[&podman[..], words].concat())
    }
}

pub(super) fn series<const N: usize>(names: [&str; N], samples: Vec<Vec<f64>>) -> [Series; N] {
    let mut samples = samples.into_iter();
    names.map(|name| Series::values(name, samples.next().unwrap_or_default()))
}

/// Asks every millisecond. A short timeout keeps a packet that was lost during the setup from costing a second.
fn first_answer(address: &str) -> Option<Instant> {
    let address = address.parse().ok()?;
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_millis(5))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    };
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if ask().is_ok_and(|answer| answer.starts_with("HTTP/1.1 200")) {
            return Some(Instant::now());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    None
}

/// The growth for each container, once the runtime has been idle for a while.
fn settled_growth(dir: &Path, before: f64) -> Result<f64> {
    std::thread::sleep(Duration::from_secs(20));
    let processes = netns::pids_with_argument(&dir.to_string_lossy())?.len();
    ensure!(processes >= CONTAINERS, "only {processes} processes name {}", dir.display());
    Ok((proportional_memory(dir)? - before) / CONTAINERS as f64)
}

/// The PSS in MB of all processes that name the directory: the agent with its daemons and supervisors, or dockerd with
/// containerd and its shims.
fn proportional_memory(dir: &Path) -> Result<f64> {
    let kib = |pid: u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        text.lines().find_map(|line| line.strip_prefix("Pss:")?.trim().strip_suffix(" kB")?.parse::<f64>().ok())
    };
    Ok(netns::pids_with_argument(&dir.to_string_lossy())?.into_iter().filter_map(kib).sum::<f64>() / 1024.0)
}

fn large_image() -> Result<Image> {
    let mut pending: Vec<PathBuf> = LAYER_SOURCES.iter().rev().map(PathBuf::from).collect();
    let mut image = Image::new(json!({ "Cmd": ["none"] }));
    for _ in 0..LAYERS {
        let mut layer = Layer::default();
        let mut bytes = 0;
        while bytes < LAYER_BYTES {
            let path = pending.pop().context("this machine has too few files for the image")?;
            let file = fs::symlink_metadata(&path)?;
            if file.is_dir() {
                let mut entries = fs::read_dir(&path)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
                entries.sort();
                pending.extend(entries);
            } else if file.is_file() && file.len() <= SOURCE_FILE_BYTES_MAX && path.to_str().is_some() {
                bytes += file.len();
                layer = layer.copy(path);
            }
        }
        image = image.layer(layer);
    }
    Ok(image)
}
