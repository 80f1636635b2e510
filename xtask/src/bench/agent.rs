//! Measures the cost of a node's agent, in a lab of three servers and one node with the real binary. Every
//! figure is shown beside a baseline from the same run and its limit, as absolute figures depend on the
//! machine.

use super::fleet::baseline_binary;
use anyhow::{Context, Result, ensure};
use bench_report::{Parts, Report, Row, Series, alternate, cpu_time};
use netns::docker::{Engine, IMAGE};
use netns::{Cluster, ClusterOptions, Lab, artifacts, wait_for};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const MANY: usize = 1000;
const SOME: usize = 200;
const SAMPLES: usize = 15;
const LOG_MB: u64 = 512;
/// A sleep time that no other process on the machine uses, by which ours are recognized.
const OWN_SLEEP: &str = "36007";
/// Several intervals of the agent's traffic reports.
const IDLE_TIME: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(180);

/// Runs only if it is named, and alone, because it has to build an earlier release.
const STARTS_PART: &str = "thousand";
const BASELINE: &str = "0.3.0";
const STARTS_ROUNDS: usize = 3;

type Part = fn(&mut Bench) -> Result<()>;

const PARTS: [(&str, Part); 8] = [
    ("dev", Bench::first_task_of_dev),
    ("idle", Bench::idle),
    ("maps", Bench::maps),
    ("start", Bench::starts),
    ("submit", Bench::submitted),
    ("logs", Bench::logs),
    ("restart", Bench::restart_and_stop),
    ("many", Bench::many),
];

pub fn run(parts: &[String]) -> Result<()> {
    Lab::reap_dead()?;
    if parts == [STARTS_PART] {
        return compare_starts();
    }
    let parts = Parts::new(parts, &PARTS.map(|(name, _)| name))?;
    let mut bench = Bench::start()?;
    let done = PARTS.iter().filter(|(name, _)| parts.has(name)).try_for_each(|(_, measure)| measure(&mut bench));
    if done.is_err() {
        eprintln!("{}", bench.cluster.logs());
    } else {
        bench.cluster.lab.passed();
    }
    drop(bench.cluster);
    bench.engine.stop().and(done)?;
    Ok(bench.report.finish()?)
}

/// Starts the allocations of the part `many` with this binary and with an earlier release's, each time on a new node.
fn compare_starts() -> Result<()> {
    let binaries = [binary(), baseline_binary(BASELINE)?.context("this part needs a baseline")?];
    let times = alternate(STARTS_ROUNDS, &binaries, |binary| -> Result<f64> {
        let mut cluster = Cluster::create("bagent", ClusterOptions { servers: 3, nodes: 1 })?;
        cluster.binary = Some(binary.clone());
        cluster.agent_flags = vec!["--raw-exec".to_owned()];
        cluster.start_servers()?;
        cluster.start_agents()?;
        let took = start_many(&cluster)?;
        cluster.lab.passed();
        Ok(took)
    })?;
    let mut report = Report::new("agent");
    let row = Row::cost("1,000 raw_exec allocations, all running", "s", Series::values("meshctl", times[0].clone()));
    report.add(row.baseline(Series::values(BASELINE, times[1].clone())).target_ratio(0.5));
    Ok(report.finish()?)
}

/// Returns the seconds until all run.
fn start_many(cluster: &Cluster) -> Result<f64> {
    let began = Instant::now();
    register(cluster, &job("many", MANY, "raw_exec", "host", "/bin/sleep", "\"3600\""))?;
    wait_running(cluster, "many", MANY)?;
    Ok(began.elapsed().as_secs_f64())
}

struct Bench {
    cluster: Cluster,
    engine: Engine,
    report: Report,
}

