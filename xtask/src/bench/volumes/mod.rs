//! Measures backups, restores and moves of host volumes, with the real binary. Volumes and store share one disk.

mod pause;

use anyhow::{Context, Result, ensure};
use bench_report::{Parts, Report, Row, Series, alternate};
use netns::background::Background;
use netns::mesh::api;
use netns::s3::S3;
use netns::{Cluster, ClusterOptions, Lab, Machine, wait_for};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

const ROUNDS: usize = 3;
const FILES: u64 = 20;
const FILE_BYTES: u64 = 100_000_000;
/// Each of them gets a quarter of the changed bytes, in one piece.
const CHANGED_FILES: u64 = 4;
const FILES_PER_DIRECTORY: usize = 1000;
const TIMEOUT: Duration = Duration::from_secs(600);
const POSTGRESQL: &str = include_str!("volumes.nomad.hcl");
/// With this scale, pgbench makes a table of 2 GB and 13 million rows.
const PGBENCH_SCALE: &str = "130";

type Part = fn(&mut Bench) -> Result<()>;

const PARTS: [(&str, Part); 6] = [
    ("backup", Bench::backup),
    ("pause", Bench::pause),
    ("longest-pause", Bench::longest_pause),
    ("cpu", Bench::cpu),
    ("move", Bench::move_database),
    ("files", Bench::files),
];

#[derive(Clone, Copy, PartialEq)]
enum Tool {
    Meshctl,
    Restic,
}

struct Bench {
    cluster: Cluster,
    report: Report,
    store: PathBuf,
    password: String,
    s3: S3,
}

pub fn run(parts: &[String]) -> Result<()> {
    let parts = Parts::new(parts, &PARTS.map(|(name, _)| name))?;
    crate::setup::lab_with(&["postgresql", "restic", "seaweedfs"])?;
    Lab::reap_dead()?;
    let mut cluster = Cluster::create("bvolumes", ClusterOptions { servers: 1, nodes: 2 })?;
    cluster.stop_captures();
    let store = cluster.lab.dir().join("store");
    fs::create_dir(&store)?;
    let password = write(&cluster, "password", "benchmark")?;
    let s3 = S3::start(&cluster, &password)?;
    let settings = format!(
        "client {{\nbackup_store \"default\" {{\ndestination = {store:?}\npassword_file = {password:?}\n}}\n{}\n}}\n",
        s3.store
    );
    cluster.agent_flags = vec!["--config".to_owned(), write(&cluster, "store.hcl", &settings)?];
    cluster.start_servers()?;
    cluster.start_agents()?;

    let mut bench = Bench { cluster, report: Report::new("volumes"), store, password, s3 };
    for (_, measure) in PARTS.iter().filter(|(name, _)| parts.has(name)) {
        measure(&mut bench)?;
    }
    bench.cluster.lab.passed();
    Ok(bench.report.finish()?)
}

impl Bench {
    fn backup(&mut self) -> Result<()> {
        let volume = self.create("large")?;
        for number in 0..FILES {
            fs::write(volume.join(number.to_string()), half_compressible(FILE_BYTES)?)?;
        }
        let mut rounds = [Vec::new(), Vec::new()];
        alternate(ROUNDS, &[Tool::Meshctl, Tool::Restic], |tool| {
            rounds[*tool as usize].push(self.back_up_twice_and_restore(*tool, &volume)?);
            anyhow::Ok(0.0)
        })?;
        self.delete("large")?;

        let series = |name: &str, tool: Tool, column: usize| {
            Series::values(name, rounds[tool as usize].iter().map(|round| round[column]))
        };
        for (column, what) in ["first backup of 2 GB", "backup after 1 % has changed", "restore"].iter().enumerate() {
            let row = Row::cost(*what, "s", series("meshctl", Tool::Meshctl, column));
            self.report.add(row.baseline(series("restic", Tool::Restic, column)).target_ratio(1.0));
        }
        let row = Row::cost("what the second backup stores, of the first", "%", series("meshctl", Tool::Meshctl, 3));
        self.report.add(row.baseline(series("restic", Tool::Restic, 3)).target(3.0));
        Ok(())
    }

