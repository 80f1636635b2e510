//! Reads a task's resource usage from its cgroup: version 1 files where the cgroup has them, else
//! version 2. On machines with both, engines' containers are only in version 1 cgroups.

use cgroups::Cgroup;
use drivers::Process;
use ordered::CollectMap;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Resource usage of a task: counters since its start, and current sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu: Duration,
    pub cpu_user: Duration,
    pub cpu_system: Duration,
    pub throttled: Duration,
    pub throttled_periods: u64,
    pub memory_bytes: u64,
    pub memory_rss_bytes: u64,
    pub memory_cache_bytes: u64,
    pub memory_max_bytes: u64,
    pub swap_bytes: u64,
    pub pids: u64,
}

/// CPU usage in percent of one core.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuPercent {
    pub total: f64,
    pub user: f64,
    pub system: f64,
}

/// Minimum time between two samples; an earlier reader gets the previous result.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Keeps the previous sample, from which rates are calculated.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuMeter {
    /// Time in nanoseconds since 1970, the usage then, and the resulting percentages.
    last: Option<(u64, Usage, CpuPercent)>,
}

impl CpuMeter {
    /// CPU usage since the last sample, or since the task's start at `started_at_ns` for the first.
    pub fn sample(&mut self, at_ns: u64, started_at_ns: u64, usage: &Usage) -> CpuPercent {
        let (since, before) = match self.last {
            Some((at, _, percent)) if at_ns.saturating_sub(at) < SAMPLE_INTERVAL_MIN.as_nanos() as u64 => {
                return percent;
            }
            Some((at, before, _)) => (at, before),
            None => (started_at_ns, Usage::default()),
        };
        let elapsed = at_ns.saturating_sub(since).max(1) as f64;
        let percent_of =
            |now: Duration, before: Duration| now.saturating_sub(before).as_nanos() as f64 * 100.0 / elapsed;
        let percent = CpuPercent {
            total: percent_of(usage.cpu, before.cpu),
            user: percent_of(usage.cpu_user, before.cpu_user),
            system: percent_of(usage.cpu_system, before.cpu_system),
        };
        self.last = Some((at_ns, *usage, percent));
        percent
    }
}

impl CpuPercent {
    pub fn add(&mut self, other: &Self) {
        self.total += other.total;
        self.user += other.user;
        self.system += other.system;
    }
}

impl Usage {
    pub fn of_task(state: &drivers::State) -> Self {
        let Some(session) = &state.session else { return Self::read(&state.cgroup) };
        let mut usage = Self::default();
        for Process { cpu_user, cpu_system, rss_bytes, .. } in session.processes() {
            let cpu = Self { cpu: cpu_user + cpu_system, cpu_user, cpu_system, ..Self::default() };
            usage.add(&Self { memory_bytes: rss_bytes, memory_rss_bytes: rss_bytes, pids: 1, ..cpu });
        }
        usage
    }

