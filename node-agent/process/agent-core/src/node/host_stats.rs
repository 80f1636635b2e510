//! Resource usage of the whole machine.

use model::Node;
use ordered::CollectMap;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Time between the two samples from which CPU usage is calculated.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Device names that are not disks with files.
const VIRTUAL_DEVICES: [&str; 3] = ["/dev/loop", "/dev/ram", "/dev/fuse"];

#[derive(Clone, Debug, PartialEq)]
pub struct HostStats {
    pub uptime_seconds: u64,
    /// CPU usage by processor name.
    pub cpus: BTreeMap<String, CpuUsage>,
    pub memory: Memory,
    pub disks: Vec<Disk>,
    /// The disk with the allocations' files.
    pub data: Option<Disk>,
}

/// Memory sizes in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    pub total: u64,
    pub available: u64,
    pub free: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Disk {
    pub device: String,
    mount: String,
    /// Sizes in bytes.
    pub size: u64,
    pub used: u64,
    pub available: u64,
    /// Relative to the space that is not reserved for root, as in `df`.
    pub used_percent: f64,
    pub inodes_percent: f64,
}

/// Measures the machine's usage from one sample to the next.
#[derive(Debug, Default)]
pub struct NodeMeter(BTreeMap<String, CpuTicks>);

impl NodeMeter {
    /// The share of all processors' time that was used, from 0 to 1, and the used memory in bytes. The first sample
    /// covers the time since the boot.
    pub fn sample(&mut self) -> (f64, u64) {
        let before = std::mem::replace(&mut self.0, processors(&read("/proc/stat")));
        let busy = |(name, now): (&String, &CpuTicks)| now.since(&before.get(name).copied().unwrap_or_default()).busy();
        let percent = self.0.iter().map(busy).sum::<f64>() / self.0.len().max(1) as f64;
        (percent / 100.0, Memory::parse(&read("/proc/meminfo")).used())
    }
}

/// Megahertz that one core of the node counts as.
pub fn core_mhz(node: &Node) -> f64 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    node.resources.cpu_mhz as f64 / cores as f64
}

pub async fn collect(data_dir: &Path) -> HostStats {
    let before = processors(&read("/proc/stat"));
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let after = processors(&read("/proc/stat"));
    let share = |(name, now): (String, CpuTicks)| Some((now.since(before.get(&name)?), name));
    let uptime = read("/proc/uptime");
    HostStats {
        uptime_seconds: uptime.split('.').next().and_then(|seconds| seconds.parse().ok()).unwrap_or(0),
        cpus: after.into_iter().filter_map(share).map(|(share, name)| (name, share)).collect_map(),
        memory: Memory::parse(&read("/proc/meminfo")),
        disks: disks(&read("/proc/self/mounts")).iter().filter_map(|(device, mount)| disk(device, mount)).collect(),
        data: disk("", &data_dir.to_string_lossy()),
    }
}

impl HostStats {
    /// Formats as Nomad's `HostStats`.
    pub fn to_json(&self, core_mhz: f64) -> Value {
        let cpu = |(name, share): (&String, &CpuUsage)| {
            json!({
                "CPU": name,
                "User": share.user,
                "System": share.system,
                "Idle": share.idle,
                "TotalPercent": share.busy(),
                "TotalTicks": share.busy() / 100.0 * core_mhz,
            })
        };
        let busy: f64 = self.cpus.values().map(CpuUsage::busy).sum();
        let Memory { total, available, free } = self.memory;
        json!({
            "Timestamp": crate::util::clock::now().0,
            "Uptime": self.uptime_seconds,
            "CPU": self.cpus.iter().map(cpu).collect::<Vec<_>>(),
            "CPUTicksConsumed": busy / 100.0 * core_mhz,
            "Memory": { "Total": total, "Available": available, "Free": free, "Used": self.memory.used() },
            "DiskStats": self.disks.iter().map(Disk::to_json).collect::<Vec<_>>(),
            "DeviceStats": null,
            "AllocDirStats": self.data.as_ref().map(Disk::to_json),
        })
    }
}

impl HostStats {
    /// Formats as the answer of Consul's `/v1/agent/host`.
    pub fn to_consul(&self, node: &Node) -> Value {
        let attribute = |key: &str| node.attributes.get(key).map_or("", String::as_str);
        let now = crate::util::clock::now();
        let cpu = |name: &String| {
            let number = name.trim_start_matches("cpu").parse::<u64>().unwrap_or(0);
            json!({ "cpu": number, "cores": 1, "modelName": attribute("cpu.modelname"), "mhz": core_mhz(node) })
        };
        let Memory { total, available, free } = self.memory;
        json!({
            "Memory": {
                "total": total,
                "available": available,
                "free": free,
                "used": self.memory.used(),
                "usedPercent": self.memory.used() as f64 * 100.0 / total.max(1) as f64,
            },
            "CPU": self.cpus.keys().map(cpu).collect::<Vec<_>>(),
            "Host": {
                "hostname": attribute("unique.hostname"),
                "uptime": self.uptime_seconds,
                "bootTime": (now.0 / 1_000_000_000).saturating_sub(self.uptime_seconds),
                "os": attribute("kernel.name"),
                "platform": attribute("os.name"),
                "platformVersion": attribute("os.version"),
                "kernelVersion": attribute("kernel.version"),
                "kernelArch": attribute("kernel.arch"),
                "hostid": node.id.to_string(),
            },
            "Disk": self.data.as_ref().map(|disk| json!({
                "path": disk.mount,
                "total": disk.size,
                "free": disk.available,
                "used": disk.used,
                "usedPercent": disk.used_percent,
                "inodesUsedPercent": disk.inodes_percent,
            })),
            "CollectionTime": now.0,
            "Errors": null,
        })
    }
}

