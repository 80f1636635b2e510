//! Writers number their records while random things happen to a cluster whose volumes and backups have no option set. No
//! acknowledged record may be missing, unless an older backup was asked for, and no instance may ever have two writers.
//!
//! `own` writes to a dynamic volume, which has an empty namesake on the other node. `shared` writes to a static volume that both
//! nodes have. Each acknowledges its records in a file outside its volume. `SEED=N` repeats a run.

use super::{create, path_of, refused, shows, write};
use anyhow::{Context, Result, bail, ensure};
use netns::mesh::{TIMEOUT, api};
use netns::{Cluster, ClusterOptions, wait_for};
use rand::SeedableRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::BTreeSet;
use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

const JOBS: [&str; 2] = ["own", "shared"];
/// A line that the test adds to the acknowledgments, followed by the lowest number at which the next writer may go on.
const RESTORED: &str = "restored";
/// Long enough for a second writer to start, if nothing kept it from that.
const OVERLAP_TIME: Duration = Duration::from_secs(3);

/// The settings of the job only shorten its waits.
const JOB: &str = r#"job "NAME" {
  group "g" {
    meta = { "mesh.cache" = "acks" }
    restart {
      attempts = 0
      mode     = "fail"
    }
    reschedule {
      delay          = "5s"
      delay_function = "constant"
    }
    update {
      min_healthy_time = "1s"
      UPDATE
    }
    volume "data" {
      type   = "host"
      source = "NAME"
    }
    volume "acks" {
      type   = "host"
      source = "acks"
    }
    task "writer" {
      driver = "exec"
      env { VERSION = "NUMBER" }
      volume_mount {
        volume      = "data"
        destination = "/data"
      }
      volume_mount {
        volume      = "acks"
        destination = "/acks"
      }
      config {
        command = "/bin/sh"
        args = ["-c", <<-END
          id=$(cat /proc/sys/kernel/random/uuid); touch /data/records; n=$(wc -l </data/records)
          until rm /acks/NAME.crash 2>/dev/null; do
            n=$((n + 1)); echo $n >>/data/records && echo $n $id >>/acks/NAME; sleep 0.1
          done
          exit 1
        END
        ]
      }
    }
  }
}"#;

