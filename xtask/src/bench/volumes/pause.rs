//! What a backup costs the tasks: the pause of a database, and CPU time.

use super::{Bench, FILE_BYTES, ROUNDS, half_compressible, write};
use anyhow::{Context, Result};
use bench_report::{Row, Series, alternate};
use netns::mesh::api;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SLOW_BYTES_PER_SECOND: f64 = 10e6;
const TRANSACTIONS_PER_SECOND: &str = "200";
const CPU_WINDOW: Duration = Duration::from_secs(8);
/// Two busy processes for each core.
const BUSY: &str = r#"job "busy" {
  group "busy" {
    update { min_healthy_time = "1s" }
    task "busy" {
      driver      = "exec"
      kill_signal = "SIGKILL"
      config {
        command = "/bin/sh"
        args    = ["-c", "for i in $(seq $((2 * $(nproc)))); do while :; do :; done & done; wait", "busy-loop"]
      }
    }
  }
}"#;

const APPENDING: &str = r#"job "hot" {
  group "hot" {
    update { min_healthy_time = "1s" }
    volume "data" {
      type   = "host"
      source = "hot"
    }
    task "writer" {
      driver      = "exec"
      kill_signal = "SIGKILL"
      volume_mount {
        volume      = "data"
        destination = "/data"
      }
      config {
        command = "/bin/sh"
        args    = ["-c", "while sleep 0.1; do for file in /data/*; do echo >>$file; done; done"]
      }
    }
  }
}"#;

impl Bench {
    pub(super) fn pause(&mut self) -> Result<()> {
        let volume = self.create("db")?;
        let (client, database) = self.start_database()?;
        let pgbench = ["pgbench", "-n", "-c", "2", "-R", TRANSACTIONS_PER_SECOND, "-T", "3600", &database];
        let load = self.cluster.lab.spawn(&client, "pgbench", &pgbench)?;
        self.s3.behavior.lock().bytes_per_second = Some(SLOW_BYTES_PER_SECOND);
        let without_policy = fs::read_to_string(self.cluster.lab.dir().join("volume.hcl"))?;

        for (store, what) in [("default", "a local store"), ("s3", "S3 at 10 MB/s")] {
            let file =
                write(&self.cluster, "volume.hcl", &format!("{without_policy}backup {{\nstore = {store:?}\n}}"))?;
            self.cluster.meshctl(&["volume", "create", "-id", "db", &file])?;
            let mut pauses = Vec::new();
            let mut reads = Vec::new();
            for _ in 0..ROUNDS {
                let began = write(&self.cluster, "began", "now")?;
                pauses.push(self.pause_of_backup("db")?);

                // The database renames the files of its log meanwhile.
                let reading = Instant::now();
                shell(&format!("find {volume:?} -type f -cnewer {began} -exec cat {{}} + >/dev/null || true"))?;
                reads.push(reading.elapsed().as_secs_f64());
            }
            let row = Row::cost(
                format!("pause of PostgreSQL with 2 GB under writes, {what}"),
                "s",
                Series::values("meshctl", pauses),
            );
            self.report.add(row.baseline(Series::values("reading the changed files", reads)).target_ratio(2.0));
        }
        load.kill()?;
        self.remove_database()
    }

    /// No setting is made, and every file has to be read during the pause.
    pub(super) fn longest_pause(&mut self) -> Result<()> {
        let volume = self.create("hot")?;
        for number in 0..1_000_000_000 / FILE_BYTES {
            fs::write(volume.join(number.to_string()), half_compressible(FILE_BYTES)?)?;
        }
        shell(&format!("chmod 666 {volume:?}/* && sync"))?;
        self.cluster.meshctl(&["job", "run", &write(&self.cluster, "hot.nomad.hcl", APPENDING)?])?;
        let mut pauses = Vec::new();
        let mut reads = Vec::new();
        for _ in 0..ROUNDS {
            pauses.push(self.pause_of_backup("hot")?);
            let reading = Instant::now();
            shell(&format!("cat {volume:?}/* >/dev/null"))?;
            reads.push(reading.elapsed().as_secs_f64());
        }
        let row =
            Row::cost("pause of a task that writes to every file of 1 GB", "s", Series::values("meshctl", pauses));
        self.report.add(row.baseline(Series::values("reading the files", reads)));
        self.cluster.meshctl(&["job", "stop", "-purge", "hot"])?;
        netns::wait_for("the deletion", super::TIMEOUT, || self.delete("hot").map(Some))
    }

    /// In seconds.
    fn pause_of_backup(&self, volume: &str) -> Result<f64> {
        self.cluster.meshctl(&["volume", "backup", volume])?;
        let status = api(&self.cluster, &format!("/v1/volumes/status?volume={volume}"))?;
        let last = status[0]["Condition"]["Operations"].as_array().and_then(|all| all.last());
        Ok(last.and_then(|last| last["PausedFor"].as_f64()).context("no pause")? / 1e9)
    }

    pub(super) fn cpu(&mut self) -> Result<()> {
        let volume = self.create("other")?;
        for number in 0..4 {
            fs::write(volume.join(number.to_string()), half_compressible(FILE_BYTES)?)?;
        }
        netns::sh("sync")?;
        self.cluster.meshctl(&["job", "run", &write(&self.cluster, "busy.nomad.hcl", BUSY)?])?;
        let samples = alternate(ROUNDS, &[true, false], |backs_up| {
            if *backs_up {
                self.cluster.meshctl(&["volume", "backup", "-detach", "other"])?;
            }
            let before = busy_seconds()?;
            sleep(CPU_WINDOW);
            let cores = (busy_seconds()? - before) / CPU_WINDOW.as_secs_f64();
            if *backs_up {
                // This fails if the backup has not lasted for the whole window.
                self.cluster.meshctl(&["volume", "backup", "-cancel", "other"])?;
            }
            anyhow::Ok(cores)
        })?;
        self.cluster.meshctl(&["job", "stop", "-purge", "busy"])?;
        let row =
            Row::rate("CPU time of busy tasks during a backup", "cores", Series::values("meshctl", samples[0].clone()));
        self.report.add(row.baseline(Series::values("without a backup", samples[1].clone())).target_ratio(0.8));
        self.delete("other")
    }
}

fn busy_seconds() -> Result<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let mut ticks = 0.0;
    for pid in netns::pids_with_argument("\0busy-loop")? {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        ticks += stat.split_whitespace().nth(13).context("no user time")?.parse::<f64>()?;
    }
    Ok(ticks / TICKS_PER_SECOND)
}

fn shell(script: &str) -> Result<()> {
    netns::run(std::process::Command::new("sh").args(["-c", script])).map(drop)
}
