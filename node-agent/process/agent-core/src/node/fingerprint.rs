//! Detects what this machine is, for the node's registration.

use crate::config::{AgentConfig, NodeLimits};
use crate::node::host_resources::{DirProber, HostResources};
use crate::node::{attributes, cni_config, host_networks};
use crate::util::system::hostname;
use model::node::cni_attribute;
use model::{
    DriverStatus, Eligibility, Epoch, HostNetwork, Index, Inventory, Node, NodeId, NodeResources, NodeStatus,
    RoutedNode, Timestamp,
};
use nix::ifaddrs::getifaddrs;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::statvfs::{Statvfs, statvfs};
use nix::unistd::Pid;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

/// The node as it registers with the servers. The session sets its epoch; blocks, status and indices
/// are set by the servers.
pub fn node(
    config: &AgentConfig,
    id: NodeId,
    drivers: BTreeMap<String, DriverStatus>,
    host_resources: &HostResources,
) -> Node {
    let mut attributes = machine_attributes(config);
    attributes.extend(driver_attributes(&drivers));
    attributes.extend(attributes::of_agent(config));
    if config.mode.runs_tasks() {
        attributes.extend(kernel_attributes(config));
    }
    attributes.insert("unique.hostname".to_owned(), hostname());
    attributes.insert("unique.network.ip-address".to_owned(), config.address.to_string());
    Node {
        id,
        name: config.name.clone(),
        datacenter: config.datacenter.clone(),
        pool: config.node.pool.clone(),
        class: config.node.class.clone(),
        address: config.address,
        attributes,
        meta: config.node.meta.clone(),
        resources: resources(free_disk_mb(config.storage_dir()), &config.node.limits),
        inventory: inventory(config, host_resources),
        drivers,
        status: NodeStatus::Initializing,
        eligibility: Eligibility::Eligible,
        drain: None,
        last_drain: None,
        pressure: Default::default(),
        events: Vec::new(),
        epoch: Epoch(0),
        blocks: Vec::new(),
        version: model::VERSION.to_owned(),
        status_changed_at: Timestamp::NEVER,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

/// Properties of the machine that may change while the agent runs. Reading them costs only a few system
/// calls, so they are polled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    cores: BTreeSet<u16>,
    memory_mb: u64,
    /// Total size of the file system with the allocations' files.
    pub disk_mb: u64,
    uplink: Vec<(String, String)>,
    further_addresses: BTreeSet<IpAddr>,
    networks: BTreeMap<String, HostNetwork>,
    /// Networks of CNI plugins.
    cni_networks: BTreeSet<String>,
    pub host_resources: HostResources,
}

impl Machine {
    pub fn detect(config: &AgentConfig, prober: &DirProber) -> Self {
        let disk = storage(config.storage_dir()).1;
        Self {
            cores: usable_cores(),
            memory_mb: memory_mb(&read("/proc/meminfo")),
            disk_mb: disk.map_or(0, |found| found.blocks().saturating_mul(found.fragment_size()) >> 20),
            uplink: config
                .uplink
                .iter()
                .flat_map(|uplink| network_attributes(uplink, &config.data_path.kernel_port_interfaces))
                .collect(),
            further_addresses: further_addresses(config),
            networks: host_networks::inventory(config).0,
            cni_networks: cni_networks(config),
            host_resources: HostResources::detect(config, prober),
        }
    }
}

/// The node attributes that are derived from a [`Machine`].
pub fn machine_attributes(config: &AgentConfig) -> BTreeMap<String, String> {
    let mut attributes = system_attributes();
    attributes.extend(core_attributes(config));
    attributes.extend(storage_attributes(config));
    attributes.extend(cni_networks(config).iter().map(|name| (cni_attribute(name), "true".to_owned())));
    attributes.extend(
        config.uplink.iter().flat_map(|uplink| network_attributes(uplink, &config.data_path.kernel_port_interfaces)),
    );
    attributes.extend(further_addresses_attribute(config));
    attributes
}

/// The machine's addresses besides the node's own. An engine's bridge has the same one on every machine.
fn further_addresses(config: &AgentConfig) -> BTreeSet<IpAddr> {
    if !config.mode.has_data_path() {
        return BTreeSet::new();
    }
    let outward = netlink::machine_addresses().into_iter().filter(|(_, link)| !netlink::is_engine_bridge(link));
    outward.map(|(address, _)| address).filter(|address| *address != config.address).collect()
}

fn further_addresses_attribute(config: &AgentConfig) -> Option<(String, String)> {
    const MAX: usize = RoutedNode::FURTHER_ADDRESSES_MAX;
    let addresses = further_addresses(config);
    if let Some(first_unlisted) = addresses.iter().nth(MAX) {
        tracing::warn!(
            %first_unlisted,
            "this machine has more than {MAX} further addresses; other nodes apply no rule between services at the rest, \
             so close those with the firewall"
        );
    }
    let listed: Vec<String> = addresses.iter().take(MAX).map(IpAddr::to_string).collect();
    (!listed.is_empty()).then(|| (RoutedNode::FURTHER_ADDRESSES_ATTRIBUTE.to_owned(), listed.join(",")))
}

/// Their namespaces are created by the data path.
fn cni_networks(config: &AgentConfig) -> BTreeSet<String> {
    if config.mode.has_data_path() { cni_config::networks(&config.tasks.cni) } else { BTreeSet::new() }
}

/// What tasks can use of the processors, and their NUMA nodes.
fn core_attributes(config: &AgentConfig) -> Vec<(String, String)> {
    let reservable = usable_cores().difference(&config.node.reserved_cores).count();
    let numa_cores = |node: usize| {
        let cores = fs::read_to_string(format!("/sys/devices/system/node/node{node}/cpulist")).ok()?;
        Some((format!("numa.node{node}.cores"), cores.trim().to_owned()))
    };
    let mut attributes: Vec<_> = (0..).map_while(numa_cores).collect();
    attributes.extend([
        ("numa.node.count".to_owned(), attributes.len().max(1).to_string()),
        ("cpu.reservablecores".to_owned(), reservable.to_string()),
        ("cpu.usablecompute".to_owned(), resources(0, &config.node.limits).cpu_mhz.to_string()),
    ]);
    attributes
}

/// What the kernel offers for isolating tasks.
fn kernel_attributes(config: &AgentConfig) -> impl Iterator<Item = (String, String)> {
    let is_unified = Path::new(UNIFIED_CGROUPS).exists();
    let mounts = cgroups::Hierarchies::detect().unwrap_or_default();
    let mount = mounts.v1.get("cpu").or(mounts.v2.as_ref()).map(|mount| mount.display().to_string());
    let tcx = config.mode.has_data_path().then(|| bpf_loader::Features::probe().tcx.to_string());
    let version = if is_unified { 2 } else { 1 };
    let pairs = [
        ("unique.cgroup.version", Some(format!("v{version}"))),
        ("unique.cgroup.mountpoint", mount),
        ("os.cgroups.version", Some(version.to_string())),
        ("kernel.landlock", drivers::landlock_version().map(|version| format!("v{version}"))),
        ("kernel.features.tcx", tcx),
    ];
    let features = kernel_features().map(|(name, there)| (format!("kernel.features.{name}"), there.to_string()));
    pairs.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).chain(features)
}

