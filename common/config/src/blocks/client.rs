//! Agent settings: `client {}`.

use crate::JoinAddress;
use document::Reader;
use document::Section;
use ipnet::{IpNet, Ipv4Net};
use model::node::topology::{GATEWAY_PORT_DEFAULT, GatewayRole, is_network_name};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Client {
    pub enabled: Option<bool>,
    /// What the agent runs: `full`, `auto`, `no_data_path` or `no_tasks`.
    pub mode: Option<String>,
    /// A UUID.
    pub node_id: Option<String>,
    /// The agent's data directory, instead of the top-level `data_dir`.
    pub state_dir: Option<PathBuf>,
    /// The directory of allocation directories.
    pub alloc_dir: Option<PathBuf>,
    /// The agent's port of Nomad's API, if a server on the same machine has `ports.http`.
    pub http_port: Option<u16>,
    pub drivers: DriverFilter,
    pub disable_remote_exec: bool,
    /// The servers to join, and to reconnect to.
    pub servers: Vec<JoinAddress>,
    pub class: Option<String>,
    pub pool: Option<String>,
    pub meta: BTreeMap<String, String>,
    /// The file with the join token, which may be gone once the node has joined.
    pub token_file: Option<PathBuf>,
    /// The uplink's name.
    pub network_interface: Option<String>,
    /// The name of the network in which nodes reach each other directly.
    pub network: Option<String>,
    pub gateway: ClientGateway,
    /// Whether nodes on the same link route to each other's allocations without a tunnel.
    pub plain_routes: Option<bool>,
    /// Whether the overlay between nodes is encrypted with WireGuard.
    pub wireguard: Option<bool>,
    /// Whether the agent changes the uplink's MTU, queues and offloads to what its driver needs for native XDP.
    pub tune_uplink: Option<bool>,
    /// Whether the kernel looks at sockets' packets, to count HTTP requests and the bytes of open connections.
    pub inspect_traffic: Option<bool>,
    /// External clients that may connect to service VIPs through this node.
    pub vip_clients: Vec<IpNet>,
    /// How many concurrent connections the node's flow tables are sized for.
    pub flows: Option<u32>,
    /// The first source port for connections to external service instances.
    pub min_outside_port: Option<u16>,
    pub reserved: Reserved,
    /// Overrides the processor capacity that was detected, in MHz.
    pub cpu_mhz: Option<u64>,
    pub memory_mb: Option<u64>,
    pub host_volumes: BTreeMap<String, HostVolume>,
    /// Where plugins create dynamic host volumes.
    pub host_volumes_dir: Option<PathBuf>,
    pub host_volume_plugin_dir: Option<PathBuf>,
    /// Directories below which existing paths may be registered as host volumes.
    pub host_volume_register_dirs: Vec<PathBuf>,
    pub host_networks: BTreeMap<String, HostNetwork>,
    /// The range that dynamic ports are chosen from.
    pub dynamic_ports: Option<RangeInclusive<u16>>,
    pub kill_timeout_max: Option<Duration>,
    pub gc: ClientGc,
    /// The cloud whose metadata service describes this machine: `aws`, `gce` or `azure`.
    pub cloud: Option<String>,
    /// Which allocations are limited to the size of their `ephemeral_disk`.
    pub disk_limits: Option<DiskLimits>,
    /// Whether data that containers write on top of their images counts towards that limit.
    pub container_disk_limits: Option<bool>,
    /// Directories from which `file://` artifacts may be copied.
    pub artifact_dirs: Vec<PathBuf>,
    /// The directory on bpffs in which maps and links are pinned.
    pub pin_root: Option<PathBuf>,
    /// The directories with CNI plugins.
    pub cni_path: Option<Vec<PathBuf>>,
    /// The directory of CNI network configurations.
    pub cni_config_dir: Option<PathBuf>,
    pub drain_on_shutdown: Option<crate::DrainOnShutdown>,
    /// Where the tasks' output is shipped, by name.
    pub log_sinks: BTreeMap<String, crate::LogSink>,
}

/// `gateway {}`: the node carries traffic to and from other networks and regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientGateway {
    /// True if there is a block that does not say otherwise.
    pub enabled: bool,
    pub port: Option<u16>,
    /// Port 0 stands for `port`.
    pub advertise: Option<SocketAddr>,
}

