//! Configuration of an agent. `preflight` validates it before anything on the machine changes.

mod consul;
mod mode;
mod sections;

pub use consul::{ConsulConfig, Definition, NomadServerPorts, ScriptChecks};
pub use mode::AgentMode;
pub use resolver::Recursion;
pub use sections::{
    CniDirectories, DynamicVolumes, GcLimits, HostLabel, JoinConfig, JoinRequest, LifecycleConfig, NetworkRule,
    NodeLimits, Telemetry, VaultConfig,
};

use crate::util::system::hostname;
use cloud::Cloud;
use drivers::DockerOptions;
use http_util::{ListenerOptions, TlsFiles};
use ipnet::IpNet;
use model::node::topology::Topology;
use model::{Device, DeviceName, HostVolume, NodeId, NodePorts, Plugin};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;

#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// Whether to behave like Nomad and Consul where that could break a program written for meshctl.
    pub compatibility_mode: bool,
    /// Whether the node runs tasks and has a data path.
    pub mode: AgentMode,
    /// The id of a new node; by default a random one.
    pub node_id: Option<NodeId>,
    /// The region of the servers, as the agent reports it.
    pub region: String,
    /// Directory for state, certificate and allocations.
    pub data_dir: PathBuf,
    /// Where the allocations' files go instead, in a subdirectory for this node.
    pub alloc_dir: Option<PathBuf>,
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
    /// What admits a new node that has no token.
    pub join_secrets: pki::JoinSecrets,
    /// Set if this node also runs a server, which then receives the requests to join others.
    pub local_server: Option<mpsc::Sender<JoinRequest>>,
    /// The node's own address, at which tunnels end and host ports and edge services listen.
    pub address: IpAddr,
    /// The interface that carries `address` and gets the XDP program. `None`, as in `dev`, leaves all real
    /// interfaces alone.
    pub uplink: Option<String>,
    /// Whether `address` was taken from the uplink at startup. If the uplink's address changes, the agent exits, so
    /// that it is restarted with the new one.
    pub follows_uplink: bool,
    /// The node's network, and whether it is a gateway.
    pub topology: Topology,
    /// Whether allocations reach nodes on the uplink's own link without a tunnel.
    pub plain_routes: bool,
    /// Whether tunnels to other nodes are encrypted with WireGuard.
    pub wireguard: bool,
    /// Whether to change the uplink's settings to what its driver needs for native XDP.
    pub tune_uplink: bool,
    /// Whether the kernel looks at sockets' packets, to count HTTP requests and the bytes of open connections.
    pub inspect_traffic: bool,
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
    /// Address of the server's API, if the agent's routes are merged into it.
    pub merged_http: Option<SocketAddr>,
    pub http_options: ListenerOptions,
    /// For both APIs; required if one of them is not at a loopback address. Consul's API does not use it if its options
    /// allow plain HTTP.
    pub http_tls: Option<TlsFiles>,
    /// Maximum number of connections to an API from one address, except for programs on this machine.
    pub http_per_client_max: usize,
    /// Whether this node's APIs require tokens, if those of the servers do; and its own Consul tokens.
    pub acl: ::config::AclConfig,
    pub consul: ConsulConfig,
    /// Address of Consul's API. `None` for no listener.
    pub consul_bind: Option<SocketAddr>,
    pub consul_options: ListenerOptions,
    /// A second port for Consul's API, which always requires TLS.
    pub consul_https: Option<(SocketAddr, TlsFiles)>,
    /// An additional address for DNS, besides port 53 of the node's overlay address.
    pub dns_bind: Option<SocketAddr>,
    /// Further addresses for DNS, at which the kernel does not answer.
    pub dns_more_addresses: Vec<SocketAddr>,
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
    /// Which drivers the node offers.
    pub drivers: config::DriverFilter,
    /// Refuses `alloc exec` and actions.
    pub disable_remote_exec: bool,
    /// Capabilities that isolated tasks may have, by driver, replacing the default set.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    /// Options for the services of Docker and Podman. Their image records are kept in the data directory.
    pub docker: DockerOptions,
    pub podman: DockerOptions,
    /// Directories of the node that `file://` artifacts may be read from.
    pub artifact_dirs: Vec<PathBuf>,
    /// Directories of the node that tasks may mount, by their names in job files.
    pub host_volumes: BTreeMap<String, HostVolume>,
    pub dynamic_volumes: DynamicVolumes,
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
    pub audit: config::Audit,
    /// Where the tasks' output is shipped, by name.
    pub log_sinks: BTreeMap<String, log_shipper::SinkConfig>,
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
        let (token, secrets) = (self.token.clone(), self.join_secrets.clone());
        JoinConfig { name: self.name.clone(), servers: self.servers.clone(), token, secrets }
    }

    /// Where this node's process serves Nomad's API.
    pub fn nomad_api(&self) -> Option<SocketAddr> {
        self.http_bind.or(self.merged_http)
    }

    /// The node's datacenter in Consul's API and in DNS.
    pub fn consul_datacenter(&self) -> &str {
        self.consul.datacenter.as_ref().unwrap_or(&self.datacenter)
    }

    /// The certificate of `consul_bind`.
    pub fn consul_tls(&self) -> Option<&TlsFiles> {
        self.http_tls.as_ref().filter(|_| !self.consul_options.allow_insecure)
    }

    pub fn dns_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.dns_bind.into_iter().chain(self.dns_more_addresses.iter().copied())
    }

    /// A directory on the file system that has the allocations' files.
    pub(crate) fn storage_dir(&self) -> &Path {
        self.alloc_dir.as_ref().unwrap_or(&self.data_dir)
    }

    /// Settings that differ and take effect only when the agent restarts, by their names in configuration
    /// files.
    pub fn changes_needing_restart(&self, other: &Self) -> Vec<&'static str> {
        let found = [
            ("compatibility_mode", self.compatibility_mode != other.compatibility_mode),
            ("client.mode", self.mode != other.mode),
            ("client.node_id", self.node_id != other.node_id),
            ("region", self.region != other.region),
            ("data_dir", self.data_dir != other.data_dir),
            ("client.alloc_dir", self.alloc_dir != other.alloc_dir),
            ("client.drivers", self.drivers != other.drivers),
            ("client.disable_remote_exec", self.disable_remote_exec != other.disable_remote_exec),
            ("join", self.join_secrets != other.join_secrets),
            ("name", self.name != other.name),
            ("datacenter", self.datacenter != other.datacenter),
            ("client.node_pool", self.pool != other.pool),
            ("client.cloud", self.cloud != other.cloud),
            ("client.servers", self.servers != other.servers),
            ("client.network_interface", (&self.uplink, self.address) != (&other.uplink, other.address)),
            ("client.network, client.gateway", self.topology != other.topology),
            ("client.plain_routes", self.plain_routes != other.plain_routes),
            ("client.wireguard", self.wireguard != other.wireguard),
            ("client.inspect_traffic", self.inspect_traffic != other.inspect_traffic),
            ("client.tune_uplink", self.tune_uplink != other.tune_uplink),
            ("client.vip_clients", self.vip_clients != other.vip_clients),
            ("client.host_network", self.host_networks != other.host_networks),
            ("client.cni_…", self.cni != other.cni),
            ("client.host_volume…_dir", self.dynamic_volumes != other.dynamic_volumes),
            ("client.flows", self.flows != other.flows),
            ("client.min_outside_port", self.external_ports_from != other.external_ports_from),
            ("client.pin_root", self.pin_root != other.pin_root),
            ("ports.http", (self.http_bind, &self.http_options) != (other.http_bind, &other.http_options)),
            ("tls", self.http_tls != other.http_tls),
            ("limits", self.http_per_client_max != other.http_per_client_max),
            ("acl", self.acl != other.acl),
            ("ports.consul", (self.consul_bind, &self.consul_options) != (other.consul_bind, &other.consul_options)),
            ("consul_api.datacenter", self.consul.datacenter != other.consul.datacenter),
            ("consul_api.node_id", self.consul.node_id != other.consul.node_id),
            ("ports.consul_https", self.consul_https != other.consul_https),
            ("ports.dns", !self.dns_addresses().eq(other.dns_addresses())),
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
            ("client.log_sink", self.log_sinks != other.log_sinks),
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
            compatibility_mode: false,
            mode: AgentMode::Full,
            node_id: None,
            region: model::REGION_DEFAULT.to_owned(),
            data_dir: PathBuf::from("/var/lib/meshctl/agent"),
            alloc_dir: None,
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
            join_secrets: pki::JoinSecrets::default(),
            local_server: None,
            address,
            uplink: None,
            follows_uplink: false,
            topology: Topology::default(),
            plain_routes: false,
            wireguard: false,
            tune_uplink: false,
            inspect_traffic: true,
            vip_clients: Vec::new(),
            flows: None,
            external_ports_from: bpf_loader::SNAT_PORT_MIN,
            pin_root: PathBuf::from("/sys/fs/bpf/meshctl"),
            http_bind: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 4646))),
            merged_http: None,
            http_options: ListenerOptions::default(),
            http_tls: None,
            http_per_client_max: http_util::CONNECTIONS_PER_CLIENT_MAX,
            acl: true.into(),
            consul_bind: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 8500))),
            consul_options: ListenerOptions::default(),
            consul_https: None,
            consul: ConsulConfig::default(),
            dns_more_addresses: Vec::new(),
            dns_bind: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 8600))),
            dns_domain: "cluster".to_owned(),
            dns_consul: Vec::new(),
            dns_recursion: Recursion::default(),
            dns_xdp_rate_limit: Some(1_000),
            ingress: Some(ingress::Options::default()),
            drain_grace: Duration::from_millis(800),
            kill_timeout_max: Duration::from_secs(30),
            raw_exec: false,
            drivers: config::DriverFilter::default(),
            disable_remote_exec: false,
            allow_caps: BTreeMap::new(),
            docker: DockerOptions::new(Plugin::Docker, "images"),
            podman: DockerOptions::new(Plugin::Podman, "images"),
            artifact_dirs: Vec::new(),
            host_volumes: BTreeMap::new(),
            dynamic_volumes: DynamicVolumes::default(),
            ports: NodePorts::default(),
            host_networks: BTreeMap::new(),
            cni: CniDirectories::default(),
            devices: BTreeMap::new(),
            telemetry: Telemetry::default(),
            audit: config::Audit::default(),
            log_sinks: BTreeMap::new(),
            vault: None,
            gc: GcLimits::default(),
            disk_limits: config::DiskLimits::Explicit,
            container_disk_limits: false,
            supervisor: PathBuf::from("/proc/self/exe"),
            lifecycle: LifecycleConfig::default(),
        }
    }
}
