//! Configuration of an agent. `preflight` validates it before anything on the machine changes.

mod sections;

pub use resolver::Recursion;
pub use sections::{
    CniDirectories, GcLimits, HostLabel, JoinConfig, LifecycleConfig, NetworkRule, NodeLimits, Telemetry, VaultConfig,
};

use crate::util::system::hostname;
use cloud::Cloud;
use drivers::DockerOptions;
use ipnet::IpNet;
use model::{Device, DeviceName, HostVolume, NodePorts, Plugin};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// Directory for state, certificate and allocations.
    pub data_dir: PathBuf,
    /// The cloud provider whose metadata service is to be read, if any.
    pub cloud: Option<Cloud>,
    /// Name of the node, unique in the cluster; by default the host name.
    pub name: String,
    pub datacenter: String,
    pub class: String,
    pub pool: String,
    pub limits: NodeLimits,
    /// Cores that tasks cannot reserve.
    pub reserved_cores: BTreeSet<u16>,
    pub meta: BTreeMap<String, String>,
    /// RPC addresses of some servers, as `host:port`; the others are learned from them.
    pub servers: Vec<String>,
    /// Join token. Needed only for the first start: later ones have a certificate.
    pub token: Option<String>,
    /// The node's own address, at which tunnels end and host ports and edge services listen.
    pub address: IpAddr,
    /// The interface that carries `address` and gets the XDP program. `None`, as in `dev`, leaves all real
    /// interfaces alone.
    pub uplink: Option<String>,
    /// Whether `address` was taken from the uplink at startup. If the uplink's address changes, the agent exits, so
    /// that it is restarted with the new one.
    pub follows_uplink: bool,
    /// Whether allocations reach nodes on the uplink's own link without a tunnel.
    pub plain_routes: bool,
    /// Whether to change the uplink's settings to what its driver needs for native XDP.
    pub tune_uplink: bool,
    /// Clients that may reach virtual addresses through this node, besides the overlay and its nodes.
    pub vip_clients: Vec<IpNet>,
    /// Number of concurrent connections that newly created BPF maps can hold. `None` derives it
    /// from the machine's size.
    pub flows: Option<u32>,
    /// The lowest source port for connections to external services; all ports above it may be used.
    pub external_ports_from: u16,
    /// A directory on bpffs. The node's pins are in a subdirectory of their own.
    pub pin_root: PathBuf,
    /// Address of the agent's HTTP API. `None` for no listener: in `dev`, server and agent share one.
    pub http_bind: Option<SocketAddr>,
    /// For both APIs; required if one of them is not at a loopback address.
    pub http_tls: Option<http_util::TlsFiles>,
    /// Maximum number of connections to an API from one address, except for programs on this machine.
    pub http_per_client_max: usize,
    /// Whether this node's API requires tokens, if that of the servers does.
    pub acl: bool,
    /// Address of Consul's API.
    pub consul_bind: SocketAddr,
    /// An additional address for DNS, besides port 53 of the node's overlay address.
    pub dns_bind: SocketAddr,
    /// The DNS zone; by default `cluster`.
    pub dns_domain: String,
    /// DNS servers of a Consul cluster that is still running. Unknown names under `.consul` are forwarded there.
    pub dns_consul: Vec<SocketAddr>,
    /// Where DNS looks up names outside the cluster, and for whom besides allocations.
    pub dns_recursion: Recursion,
    /// Queries per second that the kernel answers for each client outside the node. `None`: it answers none.
    pub dns_xdp_rate_limit: Option<u32>,
    /// The HTTP ingress for services with `urlprefix-` tags. `None` disables it.
    pub ingress: Option<ingress::Options>,
    /// Delay between the decision to stop an allocation and its tasks' kill signal, in which all nodes
    /// remove it from load balancing.
    pub drain_grace: Duration,
    /// Upper limit for the time between a task's kill signal and SIGKILL (Nomad's `max_kill_timeout`).
    pub kill_timeout_max: Duration,
    /// Whether jobs may run processes without isolation, which can do whatever the agent can.
    pub raw_exec: bool,
    /// Capabilities that isolated tasks may have, by driver, replacing the default set.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    /// Options for the services of Docker and Podman. Their image records are kept in the data directory.
    pub docker: DockerOptions,
    pub podman: DockerOptions,
    /// Directories of the node that `file://` artifacts may be read from.
    pub artifact_dirs: Vec<PathBuf>,
    /// Directories of the node that tasks may mount, by their names in job files.
    pub host_volumes: BTreeMap<String, HostVolume>,
    /// Ports of the node that tasks may use.
    pub ports: NodePorts,
    /// Host networks in which jobs can reserve ports, by name.
    pub host_networks: BTreeMap<String, NetworkRule>,
    /// Where the networks of mode `cni/NAME` and their plugins are.
    pub cni: CniDirectories,
    /// Device files that tasks can reserve; their paths are the units.
    pub devices: BTreeMap<DeviceName, Device>,
    /// Which metrics are exported under Nomad's names.
    pub telemetry: Telemetry,
    /// Where tasks get secrets from. `None`: jobs that need Vault run on other nodes.
    pub vault: Option<VaultConfig>,
    /// How much is kept of ended allocations.
    pub gc: GcLimits,
    /// Which sizes of `ephemeral_disk` are enforced.
    pub disk_limits: config::DiskLimits,
    /// Whether containers' writable layers count towards the disk limit. Nomad does not count them, and
    /// there are jobs that rely on it.
    pub container_disk_limits: bool,
    /// The binary with the hidden `supervise` and `task-init` commands, normally this one.
    pub supervisor: PathBuf,
    /// Where the join token comes from, and when the node drains itself.
    pub lifecycle: LifecycleConfig,
}