impl ClientGateway {
    /// Parses `IP` or `IP:PORT`. Nobody can dial the unspecified address.
    pub fn parse_advertise(text: &str) -> Option<SocketAddr> {
        let with_port = text.parse::<SocketAddr>().ok().filter(|address| address.port() != 0);
        let address = with_port.or_else(|| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, 0)));
        address.filter(|address| !address.ip().is_unspecified())
    }

    /// `None` unless it is enabled.
    pub fn role(self) -> Option<GatewayRole> {
        let port = self.port.unwrap_or(GATEWAY_PORT_DEFAULT);
        let advertise = self.advertise.map(|given| if given.port() == 0 { (given.ip(), port).into() } else { given });
        self.enabled.then_some(GatewayRole { port, advertise })
    }
}

/// Which task drivers a node offers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DriverFilter {
    /// Empty: all.
    pub allow: BTreeSet<String>,
    pub deny: BTreeSet<String>,
}

impl DriverFilter {
    pub fn allows(&self, driver: &str) -> bool {
        (self.allow.is_empty() || self.allow.contains(driver)) && !self.deny.contains(driver)
    }
}

/// Which sizes of `ephemeral_disk` a node enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskLimits {
    Off,
    /// Those that jobs set. The default size only counts for placement, as every size does in Nomad.
    Explicit,
    All,
}

fn cloud(text: &str) -> Option<String> {
    matches!(text, "aws" | "gce" | "azure").then(|| text.to_owned())
}

/// Resources that are reserved for the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    pub cpu_mhz: Option<u64>,
    pub memory_mb: Option<u64>,
    pub disk_mb: Option<u64>,
    /// Core numbers, written as in `0-1,7`.
    pub cores: BTreeSet<u16>,
    /// Ports, written as in `22,8000-8100`.
    pub ports: BTreeSet<u16>,
}

/// A directory on the node that jobs may mount by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostVolume {
    pub path: PathBuf,
    pub read_only: bool,
}

/// A named network on which jobs can request ports. At least one of `cidr` and `interface` is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostNetwork {
    /// The CIDR block that contains the node's address.
    pub cidr: Option<Ipv4Net>,
    /// The interface that has the address.
    pub interface: Option<String>,
    pub reserved_ports: BTreeSet<u16>,
}

/// Garbage collection of terminal allocations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClientGc {
    pub interval: Option<Duration>,
    /// Disk usage in percent.
    pub disk_usage_max: Option<f64>,
    pub inode_usage_max: Option<f64>,
    pub allocs_max: Option<usize>,
}