/// Exists only if the machine uses cgroups version 2 alone.
const UNIFIED_CGROUPS: &str = "/sys/fs/cgroup/cgroup.controllers";

/// Attributes of the file system with the allocations' files.
fn storage_attributes(config: &AgentConfig) -> impl Iterator<Item = (String, String)> {
    let (existing, found) = storage(config.storage_dir());
    let bytes = |blocks: u64, found: &Statvfs| blocks.saturating_mul(found.fragment_size()).to_string();
    let sizes = found.into_iter().flat_map(move |found| {
        let total = bytes(found.blocks(), &found);
        let free = bytes(found.blocks_available(), &found);
        [("bytestotal", total), ("bytesfree", free)]
    });
    // Nomad names the device.
    let device = config.compatibility_mode.then(|| device_of(&existing.canonicalize().ok()?, &read("/proc/mounts")));
    let volume = ("volume", device.flatten().unwrap_or_else(|| existing.display().to_string()));
    [volume].into_iter().chain(sizes).map(|(key, value)| (format!("unique.storage.{key}"), value))
}

/// The source of the innermost mount that contains the path.
fn device_of(path: &Path, mounts: &str) -> Option<String> {
    let mounts = mounts.lines().filter_map(|line| line.split(' ').next().zip(line.split(' ').nth(1)));
    let (device, _) = mounts.filter(|(_, point)| path.starts_with(point)).max_by_key(|(_, point)| point.len())?;
    Some(device.to_owned())
}

