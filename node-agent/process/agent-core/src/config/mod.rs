//! Configuration of an agent. `preflight` validates it before anything on the machine changes.
//!
//! Groups of plain settings are declared in the crate `config`, beside their parsers, and are used here as they are.
//! The types of this module hold what the binary has resolved: addresses, secrets and the options of other crates.

mod consul;
mod dns;
mod restart;
mod sections;

pub use config::{
    AgentMode, CniDirectories, DataPathConfig, Definition, GcLimits, HostLabel, MasqueradeMode, NetworkRule,
    NodeConfig, NodeLimits, TaskConfig, Telemetry, UplinkModeSetting,
};
pub use consul::{ConsulConfig, NomadServerPorts, ScriptChecks};
pub use dns::DnsServerConfig;
pub use sections::{JoinConfig, JoinRequest, LifecycleConfig, VaultConfig};

use crate::util::system::hostname;
use cloud::Cloud;
use drivers::DockerOptions;
use http_util::{ListenerOptions, TlsFiles};
use model::node::topology::Topology;
use model::{Device, DeviceName, NodeId, Plugin};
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
    /// Whether this is the node of `meshctl dev`. All instances are on its own machine, so its ingress needs no data
    /// path to reach them.
    pub is_dev: bool,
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
    /// What the node offers to the scheduler.
    pub node: NodeConfig,
    pub data_path: DataPathConfig,
    pub tasks: TaskConfig,
    pub dns: DnsServerConfig,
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
    /// The HTTP ingress for services with `urlprefix-` tags. `None` disables it.
    pub ingress: Option<ingress::Options>,
    /// The least time between taking a task's services out of load balancing and its kill signal, so that the change
    /// can reach all nodes.
    pub drain_grace: Duration,
    /// Whether jobs may run processes without isolation, which can do whatever the agent can.
    pub raw_exec: bool,
    /// Capabilities that isolated tasks may have, by driver, replacing the default set.
    pub allow_caps: BTreeMap<String, BTreeSet<String>>,
    /// Options for the services of Docker and Podman. Their image records are kept in the data directory.
    pub docker: DockerOptions,
    pub podman: DockerOptions,
    /// Device files that tasks can reserve; their paths are the units.
    pub devices: BTreeMap<DeviceName, Device>,
    /// Which metrics are exported under Nomad's names.
    pub telemetry: Telemetry,
    pub audit: config::Audit,
    /// Where the tasks' output is shipped, by name.
    pub log_sinks: BTreeMap<String, log_shipper::SinkConfig>,
    /// Where tasks get secrets from. `None`: jobs that need Vault run on other nodes.
    pub vault: Option<VaultConfig>,
    /// The binary with the hidden `supervise` and `task-init` commands, normally this one.
    pub supervisor: PathBuf,
    /// Where the join token comes from, and when the node drains itself.
    pub lifecycle: LifecycleConfig,
}

impl AgentConfig {
    pub fn join(&self) -> JoinConfig {
        let token = self.token.clone();
        let secrets = self.join_secrets.clone();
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

    /// A directory on the file system that has the allocations' files.
    pub(crate) fn storage_dir(&self) -> &Path {
        self.alloc_dir.as_ref().unwrap_or(&self.data_dir)
    }

    /// The defaults of a node with this address.
    pub fn for_address(address: IpAddr) -> Self {
        Self {
            compatibility_mode: false,
            mode: AgentMode::Full,
            is_dev: false,
            node_id: None,
            region: model::REGION_DEFAULT.to_owned(),
            data_dir: PathBuf::from("/var/lib/meshctl/agent"),
            alloc_dir: None,
            cloud: None,
            name: hostname(),
            datacenter: "dc1".to_owned(),
            node: NodeConfig::default(),
            data_path: DataPathConfig::default(),
            tasks: TaskConfig::default(),
            dns: DnsServerConfig {
                bind: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 8600))),
                ..DnsServerConfig::default()
            },
            servers: Vec::new(),
            token: None,
            join_secrets: pki::JoinSecrets::default(),
            local_server: None,
            address,
            uplink: None,
            follows_uplink: false,
            topology: Topology::default(),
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
            ingress: Some(ingress::Options::default()),
            drain_grace: Duration::from_millis(800),
            raw_exec: false,
            allow_caps: BTreeMap::new(),
            docker: DockerOptions::new(Plugin::Docker, "images"),
            podman: DockerOptions::new(Plugin::Podman, "images"),
            devices: BTreeMap::new(),
            telemetry: Telemetry::default(),
            audit: config::Audit::default(),
            log_sinks: BTreeMap::new(),
            vault: None,
            supervisor: PathBuf::from("/proc/self/exe"),
            lifecycle: LifecycleConfig::default(),
        }
    }
}