impl Bench {
    fn start() -> Result<Self> {
        let engine = Engine::start()?;
        let mut cluster = Cluster::create("bagent", ClusterOptions { servers: 3, nodes: 1 })?;
        cluster.start_servers()?;
        let socket = engine.socket().display().to_string();
        cluster.agent_flags = vec!["--raw-exec".to_owned(), "--docker-socket".to_owned(), socket];
        cluster.start_agents()?;
        Ok(Self { cluster, engine, report: Report::new("agent") })
    }

    fn idle(&mut self) -> Result<()> {
        std::thread::sleep(Duration::from_secs(5));
        let idle = self.agent_memory()?;
        self.report.add(Row::cost("idle agent, RSS", "MB", Series::one("meshctl", idle)).target(40.0));
        let pid = self.cluster.nodes[0].agent.as_ref().context("the agent is not running")?.pid();
        let before = cpu_time(pid)?;
        std::thread::sleep(IDLE_TIME);
        let percent = 100.0 * cpu_time(pid)?.saturating_sub(before).div_duration_f64(IDLE_TIME);
        self.report.add(Row::cost("idle agent, CPU time", "% of a core", Series::one("meshctl", percent)).target(0.4));
        Ok(())
    }

    /// The kernel memory of the BPF maps that the agent has open, with ten allocations of a service.
    fn maps(&mut self) -> Result<()> {
        let text = job("ten", 10, "raw_exec", "bridge", "/bin/sleep", "\"3600\"");
        register(
            &self.cluster,
            &text.replace("    task ", "    service {\n name = \"ten\"\n port = \"80\"\n }\n    task "),
        )?;
        wait_running(&self.cluster, "ten", 10)?;
        let pid = self.cluster.nodes[0].agent.as_ref().context("the agent is not running")?.pid();
        let mut bytes_by_id = BTreeMap::new();
        for file in fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
            let file = file?.path();
            if let Some(id) = field(&file, "map_id:") {
                bytes_by_id.insert(id as u64, field(&file, "memlock:").context("a map has no size")?);
            }
        }
        ensure!(!bytes_by_id.is_empty(), "the agent has no map open");
        let megabytes = Series::one("meshctl", bytes_by_id.values().sum::<f64>() / 1e6);
        self.report.add(Row::cost("BPF maps of a node with ten allocations", "MB", megabytes).target(30.0));
        self.cluster.meshctl(&["job", "stop", "-detach", "-purge", "ten"]).map(drop)
    }

    fn starts(&mut self) -> Result<()> {
        let exec = self.single("exec", "bridge")?;
        let bare = repeated("bare unshare and exec", bare_isolation)?;
        let row = Row::cost("exec allocation in mode bridge, received to running", "ms", exec);
        self.report.add(row.baseline(bare).target(60.0));
        let docker = self.single("docker", "host")?;
        let bare = repeated("bare docker run", || self.bare_container())?;
        let row = Row::cost("docker allocation, received to running", "ms", docker);
        self.report.add(row.target(bare.value() + 30.0).baseline(bare));
        Ok(())
    }

    /// Starts one task after the other. Measures the time from the node receiving it to it running.
    fn single(&self, driver: &str, mode: &str) -> Result<Series> {
        let mut took = Vec::new();
        for number in 0..SAMPLES {
            let name = format!("one-{driver}-{number}");
            register(&self.cluster, &job(&name, 1, driver, mode, "/bin/sleep", "\"600\""))?;
            wait_running(&self.cluster, &name, 1)?;
            let events = self.events(&name)?;
            took.push(events["Started"] - events["Received"]);
            self.cluster.meshctl(&["job", "stop", "-detach", "-purge", &name])?;
        }
        Ok(Series::values("meshctl", took))
    }

    /// The time in ms to start the same container with the engine's own command.
    fn bare_container(&self) -> Result<f64> {
        let began = Instant::now();
        let id = self.engine.docker(&["run", "--detach", "--network", "host", IMAGE, "/bin/sleep", "600"])?;
        let took = began.elapsed().as_secs_f64() * 1000.0;
        self.engine.docker(&["rm", "--force", id.trim()])?;
        Ok(took)
    }

    /// The time from the server accepting the job to the task running.
    fn submitted(&mut self) -> Result<()> {
        let mut took = Vec::new();
        for number in 0..SAMPLES {
            let name = format!("submitted-{number}");
            register(&self.cluster, &job(&name, 1, "raw_exec", "host", "/bin/sleep", "\"600\""))?;
            wait_running(&self.cluster, &name, 1)?;
            let submitted =
                api(&self.cluster, &format!("/v1/job/{name}"))?["SubmitTime"].as_f64().context("no SubmitTime")?;
            took.push(self.events(&name)?["Started"] - submitted / 1e6);
            self.cluster.meshctl(&["job", "stop", "-detach", "-purge", &name])?;
        }
        let name = "raw_exec job submitted to running, 3 servers";
        self.report.add(Row::cost(name, "ms", Series::values("meshctl", took)).target(60.0));
        Ok(())
    }

    /// Compares a task that only writes output with the same program writing to a file, and measures the cost of
    /// an idle task.
    fn logs(&mut self) -> Result<()> {
        let script = format!("\"-c\", \"head -c {LOG_MB}M /dev/zero\"");
        let text = job("writer", 1, "raw_exec", "host", "/bin/sh", &script);
        register(&self.cluster, &text.replace("type = \"service\"", "type = \"batch\""))?;
        wait_for("the writer's end", TIMEOUT, || {
            Ok(self.events("writer").is_ok_and(|events| events.contains_key("Terminated")).then_some(()))
        })?;
        let events = self.events("writer")?;
        let rate = |ms: f64| LOG_MB as f64 * 1000.0 / ms;
        let to_file = self.cluster.lab.dir().join("direct");
        let began = Instant::now();
        netns::run(Command::new("sh").args(["-c", &format!("head -c {LOG_MB}M /dev/zero > {}", to_file.display())]))?;
        let direct = rate(began.elapsed().as_secs_f64() * 1000.0);
        fs::remove_file(to_file)?;
        let logged = rate(events["Terminated"] - events["Started"]);
        let row = Row::rate("log throughput", "MB/s", Series::one("meshctl", logged));
        self.report.add(row.baseline(Series::one("writing to a file", direct)).target_ratio(0.7));
        register(&self.cluster, &job("idle", 10, "raw_exec", "host", "/bin/sleep", "\"3600\""))?;
        wait_running(&self.cluster, "idle", 10)?;
        std::thread::sleep(Duration::from_secs(2));
        let before = self.wake_ups()?;
        std::thread::sleep(Duration::from_secs(5));
        let woken = (self.wake_ups()? - before) / 50.0;
        self.report.add(Row::cost("wake-ups of an idle supervisor", "/s", Series::one("meshctl", woken)).target(0.1));
        self.cluster.meshctl(&["job", "stop", "-detach", "-purge", "idle"]).map(drop)
    }

    fn restart_and_stop(&mut self) -> Result<()> {
        register(&self.cluster, &job("some", SOME, "raw_exec", "host", "/bin/sleep", &format!("\"{OWN_SLEEP}\"")))?;
        wait_running(&self.cluster, "some", SOME)?;
        let agent = self.cluster.nodes[0].agent.take().context("the agent is not running")?;
        agent.kill()?;
        let log = self.cluster.lab.dir().join("n1.log");
        let adopted = || fs::read_to_string(&log).map(|text| text.matches("adopted task").count());
        let before = adopted()?;
        let began = Instant::now();
        self.cluster.start_agent(0, None)?;
        wait_for("every task to be adopted", TIMEOUT, || Ok((adopted()? - before >= SOME).then_some(())))?;
        let took = began.elapsed().as_secs_f64();
        self.report.add(
            Row::cost("agent restart with 200 allocations, all adopted", "s", Series::one("meshctl", took)).target(2.0),
        );
        let pids = sleepers()?;
        let began = Instant::now();
        self.cluster.meshctl(&["job", "stop", "-detach", "some"])?;
        wait_for("every task to end", TIMEOUT, || Ok((sleepers()? + SOME <= pids).then_some(())))?;
        let took = began.elapsed().as_secs_f64();
        self.report.add(Row::cost("stopping 200 allocations at once", "s", Series::one("meshctl", took)).target(1.0));
        self.cluster.meshctl(&["job", "stop", "-purge", "-detach", "some"]).map(drop)
    }

    fn many(&mut self) -> Result<()> {
        let bare = bare_starts(MANY)?;
        let took = start_many(&self.cluster)?;
        let row = Row::cost("1,000 raw_exec allocations, all running", "s", Series::one("meshctl", took));
        self.report.add(row.baseline(Series::one("started by a shell", bare)).target(15.0));
        // Wait until the servers have found all of them healthy and reported so.
        std::thread::sleep(Duration::from_secs(20));
        let memory = self.agent_memory()?;
        self.report
            .add(Row::cost("agent with 1,000 allocations, RSS", "MB", Series::one("meshctl", memory)).target(80.0));
        let own = self.supervisors()?.into_iter().map(private_memory).collect::<Result<Vec<f64>>>()?;
        ensure!(own.len() >= MANY, "{} supervisors for {MANY} tasks", own.len());
        self.report.add(Row::cost("supervisor, private memory", "MB", Series::values("meshctl", own)).target(4.0));
        Ok(())
    }

    /// Runs on a separate machine.
    fn first_task_of_dev(&mut self) -> Result<()> {
        let lab = Lab::new("bdev")?;
        let machine = lab.machine("m")?;
        let data = lab.dir().join("m-dev");
        let pins = lab.pin_root();
        let proof = lab.dir().join("ran");
        let file = lab.dir().join("first.nomad.hcl");
        let touch = format!("\"-c\", \"touch {}; sleep 600\"", proof.display());
        fs::write(&file, job("first", 1, "raw_exec", "host", "/bin/sh", &touch))?;
        let data = data.to_string_lossy();
        let pins = pins.to_string_lossy();
        let file = file.to_string_lossy();
        let binary = binary();
        let began = Instant::now();
        let dev = lab.spawn(&machine, "dev", &[&*binary, "dev", "--data-dir", &data, "--pin-root", &pins])?;
        while machine.run(&[&*binary, "job", "run", "-detach", &file]).is_err() {
            ensure!(began.elapsed() < TIMEOUT, "dev refused the job: {}", dev.log());
            std::thread::sleep(Duration::from_millis(5));
        }
        while !proof.exists() {
            ensure!(began.elapsed() < TIMEOUT, "the first task does not run: {}", dev.log());
            std::thread::sleep(Duration::from_millis(1));
        }
        let took = began.elapsed().as_secs_f64() * 1000.0;
        self.report.add(
            Row::cost("`meshctl dev` to the first raw_exec task running", "ms", Series::one("meshctl", took))
                .target(300.0),
        );
        dev.stop()?;
        let mut lab = lab;
        lab.passed();
        Ok(())
    }

    /// The latest events of the job's first allocation: time in ms by type.
    fn events(&self, job: &str) -> Result<BTreeMap<String, f64>> {
        let stubs = api(&self.cluster, &format!("/v1/job/{job}/allocations"))?;
        let events = stubs[0]["TaskStates"]["t"]["Events"].as_array().context("no events")?.clone();
        let event = |event: &Value| Some((event["Type"].as_str()?.to_owned(), event["Time"].as_f64()? / 1e6));
        Ok(events.iter().filter_map(event).collect())
    }

    fn agent_memory(&self) -> Result<f64> {
        let agent = self.cluster.nodes[0].agent.as_ref().context("the agent is not running")?;
        memory(&format!("/proc/{}/status", agent.pid()), &["VmRSS:"])
    }

    /// The supervisors on this lab's node.
    fn supervisors(&self) -> Result<Vec<u32>> {
        netns::pids_with_argument(&self.cluster.lab.dir().join("n1-agent").to_string_lossy())
            .map(|pids| pids.into_iter().filter(|pid| is_supervisor(*pid)).collect())
    }

    fn wake_ups(&self) -> Result<f64> {
        let switches = |pid: &u32| -> f64 {
            let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            let counts = tasks.filter_map(|task| field(&task.path().join("status"), "voluntary_ctxt_switches:"));
            counts.sum()
        };
        Ok(self.supervisors()?.iter().map(switches).sum())
    }
}

