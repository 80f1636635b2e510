//! Kills an agent (-9) at random moments while allocations of every kind start, stop and are updated. In the
//! end, exactly the wanted allocations must run, once each; those that were never changed must still have the
//! same processes; and nothing may be left of others: processes, cgroups, namespaces, interfaces, mounts,
//! containers, files.

use anyhow::{Context, Result, ensure};
use netns::docker::{Engine, IMAGE};
use netns::tasks::{self, Tasks};
use netns::{Cluster, ClusterOptions, wait_for};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

const SETTLES_WITHIN: Duration = Duration::from_secs(120);

/// Number of jobs that are never changed, and of jobs that come, change and go; five allocations each.
const STEADY: usize = 4;
const CHANGING: usize = 6;
const COUNT: usize = 5;

pub fn run(kills: u32) -> Result<()> {
    let engine = Engine::start()?;
    // The second node runs nothing. It tells the servers that the first one is alive, although that one's agent
    // never is for long.
    let mut cluster = Cluster::create("agents", ClusterOptions { servers: 1, nodes: 2 })?;
    cluster.agent_flags = vec!["--raw-exec".into(), "--docker-socket".into(), engine.socket().display().to_string()];
    cluster.start_servers()?;
    cluster.start_agents()?;
    let mut scenario =
        Scenario { cluster, engine, random: u64::from(std::process::id()), wanted: BTreeMap::new(), version: 0 };
    println!("seed {}", scenario.random);
    let done = scenario.inject_faults(kills).and_then(|()| scenario.end());
    match &done {
        Ok(()) => scenario.cluster.lab.passed(),
        Err(_) => eprintln!("{}", scenario.cluster.logs()),
    }
    let Scenario { cluster, engine, .. } = scenario;
    drop(cluster);
    engine.stop()?;
    done
}

struct Scenario {
    cluster: Cluster,
    engine: Engine,
    random: u64,
    /// The wanted version of each job.
    wanted: BTreeMap<String, u32>,
    version: u32,
}

impl Scenario {
    fn inject_faults(&mut self, kills: u32) -> Result<()> {
        (0..STEADY).try_for_each(|number| self.register(&format!("steady-{number}"), number))?;
        (0..CHANGING).try_for_each(|number| self.register(&format!("restless-{number}"), number))?;
        self.settle()?;
        let before = self.tasks("steady-")?;
        ensure!(before.len() == STEADY * COUNT, "{} steady tasks", before.len());
        let began = Instant::now();
        for kill in 1..=kills {
            self.shuffle()?;
            self.pause(600);
            self.cluster.nodes[0].agent.take().context("the agent is not running")?.kill()?;
            self.pause(100);
            self.cluster.start_agent(0, None)?;
            self.pause(1200);
            if kill % 20 == 0 {
                println!("{kill} kills after {:.0?}", began.elapsed());
            }
        }
        self.settle()?;
        ensure!(self.tasks("steady-")? == before, "allocations that were not updated have changed");
        println!("{} allocations run as wanted, nothing is left of others", self.wanted.len() * COUNT);
        Ok(())
    }

    /// Stops all jobs, and checks that nothing is left.
    fn end(&mut self) -> Result<()> {
        for name in std::mem::take(&mut self.wanted).into_keys() {
            self.cluster.meshctl(&["job", "stop", "-detach", "-purge", &name])?;
        }
        self.settle()
    }

    /// Changes, stops or restarts one of the restless jobs.
    fn shuffle(&mut self) -> Result<()> {
        let number = self.draw(CHANGING as u64) as usize;
        let name = format!("restless-{number}");
        if self.wanted.contains_key(&name) && self.draw(3) == 0 {
            self.wanted.remove(&name);
            return self.cluster.meshctl(&["job", "stop", "-detach", "-purge", &name]).map(drop);
        }
        self.register(&name, number)
    }

    fn register(&mut self, name: &str, kind: usize) -> Result<()> {
        self.version += 1;
        let file = self.cluster.lab.dir().join("job.nomad.hcl");
        fs::write(&file, job(name, kind, self.version))?;
        self.cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
        self.wanted.insert(name.to_owned(), self.version);
        Ok(())
    }

    /// Waits until the node has exactly what is wanted.
    fn settle(&self) -> Result<()> {
        let mut wrong = Vec::new();
        let settled = wait_for("the node to have what is wanted, and nothing else", SETTLES_WITHIN, || {
            wrong = self.differences()?;
            Ok(wrong.is_empty().then_some(()))
        });
        settled.with_context(|| wrong.join("\n"))
    }

    fn differences(&self) -> Result<Vec<String>> {
        let allocs = self.allocs()?;
        let mut wrong: Vec<String> = Vec::new();
        for (name, version) in &self.wanted {
            let of_job = allocs.values().filter(|alloc| alloc["JobID"] == name.as_str());
            let right =
                of_job.filter(|alloc| alloc["ClientStatus"] == "running" && alloc["JobVersion"].is_u64()).count();
            if right != COUNT {
                wrong.push(format!("{right} of {name} version {version} run"));
            }
        }
        let restarted = allocs.values().filter(|alloc| alloc["TaskStates"]["t"]["Restarts"].as_u64() > Some(0));
        ensure!(restarted.clone().count() == 0, "restarted without need: {:?}", restarted.collect::<Vec<_>>());
        let node = self.node()?;
        let ids: BTreeSet<&str> = allocs.keys().map(String::as_str).collect();
        let shorts: BTreeSet<&str> = ids.iter().map(|id| &id[..8]).collect();
        let bridged = self.count("bridge");
        let secluded = self.count("none");
        let contained = self.count("docker");
        // Each container also has a sandbox.
        let counts = [
            ("supervisors", self.supervisors()?.len(), ids.len()),
            ("containers", self.engine.containers(&node)?, contained * 2),
            ("namespaces", names("/run/netns", &format!("meshctl-{node}-")).len(), bridged + secluded),
            ("interfaces", self.interfaces(&node)?, bridged),
        ];
        wrong.extend(counts.iter().filter(|(_, found, wanted)| found != wanted).map(|found| format!("{found:?}")));
        wrong.extend(self.places(&node)?.into_iter().filter(|path| {
            let known = |id: &&str| path.contains(*id);
            !ids.iter().any(known) && !shorts.iter().any(known)
        }));
        Ok(wrong)
    }