#[derive(Clone, Copy, Debug)]
enum Step {
    CrashTasks,
    KillAgent,
    Update(&'static str),
    StopAndRun,
    Drain,
    Cut,
    Unmount,
    Backup,
    Restore,
    Drill,
}

const STEPS: [Step; 11] = [
    Step::CrashTasks,
    Step::KillAgent,
    Step::Update("canary = 1"),
    Step::Update("order = \"start-first\""),
    Step::StopAndRun,
    Step::Drain,
    Step::Cut,
    Step::Unmount,
    Step::Backup,
    Step::Restore,
    Step::Drill,
];

struct Run {
    cluster: Cluster,
    random: Xoshiro256PlusPlus,
    version: u32,
    /// How many records `own` had acknowledged when its newest backup began.
    backed_up: u64,
}

#[test]
#[ignore = "needs lab"]
fn no_acknowledged_record_is_lost_and_no_instance_has_two_writers() -> Result<()> {
    run(1, 1)
}

#[test]
#[ignore = "slow: takes every step five times, in a new order; needs lab"]
fn records_outlast_a_long_series_of_faults() -> Result<()> {
    run(rand::random(), 5)
}

fn run(seed: u64, rounds: usize) -> Result<()> {
    let seed = std::env::var("SEED").map_or(Ok(seed), |text| text.parse())?;
    let mut cluster = Cluster::create("records", ClusterOptions { servers: 1, nodes: 2 })?;
    let store = cluster.lab.dir().join("store");
    fs::create_dir(&store)?;
    configure(&mut cluster, &store)?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    create(&cluster, "own", "n1", "backup { keep_last = 2 }")?;

    let mut run = Run { cluster, random: Xoshiro256PlusPlus::seed_from_u64(seed), version: 0, backed_up: 0 };
    run.submit("")?;
    run.wait_for_progress()?;
    let namesake = create(&run.cluster, "own", "n2", "")?;
    run.take(Step::Backup)?;

    let mut steps = STEPS.repeat(rounds);
    steps.shuffle(&mut run.random);
    for step in steps {
        println!("seed {seed}: {step:?}");
        run.take(step).and_then(|()| run.wait_for_progress()).with_context(|| format!("seed {seed}: {step:?}"))?;
        run.check()?;
        for empty in [&namesake, &run.path("mount-point")] {
            ensure!(fs::read_dir(empty)?.next().is_none(), "{step:?}: something was written to {}", empty.display());
        }
    }
    run.cluster.lab.passed();
    Ok(())
}

/// Each node reaches the share by a link of its own, which stands for its mount.
fn configure(cluster: &mut Cluster, store: &Path) -> Result<()> {
    cluster.stop_captures();
    let [share, acks, mount_point] = ["share", "acks", "mount-point"].map(|name| cluster.lab.dir().join(name));
    for directory in [&share, &acks, &mount_point] {
        fs::create_dir(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o777))?;
    }
    let password = write(cluster, "password", "secret")?;
    for index in 0..cluster.nodes.len() {
        let link = cluster.lab.dir().join(format!("mount-{index}"));
        symlink(&share, &link)?;
        let settings = format!(
            r#"client {{
              host_volume "shared" {{ path = {link:?} }}
              host_volume "acks" {{ path = {acks:?} }}
              backup_store "default" {{
                destination   = {store:?}
                password_file = {password:?}
              }}
            }}"#
        );
        cluster.nodes[index].flags = vec!["--config".to_owned(), write(cluster, &format!("{index}.hcl"), &settings)?];
    }
    Ok(())
}

impl Run {
    fn take(&mut self, step: Step) -> Result<()> {
        let job = *JOBS.choose(&mut self.random).context("no jobs")?;
        match step {
            Step::CrashTasks => JOBS.into_iter().try_for_each(|job| self.crash(job)),
            Step::KillAgent => {
                let node = self.node_of(job)?;
                self.cluster.nodes[node].agent.take().context("no agent")?.kill()?;
                std::thread::sleep(OVERLAP_TIME);
                self.cluster.start_agent(node, None)
            }
            Step::Update(setting) => self.submit(setting),
            Step::StopAndRun => {
                self.meshctl(&["job", "stop", "-purge", "own"])?;
                self.meshctl(&["job", "stop", "shared"])?;
                self.without_node(0, |run| run.submit_detached(""))
            }
            Step::Drain => {
                let node = self.node_of(job)?;
                let name = self.cluster.nodes[node].name.clone();
                self.meshctl(&["node", "drain", "-enable", "-deadline", "2s", "-yes", &name])?;
                self.without_node(node, |run| run.wait_for_records("shared"))
            }
            Step::Cut => self.cut(),
            Step::Unmount => self.unmount(),
            Step::Backup => {
                self.backed_up = self.acknowledged("own")?;
                self.meshctl(&["volume", "backup", "-node", "n1", "own"])
            }
            Step::Restore => {
                writeln!(
                    OpenOptions::new().append(true).open(self.path("acks/own"))?,
                    "{RESTORED} {}",
                    self.backed_up
                )?;
                self.meshctl(&["volume", "restore", "-force", "-node", "n1", "own"])
            }
            Step::Drill => self.drill(),
        }
    }

    /// The writer of the share goes on without the servers, so its successor has to wait. That takes over once it has ended.
    fn cut(&mut self) -> Result<()> {
        let machine = self.cluster.nodes[self.node_of("shared")?].machine.clone();
        self.cluster.disconnect(&machine)?;
        wait_for("the successor to wait", 2 * TIMEOUT, || {
            let allocs = api(&self.cluster, "/v1/job/shared/allocations")?;
            let mut pending =
                allocs.as_array().into_iter().flatten().filter(|alloc| alloc["ClientStatus"] == "pending");
            Ok(pending.any(|alloc| alloc.to_string().contains("still writes")).then_some(()))
        })?;
        self.crash("shared")?;
        self.wait_for_records("shared")?;
        self.cluster.reconnect(&machine)
    }