pub(crate) fn client(top: &mut Section, reader: &mut Reader<'_>) -> Option<Client> {
    let mut section = reader.section(top, "client")?;
    let mut client = Client {
        enabled: reader.flag(&mut section, "enabled"),
        mode: reader.one_of(&mut section, "mode", &["full", "auto", "no_data_path", "no_tasks"]),
        node_id: reader.uuid(&mut section, "node_id"),
        state_dir: reader.path(&mut section, "state_dir"),
        alloc_dir: reader.path(&mut section, "alloc_dir"),
        http_port: reader.number(&mut section, "http_port", 1, u16::MAX),
        drivers: drivers(&mut section, reader),
        disable_remote_exec: reader.flag(&mut section, "disable_remote_exec").unwrap_or_default(),
        servers: crate::address::join_addresses(reader, &mut section, "servers").unwrap_or_default(),
        class: reader.text(&mut section, "node_class"),
        pool: reader.text(&mut section, "node_pool"),
        meta: reader.text_map(&mut section, "meta"),
        token_file: reader.path(&mut section, "token_file"),
        network_interface: reader.text(&mut section, "network_interface"),
        network: network(&mut section, reader),
        gateway: gateway(&mut section, reader),
        plain_routes: reader.flag(&mut section, "plain_routes"),
        wireguard: reader.flag(&mut section, "wireguard"),
        tune_uplink: reader.flag(&mut section, "tune_uplink"),
        inspect_traffic: reader.flag(&mut section, "inspect_traffic"),
        vip_clients: reader.cidrs(&mut section, "vip_clients").unwrap_or_default(),
        flows: reader.number(&mut section, "flows", 1_000, 100_000_000),
        min_outside_port: reader.number(&mut section, "min_outside_port", 40_000, 64_000),
        reserved: reserved(&mut section, reader),
        cpu_mhz: reader.number(&mut section, "cpu_total_compute", 1, u64::MAX),
        memory_mb: reader.number(&mut section, "memory_total_mb", 1, u64::MAX),
        host_volumes: host_volumes(&mut section, reader),
        host_volumes_dir: reader.path(&mut section, "host_volumes_dir"),
        host_volume_plugin_dir: reader.path(&mut section, "host_volume_plugin_dir"),
        host_volume_register_dirs: reader.paths(&mut section, "host_volume_register_dirs"),
        host_networks: host_networks(&mut section, reader),
        dynamic_ports: dynamic_ports(&mut section, reader),
        kill_timeout_max: reader.duration(&mut section, "max_kill_timeout"),
        gc: collection(&mut section, reader),
        cloud: reader.parsed(
            &mut section,
            "cloud",
            "a cloud provider",
            Some("use one of aws, gce, azure".to_owned()),
            cloud,
        ),
        disk_limits: reader
            .flag(&mut section, "disk_limits")
            .map(|on| if on { DiskLimits::All } else { DiskLimits::Off }),
        container_disk_limits: reader.flag(&mut section, "container_disk_limits"),
        artifact_dirs: artifact(&mut section, reader),
        pin_root: reader.path(&mut section, "pin_root"),
        cni_path: cni_path(&mut section, reader),
        cni_config_dir: reader.path(&mut section, "cni_config_dir"),
        drain_on_shutdown: crate::blocks::drain::drain_on_shutdown(&mut section, reader),
        log_sinks: crate::blocks::log_sinks::log_sinks(&mut section, reader),
    };
    client.servers.extend(retry_join(&mut section, reader));
    let last = client.dynamic_ports.as_ref().map_or(32_000, |ports| *ports.end());
    if client.min_outside_port.is_some_and(|first| first <= last) {
        reader.problem(
            section.at,
            format!("`min_outside_port` must be above the dynamic port range, which ends at {last}"),
            None,
        );
    }
    reader.finish(section, &[]);
    Some(client)
}

fn network(section: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let hint = Some("use 1 to 63 lower-case letters, digits and `-`".to_owned());
    reader.parsed(section, "network", "a network's name", hint, |text| is_network_name(text).then(|| text.to_owned()))
}

fn gateway(client: &mut Section, reader: &mut Reader<'_>) -> ClientGateway {
    let Some(mut section) = reader.section(client, "gateway") else { return ClientGateway::default() };
    let hint = Some("for example \"203.0.113.7\" or \"203.0.113.7:8443\"".to_owned());
    let gateway = ClientGateway {
        enabled: reader.flag(&mut section, "enabled").unwrap_or(true),
        port: reader.number(&mut section, "port", 1, u16::MAX),
        advertise: reader.parsed(&mut section, "advertise", "an IP address", hint, ClientGateway::parse_advertise),
    };
    reader.finish(section, &[]);
    gateway
}

fn drivers(client: &mut Section, reader: &mut Reader<'_>) -> DriverFilter {
    let Some(mut section) = reader.section(client, "drivers") else { return DriverFilter::default() };
    let [allow, deny] = ["allow", "deny"].map(|key| reader.strings(&mut section, key).into_iter().flatten().collect());
    reader.finish(section, &[]);
    DriverFilter { allow, deny }
}

/// Directories separated by colons.
fn cni_path(section: &mut Section, reader: &mut Reader<'_>) -> Option<Vec<PathBuf>> {
    let hint = Some("for example \"/opt/cni/bin:/usr/lib/cni\"".to_owned());
    reader.parsed(section, "cni_path", "a list of absolute paths", hint, |text| {
        let all: Vec<PathBuf> = text.split(':').map(PathBuf::from).collect();
        all.iter().all(|path| path.is_absolute()).then_some(all)
    })
}

fn dynamic_ports(section: &mut Section, reader: &mut Reader<'_>) -> Option<RangeInclusive<u16>> {
    let first = reader.number(section, "min_dynamic_port", 1, u16::MAX);
    let last = reader.number(section, "max_dynamic_port", 1, u16::MAX);
    let range = first.unwrap_or(20_000)..=last.unwrap_or(32_000);
    if range.is_empty() {
        let text = format!("invalid dynamic port range from {} to {}", range.start(), range.end());
        reader.problem(section.at, text, Some("set both `min_dynamic_port` and `max_dynamic_port`".to_owned()));
    }
    (first.is_some() || last.is_some()).then_some(range)
}