    /// Only [`Self::cpu`] and [`Self::memory_bytes`], which take two files. `processes` lists all of the machine, for a
    /// task without a cgroup.
    pub fn cpu_and_memory<'a>(state: &drivers::State, processes: impl FnOnce() -> &'a [Process]) -> (Duration, u64) {
        if let Some(session) = &state.session {
            let add = |(cpu, memory), one: Process| (cpu + one.cpu_user + one.cpu_system, memory + one.rss_bytes);
            return session.members(processes().to_vec()).into_iter().fold((Duration::ZERO, 0), add);
        }
        let Cgroup { v1, v2 } = &state.cgroup;
        let cpu = match (v1.get("cpuacct"), v2) {
            (Some(dir), _) => Duration::from_nanos(number(&dir.join("cpuacct.usage"))),
            (None, Some(dir)) => Duration::from_micros(table(&dir.join("cpu.stat")).remove("usage_usec").unwrap_or(0)),
            (None, None) => Duration::ZERO,
        };
        let memory = v1.get("memory").map(|dir| dir.join("memory.usage_in_bytes"));
        (cpu, memory.or_else(|| Some(v2.as_ref()?.join("memory.current"))).map_or(0, |file| number(&file)))
    }

    pub fn read(cgroup: &Cgroup) -> Self {
        let file =
            |controller: &str, v1: &str| cgroup.v1.get(controller).map(|dir| dir.join(v1)).filter(|file| file.exists());
        let v2 = |name: &str| cgroup.v2.as_ref().map(|dir| dir.join(name)).filter(|file| file.exists());
        let mut usage = Self::default();
        match (file("cpuacct", "cpuacct.usage"), v2("cpu.stat")) {
            (Some(total), _) => usage.read_cpu_v1(&total),
            (None, Some(stat)) => usage.read_cpu(&stat),
            (None, None) => {}
        }
        if let Some(stat) = file("cpu", "cpu.stat") {
            usage.read_throttling(&table(&stat));
        }
        match (file("memory", "memory.usage_in_bytes"), v2("memory.current")) {
            (Some(current), _) => usage.read_memory_v1(&current),
            (None, Some(current)) => usage.read_memory_v2(&current),
            (None, None) => {}
        }
        usage.pids = file("pids", "pids.current").or_else(|| v2("pids.current")).map_or(0, |path| number(&path));
        usage
    }

    fn read_cpu_v1(&mut self, total: &Path) {
        let nanos = |name: &str| Duration::from_nanos(number(&total.with_file_name(name)));
        self.cpu = nanos("cpuacct.usage");
        self.cpu_user = nanos("cpuacct.usage_user");
        self.cpu_system = nanos("cpuacct.usage_sys");
    }

    fn read_cpu(&mut self, stat: &Path) {
        let values = table(stat);
        let micros = |name: &str| Duration::from_micros(values.get(name).copied().unwrap_or(0));
        self.cpu = micros("usage_usec");
        self.cpu_user = micros("user_usec");
        self.cpu_system = micros("system_usec");
        self.throttled = micros("throttled_usec");
        self.throttled_periods = values.get("nr_throttled").copied().unwrap_or(0);
    }

    fn read_throttling(&mut self, values: &BTreeMap<String, u64>) {
        let of = |name: &str| values.get(name).copied().unwrap_or(0);
        self.throttled = self.throttled.max(Duration::from_nanos(of("throttled_time")));
        self.throttled_periods = self.throttled_periods.max(of("nr_throttled"));
    }

    fn read_memory_v1(&mut self, current: &Path) {
        let stat = table(&current.with_file_name("memory.stat"));
        let of = |name: &str| stat.get(name).copied().unwrap_or(0);
        self.memory_bytes = number(current);
        self.memory_max_bytes = number(&current.with_file_name("memory.max_usage_in_bytes"));
        (self.memory_rss_bytes, self.memory_cache_bytes, self.swap_bytes) = (of("rss"), of("cache"), of("swap"));
    }

    fn read_memory_v2(&mut self, current: &Path) {
        let stat = table(&current.with_file_name("memory.stat"));
        let of = |name: &str| stat.get(name).copied().unwrap_or(0);
        self.memory_bytes = number(current);
        self.memory_max_bytes = number(&current.with_file_name("memory.peak"));
        (self.memory_rss_bytes, self.memory_cache_bytes) = (of("anon"), of("file"));
        self.swap_bytes = number(&current.with_file_name("memory.swap.current"));
    }

    /// Adds another task's usage, for the sum of an allocation.
    pub fn add(&mut self, other: &Self) {
        self.cpu += other.cpu;
        self.cpu_user += other.cpu_user;
        self.cpu_system += other.cpu_system;
        self.throttled += other.throttled;
        self.throttled_periods += other.throttled_periods;
        self.memory_bytes += other.memory_bytes;
        self.memory_rss_bytes += other.memory_rss_bytes;
        self.memory_cache_bytes += other.memory_cache_bytes;
        self.memory_max_bytes += other.memory_max_bytes;
        self.swap_bytes += other.swap_bytes;
        self.pids += other.pids;
    }

    /// Formats as Nomad's `ResourceUsage`.
    pub fn to_json(self, percent: &CpuPercent, core_mhz: f64) -> Value {
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        json!({
            "CpuStats": {
                "SystemMode": percent.system,
                "UserMode": percent.user,
                "TotalTicks": percent.total / 100.0 * core_mhz,
                "Percent": percent.total,
                "ThrottledPeriods": self.throttled_periods,
                "ThrottledTime": nanos(self.throttled),
                "Measured": ["System Mode", "User Mode", "Percent", "Throttled Periods", "Throttled Time"],
            },
            "MemoryStats": {
                "RSS": self.memory_rss_bytes,
                "Cache": self.memory_cache_bytes,
                "Swap": self.swap_bytes,
                "Usage": self.memory_bytes,
                "MaxUsage": self.memory_max_bytes,
                "MappedFile": 0,
                "KernelUsage": 0,
                "KernelMaxUsage": 0,
                "Measured": ["RSS", "Cache", "Swap", "Usage", "Max Usage"],
            },
            "DeviceStats": [],
        })
    }
}

