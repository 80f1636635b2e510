//! Collects facts about the machine.

use super::port_owner;
use crate::preflight::{self, PreflightError};
use agent_core::config::{AgentConfig, UplinkModeSetting};
use agent_core::datapath::TUNNEL_PORT;
use agent_core::node::host_resources::{DirProber, HostResources};
use agent_core::node::{driver_set, host_networks};
use agent_net::limits::Safety;
use bpf_loader::netdev::nic::{self, NativeXdpTrial, Nic, XdpMode};
use bpf_loader::trial;
use cgroups::Hierarchies;
use model::DriverStatus;
use nix::sys::resource::{Resource, getrlimit};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};
use volume_files::DiskSpace;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Facts {
    pub is_root: bool,
    /// Why this process may not load eBPF programs.
    pub bpf_problem: Option<bpf_loader::PreflightError>,
    pub kernel: String,
    /// Features that the data path needs and the kernel lacks.
    pub kernel_lacks: Vec<&'static str>,
    /// `None` if no program can be loaded at all, or if a running agent reports on its own programs.
    pub programs: Option<Programs>,
    /// `None` if the kernel does not report it.
    pub has_jit: Option<bool>,
    pub pin_root: PathBuf,
    pub has_bpffs: bool,
    pub cgroup_problem: Option<String>,
    /// The kernel's estimate of the maximum clock error; `None` if the clock is not synchronized.
    pub clock_error: Option<Duration>,
    pub uplink: Option<Uplink>,
    pub cpus: usize,
    pub files_max: u64,
    pub disk: Option<Disk>,
    /// The host volumes, each with a description and its disk.
    pub volumes: Vec<(String, DiskSpace)>,
    pub ports: Vec<Port>,
    /// Host networks of the configuration that no address matches.
    pub networks_missing: Vec<String>,
    /// Messages about configured host volumes and devices that are unavailable.
    pub host_resources_missing: Vec<String>,
    pub drivers: BTreeMap<String, DriverStatus>,
    /// Time that the connection took.
    pub servers: Vec<(String, io::Result<Duration>)>,
    /// One of our agents or servers answers on this machine.
    pub is_running: bool,
    pub tune_uplink: bool,
    /// Why the agent would refuse its configuration.
    pub config_problem: Option<PreflightError>,
    /// Those of `client.kernel_port_interfaces` that do not exist.
    pub missing_interfaces: Vec<String>,
}

/// What the kernel says to the eBPF programs.
#[derive(Debug)]
pub struct Programs {
    pub datapath: trial::Report,
    pub features: trial::Report,
}

#[derive(Debug)]
pub struct Uplink {
    pub name: String,
    pub exists: bool,
    pub address: Option<IpAddr>,
    pub mtu: u32,
    /// Those of `client.kernel_port_interfaces`.
    pub further_mtus: Vec<u32>,
    /// The stricter value of the interface's own setting and the global one.
    pub reverse_path_filter: u8,
    pub queues: usize,
    /// Why the agent would refuse its interfaces or its address.
    pub problem: Option<PreflightError>,
    pub safety: Safety,
    /// The configuration rules native XDP out.
    pub is_tc_configured: bool,
    /// The mode of the running agent, and its reason.
    pub running_mode: Option<(String, String)>,
    /// Whether the network card distributes UDP flows over its queues by port; `None` if it does not report it.
    pub hashes_udp_ports: Option<bool>,
    /// `None` if the driver does not report it.
    pub card: Option<Nic>,
    pub xdp_mode: Option<XdpMode>,
    /// The outcome of attaching a native XDP program, if that was tried.
    pub trial: Option<io::Result<NativeXdpTrial>>,
}

#[derive(Clone, Debug)]
pub struct Disk {
    pub path: PathBuf,
    pub free_mb: u64,
    pub inodes_free_percent: u64,
}

#[derive(Clone, Debug)]
pub struct Port {
    pub address: SocketAddr,
    pub purpose: &'static str,
    pub is_free: bool,
    /// Whether a running agent of ours explains why the port is taken.
    pub is_held_by_agent: bool,
    /// Whether another program is known to hold it.
    pub is_foreign: bool,
    /// The resolver or the ingress of this data directory has it. They outlive the agent.
    pub is_held_by_daemon: bool,
    /// Whether a node cannot work at all without the port.
    pub is_needed: bool,
}

