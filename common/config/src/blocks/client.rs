//! Agent settings: `client {}` and `plugin "…" {}`.

use crate::JoinAddress;
use crate::reader::{Reader, UnsupportedKeys};
use crate::section::Section;
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Client {
    pub enabled: Option<bool>,
    /// The servers to join, and to reconnect to.
    pub servers: Vec<JoinAddress>,
    pub class: Option<String>,
    pub pool: Option<String>,
    pub meta: BTreeMap<String, String>,
    /// The file with the join token, which may be gone once the node has joined.
    pub token_file: Option<PathBuf>,
    /// The uplink's name.
    pub network_interface: Option<String>,
    /// Whether nodes on the same link route to each other's allocations without a tunnel.
    pub plain_routes: Option<bool>,
    /// Whether the agent changes the uplink's MTU, queues and offloads to what its driver needs for native XDP.
    pub tune_uplink: Option<bool>,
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

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plugins {
    pub raw_exec: Option<bool>,
    /// By driver (`exec`, `java`): the capabilities that its tasks may have.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    pub docker: ContainerEngine,
    pub podman: ContainerEngine,
}

/// Options of a driver that uses a container engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerEngine {
    pub socket: Option<PathBuf>,
    pub allow_privileged: Option<bool>,
    /// Device files that containers may have, and directories of such files.
    pub allow_devices: Vec<PathBuf>,
    pub volumes: Option<bool>,
    pub allow_caps: Option<BTreeSet<String>>,
    /// How long unused images are kept. `Some(None)` keeps them forever.
    pub image_gc_delay: Option<Option<Duration>>,
    /// Default credentials for registries: a file as `docker login` writes it, or the name of a credential
    /// helper.
    pub auth_config: Option<PathBuf>,
    pub auth_helper: Option<String>,
}

const UNSUPPORTED: UnsupportedKeys = &[
    ("alloc_dir", "it is always under `data_dir`: remove it"),
    ("alloc_mounts_dir", "it is always under `data_dir`: remove it"),
    ("bridge_network_hairpin_mode", "allocation networks are routed, not bridged: remove it"),
    ("bridge_network_name", "allocation networks are routed, not bridged: remove it"),
    ("bridge_network_subnet", "addresses come from the cluster's range: see `meshctl server init -alloc-range`"),
    ("cgroup_parent", "remove it"),
    ("chroot_env", "remove it"),
    ("cpu_disable_dmidecode", "remove it"),
    ("disable_remote_exec", "remove it"),
    ("nomad_service_discovery", "remove it"),
    ("options", "configure drivers in `plugin` blocks, such as `plugin \"raw_exec\" { config { enabled = true } }`"),
    ("state_dir", "it is always under `data_dir`: remove it"),
    ("template", "remove it"),
];