    /// Returns the three times, and by how many percent the second backup has grown the store.
    fn back_up_twice_and_restore(&self, tool: Tool, volume: &Path) -> Result<[f64; 4]> {
        let restic = |words: &str| {
            netns::sh(&format!("restic -q --no-cache -r {} -p {} {words}", self.store.display(), self.password))
        };
        let run = |ours: &[&str], theirs: &str| {
            timed(|| if tool == Tool::Meshctl { self.cluster.meshctl(ours) } else { restic(theirs) })
        };
        self.empty_store()?;
        if tool == Tool::Restic {
            restic("init")?;
        }
        let back_up = || run(&["volume", "backup", "large"], &format!("backup {}", volume.display()));
        let first = back_up()?;
        let first_bytes = bytes_in(&self.store)?;

        for number in 0..CHANGED_FILES {
            let changed = half_compressible(FILES * FILE_BYTES / 100 / CHANGED_FILES)?;
            File::options()
                .write(true)
                .open(volume.join(number.to_string()))?
                .write_all_at(&changed, FILE_BYTES / 3)?;
        }
        let second = back_up()?;
        let growth = 100.0 * (bytes_in(&self.store)? / first_bytes - 1.0);

        let copy = self.cluster.lab.dir().join("copy");
        let restore =
            run(&["volume", "restore", "-to", "copy", "large"], &format!("restore latest -t {}", copy.display()))?;
        match tool {
            Tool::Meshctl => self.delete("copy")?,
            Tool::Restic => fs::remove_dir_all(copy)?,
        }
        Ok([first, second, restore, growth])
    }

    /// Fills the volume `db`. Returns a machine that can reach the database, and how.
    fn start_database(&self) -> Result<(Machine, String)> {
        self.cluster.meshctl(&["job", "run", &write(&self.cluster, "db.nomad.hcl", POSTGRESQL)?])?;
        let client = self.cluster.nodes[0].machine.clone();
        let address = client.sh("dig +short @127.0.0.1 -p 8600 db.cluster")?;
        let database =
            format!("host={} user=bench dbname=postgres connect_timeout=2 gssencmode=disable", address.trim());
        wait_for("the database", TIMEOUT, || sql(&client, &database, "create table writes (number bigint)").map(Some))?;
        client.run(&["pgbench", "-q", "-i", "-I", "dtGvp", "-s", PGBENCH_SCALE, &database])?;
        Ok((client, database))
    }

    fn remove_database(&self) -> Result<()> {
        self.cluster.meshctl(&["job", "stop", "-purge", "db"])?;
        wait_for("the volume to be free", TIMEOUT, || self.delete("db").map(Some))
    }

    /// The longest time between two acknowledged writes, during a move and during a restart in place.
    fn move_database(&mut self) -> Result<()> {
        self.create("db")?;
        let (client, database) = self.start_database()?;
        let samples = alternate(ROUNDS, &[["volume", "move", "db"], ["job", "restart", "db"]], |command| {
            sql(&client, &database, "truncate writes; checkpoint")?;
            netns::sh("sync")?;
            let writer = Background::start(&client, {
                let client = client.clone();
                let database = database.clone();
                move |stop| Ok(write_until(stop, &client, &database))
            })?;
            sleep(Duration::from_secs(2));
            self.cluster.meshctl(command)?;
            wait_for("the database", TIMEOUT, || sql(&client, &database, "select 1").map(Some))?;
            sleep(Duration::from_secs(3));

            let acknowledged = writer.finish()?;
            let rows = sql(&client, &database, "select number from writes")?;
            let stored: BTreeSet<u64> = rows.lines().filter_map(|row| row.parse().ok()).collect();
            ensure!(acknowledged.iter().all(|(number, _)| stored.contains(number)), "an acknowledged write is lost");
            let gaps = acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1);
            Ok(gaps.max().context("no write was acknowledged")?.as_secs_f64())
        })?;
        self.remove_database()?;