/// Collects all facts; takes as long as the slowest server's answer. The caller knows `is_running`,
/// because it has the client. `try_xdp`: also attach a native XDP program to the uplink for a moment.
pub fn gather(config: &AgentConfig, is_running: bool, try_xdp: bool) -> Facts {
    let uplink_name = config.uplink.clone().or_else(default_interface);
    let drivers = driver_set::from_config(config);
    let host_resources = HostResources::detect(config, &DirProber::default());
    let bpf_problem = bpf_loader::check_permission().err();
    let kernel_lacks = bpf_loader::missing_requirements();
    let tries_programs = !is_running && bpf_problem.is_none() && kernel_lacks.is_empty();
    Facts {
        is_root: nix::unistd::geteuid().is_root(),
        bpf_problem,
        kernel: read("/proc/sys/kernel/osrelease").unwrap_or_default(),
        kernel_lacks,
        programs: tries_programs.then(|| Programs { datapath: trial::of_datapath(), features: trial::of_features() }),
        has_jit: read("/proc/sys/net/core/bpf_jit_enable").map(|value| value != "0"),
        pin_root: config.data_path.pin_root.clone(),
        has_bpffs: preflight::is_on_bpffs(&config.data_path.pin_root),
        cgroup_problem: cgroup_problem(),
        clock_error: syscalls::clock_error(),
        uplink: uplink_name.map(|name| uplink(&name, config, try_xdp)),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        files_max: getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(_, hard)| hard),
        disk: disk(&config.data_dir),
        volumes: volume_disks(config, &host_resources),
        ports: ports(config),
        networks_missing: host_networks::missing(config).into_iter().map(str::to_owned).collect(),
        host_resources_missing: host_resources.missing,
        drivers: drivers.iter().map(|driver| (driver.name().to_owned(), driver.fingerprint())).collect_map(),
        servers: probe_servers(&config.servers),
        is_running,
        tune_uplink: config.data_path.tune_uplink,
        config_problem: preflight::check_configuration(config).err(),
        missing_interfaces: missing_interfaces(config),
    }
}