pub(crate) fn client(top: &mut Section, reader: &mut Reader<'_>) -> Option<Client> {
    let mut section = reader.section(top, "client")?;
    let mut client = Client {
        enabled: reader.flag(&mut section, "enabled"),
        servers: reader.join_addresses(&mut section, "servers").unwrap_or_default(),
        class: reader.text(&mut section, "node_class"),
        pool: reader.text(&mut section, "node_pool"),
        meta: reader.text_map(&mut section, "meta"),
        token_file: reader.path(&mut section, "token_file"),
        network_interface: reader.text(&mut section, "network_interface"),
        plain_routes: reader.flag(&mut section, "plain_routes"),
        tune_uplink: reader.flag(&mut section, "tune_uplink"),
        vip_clients: reader.cidrs(&mut section, "vip_clients").unwrap_or_default(),
        flows: reader.number(&mut section, "flows", 1_000, 100_000_000),
        min_outside_port: reader.number(&mut section, "min_outside_port", 40_000, 64_000),
        reserved: reserved(&mut section, reader),
        cpu_mhz: reader.number(&mut section, "cpu_total_compute", 1, u64::MAX),
        memory_mb: reader.number(&mut section, "memory_total_mb", 1, u64::MAX),
        host_volumes: host_volumes(&mut section, reader),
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
    // The node's id is stored in `data_dir` and never derived from the machine's.
    if reader.flag(&mut section, "no_host_uuid") == Some(false) {
        reader.problem(section.at, "`no_host_uuid = false` is not supported yet", Some("remove it".to_owned()));
    }
    reader.finish(section, UNSUPPORTED);
    Some(client)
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
    let addresses = reader.join_addresses(&mut join, "retry_join").unwrap_or_default();
    let hint = "joining is retried indefinitely: remove it";
    reader.finish(join, &[("retry_interval", hint), ("retry_max", hint), ("start_join", "use `retry_join`")]);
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
        let hint = Some("use an IPv4 block such as \"192.0.2.0/24\"; templates are not supported".to_owned());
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
    let hint = Some("`ip link` lists them; templates are not supported".to_owned());
    let name = |text: &str| (!text.is_empty() && !text.contains("{{")).then(|| text.to_owned());
    reader.parsed(section, "interface", "an interface name", hint, name)
}

fn collection(section: &mut Section, reader: &mut Reader<'_>) -> ClientGc {
    // Accepted without effect: allocations are removed one at a time.
    let _ = reader.number(section, "gc_parallel_destroys", 1, u32::MAX);
    ClientGc {
        interval: reader.duration(section, "gc_interval"),
        disk_usage_max: reader.number(section, "gc_disk_usage_threshold", 0.0, 100.0),
        inode_usage_max: reader.number(section, "gc_inode_usage_threshold", 0.0, 100.0),
        allocs_max: reader.number(section, "gc_max_allocs", 0, 1_000_000),
    }
}

fn artifact(section: &mut Section, reader: &mut Reader<'_>) -> Vec<PathBuf> {
    let Some(mut section) = reader.section(section, "artifact") else { return Vec::new() };
    let dirs = paths(&mut section, reader, "file_dirs");
    let fixed = "artifact limits are not configurable: remove it";
    reader.finish(
        section,
        &[
            ("decompression_file_count_limit", fixed),
            ("decompression_size_limit", fixed),
            ("disable_filesystem_isolation", fixed),
            ("gcs_timeout", fixed),
            ("git_timeout", fixed),
            ("hg_timeout", fixed),
            ("http_max_size", fixed),
            ("http_read_timeout", fixed),
            ("s3_timeout", fixed),
            ("set_environment_variables", fixed),
        ],
    );
    dirs
}

fn paths(section: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (at, text) in reader.texts(section, key).unwrap_or_default() {
        if text.starts_with('/') {
            paths.push(PathBuf::from(text))
        } else {
            reader.problem(at, format!("invalid value `{text}` for `{key}`: expected an absolute path"), None)
        }
    }
    paths
}

/// `plugin "NAME" { config { … } }`.
pub(crate) fn plugins(top: &mut Section, reader: &mut Reader<'_>) -> Plugins {
    let mut plugins = Plugins::default();
    for (name, mut section) in reader.labelled(top, "plugin") {
        let config = reader.section(&mut section, "config");
        match (name.as_str(), config) {
            ("raw_exec", Some(config)) => plugins.raw_exec = raw_exec(config, reader),
            ("docker" | "nomad-driver-docker", Some(config)) => plugins.docker = engine(config, reader),
            ("podman" | "nomad-driver-podman", Some(config)) => plugins.podman = engine(config, reader),
            ("exec" | "java", Some(mut config)) => {
                plugins.allow_caps.extend(allow_caps(&mut config, reader).map(|caps| (name.clone(), caps)));
                reader.finish(config, EXEC_UNSUPPORTED);
            }
            ("qemu", Some(config)) => {
                let isolated = "virtual machines are always isolated and see only their task's files: remove it";
                reader.finish(
                    config,
                    &[("args_allowlist", isolated), ("emulators_allowlist", isolated), ("image_paths", isolated)],
                );
            }
            ("raw_exec" | "docker" | "podman" | "exec" | "java" | "qemu", None) => {}
            (_, _) => {
                let hint = "the built-in drivers are docker, podman, exec, raw_exec, java and qemu".to_owned();
                reader.problem(section.at, format!("unknown plugin \"{name}\""), Some(hint));
            }
        }
        reader.finish(section, &[("args", "drivers are built in: remove it")]);
    }
    plugins
}

const EXEC_UNSUPPORTED: UnsupportedKeys = &[
    ("default_ipc_mode", "tasks always get a private namespace: remove it"),
    ("default_pid_mode", "tasks always get a private namespace: remove it"),
    ("no_pivot_root", "remove it"),
];

fn raw_exec(mut config: Section, reader: &mut Reader<'_>) -> Option<bool> {
    let enabled = reader.flag(&mut config, "enabled");
    reader
        .finish(config, &[("denied_envvars", "remove it"), ("no_cgroups", "tasks always run in a cgroup: remove it")]);
    enabled
}

fn engine(mut config: Section, reader: &mut Reader<'_>) -> ContainerEngine {
    let hint = Some("for example \"unix:///var/run/docker.sock\"".to_owned());
    let socket = |text: &str| text.strip_prefix("unix://").filter(|path| path.starts_with('/')).map(PathBuf::from);
    let (auth_config, auth_helper) = auth(&mut config, reader);
    let mut engine = ContainerEngine {
        auth_config,
        auth_helper,
        socket: reader.parsed(&mut config, "endpoint", "a unix socket", hint.clone(), socket),
        allow_privileged: reader.flag(&mut config, "allow_privileged"),
        allow_devices: paths(&mut config, reader, "allow_devices"),
        volumes: volumes(&mut config, reader),
        allow_caps: allow_caps(&mut config, reader),
        image_gc_delay: image_gc(&mut config, reader),
    };
    // The name that podman's plugin uses.
    engine.socket = engine.socket.or(reader.parsed(&mut config, "socket_path", "a unix socket", hint, socket));
    reader.finish(
        config,
        &[
            ("disable_log_collection", "remove it"),
            ("extra_labels", "remove it"),
            ("infra_image", "it is built in: remove it"),
            ("pull_activity_timeout", "remove it"),
            ("tls", "only a local engine is supported: remove it"),
        ],
    );
    engine
}

fn allow_caps(config: &mut Section, reader: &mut Reader<'_>) -> Option<BTreeSet<String>> {
    let names = reader.texts(config, "allow_caps")?;
    Some(names.into_iter().map(|(_, name)| name).collect())
}

/// Parses `auth { config = "/etc/…/config.json" }` or `auth { helper = "ecr-login" }`.
fn auth(config: &mut Section, reader: &mut Reader<'_>) -> (Option<PathBuf>, Option<String>) {
    let Some(mut section) = reader.section(config, "auth") else { return (None, None) };
    let found = (reader.path(&mut section, "config"), reader.text(&mut section, "helper"));
    reader.finish(section, &[]);
    found
}

fn volumes(config: &mut Section, reader: &mut Reader<'_>) -> Option<bool> {
    let mut section = reader.section(config, "volumes")?;
    let enabled = reader.flag(&mut section, "enabled");
    reader.finish(section, &[("selinuxlabel", "remove it")]);
    enabled
}

/// Parses `gc { image = true, image_delay = "3m" }`.
fn image_gc(config: &mut Section, reader: &mut Reader<'_>) -> Option<Option<Duration>> {
    let mut section = reader.section(config, "gc")?;
    let (image, delay) = (reader.flag(&mut section, "image"), reader.duration(&mut section, "image_delay"));
    let always = "containers of finished tasks are always removed: remove it";
    reader.finish(section, &[("container", always), ("dangling_containers", always)]);
    match image {
        Some(false) => Some(None),
        _ => delay.map(Some),
    }
}