    /// The other node takes over, as soon as this one is known to lack the share.
    fn unmount(&mut self) -> Result<()> {
        let node = self.node_of("shared")?;
        let link = self.path(&format!("mount-{node}"));
        let point_to = |target: PathBuf| fs::remove_file(&link).and_then(|()| symlink(target, &link));
        point_to(self.path("mount-point"))?;
        shows(&self.cluster, &["node", "status", "-verbose", &self.cluster.nodes[node].name], "mismatch")?;
        self.crash("shared")?;
        self.wait_for_records("shared")?;
        Ok(point_to(self.path("share"))?)
    }

    /// A copy of the cluster recovers the volume from the real store, and changes nothing there.
    fn drill(&mut self) -> Result<()> {
        let snapshot = self.path(&format!("{}.snap", rand::random::<u32>())).display().to_string();
        self.meshctl(&["operator", "snapshot", "save", &snapshot])?;
        let backups = || self.cluster.meshctl(&["volume", "backups", "-node", "n1", "own"]);
        let before = backups()?;

        let mut copy = Cluster::create("drill", ClusterOptions { servers: 1, nodes: 1 })?;
        configure(&mut copy, &self.path("store"))?;
        let seal = self.cluster.server_dir(0).join("seal.key").display().to_string();
        let restore = ["restore", "-snapshot", &snapshot, "-seal-key", &seal, "-the-others-are-lost"];
        copy.start_server(0, &restore.map(str::to_owned))?;
        wait_for("the restore", TIMEOUT, || copy.servers[0].process.as_mut().context("no server")?.ended())?;
        copy.resume_server(0)?;
        wait_for("the copy", TIMEOUT, || copy.meshctl(&["operator", "nodes", "-give-up"]).map(Some))?;
        copy.start_agents()?;
        let status = api(&self.cluster, "/v1/volumes/claims?job_id=own")?;
        let id = status[0]["VolumeID"].as_str().context("no claim")?;
        wait_for("the recovery", TIMEOUT, || copy.meshctl(&["volume", "recover", "-yes", id]).map(Some))?;
        refused(&copy, &["volume", "backup", id], "belongs to another cluster")?;
        copy.lab.passed();

        ensure!(backups()? == before, "the drill has changed the real backups");
        self.take(Step::Backup)
    }

    fn without_node(&mut self, node: usize, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let name = self.cluster.nodes[node].name.clone();
        self.meshctl(&["node", "eligibility", "-disable", &name])?;
        work(self)?;
        std::thread::sleep(OVERLAP_TIME);
        self.meshctl(&["node", "eligibility", "-enable", &name])
    }

    fn submit(&mut self, update: &str) -> Result<()> {
        self.submit_detached(update)?;
        for job in JOBS {
            wait_for(&format!("the deployment of {job}"), TIMEOUT, || {
                let version = api(&self.cluster, &format!("/v1/job/{job}"))?["Version"].take();
                let deployment = api(&self.cluster, &format!("/v1/job/{job}/deployment"))?;
                Ok((deployment["JobVersion"] == version && deployment["Status"] == "successful").then_some(()))
            })?;
        }
        Ok(())
    }

    fn submit_detached(&mut self, update: &str) -> Result<()> {
        self.version += 1;
        for job in JOBS {
            let text = JOB.replace("NAME", job).replace("UPDATE", update).replace("NUMBER", &self.version.to_string());
            self.meshctl(&["job", "run", "-detach", &write(&self.cluster, "job.nomad.hcl", &text)?])?;
        }
        Ok(())
    }

    fn crash(&self, job: &str) -> Result<()> {
        let file = self.path(&format!("acks/{job}.crash"));
        fs::write(&file, "")?;
        wait_for("the crash", TIMEOUT, || Ok((!file.exists()).then_some(())))
    }