    /// The allocations that are to run, by id.
    fn allocs(&self) -> Result<BTreeMap<String, Value>> {
        let all: Value = serde_json::from_str(&self.cluster.meshctl(&["operator", "api", "/v1/allocations"])?)?;
        let running = all.as_array().into_iter().flatten().filter(|alloc| alloc["DesiredStatus"] == "run");
        Ok(running.filter_map(|alloc| Some((alloc["ID"].as_str()?.to_owned(), alloc.clone()))).collect())
    }

    /// Number of allocations that are to run and whose kind contains this word.
    fn count(&self, word: &str) -> usize {
        let kind = |name: &String| name.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
        self.wanted.keys().filter(|name| KINDS[kind(name) % KINDS.len()].contains(&word)).count() * COUNT
    }

    /// The running tasks of the jobs whose names begin with `prefix`.
    fn tasks(&self, prefix: &str) -> Result<Tasks> {
        let allocs = self.allocs()?;
        let mut running = tasks::running(&self.cluster, 0)?;
        let is_of_job = |alloc: &Value| alloc["JobID"].as_str().is_some_and(|job| job.starts_with(prefix));
        running.retain(|(alloc, _), _| allocs.get(alloc).is_some_and(is_of_job));
        Ok(running)
    }

    /// Cgroups, mounts and control directories of all allocations.
    fn places(&self, node: &str) -> Result<Vec<String>> {
        let groups = netns::sh("find /sys/fs/cgroup -mindepth 3 -maxdepth 5 -type d -path */meshctl/*")?;
        let of_node = |path: &&str| path.contains(&format!("/meshctl/{node}/"));
        let is_container = |path: &&str| path.rsplit('/').any(|name| name.len() == CONTAINER_ID);
        // Containers are counted through the engine instead.
        let groups = groups.lines().filter(of_node).filter(|path| !is_container(path));
        let groups = groups.filter(|path| !path.ends_with(SUPERVISORS));
        let data = self.data_dir().display().to_string();
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let mounts = mounts.lines().filter(|line| line.contains(&data));
        let controls = netns::sh(&format!("find {data}/alloc -mindepth 3 -maxdepth 3 -name control"))?;
        Ok(groups.chain(mounts).chain(controls.lines()).map(str::to_owned).collect())
    }

    fn interfaces(&self, node: &str) -> Result<usize> {
        let links = self.cluster.nodes[0].machine.sh("ip -o link")?;
        let own = format!(": mc{}", &node[..4]);
        // The node's own veth pair has a similar name.
        let pair = format!("{own}mesh");
        Ok(links.lines().filter(|line| line.contains(&own) && !line.contains(&pair)).count())
    }

    fn supervisors(&self) -> Result<Vec<u32>> {
        let pids = netns::pids_with_argument(&self.data_dir().to_string_lossy())?;
        let supervises = |pid: &u32| {
            fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"meshctl\0supervise\0"))
        };
        Ok(pids.into_iter().filter(supervises).collect())
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.cluster.agent_dir(0)
    }

    fn node(&self) -> Result<String> {
        let nodes: Value = serde_json::from_str(&self.cluster.meshctl(&["operator", "api", "/v1/nodes"])?)?;
        let tormented = nodes.as_array().into_iter().flatten().find(|node| node["Name"] == "n1");
        Ok(tormented.and_then(|node| node["ID"].as_str()).context("no node")?[..8].to_owned())
    }

    fn pause(&mut self, most_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.draw(most_ms)));
    }

    /// A pseudo-random number below `limit`, reproducible by its seed.
    fn draw(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }
}

/// The cgroup that a node has even if nothing runs.
const SUPERVISORS: &str = "/supervisors";

/// Length of the name of a container's cgroup.
const CONTAINER_ID: usize = 64;

/// Driver and network of a job, by its number.
const KINDS: [[&str; 2]; 4] = [["exec", "bridge"], ["raw_exec", "host"], ["docker", "bridge"], ["exec", "none"]];

fn names(dir: &str, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| name.starts_with(prefix))
        .collect()
}

fn job(name: &str, kind: usize, version: u32) -> String {
    let [driver, network] = KINDS[kind % KINDS.len()];
    let image = if driver == "docker" { format!("image = \"{IMAGE}\"") } else { String::new() };
    format!(
        r#"job "{name}" {{
  constraint {{
    attribute = "${{node.unique.name}}"
    value     = "n1"
  }}
  group "g" {{
    count = {COUNT}
    ephemeral_disk {{ size = 10 }}
    network {{ mode = "{network}" }}
    task "t" {{
      driver = "{driver}"
      config {{
        {image}
        command = "/bin/sleep"
        args    = ["3600"]
      }}
      template {{
        data        = "{version}"
        destination = "secrets/version"
      }}
      env {{ VERSION = "{version}" }}
      logs {{
        max_files     = 2
        max_file_size = 4
      }}
      resources {{
        cpu    = 10
        memory = 16
      }}
      kill_timeout = "1s"
    }}
  }}
}}
"#
    )
}