/// Features that some distributions disable in kernels of the same version.
fn kernel_features() -> [(&'static str, bool); 3] {
    [
        ("btf", Path::new("/sys/kernel/btf/vmlinux").exists()),
        ("seccomp", Path::new("/proc/sys/kernel/seccomp").exists()),
        (
            "user_namespaces",
            read("/proc/sys/user/max_user_namespaces").trim().parse::<u64>().is_ok_and(|most| most > 0),
        ),
    ]
}

/// Attributes of the uplink. The speed is left out if the driver does not report it, as with virtual
/// interfaces.
fn network_attributes(uplink: &str, further: &BTreeSet<String>) -> Vec<(String, String)> {
    let of = |file: &str| read(&format!("/sys/class/net/{uplink}/{file}")).trim().to_owned();
    let speed = Some(of("speed")).filter(|speed| speed.parse::<u64>().is_ok());
    let pairs = [
        ("addresses", Some(addresses_of(uplink))),
        ("interface", Some(uplink.to_owned())),
        ("mtu", mtu_attribute(uplink, further)),
        ("speed", speed),
    ];
    pairs.into_iter().filter_map(|(key, value)| Some((format!("unique.network.{key}"), value?))).collect()
}

pub(super) fn mtu_attribute(uplink: &str, further: &BTreeSet<String>) -> Option<String> {
    let further = further.iter().filter_map(|name| bpf_loader::interface_mtu(name).ok());
    Some(crate::datapath::node_mtu(bpf_loader::interface_mtu(uplink).ok()?, further).to_string())
}

/// The interface's addresses as a list for `set_contains` constraints.
fn addresses_of(interface: &str) -> String {
    let all = getifaddrs().into_iter().flatten().filter(|entry| entry.interface_name == interface);
    let addresses: BTreeSet<IpAddr> =
        all.filter_map(|entry| host_networks::routable_address(&entry.address?)).collect();
    addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",")
}

/// The first value with this key in a table such as `/proc/cpuinfo`.
fn value_in(table: &str, key: &str) -> String {
    let mut pairs = table.lines().filter_map(|line| line.split_once(':'));
    pairs.find(|(name, _)| name.trim() == key).map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
}

fn system_attributes() -> BTreeMap<String, String> {
    let cpu = cpu();
    let os = parse_os_release(&read("/etc/os-release"));
    let pairs = [
        ("kernel.name", "linux".to_owned()),
        ("kernel.version", read("/proc/sys/kernel/osrelease").trim().to_owned()),
        ("kernel.arch", std::env::consts::ARCH.to_owned()),
        ("arch", nomad_arch().to_owned()),
        ("cpu.arch", nomad_arch().to_owned()),
        ("cpu.numcores", cpu.cores.to_string()),
        ("cpu.frequency", cpu.mhz.to_string()),
        ("cpu.modelname", value_in(&read("/proc/cpuinfo"), "model name")),
        ("cpu.totalcompute", cpu.total_mhz().to_string()),
        ("memory.totalbytes", (memory_mb(&read("/proc/meminfo")) << 20).to_string()),
        ("os.name", os.name),
        ("os.version", os.version),
    ];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect_map()
}