    fn node_of(&self, job: &str) -> Result<usize> {
        wait_for(&format!("{job} to run"), TIMEOUT, || {
            let allocs = api(&self.cluster, &format!("/v1/job/{job}/allocations"))?;
            let mut allocs = allocs.as_array().into_iter().flatten();
            let running = allocs.find(|alloc| alloc["ClientStatus"] == "running" && alloc["DesiredStatus"] == "run");
            Ok(running.and_then(|alloc| self.cluster.nodes.iter().position(|node| alloc["NodeName"] == *node.name)))
        })
    }

    fn wait_for_progress(&self) -> Result<()> {
        shows_ready_nodes(&self.cluster)?;
        JOBS.into_iter().try_for_each(|job| self.node_of(job).and_then(|_| self.wait_for_records(job)))
    }

    fn wait_for_records(&self, job: &str) -> Result<()> {
        let lines = || self.acks(job).lines().count();
        let before = lines();
        wait_for(&format!("new records of {job}"), TIMEOUT, || Ok((lines() > before + 3).then_some(())))
    }

    fn check(&self) -> Result<()> {
        for (job, volume) in [("own", path_of(&self.cluster, "own", "n1")?), ("shared", self.path("share"))] {
            let acknowledged = self.acknowledged(job).with_context(|| format!("job {job}"))?;
            let records = fs::read_to_string(volume.join("records"))?;
            let stored = (1..).zip(records.lines()).take_while(|(number, line)| line.parse() == Ok(*number)).last();
            let stored: u64 = stored.map_or(0, |(number, _)| number);
            ensure!(stored >= acknowledged, "{job} has acknowledged {acknowledged} records, and {stored} are in order");
        }
        Ok(())
    }

    fn acknowledged(&self, job: &str) -> Result<u64> {
        last_acknowledged(&self.acks(job))
    }

    fn acks(&self, job: &str) -> String {
        fs::read_to_string(self.path(&format!("acks/{job}"))).unwrap_or_default()
    }

    fn meshctl(&self, words: &[&str]) -> Result<()> {
        self.cluster.meshctl(words).map(drop)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.lab.dir().join(name)
    }
}

fn shows_ready_nodes(cluster: &Cluster) -> Result<()> {
    wait_for("the nodes to be ready", TIMEOUT, || {
        let nodes = api(cluster, "/v1/nodes")?;
        Ok(nodes.as_array().is_some_and(|all| all.iter().all(|node| node["Status"] == "ready")).then_some(()))
    })
}

/// Fails if a writer has come back after another, or has begun before the end of what was acknowledged.
fn last_acknowledged(acks: &str) -> Result<u64> {
    let mut last = 0;
    let mut writer = "";
    let mut ended = BTreeSet::new();
    let mut restored_to = None;
    for line in acks.lines() {
        let Some((first, second)) = line.split_once(' ') else { bail!("invalid line {line:?}") };
        if first == RESTORED {
            restored_to = Some(second.parse()?);
            continue;
        }
        let number: u64 = first.parse()?;
        if second != writer {
            ensure!(!ended.contains(second), "two writers at once, at record {number}");
            ended.insert(std::mem::replace(&mut writer, second));
            let kept = restored_to.take().unwrap_or(last);
            ensure!(number > kept, "{kept} records were acknowledged, and a writer has gone on with record {number}");
        }
        last = number;
    }
    Ok(last)
}

#[test]
fn the_checker_finds_a_second_writer_and_lost_records() {
    assert_eq!(last_acknowledged("1 a\n2 a\n4 b\nrestored 2\n5 b\n3 c\n").unwrap(), 3);
    for wrong in ["1 a\n2 b\n3 a\n", "1 a\n2 a\n1 b\n", "1 a\n2 a\n3 a\nrestored 2\n2 b\n"] {
        assert!(last_acknowledged(wrong).is_err(), "{wrong:?}");
    }
}