impl AgentConfig {
    pub fn join(&self) -> JoinConfig {
        JoinConfig { name: self.name.clone(), servers: self.servers.clone(), token: self.token.clone() }
    }

    /// Settings that differ and take effect only when the agent restarts, by their names in configuration
    /// files.
    pub fn changes_needing_restart(&self, other: &Self) -> Vec<&'static str> {
        let found = [
            ("data_dir", self.data_dir != other.data_dir),
            ("name", self.name != other.name),
            ("datacenter", self.datacenter != other.datacenter),
            ("client.node_pool", self.pool != other.pool),
            ("client.cloud", self.cloud != other.cloud),
            ("client.servers", self.servers != other.servers),
            ("client.network_interface", (&self.uplink, self.address) != (&other.uplink, other.address)),
            ("client.plain_routes", self.plain_routes != other.plain_routes),
            ("client.tune_uplink", self.tune_uplink != other.tune_uplink),
            ("client.vip_clients", self.vip_clients != other.vip_clients),
            ("client.host_network", self.host_networks != other.host_networks),
            ("client.cni_…", self.cni != other.cni),
            ("client.flows", self.flows != other.flows),
            ("client.min_outside_port", self.external_ports_from != other.external_ports_from),
            ("client.pin_root", self.pin_root != other.pin_root),
            ("ports.http", self.http_bind != other.http_bind),
            ("tls", self.http_tls != other.http_tls),
            ("limits", self.http_per_client_max != other.http_per_client_max),
            ("acl", self.acl != other.acl),
            ("ports.consul", self.consul_bind != other.consul_bind),
            ("ports.dns", self.dns_bind != other.dns_bind),
            ("ingress", self.ingress != other.ingress),
            ("dns.domain", self.dns_domain != other.dns_domain),
            ("dns.consul", self.dns_consul != other.dns_consul),
            ("dns.recursors, dns.allow_recursion", self.dns_recursion != other.dns_recursion),
            ("dns.xdp, dns.xdp_rate_limit", self.dns_xdp_rate_limit != other.dns_xdp_rate_limit),
            ("client.max_kill_timeout", self.kill_timeout_max != other.kill_timeout_max),
            ("client.artifact", self.artifact_dirs != other.artifact_dirs),
            ("client.reserved.cores", self.reserved_cores != other.reserved_cores),
            ("client.gc_…", self.gc != other.gc),
            ("client.disk_limits", self.disk_limits != other.disk_limits),
            ("client.container_disk_limits", self.container_disk_limits != other.container_disk_limits),
            ("telemetry", self.telemetry != other.telemetry),
            ("vault", self.vault != other.vault),
            ("aws, client.drain_on_shutdown, leave_on_…", self.lifecycle != other.lifecycle),
            ("plugin raw_exec", self.raw_exec != other.raw_exec),
            ("plugin exec, plugin java", self.allow_caps != other.allow_caps),
            ("plugin docker", self.docker != other.docker),
            ("plugin podman", self.podman != other.podman),
        ];
        found.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key).collect()
    }

    /// The defaults of a node with this address.
    pub fn for_address(address: IpAddr) -> Self {
        Self {
            data_dir: PathBuf::from("/var/lib/meshctl/agent"),
            cloud: None,
            name: hostname(),
            datacenter: "dc1".to_owned(),
            class: String::new(),
            pool: "default".to_owned(),
            limits: NodeLimits::default(),
            reserved_cores: BTreeSet::new(),
            meta: BTreeMap::new(),
            servers: Vec::new(),
            token: None,
            address,
            uplink: None,
            follows_uplink: false,
            plain_routes: false,
            tune_uplink: false,
            vip_clients: Vec::new(),
            flows: None,
            external_ports_from: bpf_loader::SNAT_PORT_MIN,
            pin_root: PathBuf::from("/sys/fs/bpf/meshctl"),
            http_bind: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 4646))),
            http_tls: None,
            http_per_client_max: http_util::CONNECTIONS_PER_CLIENT_MAX,
            acl: true,
            consul_bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 8500)),
            dns_bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 8600)),
            dns_domain: "cluster".to_owned(),
            dns_consul: Vec::new(),
            dns_recursion: Recursion::default(),
            dns_xdp_rate_limit: Some(1_000),
            ingress: Some(ingress::Options::default()),
            drain_grace: Duration::from_millis(800),
            kill_timeout_max: Duration::from_secs(30),
            raw_exec: false,
            allow_caps: BTreeMap::new(),
            docker: DockerOptions::new(Plugin::Docker, "images"),
            podman: DockerOptions::new(Plugin::Podman, "images"),
            artifact_dirs: Vec::new(),
            host_volumes: BTreeMap::new(),
            ports: NodePorts::default(),
            host_networks: BTreeMap::new(),
            cni: CniDirectories::default(),
            devices: BTreeMap::new(),
            telemetry: Telemetry::default(),
            vault: None,
            gc: GcLimits::default(),
            disk_limits: config::DiskLimits::Explicit,
            container_disk_limits: false,
            supervisor: PathBuf::from("/proc/self/exe"),
            lifecycle: LifecycleConfig::default(),
        }
    }
}