/// Traffic counters of the network namespace that a process is in, without loopback.
pub fn network_stats(pid: i32) -> Option<Value> {
    let table = fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()?;
    let [rx_bytes, rx_packets, rx_errors, rx_dropped, tx_bytes, tx_packets, tx_errors, tx_dropped] = traffic(&table);
    Some(json!({
        "RxBytes": rx_bytes, "RxPackets": rx_packets, "RxErrors": rx_errors, "RxDropped": rx_dropped,
        "TxBytes": tx_bytes, "TxPackets": tx_packets, "TxErrors": tx_errors, "TxDropped": tx_dropped,
    }))
}

/// Sums bytes, packets, errors and drops over all interfaces, first received, then sent.
fn traffic(table: &str) -> [u64; 8] {
    const COLUMNS: [usize; 8] = [0, 1, 2, 3, 8, 9, 10, 11];
    let mut sums = [0_u64; 8];
    let interfaces = table.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| name.trim() != "lo");
    for (_, counters) in interfaces {
        let counters: Vec<u64> = counters.split_whitespace().map(|text| text.parse().unwrap_or(0)).collect();
        for (sum, column) in sums.iter_mut().zip(COLUMNS) {
            *sum = sum.saturating_add(counters.get(column).copied().unwrap_or(0));
        }
    }
    sums
}

fn number(path: &Path) -> u64 {
    fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Parses a file of `name number` lines.
fn table(path: &Path) -> BTreeMap<String, u64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let line = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    };
    text.lines().filter_map(line).collect_map()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_that_of_all_interfaces_but_the_loopback() {
        let table = "Inter-|   Receive                            |  Transmit\n \
            face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed\n\
            lo: 9 9 9 9 0 0 0 0 9 9 9 9 0 0 0 0\n  eth0: 100 2 0 1 0 0 0 0 300 4 5 6 0 0 0 0\n eth1:1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n";
        assert_eq!(traffic(table), [101, 3, 0, 1, 301, 5, 5, 6]);
        assert_eq!(traffic("garbage: x"), [0; 8]);
    }

    #[test]
    fn v2_files_are_read_and_rates_are_of_the_time_between() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write(
            "cpu.stat",
            "usage_usec 1500000\nuser_usec 1000000\nsystem_usec 500000\nnr_throttled 3\nthrottled_usec 20\n",
        );
        write("memory.current", "4096\n");
        write("memory.stat", "anon 1000\nfile 3000\n");
        write("pids.current", "2\n");
        let cgroup = Cgroup { v2: Some(dir.path().to_owned()), v1: BTreeMap::new() };
        let usage = Usage::read(&cgroup);
        assert_eq!((usage.cpu.as_millis(), usage.throttled_periods, usage.pids), (1500, 3, 2));
        assert_eq!((usage.memory_bytes, usage.memory_rss_bytes, usage.memory_cache_bytes), (4096, 1000, 3000));
        let mut meter = CpuMeter::default();
        let since_start = meter.sample(3_000_000_000, 0, &usage);
        assert_eq!(since_start.total, 50.0);
        let later = Usage { cpu: Duration::from_millis(2500), cpu_user: Duration::from_millis(1250), ..usage };
        assert_eq!(
            meter.sample(3_999_999_999, 0, &later),
            since_start,
            "the previous sample is reused within a second"
        );
        assert_eq!(meter.sample(4_000_000_000, 0, &later), CpuPercent { total: 100.0, user: 25.0, system: 0.0 });
    }

    #[test]
    fn v1_files_take_precedence_over_v2() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("cpuacct.usage", "1500000000\n");
        write("cpuacct.usage_user", "1000000000\n");
        write("cpuacct.usage_sys", "500000000\n");
        write("cpu.stat", "usage_usec 7\n");
        let of = |controller: &str| (controller.to_owned(), dir.path().to_owned());
        let cgroup = Cgroup { v2: Some(dir.path().to_owned()), v1: [of("cpuacct")].into() };
        let usage = Usage::read(&cgroup);
        assert_eq!([usage.cpu, usage.cpu_user, usage.cpu_system].map(|time| time.as_millis()), [1500, 1000, 500]);
    }

    #[test]
    fn a_cgroup_that_is_gone_uses_nothing() {
        let cgroup = Cgroup { v2: Some("/nowhere".into()), v1: BTreeMap::new() };
        assert_eq!(Usage::read(&cgroup), Usage::default());
    }
}
