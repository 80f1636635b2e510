//! Configuration of a server, and the checks that need only its values.

use crate::joiner::Joiner;
use cloud::{AwsClient, Bucket, Instance, Secret};
use cluster_state::{Autopilot, Retention};
use ipnet::IpNet;
use server_core::auth::workload_identity::IdentityConfig;
use server_core::snapshot::SnapshotSchedule;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub use server_core::raft::REQUEST_BYTES_MAX;

pub const RPC_PORT: u16 = 4647;
pub const HTTP_PORT: u16 = 4646;
/// The largest requests are jobs with their files, whose quotes and line breaks JSON escapes.
const REQUEST_BYTES_DEFAULT: usize = (1 << 20) + 2 * model::JobSource::BYTES_MAX;
/// What requests about anything but jobs and keys may need.
const REQUEST_BYTES_MIN: usize = 128 << 10;
/// Certificates have a resolution of one second, and half of their validity must be enough to renew them.
const CERTIFICATE_VALIDITY_MIN: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct ServerConfig {
    pub data_dir: PathBuf,
    /// 1 to 63 letters, digits, `-`, `_`, `.`; unique among servers.
    pub name: String,
    pub region: String,
    pub datacenter: String,
    pub rpc_bind: SocketAddr,
    /// The address at which other machines reach `rpc_bind`. Required if that is a wildcard address.
    pub rpc_advertise: Option<SocketAddr>,
    /// More addresses of the RPC service, at which peers may expect Nomad's or Consul's gossip.
    pub rpc_aliases: Vec<SocketAddr>,
    /// With `None` the server serves no HTTP itself: `dev` merges `Server::router` into its own listener.
    pub http_bind: Option<SocketAddr>,
    /// Required if `http_bind` is not a loopback address.
    pub http_tls: Option<http_util::TlsFiles>,
    /// The server issues the certificate in `http_tls` itself, for these names besides its own.
    pub auto_tls_names: Option<Vec<String>>,
    pub http_options: http_util::ListenerOptions,
    /// Set by a caller that serves the HTTP API itself, so that the server can report on it.
    pub http_served_by_caller: Option<CallerHttp>,
    /// Maximum number of connections to the HTTP API from one address, except for programs on this machine.
    pub http_per_client_max: usize,
    /// Maximum size of an HTTP request's body. The snapshots that operators restore have none.
    pub request_bytes_max: usize,
    pub audit: config::Audit,
    pub mode: Mode,
    /// Addresses where other servers may be, as `host:port` or a query to a cloud. They are
    /// looked up each time they are needed, because machines come and go.
    pub retry_join: Vec<String>,
    /// The secret shared by servers that form a cluster by themselves. With it, a running server
    /// also lets others that know it join.
    pub cluster_secret: Option<pki::ClusterSecret>,
    /// What else lets servers and agents join without a join token.
    pub join_secrets: pki::JoinSecrets,
    /// Keep a clone to serve `agent/join` from outside the server.
    pub joiner: Joiner,
    /// The key with which a new cluster encrypts its secrets. Set it to read the secrets of an
    /// older cluster; otherwise a new key is generated.
    pub seal_key: Option<pki::SealKey>,
    /// Validity of the certificates that this server issues.
    pub certificate_validity: Duration,
    pub timing: Timing,
    pub raft: config::RaftTuning,
    pub search: config::SearchLimits,
    /// `None` is the default, for both.
    pub session_ttl_min: Option<Duration>,
    pub rpc_handshake_timeout: Option<Duration>,
    /// Maximum number of commands and reads that wait for the log. Further ones are rejected.
    pub pending_max: usize,
    pub node_api: NodeApi,
    /// Whether clients may use keys and sessions through nodes, which serve Consul's API. `None`: if they need
    /// tokens for it, or may do everything.
    pub node_keys: Option<bool>,
    /// Whether the two HTTP APIs require tokens, and how tokens are made. Must not differ between servers.
    pub acl: config::AclConfig,
    /// Whether this server, as leader, answers reads without asking the other servers each time. A
    /// machine that was suspended or migrated while its clock stood still may then return stale data.
    pub lease_reads: bool,
    /// For the pushed images of each namespace.
    pub image_bytes_max: u64,
    /// Number of evaluations that this server plans concurrently; with 0 it leaves them to the other servers.
    pub schedulers: usize,
    /// The job types that this server plans; `None`: all.
    pub enabled_schedulers: Option<Vec<String>>,
    /// Settings of the scheduler for a cluster in which nobody has changed them yet.
    pub scheduler_defaults: Option<config::SchedulerDefaults>,
    /// The mTLS mode of services for which nothing else sets one. `None` leaves it as it is.
    pub mesh_mtls: Option<model::MtlsMode>,
    /// Must be the same on every server.
    pub identities: IdentityConfig,
    /// Settings of autopilot for a cluster in which nobody has changed them yet.
    pub autopilot: Option<Autopilot>,
    pub aws: AwsConfig,
    /// Applies while this server leads.
    pub snapshots: Option<SnapshotSchedule>,
    /// Where the ingress's certificates come from while this server leads.
    pub certificates: config::Certificates,
    /// How other regions are admitted, and what they may copy.
    pub federation: config::Federation,
    /// Required if some come from Vault.
    pub vault: Option<vault::VaultConfig>,
    /// Whether the HTTP APIs follow Nomad and Consul even where that could break a program written for meshctl.
    pub compatibility_mode: bool,
}