pub fn driver_attributes(drivers: &BTreeMap<String, DriverStatus>) -> impl Iterator<Item = (String, String)> {
    let healthy = move || drivers.iter().filter(|(_, status)| status.healthy).map(|(name, _)| name);
    let bridge = healthy().any(|name| name == "docker").then(docker_bridge).flatten();
    let bridge = bridge.map(|address| ("driver.docker.bridge_ip".to_owned(), address.to_string()));
    healthy().map(|name| (format!("driver.{name}"), "1".to_owned())).chain(bridge)
}

/// The node's address in Docker's default network, where containers reach programs of the node.
fn docker_bridge() -> Option<Ipv4Addr> {
    let of_bridge = getifaddrs().ok()?.filter(|entry| entry.interface_name == "docker0");
    of_bridge.filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip())).next()
}

/// Resources for tasks. `disk_mb` is the disk space for all allocations together.
pub fn resources(disk_mb: u64, limits: &NodeLimits) -> NodeResources {
    let cpu_mhz = limits.cpu_mhz.unwrap_or_else(|| cpu().total_mhz());
    let memory_mb = limits.memory_mb.unwrap_or_else(|| memory_mb(&read("/proc/meminfo")));
    NodeResources {
        cpu_mhz: cpu_mhz.saturating_sub(limits.reserved_cpu_mhz),
        memory_mb: memory_mb.saturating_sub(limits.reserved_memory_mb),
        disk_mb: disk_mb.saturating_sub(limits.reserved_disk_mb),
    }
}

/// What tasks can reserve: cores, devices, volumes, and ports of the node's networks.
pub fn inventory(config: &AgentConfig, host_resources: &HostResources) -> Inventory {
    let cores = usable_cores().difference(&config.node.reserved_cores).copied().collect();
    let HostResources { devices, volumes, .. } = host_resources.clone();
    let (networks, ports) = host_networks::inventory(config);
    Inventory { cores, devices, volumes, ports, networks, ..Inventory::default() }
}

/// Cores that this process, and so its tasks, may run on.
fn usable_cores() -> BTreeSet<u16> {
    let usable = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    (0..CpuSet::count())
        .filter(|core| usable.is_set(*core).unwrap_or(false))
        .filter_map(|core| core.try_into().ok())
        .collect()
}

pub fn free_disk_mb(path: &Path) -> u64 {
    storage(path).1.map_or(0, |found| found.blocks_available().saturating_mul(found.fragment_size()) >> 20)
}

/// The nearest existing ancestor of the path, or the path itself, with its file system.
fn storage(path: &Path) -> (&Path, Option<Statvfs>) {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    (existing, statvfs(existing).ok())
}

/// Go's name of the architecture, which job files compare `${attr.cpu.arch}` with.
fn nomad_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[derive(Debug, PartialEq, Eq)]
struct Cpu {
    cores: u64,
    mhz: u64,
}

impl Cpu {
    fn total_mhz(&self) -> u64 {
        self.cores * self.mhz
    }
}

/// The rated CPU frequency if the kernel knows it, else the current one. Virtual Arm machines such as Graviton report
/// neither, but their firmware does. 1,000 MHz if no source has it.
fn cpu() -> Cpu {
    let rated =
        read("/sys/devices/system/cpu/cpu0/cpufreq/cpuinfo_max_freq").trim().parse().ok().map(|khz: u64| khz / 1000);
    let cpuinfo = read("/proc/cpuinfo");
    let present = parse_cpuinfo(&cpuinfo);
    let firmware = || {
        let entry = std::fs::read("/sys/firmware/dmi/entries/4-0/raw").ok().filter(|_| !cpuinfo.contains("cpu MHz"))?;
        smbios_mhz(&entry)
    };
    Cpu { cores: present.cores.max(1), mhz: rated.or_else(firmware).unwrap_or(present.mhz).max(1) }
}

/// "Current Speed" of an SMBIOS processor entry (type 4). Zero means unknown.
fn smbios_mhz(entry: &[u8]) -> Option<u64> {
    let speed = u16::from_le_bytes(*entry.get(0x16..)?.first_chunk()?);
    (speed != 0).then_some(speed.into())
}

