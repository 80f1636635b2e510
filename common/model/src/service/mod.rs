//! Services that groups and tasks declare, and the instances that the catalog derives from running
//! allocations.

pub mod builtin;
pub mod connect;
pub(crate) mod connection_policy;
pub mod consul_node;
mod declaration;
pub mod egress;
pub mod external;
pub mod guard;
pub mod mapped_ipv6;
pub mod node_service;
pub mod prepared_query;
pub mod routing;
pub mod steering;
pub mod verbatim;

use crate::alloc::Health;
use crate::ids::{AllocId, Index, JobId, NodeId};
use crate::namespace;
use crate::service::connect::{Connect, Gateway, NativeService};
use crate::service::steering::Steering;
use crate::service::verbatim::Advertised;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// With references, each allocation has its own; see [`crate::Allocation::service_name`].
    pub name: String,
    pub tags: Vec<String>,
    /// A port label of the group's network. `None`: the service has no port, and so no virtual address.
    pub port_label: Option<String>,
    pub checks: Vec<Check>,
    /// `vip_port` sets the port of the virtual address.
    pub meta: BTreeMap<String, String>,
    /// Replaces `tags` for canaries. `None`: canaries have the same tags.
    pub canary_tags: Option<Vec<String>>,
    /// Replaces `meta` for canaries. Empty: canaries have the same meta.
    pub canary_meta: BTreeMap<String, String>,
    /// Weights for the distribution of new connections, by health.
    pub weights: Weights,
    pub address_mode: AddressMode,
    /// The address to advertise instead, with the port on the node. References may make another one on each node.
    pub address: Option<String>,
    /// Further addresses by name, such as `wan`, with or without a port.
    pub tagged_addresses: BTreeMap<String, String>,
    /// `None`: the service has no sidecar.
    pub connect: Option<Connect>,
    /// Its program speaks the mesh's TLS itself. Never together with `connect` or `gateway`.
    pub native: Option<NativeService>,
    /// Never together with `connect`.
    pub gateway: Option<Box<Gateway>>,
    /// `None`: not written or, in a stored job, the default.
    pub provider: Option<ServiceProvider>,
}

/// The `provider` of a service block. It is only kept to be read back: both mean the built-in catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ServiceProvider {
    #[default]
    Nomad,
    Consul,
}

impl ServiceProvider {
    pub const ALL: [ServiceProvider; 2] = [ServiceProvider::Nomad, ServiceProvider::Consul];

    pub fn as_str(self) -> &'static str {
        match self {
            ServiceProvider::Nomad => "nomad",
            ServiceProvider::Consul => "consul",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|provider| provider.as_str() == text)
    }
}

/// A further address of an instance, which Consul's catalog lists under a name such as `wan`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaggedAddress {
    /// An IP address or a host name.
    pub address: String,
    pub port: u16,
}

/// The address at which a service is advertised and checked. Load-balanced connections always go to the allocation
/// itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AddressMode {
    /// The allocation's own address; the node's if it has none.
    #[default]
    Auto,
    /// The allocation's own address.
    Alloc,
    /// The address that the driver gives; here the same as [`AddressMode::Auto`].
    Driver,
    /// The node's address, with the port there.
    Host,
}

/// 0 takes an instance out of load balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// Unique within its group's services of one name.
    pub name: String,
    pub kind: CheckKind,
    /// At least one second.
    pub interval: Duration,
    /// At least one second.
    pub timeout: Duration,
    /// `None`: the service's own port.
    pub port_label: Option<String>,
    /// The status before the first result. `None`: critical.
    pub initial: Option<Health>,
    /// Consecutive successes after which the check passes; 0 and 1 are the same.
    pub successes_before_passing: u32,
    /// Consecutive failures after which the check is critical; 0 and 1 are the same.
    pub failures_before_critical: u32,
    /// Consecutive failures after which a passing check warns on its way to critical. 0: it never warns.
    pub failures_before_warning: u32,
    pub address_mode: AddressMode,
    /// The service mesh forwards the check to its port at 127.0.0.1 in the allocation.
    pub expose: bool,
    pub on_update: OnUpdate,
    /// Restart the task if the check keeps failing.
    pub restart: Option<CheckRestart>,
    /// For checks of a group's service: the task in which scripts run and which restarts affect.
    pub task: Option<String>,
}