/// An HTTP listener that is not the server's own.
#[derive(Clone)]
pub struct CallerHttp {
    pub address: Option<SocketAddr>,
    pub clients: std::sync::Arc<http_util::ConnectionLimiter>,
}

/// What clients may do through a node's HTTP port, which forwards requests to the servers. An
/// attacker who controls a node can do the same with its certificate. Keys and sessions have a
/// setting of their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeApi {
    #[default]
    Nothing,
    /// Read everything except variables, snapshots and the contents of tasks.
    Read,
    Everything,
}

/// How the server finds its cluster.
#[derive(Clone)]
pub enum Mode {
    /// Creates a new cluster with this server as its first voter.
    Init { alloc_range: IpNet, vip_range: IpNet },
    /// Joins a cluster through any of its servers.
    Join { servers: Vec<SocketAddr>, token: String },
    /// Forms a cluster with other servers, or joins the one they have formed. If the data directory
    /// holds a server, continues with that. In compatibility mode `expect` may be 0: the server then takes the number
    /// from its peers.
    Form { expect: u32, alloc_range: IpNet, vip_range: IpNet },
    /// Continues with the server in the data directory.
    Resume,
}

#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Interval of agents' heartbeats. A session without any for four intervals is lost.
    pub heartbeat_interval: Duration,
    /// Time from the loss of a node's session (or an election) until the node is considered down, if no peer can say
    /// whether it responds.
    pub node_down_after: Duration,
    /// The shortest time from the loss of a node until it is considered down, whatever its peers say.
    pub heartbeat_grace: Duration,
    /// Time from the loss of a node's session until the node is suspect, if no peer can say whether it responds.
    pub session_grace: Duration,
    /// How often agents compare their routing with the leader's.
    pub routing_check_interval: Duration,
    /// Share of nodes lost at the same time above which the loss counts as a mass failure.
    pub storm_share: f64,
    /// How long a mass failure delays the replacement of lost allocations.
    pub storm_hold: Duration,
    /// Time from the arrival of a node until allocations are moved to it, if rebalancing is enabled.
    pub rebalance_after: Duration,
    /// How long ended jobs, allocations and other records are kept.
    pub retention: Retention,
    /// Interval of the garbage collection.
    pub garbage_interval: Duration,
    /// How long a server that was removed while it ran waits before it rejoins by itself.
    pub stay_out: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("name: invalid name `{0}`; expected 1 to 63 letters, digits, `-`, `_` or `.`")]
    Name(String),
    #[error(
        "limits: http_max_req_len must be from {REQUEST_BYTES_MIN} to {REQUEST_BYTES_MAX}, not {0}: all servers keep \
         what one accepts in memory, and larger entries would hold up the replicated log"
    )]
    RequestBytes(usize),
    #[error("http_bind: {0}")]
    HttpBind(http_util::InsecureListenerError),
    #[error(
        "rpc_advertise: required because the RPC port is bound to the wildcard address {0}; give this machine's \
         address with `-rpc-advertise`, or `advertise {{ rpc = … }}` in the configuration"
    )]
    Advertise(SocketAddr),
    #[error("certificate_validity: {} ms is too short to renew certificates in time; the minimum is 3s", .0.as_millis())]
    CertificateValidity(Duration),
    #[error("{key}: {range} is not an IPv4 range; IPv6 is not supported yet")]
    Range { key: &'static str, range: IpNet },
    #[error("certificates: `vault_kv` and `vault_pki` need a `vault` block with `enabled = true` and an `address`")]
    NoVault,
    #[error("bootstrap_expect: must be at least 1; use 3 or 5 to tolerate server failures")]
    Expect,
    #[error("enabled_schedulers: invalid scheduler `{0}`; expected service, batch, system, sysbatch or _core")]
    Scheduler(String),
    #[error("default_scheduler_config: invalid scheduler_algorithm `{0}`; expected binpack or spread")]
    Algorithm(String),
    #[error("servers: the list is empty; name at least one server's RPC address, as host:{RPC_PORT}")]
    NoServers,
    #[error("token: invalid join token")]
    Token(#[from] pki::TokenError),
    #[error("token: not a server token; create one with `meshctl token create --role server`")]
    TokenRole,
}

impl NodeApi {
    pub fn parse(text: &str) -> Option<Self> {
        [("nothing", Self::Nothing), ("read", Self::Read), ("everything", Self::Everything)]
            .into_iter()
            .find(|(name, _)| *name == text)
            .map(|(_, api)| api)
    }
}

impl ServerConfig {
    /// Default configuration, except for directory, name and mode.
    pub fn new(data_dir: impl Into<PathBuf>, name: impl Into<String>, mode: Mode) -> Self {
        Self {
            data_dir: data_dir.into(),
            name: name.into(),
            region: model::REGION_DEFAULT.to_owned(),
            datacenter: "dc1".to_owned(),
            rpc_bind: SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), RPC_PORT),
            rpc_advertise: None,
            rpc_aliases: Vec::new(),
            http_bind: Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), HTTP_PORT)),
            http_tls: None,
            auto_tls_names: None,
            http_served_by_caller: None,
            http_options: http_util::ListenerOptions::default(),
            http_per_client_max: http_util::CONNECTIONS_PER_CLIENT_MAX,
            request_bytes_max: REQUEST_BYTES_DEFAULT,
            audit: config::Audit::default(),
            mode,
            retry_join: Vec::new(),
            cluster_secret: None,
            join_secrets: pki::JoinSecrets::default(),
            joiner: Joiner::default(),
            seal_key: None,
            certificate_validity: pki::VALIDITY_DEFAULT,
            timing: Timing::default(),
            raft: config::RaftTuning::default(),
            search: config::SearchLimits::default(),
            session_ttl_min: None,
            rpc_handshake_timeout: None,
            pending_max: 4096,
            node_api: NodeApi::default(),
            node_keys: None,
            acl: true.into(),
            lease_reads: false,
            image_bytes_max: 10 << 30,
            schedulers: std::thread::available_parallelism().map_or(1, usize::from).max(2),
            enabled_schedulers: None,
            scheduler_defaults: None,
            mesh_mtls: None,
            identities: IdentityConfig::default(),
            autopilot: None,
            aws: AwsConfig::default(),
            snapshots: None,
            certificates: config::Certificates::default(),
            federation: config::Federation::default(),
            vault: None,
            compatibility_mode: false,
        }
    }

    /// What the API's certificate is issued for. Empty if the server issues none.
    pub(crate) fn api_names(&self) -> Vec<String> {
        let Some(configured) = &self.auto_tls_names else { return Vec::new() };
        let addresses = self.http_bind.iter().chain(&self.rpc_advertise).map(|address| address.ip());
        let addresses = addresses.filter(|address| !address.is_unspecified()).map(|address| address.to_string());
        let own_name = Some(self.name.clone()).filter(|name| model::validation::is_host_name(name));
        let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        configured.iter().cloned().chain(addresses).chain(own_name).chain(local).collect()
    }

    pub fn auto_tls_url(&self) -> Option<String> {
        let host = self.api_names().into_iter().next()?;
        let port = self.http_bind?.port();
        Some(if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") })
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        check_name(&self.name)?;
        let listeners = self.http_options.check(self.http_bind, self.http_tls.as_ref(), self.acl.protects_nomad_api());
        listeners.map_err(ConfigError::HttpBind)?;
        if !(REQUEST_BYTES_MIN..=REQUEST_BYTES_MAX).contains(&self.request_bytes_max) {
            return Err(ConfigError::RequestBytes(self.request_bytes_max));
        }
        if self.certificate_validity < CERTIFICATE_VALIDITY_MIN {
            return Err(ConfigError::CertificateValidity(self.certificate_validity));
        }
        let advertised = self.rpc_advertise.unwrap_or(self.rpc_bind);
        if advertised.ip().is_unspecified() {
            return Err(ConfigError::Advertise(advertised));
        }
        if self.vault.is_none() && (self.certificates.vault_kv.is_some() || self.certificates.vault_pki.is_some()) {
            return Err(ConfigError::NoVault);
        }

        for name in self.enabled_schedulers.iter().flatten() {
            if !["_core", "service", "batch", "system", "sysbatch"].contains(&name.as_str()) {
                return Err(ConfigError::Scheduler(name.clone()));
            }
        }
        if let Some(defaults) = &self.scheduler_defaults
            && let Some(name) = &defaults.algorithm
            && cluster_state::Algorithm::parse(name).is_none()
        {
            return Err(ConfigError::Algorithm(name.clone()));
        }

        // Only in compatibility mode may a server be configured to take the number of servers from its peers.
        if matches!(self.mode, Mode::Form { expect: 0, .. }) && !self.compatibility_mode {
            return Err(ConfigError::Expect);
        }
        self.mode.check()
    }
}