fn parse_cpuinfo(text: &str) -> Cpu {
    let values = |key: &'static str| {
        text.lines()
            .filter_map(move |line| line.split_once(':').filter(|(name, _)| name.trim() == key))
            .map(|(_, v)| v.trim())
    };
    let mhz = values("cpu MHz").filter_map(|value| value.parse::<f64>().ok()).fold(0.0, f64::max);
    Cpu { cores: values("processor").count() as u64, mhz: if mhz > 0.0 { mhz as u64 } else { 1000 } }
}

fn memory_mb(meminfo: &str) -> u64 {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib =
        total.and_then(|rest| rest.trim().strip_suffix("kB")).and_then(|number| number.trim().parse::<u64>().ok());
    kib.unwrap_or(0) >> 10
}

#[derive(Debug, PartialEq, Eq)]
struct Os {
    name: String,
    version: String,
}

fn parse_os_release(text: &str) -> Os {
    let value = |key: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        line.unwrap_or("unknown").trim_matches('"').to_owned()
    };
    Os { name: value("ID"), version: value("VERSION_ID") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::node;

    #[test]
    fn total_compute_is_frequency_times_cores() {
        let text = "processor\t: 0\ncpu MHz\t\t: 2445.422\n\nprocessor\t: 1\ncpu MHz\t\t: 1200.000\n";
        assert_eq!(parse_cpuinfo(text), Cpu { cores: 2, mhz: 2445 });
        assert_eq!(parse_cpuinfo("processor : 0\n"), Cpu { cores: 1, mhz: 1000 });
        let entry = |speed: u16| [&[4; 0x16][..], &speed.to_le_bytes(), &[0x41]].concat();
        assert_eq!([smbios_mhz(&entry(2500)), smbios_mhz(&entry(0)), smbios_mhz(&[4; 0x17])], [Some(2500), None, None]);
    }

    #[test]
    fn memory_and_os_are_read_from_the_kernels_and_the_distributions_text() {
        assert_eq!(memory_mb("MemTotal:        8151212 kB\nMemFree: 1 kB\n"), 7960);
        assert_eq!(memory_mb("garbage"), 0);
        let os = parse_os_release("PRETTY_NAME=\"Debian\"\nID=debian\nVERSION_ID=\"12\"\n");
        assert_eq!((os.name.as_str(), os.version.as_str()), ("debian", "12"));
    }

    #[test]
    fn the_volume_is_the_device_of_the_innermost_mount() {
        let mounts = "/dev/vda / ext4 rw 0 0\n/dev/vdb /var/lib ext4 rw 0 0\ntmpfs /var/li tmpfs rw 0 0\n";
        let device = |path| device_of(Path::new(path), mounts).unwrap();
        assert_eq!(["/var/lib/nomad", "/var/lit"].map(device), ["/dev/vdb", "/dev/vda"]);
    }

    #[test]
    fn this_machine_has_resources() {
        let node = node();
        assert!(node.resources.cpu_mhz > 0 && node.resources.memory_mb > 0 && node.resources.disk_mb > 0, "{node:?}");
        assert_eq!(node.attributes["kernel.name"], "linux");
        assert_eq!(node.attributes["kernel.features.seccomp"], "true");
        assert!(node.attributes["unique.storage.bytestotal"].parse::<u64>().is_ok_and(|bytes| bytes > 0));
    }

    #[test]
    fn constraints_that_nomads_servers_add_are_met() {
        let attributes = node().attributes;
        for (name, constraint) in [
            ("nomad.version", ">= 1.7.0-a"),
            ("consul.version", ">= 1.8.0"),
            ("plugins.cni.version.bridge", ">= 0.4.0"),
            ("plugins.cni.version.host-local", ">= 0.4.0"),
        ] {
            assert!(
                model::job::version::matches(&attributes[name], constraint, model::job::version::Rules::Semver),
                "{name}"
            );
        }
        assert!(attributes["os.signals"].split(',').any(|signal| signal == "SIGTERM"));
        assert_eq!(attributes["nomad.service_discovery"], "true");
        assert_eq!(attributes["unique.consul.name"], "n1");
    }
}
