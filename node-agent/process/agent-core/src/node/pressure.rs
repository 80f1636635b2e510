//! Measures whether the machine is short of disk space, inodes, memory, process IDs or CPU time.
//!
//! A condition begins below a threshold and ends above twice that threshold, each only after several samples in a row,
//! so that a node near its limit does not flap.

use super::host_stats::Memory;
use super::resource_users;
use crate::config::AgentConfig;
use config::PressureLimits;
use model::{Pressure, PressureKind};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_TO_BEGIN: u32 = 2;
const SAMPLES_TO_END: u32 = 6;
/// How often the largest user of a scarce resource is searched.
const SAMPLES_PER_SEARCH: u64 = 6;
const CPU_WAIT_PERCENT_DEFAULT: u64 = 90;
/// The kernel also counts as waiting a task that its own CPU limit holds back. While the processors are idle for more
/// than this share of the time, waiting is therefore no shortage of the node.
const CPU_IDLE_PERCENT_MAX: u64 = 20;

/// The time of all processors since the boot, in clock ticks.
#[derive(Clone, Copy, Debug, Default)]
struct CpuTime {
    idle: u64,
    total: u64,
}

/// What is left of one resource, in the unit of its setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Headroom {
    kind: PressureKind,
    free: u64,
    threshold: u64,
}

#[derive(Default)]
struct Conditions {
    active: BTreeSet<PressureKind>,
    /// For how many samples in a row a resource has disagreed with `active`.
    streaks: BTreeMap<PressureKind, u32>,
}