/// `server_join { retry_join = [...] }`, which servers accept as well.
pub(crate) fn retry_join(section: &mut Section, reader: &mut Reader<'_>) -> Vec<JoinAddress> {
    let Some(mut join) = reader.section(section, "server_join") else { return Vec::new() };
    let addresses = crate::address::join_addresses(reader, &mut join, "retry_join").unwrap_or_default();
    reader.finish(join, &[]);
    addresses
}

fn reserved(section: &mut Section, reader: &mut Reader<'_>) -> Reserved {
    let Some(mut section) = reader.section(section, "reserved") else { return Reserved::default() };
    let hint = Some("for example \"0-1,7\"".to_owned());
    let reserved = Reserved {
        cpu_mhz: reader.number(&mut section, "cpu", 0, u64::MAX),
        memory_mb: reader.number(&mut section, "memory", 0, u64::MAX),
        disk_mb: reader.number(&mut section, "disk", 0, u64::MAX),
        cores: reader.parsed(&mut section, "cores", "a list of cores", hint, parse_number_ranges).unwrap_or_default(),
        ports: reserved_ports(&mut section, reader),
    };
    reader.finish(section, &[]);
    reserved
}

fn reserved_ports(section: &mut Section, reader: &mut Reader<'_>) -> BTreeSet<u16> {
    let hint = Some("for example \"22,8000-8100\"".to_owned());
    reader.parsed(section, "reserved_ports", "a list of ports", hint, parse_number_ranges).unwrap_or_default()
}

/// Parses a list of numbers and ranges such as `1,5-7`.
fn parse_number_ranges(text: &str) -> Option<BTreeSet<u16>> {
    let mut all = BTreeSet::new();
    for part in text.split(',').map(str::trim) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last): (u16, u16) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        if first > last {
            return None;
        }
        all.extend(first..=last);
    }
    Some(all)
}

fn host_volumes(section: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, HostVolume> {
    let mut volumes = BTreeMap::new();
    for (name, mut section) in reader.labelled(section, "host_volume") {
        let at = section.at;
        let path = reader.path(&mut section, "path");
        let read_only = reader.flag(&mut section, "read_only").unwrap_or(false);
        reader.finish(section, &[]);
        match path {
            Some(path) => drop(volumes.insert(name, HostVolume { path, read_only })),
            None => reader.problem(at, format!("host_volume \"{name}\" requires `path`"), None),
        }
    }
    volumes
}

fn host_networks(section: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, HostNetwork> {
    let mut networks = BTreeMap::new();
    for (name, mut section) in reader.labelled(section, "host_network") {
        let at = section.at;
        let hint = Some("use an IPv4 block such as \"192.0.2.0/24\"".to_owned());
        let is_limited = section.has("cidr") || section.has("interface");
        let network = HostNetwork {
            cidr: reader.parsed(&mut section, "cidr", "a CIDR block", hint, |text| text.parse().ok()),
            interface: interface(&mut section, reader),
            reserved_ports: reserved_ports(&mut section, reader),
        };
        reader.finish(section, &[]);
        if name == "default" {
            let hint = "it is the network of the node's advertised address: see `network_interface` and `advertise`";
            reader.problem(at, "host_network \"default\" cannot be changed", Some(hint.to_owned()));
        } else if !is_limited {
            reader.problem(at, format!("host_network \"{name}\" requires `cidr`, `interface` or both"), None);
        }
        networks.insert(name, network);
    }
    networks
}

fn interface(section: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let hint = Some("`ip link` lists them".to_owned());
    let name = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    reader.parsed(section, "interface", "an interface name", hint, name)
}

fn collection(section: &mut Section, reader: &mut Reader<'_>) -> ClientGc {
    ClientGc {
        interval: reader.duration(section, "gc_interval"),
        disk_usage_max: reader.number(section, "gc_disk_usage_threshold", 0.0, 100.0),
        inode_usage_max: reader.number(section, "gc_inode_usage_threshold", 0.0, 100.0),
        allocs_max: reader.number(section, "gc_max_allocs", 0, 1_000_000),
    }
}

fn artifact(section: &mut Section, reader: &mut Reader<'_>) -> Vec<PathBuf> {
    let Some(mut section) = reader.section(section, "artifact") else { return Vec::new() };
    let dirs = reader.paths(&mut section, "file_dirs");
    reader.finish(section, &[]);
    dirs
}