fn register(cluster: &Cluster, text: &str) -> Result<()> {
    let file = cluster.lab.dir().join("job.nomad.hcl");
    fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()]).map(drop)
}

fn wait_running(cluster: &Cluster, job: &str, count: usize) -> Result<()> {
    wait_for(&format!("{count} running allocations of {job}"), TIMEOUT, || {
        let summary = api(cluster, &format!("/v1/job/{job}/summary"))?;
        Ok((summary["Summary"]["g"]["Running"].as_u64() == Some(count as u64)).then_some(()))
    })
}

fn api(cluster: &Cluster, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.meshctl(&["operator", "api", path])?)?)
}

fn binary() -> String {
    artifacts::binary()
}

fn job(name: &str, count: usize, driver: &str, mode: &str, command: &str, args: &str) -> String {
    let image = if driver == "docker" { format!("image = \"{IMAGE}\"") } else { String::new() };
    format!(
        r#"job "{name}" {{
  type = "service"
  group "g" {{
    count = {count}
    ephemeral_disk {{ size = 10 }}
    network {{ mode = "{mode}" }}
    task "t" {{
      driver = "{driver}"
      config {{
        {image}
        command = "{command}"
        args    = [{args}]
      }}
      logs {{
        max_files     = 2
        max_file_size = 4
      }}
      resources {{
        cpu    = 1
        memory = 10
      }}
    }}
  }}
}}
"#
    )
}