fn read(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

fn cgroup_problem() -> Option<String> {
    if agent_net::cgroup2_root().is_none() {
        return Some("no cgroup2 hierarchy is mounted".to_owned());
    }
    match Hierarchies::detect() {
        Ok(found) => found.missing().map(|name| format!("no cgroup hierarchy for {name} is mounted")),
        Err(error) => Some(error.to_string()),
    }
}

/// The interface of the default route.
fn default_interface() -> Option<String> {
    host_networks::default_interfaces(&read("/proc/net/route")?).next().map(str::to_owned)
}

fn missing_interfaces(config: &AgentConfig) -> Vec<String> {
    let listed = config.data_path.kernel_port_interfaces.iter();
    listed.filter(|name| nix::net::if_::if_nametoindex(name.as_str()).is_err()).cloned().collect()
}

fn uplink(name: &str, config: &AgentConfig, try_xdp: bool) -> Uplink {
    // Where native XDP is unsafe, even a program that passes everything can harm the machine's traffic.
    let safety = agent_net::safety_of(name, &config.data_path);
    let trial = (try_xdp && !matches!(safety, Safety::Unsafe(_))).then(|| nic::try_native_xdp(name));
    let of_interface = Path::new("/sys/class/net").join(name);
    let filter = |name: &str| {
        read(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter")).and_then(|value| value.parse().ok()).unwrap_or(0)
    };
    let queues = fs::read_dir(of_interface.join("queues")).into_iter().flatten().flatten();
    let addresses = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let mut own = addresses.filter(|entry| entry.interface_name == name);
    let first_address = own.find_map(|entry| Some(IpAddr::V4(entry.address?.as_sockaddr_in()?.ip())));
    let address = if config.follows_uplink { first_address } else { Some(config.address) };
    let as_agent =
        AgentConfig { uplink: Some(name.to_owned()), address: address.unwrap_or(config.address), ..config.clone() };
    let further = config.data_path.kernel_port_interfaces.iter();
    Uplink {
        name: name.to_owned(),
        exists: nix::net::if_::if_nametoindex(name).is_ok(),
        address,
        mtu: bpf_loader::interface_mtu(name).unwrap_or(0),
        further_mtus: further.filter_map(|name| bpf_loader::interface_mtu(name).ok()).collect(),
        reverse_path_filter: filter("all").max(filter(name)),
        queues: queues.filter(|entry| entry.file_name().to_string_lossy().starts_with("rx-")).count(),
        problem: preflight::check_interfaces(&as_agent).err().filter(|_| config.mode.has_data_path()),
        safety,
        is_tc_configured: config.data_path.uplink_mode == UplinkModeSetting::Tc
            || !config.data_path.kernel_port_interfaces.is_empty(),
        running_mode: None,
        hashes_udp_ports: bpf_loader::rss_hashes_udp_ports(name),
        card: nic::read(name).ok(),
        xdp_mode: nic::xdp_mode(name).ok().flatten(),
        trial: trial.map(|outcome| outcome.map_err(io::Error::other)),
    }
}

fn disk(data_dir: &Path) -> Option<Disk> {
    let path = data_dir.ancestors().find(|path| path.exists())?;
    let found = nix::sys::statvfs::statvfs(path).ok()?;
    Some(Disk {
        path: path.to_owned(),
        free_mb: found.blocks_available().saturating_mul(found.fragment_size()) >> 20,
        // Some file systems have no fixed number of inodes.
        inodes_free_percent: (found.files_available() * 100).checked_div(found.files()).unwrap_or(100),
    })
}

fn volume_disks(config: &AgentConfig, found: &HostResources) -> Vec<(String, DiskSpace)> {
    let configured = found.volumes.iter().filter(|(_, volume)| !volume.read_only);
    let configured = configured.map(|(name, volume)| (format!("host volume {name:?}"), PathBuf::from(&volume.path)));
    let stored = crate::stored_volumes(&config.data_dir).into_iter().map(|volume| (volume.description, volume.path));
    configured.chain(stored).filter_map(|(description, path)| Some((description, DiskSpace::of(&path).ok()?))).collect()
}

fn ports(config: &AgentConfig) -> Vec<Port> {
    let tcp = |address: SocketAddr| TcpListener::bind(address).is_ok();
    let udp = |address: SocketAddr| UdpSocket::bind(address).is_ok();
    let needed = |address: SocketAddr, purpose, is_free: bool| {
        let is_foreign = !is_free && port_owner::is_foreign(address.port());
        let daemon = match purpose {
            "DNS" => Some(agent_daemons::resolver::directory(&config.data_dir)),
            "HTTP routes" => Some(agent_daemons::ingress::directory(&config.data_dir)),
            _ => None,
        };
        let is_held_by_daemon = !is_foreign && daemon.is_some_and(|directory| daemon::is_running(&directory));
        Port { address, purpose, is_free, is_held_by_agent: true, is_foreign, is_held_by_daemon, is_needed: true }
    };
    let useful = |address, purpose| Port { is_needed: false, ..needed(address, purpose, tcp(address)) };
    let http = config.http_bind.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 4646)));
    // The port is served by our kernel program, but another overlay network on the machine could claim it,
    // too.
    let tunnel = SocketAddr::from((Ipv4Addr::UNSPECIFIED, TUNNEL_PORT));
    let ingress = config.ingress.iter().flat_map(|ingress| ingress.addresses());
    [
        Some(needed(http, "HTTP", tcp(http))),
        config.dns.bind.map(|dns| needed(dns, "DNS", tcp(dns) && udp(dns))),
        Some(Port { is_held_by_agent: false, ..needed(tunnel, "the overlay tunnel", udp(tunnel)) }),
        config.consul_bind.map(|consul| useful(consul, "Consul's API")),
    ]
    .into_iter()
    .flatten()
    .chain(ingress.map(|address| useful(address, "HTTP routes")))
    .collect()
}

fn probe_servers(servers: &[String]) -> Vec<(String, io::Result<Duration>)> {
    let spawn_probe = |entry: &String| {
        let entry = entry.clone();
        std::thread::spawn(move || probe_server(&entry))
    };
    let threads: Vec<_> = servers.iter().map(spawn_probe).collect();
    threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()).collect()
}

/// Connects to every address that a name or cloud query resolves to. Blocks.
fn probe_server(entry: &str) -> Vec<(String, io::Result<Duration>)> {
    let connect = |server: SocketAddr| {
        let started = Instant::now();
        TcpStream::connect_timeout(&server, CONNECT_TIMEOUT).map(|_| started.elapsed())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(cloud::resolve(entry))) {
        Ok(found) => found.into_iter().map(|server| (server.to_string(), connect(server))).collect(),
        Err(error) => {
            vec![(cloud::redact(entry), Err(io::Error::other(format!("failed to resolve the address: {error}"))))]
        }
    }
}