/// Returns the current conditions, and the work that keeps them up to date.
pub fn monitor(
    config: &AgentConfig,
    allocs_dir: PathBuf,
) -> (watch::Receiver<Pressure>, impl Future<Output = ()> + use<>) {
    let limits = config.tasks.pressure;
    let directories = [config.data_dir.clone(), config.storage_dir().to_owned()];
    let (sender, receiver) = watch::channel(Pressure::default());
    let work = async move {
        let mut conditions = Conditions::default();
        let mut cpu_time = CpuTime::default();
        for number in 0_u64.. {
            let directories = directories.clone();
            let earlier = std::mem::replace(&mut cpu_time, CpuTime::parse(&read("/proc/stat")));
            let idle_percent = cpu_time.idle_percent_since(earlier);
            let measure = move || measure(&directories, idle_percent, limits);
            // A file system that hangs must not stop the agent.
            let Ok(sample) = tokio::task::spawn_blocking(measure).await else { return };
            // The first sample counts at once, so that restarting the agent does not clear a condition.
            conditions.update(&sample, if number == 0 { 1 } else { SAMPLES_TO_BEGIN });
            let has_changed = sender.borrow().kinds != conditions.active;
            sender.send_modify(|pressure| {
                pressure.kinds.clone_from(&conditions.active);
                pressure.users.retain(|kind, _| conditions.active.contains(kind));
            });
            if has_changed || number.is_multiple_of(SAMPLES_PER_SEARCH) {
                for kind in &conditions.active {
                    update_user(&sender, *kind, allocs_dir.clone()).await;
                }
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    };
    (receiver, work)
}

async fn update_user(pressure: &watch::Sender<Pressure>, kind: PressureKind, allocs_dir: PathBuf) {
    let previous = pressure.borrow().users.get(&kind).cloned();
    let search = tokio::task::spawn_blocking(move || resource_users::largest(kind, &allocs_dir, previous.as_ref()));
    let user = search.await.ok().flatten();
    if let Some(user) = user.as_ref().filter(|user| pressure.borrow().users.get(&kind) != Some(user)) {
        tracing::warn!("the largest user of {} is {user}", kind.resource());
    }
    pressure.send_modify(|pressure| {
        pressure.users.remove(&kind);
        pressure.users.extend(user.map(|user| (kind, user)));
    });
}

impl Conditions {
    fn update(&mut self, sample: &[Headroom], samples_to_begin: u32) {
        for kind in PressureKind::ALL {
            let is_active = self.active.contains(&kind);
            let low = sample.iter().find(|room| room.kind == kind && room.is_low(is_active));
            let streak = self.streaks.entry(kind).or_default();
            *streak = if low.is_some() == is_active { 0 } else { *streak + 1 };
            match low {
                Some(Headroom { free, threshold, .. }) if *streak >= samples_to_begin => {
                    tracing::warn!(free, threshold, "this node is low on {}", kind.resource());
                    self.active.insert(kind);
                    *streak = 0;
                }
                None if *streak >= SAMPLES_TO_END => {
                    tracing::info!("this node is no longer low on {}", kind.resource());
                    self.active.remove(&kind);
                    *streak = 0;
                }
                _ => {}
            }
        }
    }
}

impl Headroom {
    /// Without a setting, the threshold is 5 % of the total, but at most `default_max`.
    fn new(kind: PressureKind, free: u64, total: u64, setting: Option<u64>, default_max: u64) -> Self {
        // Some file systems report no inodes at all.
        let threshold = if total == 0 { 0 } else { setting.unwrap_or(default_max.min(total / 20)) };
        Self { kind, free, threshold }
    }

    fn is_low(&self, was_low: bool) -> bool {
        // Twice a percentage may be out of reach.
        let margin = if self.kind == PressureKind::Cpu {
            self.threshold.min((100 - self.threshold) / 2)
        } else {
            self.threshold
        };
        self.free < self.threshold + if was_low { margin } else { 0 }
    }
}

/// Leaves out what the kernel does not tell.
fn measure(directories: &[PathBuf], idle_percent: u64, limits: PressureLimits) -> Vec<Headroom> {
    let mut sample: Vec<Headroom> = directories.iter().filter_map(|dir| file_system(dir, limits)).flatten().collect();
    let memory = Memory::parse(&read("/proc/meminfo"));
    sample.push(Headroom::new(
        PressureKind::Memory,
        memory.available >> 20,
        memory.total >> 20,
        limits.min_free_memory_mb,
        256,
    ));
    sample.extend(process_ids(limits));
    sample.extend(cpu(&read("/proc/pressure/cpu"), idle_percent, limits));
    sample
}

fn file_system(directory: &Path, limits: PressureLimits) -> Option<[Headroom; 2]> {
    let stats = nix::sys::statvfs::statvfs(directory).ok()?;
    let free_mb = stats.blocks_available().saturating_mul(stats.fragment_size()) >> 20;
    let total_mb = stats.blocks().saturating_mul(stats.fragment_size()) >> 20;
    Some([
        Headroom::new(PressureKind::Disk, free_mb, total_mb, limits.min_free_disk_mb, 1024),
        Headroom::new(PressureKind::Inodes, stats.files_available(), stats.files(), limits.min_free_inodes, 10_000),
    ])
}

fn process_ids(limits: PressureLimits) -> Option<Headroom> {
    let kernel_limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let total = kernel_limits.iter().filter_map(|path| read(path).trim().parse::<u64>().ok()).min()?;
    // The fourth field is "running/existing" threads.
    let used: u64 = read("/proc/loadavg").split(['/', ' ']).nth(4)?.parse().ok()?;
    Some(Headroom::new(PressureKind::Pids, total.saturating_sub(used), total, limits.min_free_pids, 1000))
}

/// `stalls` is the kernel's pressure stall information. The headroom is the share of time in which no task waited.
fn cpu(stalls: &str, idle_percent: u64, limits: PressureLimits) -> Option<Headroom> {
    let limit = limits.max_cpu_wait_percent.unwrap_or(CPU_WAIT_PERCENT_DEFAULT);
    let some = stalls.lines().find_map(|line| line.strip_prefix("some "))?;
    let waiting: f64 = some.split(' ').find_map(|field| field.strip_prefix("avg300="))?.parse().ok()?;
    let threshold = 100 - limit;
    let free = if idle_percent > CPU_IDLE_PERCENT_MAX { 100 } else { 100_u64.saturating_sub(waiting as u64) };
    (limit > 0).then_some(Headroom { kind: PressureKind::Cpu, free, threshold })
}

impl CpuTime {
    /// `stat` is `/proc/stat`. Its first line has the times user, nice, system, idle, iowait, irq, softirq and steal.
    fn parse(stat: &str) -> Self {
        let fields = stat.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = fields.filter_map(|field| field.parse().ok()).collect();
        Self { idle: ticks.iter().skip(3).take(2).sum(), total: ticks.iter().sum() }
    }

    fn idle_percent_since(self, earlier: Self) -> u64 {
        self.idle.saturating_sub(earlier.idle) * 100 / self.total.saturating_sub(earlier.total).max(1)
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each sample of free megabytes, whether the condition holds afterwards.
    fn history(free: &[u64]) -> String {
        let mut conditions = Conditions::default();
        let step = |free: &u64| {
            conditions.update(&[Headroom { kind: PressureKind::Disk, free: *free, threshold: 100 }], SAMPLES_TO_BEGIN);
            if conditions.active.is_empty() { '.' } else { 'P' }
        };
        free.iter().map(step).collect()
    }

    #[test]
    fn a_condition_needs_two_low_samples_and_ends_well_above_the_threshold() {
        assert_eq!(history(&[99, 100, 99, 100]), "....");
        assert_eq!(history(&[99, 99, 199, 199, 199, 199, 199, 199, 199]), ".PPPPPPPP");
        assert_eq!(history(&[0, 0, 200, 200, 0, 200, 200, 200, 200, 200, 200, 99]), ".PPPPPPPPP..");
    }

    #[test]
    fn default_thresholds_suit_small_and_large_disks() {
        let threshold = |total, setting| Headroom::new(PressureKind::Disk, 0, total, setting, 1024).threshold;
        assert_eq!(
            [threshold(700, None), threshold(1 << 20, None), threshold(700, Some(0)), threshold(0, Some(9))],
            [35, 1024, 0, 0]
        );
    }

    #[test]
    fn cpu_pressure_is_the_average_of_five_minutes() {
        let stalls =
            "some avg10=3.00 avg60=50.00 avg300=93.50 total=1\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=0\n";
        assert_eq!(
            cpu(stalls, 0, PressureLimits::default()),
            Some(Headroom { kind: PressureKind::Cpu, free: 7, threshold: 10 })
        );
        assert_eq!(cpu(stalls, 0, PressureLimits { max_cpu_wait_percent: Some(0), ..Default::default() }), None);
        assert_eq!(cpu("", 0, PressureLimits::default()), None);
    }

    #[test]
    fn a_task_that_waits_for_its_own_limit_on_an_idle_node_is_no_pressure() {
        let earlier = CpuTime::parse("cpu  900 0 100 1000 0 0 0 0 7 0\ncpu0 1 2");
        let idle_percent = CpuTime::parse("cpu  950 0 100 1900 50 0 0 0 7 0\ncpu0 1 2").idle_percent_since(earlier);
        assert_eq!(idle_percent, 95);
        let room = cpu("some avg10=96.00 avg60=96.00 avg300=96.00 total=1", idle_percent, PressureLimits::default());
        assert!(!room.unwrap().is_low(true));
    }

    #[test]
    fn every_exhaustible_resource_of_this_machine_is_measured() {
        let sample = measure(&[std::env::temp_dir()], 0, PressureLimits::default());
        for kind in [PressureKind::Disk, PressureKind::Memory, PressureKind::Pids] {
            assert!(sample.iter().any(|room| room.kind == kind && room.free > 0 && room.threshold > 0), "{sample:?}");
        }
    }
}