impl Mode {
    /// Creates a cluster with the default address ranges: VIPs from 10.43.0.0/16, allocations from
    /// 10.64.0.0/11.
    pub fn init() -> Self {
        let range = |text: &str| text.parse().expect("a constant range");
        Mode::Init { alloc_range: range("10.64.0.0/11"), vip_range: range("10.43.0.0/16") }
    }

    /// Joins an existing cluster, whose ranges apply.
    pub(crate) fn join_only() -> Self {
        match Self::init() {
            Mode::Init { alloc_range, vip_range } => Mode::Form { expect: 0, alloc_range, vip_range },
            other => other,
        }
    }

    fn check(&self) -> Result<(), ConfigError> {
        match self {
            Mode::Init { alloc_range, vip_range } => {
                check_range("alloc_range", *alloc_range)?;
                check_range("vip_range", *vip_range)
            }
            Mode::Join { servers, .. } if servers.is_empty() => Err(ConfigError::NoServers),
            Mode::Join { token, .. } => match pki::Token::parse(token)?.role {
                model::Role::Server => Ok(()),
                model::Role::Agent | model::Role::Region => Err(ConfigError::TokenRole),
            },
            Mode::Form { alloc_range, vip_range, .. } => {
                check_range("alloc_range", *alloc_range)?;
                check_range("vip_range", *vip_range)
            }
            Mode::Resume => Ok(()),
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_secs(2),
            node_down_after: Duration::from_secs(30),
            heartbeat_grace: Duration::ZERO,
            session_grace: Duration::from_secs(5),
            routing_check_interval: Duration::from_secs(60),
            storm_share: 0.35,
            storm_hold: Duration::from_secs(60),
            rebalance_after: Duration::from_secs(30),
            retention: Retention::DEFAULT,
            // Nomad's default.
            garbage_interval: Duration::from_secs(5 * 60),
            stay_out: Duration::from_secs(3600),
        }
    }
}