/// Which results of a check a deployment accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OnUpdate {
    #[default]
    RequireHealthy,
    /// Warnings are accepted.
    IgnoreWarnings,
    /// Every result is accepted.
    Ignore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckRestart {
    /// Consecutive failures that cause a restart, at least 1.
    pub limit: u32,
    /// Failures this soon after the task's start do not count.
    pub grace: Duration,
    pub ignore_warnings: bool,
}

/// The settings in a `check_restart` block; the others are inherited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct CheckRestartOverrides {
    /// 0: not set.
    pub limit: u32,
    pub grace: Option<Duration>,
    pub ignore_warnings: bool,
}

impl CheckRestartOverrides {
    /// Applies a check's settings over those of its service. `None` if neither sets a limit.
    pub fn apply_to(self, service: Self) -> Option<CheckRestart> {
        let limit = if self.limit > 0 { self.limit } else { service.limit };
        let restart = CheckRestart {
            limit,
            grace: self.grace.or(service.grace).unwrap_or(Duration::from_secs(1)),
            ignore_warnings: self.ignore_warnings || service.ignore_warnings,
        };
        (limit > 0).then_some(restart)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// Status 2xx passes, 429 warns; anything else, or no answer, is critical.
    Http {
        method: String,
        path: String,
        headers: BTreeMap<String, Vec<String>>,
        body: String,
        /// `Some`: use HTTPS.
        tls: Option<CheckTls>,
    },
    Tcp,
    /// The gRPC health checking protocol, version 1.
    Grpc {
        /// The service to ask about. Empty: the server as a whole.
        service: String,
        tls: Option<CheckTls>,
    },
    /// Runs a program inside the task. Exit code 0 passes, 1 warns, any other is critical.
    Script {
        command: String,
        args: Vec<String>,
    },
    /// The task reports its status itself, at least once per interval.
    Ttl,
}

impl CheckKind {
    /// All texts that may contain `${…}` references. Scripts are left out: the agent resolves those with the
    /// task's full environment.
    pub fn texts_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Http { method, path, headers, body, tls } => {
                [method, path, body].into_iter().chain(headers.values_mut().flatten()).chain(server_name(tls)).collect()
            }
            Self::Grpc { service, tls } => [service].into_iter().chain(server_name(tls)).collect(),
            Self::Tcp | Self::Script { .. } | Self::Ttl => Vec::new(),
        }
    }
}

fn server_name(tls: &mut Option<CheckTls>) -> Option<&mut String> {
    tls.as_mut().map(|tls| &mut tls.server_name)
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CheckTls {
    /// Empty: the address is used.
    pub server_name: String,
    pub skip_verify: bool,
}

/// Stands for all ports in place of a service's port on its virtual address.
pub const EVERY_PORT: u16 = 0;

/// One registered address of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Unique across namespaces; see [`namespace::key()`].
    pub service: String,
    pub job_id: JobId,
    pub alloc_id: AllocId,
    pub node_id: NodeId,
    pub node_name: String,
    pub datacenter: String,
    pub address: IpAddr,
    /// The port at `address` that the instance listens on.
    pub port: u16,
    /// The service's port on its virtual address: meta `vip_port`, else the port that the label has inside the
    /// allocation. `None` if there is neither. [`EVERY_PORT`]: each port is forwarded to the same port of the instance.
    pub vip_port: Option<u16>,
    pub tags: Vec<String>,
    /// With all references resolved.
    pub meta: BTreeMap<String, String>,
    pub weight: u16,
    pub network: InstanceNetwork,
    pub health: Health,
    /// The allocation is to stop: the instance keeps its connections but gets no new ones.
    pub draining: bool,
    pub modified_at_index: Index,
    /// Settings for the data path from the service's meta.
    pub steering: Steering,
    /// The advertised address, if it is not `address` and `port`.
    pub advertised_addr: Option<Advertised>,
    /// The port at `address` where the instance takes connections of the service mesh. `None`: it is not part of it.
    pub connect_port: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceNetwork {
    /// `address` belongs to the allocation, behind a veth on its node.
    Bridge,
    /// `address` is the node's own.
    Host,
    /// `address` is outside the overlay.
    External,
}

impl Service {
    /// A service with default settings and no checks.
    pub fn named(name: &str, port_label: Option<&str>) -> Self {
        Self {
            name: name.to_owned(),
            tags: Vec::new(),
            port_label: port_label.map(str::to_owned),
            checks: Vec::new(),
            meta: BTreeMap::new(),
            canary_tags: None,
            canary_meta: BTreeMap::new(),
            weights: Weights::default(),
            address_mode: AddressMode::Auto,
            address: None,
            tagged_addresses: BTreeMap::new(),
            connect: None,
            native: None,
            gateway: None,
            provider: None,
        }
    }
}

impl TaggedAddress {
    /// Reads an address with or without a port, which is then the service's own. A host name needs a port.
    pub fn parse(text: &str, own_port: u16) -> Option<Self> {
        if text.parse::<IpAddr>().is_ok() {
            return Some(Self { address: text.to_owned(), port: own_port });
        }
        let (address, port) = text.rsplit_once(':')?;
        let address = address.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(address);
        let is_usable = !address.is_empty() && !address.contains(char::is_whitespace);
        Some(Self { address: address.to_owned(), port: port.parse().ok()? }).filter(|_| is_usable)
    }
}

impl Weights {
    /// Critical instances get no new connections, whatever this is.
    pub fn of(self, health: Health) -> u16 {
        if health == Health::Warning { self.warning } else { self.passing }
    }
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

impl AddressMode {
    pub const ALL: [AddressMode; 4] = [AddressMode::Auto, AddressMode::Alloc, AddressMode::Driver, AddressMode::Host];

    pub fn as_str(self) -> &'static str {
        match self {
            AddressMode::Auto => "auto",
            AddressMode::Alloc => "alloc",
            AddressMode::Driver => "driver",
            AddressMode::Host => "host",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.as_str() == text)
    }
}

impl OnUpdate {
    pub const ALL: [OnUpdate; 3] = [OnUpdate::RequireHealthy, OnUpdate::IgnoreWarnings, OnUpdate::Ignore];

    pub fn as_str(self) -> &'static str {
        match self {
            OnUpdate::RequireHealthy => "require_healthy",
            OnUpdate::IgnoreWarnings => "ignore_warnings",
            OnUpdate::Ignore => "ignore",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|rule| rule.as_str() == text)
    }
}