impl Memory {
    pub(super) fn parse(meminfo: &str) -> Self {
        let sizes = memory(meminfo);
        let bytes = |key: &str| sizes.get(key).copied().unwrap_or(0);
        Self { total: bytes("MemTotal"), available: bytes("MemAvailable"), free: bytes("MemFree") }
    }

    pub fn used(self) -> u64 {
        self.total.saturating_sub(self.available)
    }
}

impl Disk {
    fn to_json(&self) -> Value {
        json!({
            "Device": self.device,
            "Mountpoint": self.mount,
            "Size": self.size,
            "Used": self.used,
            "Available": self.available,
            "UsedPercent": self.used_percent,
            "InodesUsedPercent": self.inodes_percent,
        })
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// CPU time of one processor in clock ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CpuTicks {
    user: u64,
    system: u64,
    idle: u64,
}

/// CPU usage in percent of one processor.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuUsage {
    pub user: f64,
    pub system: f64,
    pub idle: f64,
}

impl CpuTicks {
    fn since(self, before: &CpuTicks) -> CpuUsage {
        let [user, system, idle] = [
            self.user.saturating_sub(before.user),
            self.system.saturating_sub(before.system),
            self.idle.saturating_sub(before.idle),
        ];
        let all = (user + system + idle).max(1) as f64;
        let percent = |part: u64| part as f64 * 100.0 / all;
        CpuUsage { user: percent(user), system: percent(system), idle: percent(idle) }
    }
}

impl CpuUsage {
    pub fn busy(&self) -> f64 {
        self.user + self.system
    }
}

/// Parses the lines `cpu0 user nice system idle iowait irq softirq steal …` of `/proc/stat`.
fn processors(stat: &str) -> BTreeMap<String, CpuTicks> {
    let line = |line: &str| {
        let mut words = line.split_whitespace();
        let name = words.next().filter(|name| name.len() > 3 && name.starts_with("cpu"))?;
        let ticks: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        let sum = |columns: &[usize]| columns.iter().filter_map(|column| ticks.get(*column)).sum();
        Some((name.to_owned(), CpuTicks { user: sum(&[0, 1]), system: sum(&[2, 5, 6, 7]), idle: sum(&[3, 4]) }))
    };
    stat.lines().filter_map(line).collect_map()
}

/// Parses `/proc/meminfo`; sizes in bytes.
fn memory(meminfo: &str) -> BTreeMap<&str, u64> {
    let pairs = meminfo.lines().filter_map(|line| line.split_once(':'));
    let sizes = pairs.filter_map(|(name, value)| Some((name, value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?)));
    sizes.map(|(name, kib)| (name, kib << 10)).collect_map()
}

/// Mounted disk devices with their first mount point.
fn disks(mounts: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(device), Some(mount)) = (words.next(), words.next()) else { continue };
        if device.starts_with("/dev/") && !VIRTUAL_DEVICES.iter().any(|prefix| device.starts_with(prefix)) {
            found.entry(device.to_owned()).or_insert_with(|| mount.replace("\\040", " "));
        }
    }
    found
}

fn disk(device: &str, mount: &str) -> Option<Disk> {
    let found = nix::sys::statvfs::statvfs(Path::new(mount)).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    let size = bytes(found.blocks());
    let available = bytes(found.blocks_available());
    let used = bytes(found.blocks().saturating_sub(found.blocks_free()));
    let percent = |part: u64, all: u64| part as f64 * 100.0 / all.max(1) as f64;
    Some(Disk {
        device: device.to_owned(),
        mount: mount.to_owned(),
        size,
        used,
        available,
        used_percent: percent(used, used + available),
        inodes_percent: percent(found.files().saturating_sub(found.files_free()), found.files()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_measured_between_two_samples() {
        let before = processors("cpu  9 9 9 9 9 9 9 9\ncpu0 100 0 50 800 50 0 0 0\nintr 1 2\n");
        let after = processors("cpu0 130 10 60 840 60 0 0 0\n");
        let share = after["cpu0"].since(&before["cpu0"]);
        assert_eq!((share.user, share.system, share.idle), (40.0, 10.0, 50.0));
        assert_eq!(before.len(), 1);
    }

    #[test]
    fn kernel_tables_are_read() {
        assert_eq!(memory("MemTotal:  8 kB\nHugePages_Total: 0\n"), BTreeMap::from([("MemTotal", 8192)]));
        let mounts =
            "/dev/vda / ext4 rw 0 0\n/dev/vda /also ext4 rw 0 0\ntmpfs /run tmpfs rw 0 0\n/dev/loop1 /snap x\n";
        assert_eq!(disks(mounts), BTreeMap::from([("/dev/vda".to_owned(), "/".to_owned())]));
    }
}