        let restart = bench_report::median(samples[1].clone());
        let beyond = samples[0].iter().map(|gap| gap - restart);
        let row = Row::cost(
            "move of PostgreSQL with 2 GB: time without service, beyond a restart",
            "s",
            Series::values("meshctl", beyond),
        );
        let baseline = Series::values("a restart in place", samples[1].clone());
        self.report.add(row.reference(baseline).target(5.0).note("no acknowledged write is lost"));
        Ok(())
    }

    /// A tenth of the files is the baseline, so a ratio of 1 means linear time.
    fn files(&mut self) -> Result<()> {
        let few = self.handle_files(100_000)?;
        let many = self.handle_files(1_000_000)?;
        for (what, (few, many)) in ["backup", "restore", "move"].iter().zip(few.iter().zip(many)) {
            let series = Series::one;
            let time = Row::cost(format!("{what} of a million small files, for each"), "µs", series("meshctl", many.0));
            self.report.add(time.baseline(series("of 100,000", few.0)));
            let memory =
                Row::cost(format!("{what} of a million small files, peak memory"), "MB", series("meshctl", many.1));
            self.report.add(memory.baseline(series("of 100,000", few.1)).target(300.0));
        }
        Ok(())
    }

    /// The microseconds for each file, and the peak memory, of a backup, a restore and a move.
    fn handle_files(&self, count: usize) -> Result<[(f64, f64); 3]> {
        self.empty_store()?;
        let volume = self.create("many")?;
        for directory in 0..count / FILES_PER_DIRECTORY {
            let path = volume.join(directory.to_string());
            fs::create_dir(&path)?;
            for file in 0..FILES_PER_DIRECTORY {
                fs::write(path.join(file.to_string()), format!("file {file} of directory {directory}"))?;
            }
        }
        let measure = |command: &[&str]| {
            let agents: Vec<u32> =
                self.cluster.nodes.iter().filter_map(|node| Some(node.agent.as_ref()?.pid())).collect();
            let watcher = Background::start(&self.cluster.client, move |stop| peak_megabytes(stop, &agents))?;
            let seconds = timed(|| self.cluster.meshctl(command))?;
            anyhow::Ok((seconds * 1e6 / count as f64, watcher.finish()?))
        };
        let backup = measure(&["volume", "backup", "many"])?;
        let restore = measure(&["volume", "restore", "-to", "copy", "many"])?;
        // On a slow disk, a deletion takes longer than one request may.
        wait_for("the deletion", TIMEOUT, || self.delete("copy").map(Some))?;
        let moved = measure(&["volume", "move", "many"])?;
        wait_for("the deletion", TIMEOUT, || self.delete("many").map(Some))?;
        Ok([backup, restore, moved])
    }

    /// Returns the volume's directory.
    fn create(&self, name: &str) -> Result<PathBuf> {
        let text = format!(
            "type = \"host\"\nname = {name:?}\nparameters {{ mode = \"0777\" }}\nmove {{ keep_old_copy = \"0s\" }}\n"
        );
        self.cluster.meshctl(&["volume", "create", &write(&self.cluster, "volume.hcl", &text)?])?;
        let found = api(&self.cluster, &format!("/v1/volumes/status?volume={name}"))?;
        found[0]["HostPath"].as_str().map(PathBuf::from).context("the volume has no path")
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.cluster.meshctl(&["volume", "delete", "-type", "host", name]).map(drop)
    }

    fn empty_store(&self) -> Result<()> {
        // Without its directories and its owner, the store would look unmounted.
        netns::sh(&format!("find {} -type f ! -name owner -delete", self.store.display())).map(drop)
    }
}

/// The seconds until the result is on the disk.
fn timed(work: impl FnOnce() -> Result<String>) -> Result<f64> {
    netns::sh("sync")?;
    let began = Instant::now();
    work()?;
    netns::sh("sync")?;
    Ok(began.elapsed().as_secs_f64())
}

/// Each byte has four random bits.
fn half_compressible(length: u64) -> Result<Vec<u8>> {
    let mut random = Vec::new();
    File::open("/dev/urandom")?.take(length / 2).read_to_end(&mut random)?;
    Ok(random.into_iter().flat_map(|byte| [byte & 15, byte >> 4]).collect())
}

fn bytes_in(directory: &Path) -> Result<f64> {
    let output = netns::sh(&format!("du -sb {}", directory.display()))?;
    Ok(output.split_whitespace().next().unwrap_or_default().parse()?)
}

/// Each write also changes a random row, so that all of the table's files change. Returns those that were acknowledged.
fn write_until(stop: &AtomicBool, client: &Machine, database: &str) -> Vec<(u64, Instant)> {
    let mut acknowledged = Vec::new();
    for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let row = number * 7_654_321 % 13_000_000 + 1;
        let statements =
            format!("update pgbench_accounts set abalance = 1 where aid = {row}; insert into writes values ({number})");
        if sql(client, database, &statements).is_ok() {
            acknowledged.push((number, Instant::now()));
        }
        sleep(Duration::from_millis(50));
    }
    acknowledged
}

fn sql(client: &Machine, database: &str, statements: &str) -> Result<String> {
    client.run(&["psql", "-XAtq", "-d", database, "-c", statements])
}

/// The most memory that one agent or one backup worker has had.
fn peak_megabytes(stop: &AtomicBool, agents: &[u32]) -> Result<f64> {
    let mut peak: f64 = 0.0;
    while !stop.load(Ordering::Relaxed) {
        let workers = netns::pids_with_argument("\0backup-worker")?;
        // An agent's own high-water mark would include earlier work.
        let fields = agents.iter().map(|pid| (pid, "VmRSS:")).chain(workers.iter().map(|pid| (pid, "VmHWM:")));
        for (pid, field) in fields {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let kilobytes =
                status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok());
            peak = peak.max(kilobytes.unwrap_or(0.0) * 1024.0 / 1e6);
        }
        sleep(Duration::from_millis(100));
    }
    Ok(peak)
}

fn write(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let file = cluster.lab.dir().join(name);
    fs::write(&file, text)?;
    Ok(file.display().to_string())
}