impl CheckKind {
    /// A plain HTTP check that sends GET for this path.
    pub fn http(path: &str) -> Self {
        CheckKind::Http {
            method: "GET".to_owned(),
            path: path.to_owned(),
            headers: BTreeMap::new(),
            body: String::new(),
            tls: None,
        }
    }
}

impl Check {
    /// A check with default values for its less common settings.
    pub fn named(name: &str, kind: CheckKind, interval: Duration, timeout: Duration) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            interval,
            timeout,
            port_label: None,
            initial: None,
            successes_before_passing: 0,
            failures_before_critical: 0,
            failures_before_warning: 0,
            address_mode: AddressMode::Auto,
            expose: false,
            on_update: OnUpdate::RequireHealthy,
            restart: None,
            task: None,
        }
    }

    /// The key of the check's result in an allocation's `checks`: `<service>/<check name>`.
    pub fn id(&self, service: &str) -> String {
        format!("{service}/{}", self.name)
    }
}

impl Instance {
    /// Whether it was registered through an API, and so is no job's.
    pub fn is_registered(&self) -> bool {
        self.job_id.name().is_empty()
    }

    /// Whether the instance may get new connections.
    pub fn is_active(&self) -> bool {
        self.health != Health::Critical && !self.draining
    }

    /// The address at which DNS, catalogs and templates advertise the instance. The IP address is unspecified if there is
    /// an [`Instance::advertised_host`].
    pub fn advertised_addr(&self) -> SocketAddr {
        match &self.advertised_addr {
            None => SocketAddr::new(self.address, self.port),
            Some(Advertised::Address(address)) => *address,
            Some(Advertised::Host { port, .. }) => SocketAddr::new(self.address, *port),
        }
    }

    /// The service's name without its namespace.
    pub fn service_name(&self) -> &str {
        namespace::split(&self.service).1
    }

    pub fn namespace(&self) -> &str {
        namespace::split(&self.service).0
    }

    /// The id under which Nomad's and Consul's APIs list the instance.
    pub fn id(&self) -> String {
        let mut buffer = Uuid::encode_buffer();
        let alloc_id = self.alloc_id.0.hyphenated().encode_lower(&mut buffer);
        // Allocates once. An answer may have thousands of them.
        ["_nomad-task-", alloc_id, "-", self.service_name(), "-", &self.port.to_string()].concat()
    }
}