fn repeated(name: &str, measure: impl Fn() -> Result<f64>) -> Result<Series> {
    Ok(Series::values(name, (0..SAMPLES).map(|_| measure()).collect::<Result<Vec<f64>>>()?))
}

/// The minimum time in ms to isolate a program.
fn bare_isolation() -> Result<f64> {
    let began = Instant::now();
    let words = ["--fork", "--pid", "--mount", "--ipc", "--uts", "--net", "--mount-proc", "/bin/true"];
    netns::run(Command::new("unshare").args(words))?;
    Ok(began.elapsed().as_secs_f64() * 1000.0)
}

/// The time in seconds for a shell to start as many programs one after the other.
fn bare_starts(count: usize) -> Result<f64> {
    let began = Instant::now();
    let script = format!("i=0; while [ $i -lt {count} ]; do /bin/sleep 1000 & i=$((i+1)); done; kill $(jobs -p)");
    netns::run(Command::new("bash").args(["-c", &script]))?;
    Ok(began.elapsed().as_secs_f64())
}

fn sleepers() -> Result<usize> {
    netns::pids_with_argument(&format!("sleep\0{OWN_SLEEP}\0")).map(|pids| pids.len())
}

fn is_supervisor(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"meshctl\0supervise\0"))
}

fn private_memory(pid: u32) -> Result<f64> {
    memory(&format!("/proc/{pid}/smaps_rollup"), &["Private_Clean:", "Private_Dirty:"])
}

/// The sum of these fields, in MB.
fn memory(file: &str, names: &[&str]) -> Result<f64> {
    let kib: Option<f64> = names.iter().map(|name| field(Path::new(file), name)).sum();
    kib.map(|kib| kib / 1024.0).with_context(|| format!("{file} lacks one of {names:?}"))
}

fn field(file: &Path, name: &str) -> Option<f64> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}