fn check_name(name: &str) -> Result<(), ConfigError> {
    if is_valid_name(name) { Ok(()) } else { Err(ConfigError::Name(name.to_owned())) }
}

/// Whether this is a valid name for a server or node.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=63).contains(&name.len()) && name.bytes().all(usable)
}

fn check_range(key: &'static str, range: IpNet) -> Result<(), ConfigError> {
    match range {
        IpNet::V4(_) => Ok(()),
        IpNet::V6(_) => Err(ConfigError::Range { key, range }),
    }
}

/// What a server uses of AWS; by default nothing.
#[derive(Clone, Default)]
pub struct AwsConfig {
    /// Holds the secret that the servers share.
    pub cluster_secret: Option<Secret>,
    /// Holds a copy of the seal key, which also records that the cluster exists.
    pub seal_key: Option<Secret>,
    pub join_token: Option<Secret>,
    pub management_token: Option<Secret>,
    /// Gets the public keys of workload identities.
    pub jwks_bucket: Option<Bucket>,
    /// Its rules follow the route tags.
    pub listener: Option<cloud::Listener>,
    pub instance: Option<Instance>,
}

impl AwsConfig {
    pub fn new(client: &AwsClient, settings: &config::Aws) -> Self {
        let secret = |id: &Option<String>| id.as_deref().map(|id| Secret::new(client, id));
        // Spot notices are for an agent that shares the configuration.
        let hooks = config::Aws { spot_notices: None, ..settings.clone() };
        Self {
            cluster_secret: secret(&settings.cluster_secret),
            seal_key: secret(&settings.seal_key_secret),
            join_token: secret(&settings.join_token_secret),
            management_token: secret(&settings.management_token_secret),
            jwks_bucket: settings.jwks_bucket.as_deref().map(|name| Bucket::new(client, name, "")),
            listener: settings.listener.as_deref().map(|arn| cloud::Listener::new(client, arn)),
            instance: settings.autoscaling_group.as_ref().map(|_| Instance::new(client, &hooks)),
        }
    }
}
