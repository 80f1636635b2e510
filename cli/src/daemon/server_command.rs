//! `meshctl server`: its options, and the configuration that they make with the files.

use super::{
    hostname, http_address, join_addresses, per_client_max, read_secret, reload_on_request, runtime, tls_files,
};
use crate::client::Endpoint;
use crate::daemon::config_files::{ConfigFiles, parse_host_port, resolve, resolve_servers};
use crate::daemon::logging::init_from_config;
use crate::{commands::cluster::operator, daemon::sd_notify};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use cloud::AwsClient;
use config::{HostPort, JoinAddress, Settings};
use ipnet::IpNet;
use model::Retention;
use server::{AwsConfig, IdentityConfig, Mode, NodeApi, RPC_PORT, RestoreSource, ServerConfig, SnapshotSchedule};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

#[derive(Subcommand)]
pub enum ServerCommand {
    /// Start the first server of a new cluster, and create its certificate authority
    Init {
        #[command(flatten)]
        options: ServerOptions,
        #[command(flatten)]
        ranges: AddressRanges,
    },
    /// Start a server that joins a cluster with a token
    Join {
        #[command(flatten)]
        options: ServerOptions,
        /// Names or addresses of servers, separated by commas, e.g. 10.0.0.1 or s1.example:4647
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = parse_host_port)]
        servers: Vec<HostPort>,
        /// From `meshctl token create -role server`
        #[arg(long, env = "MESHCTL_JOIN_TOKEN", hide_env_values = true)]
        token: String,
    },
    /// Form a cluster with other servers that share a secret, or join the one they have formed; also restarts a
    /// server from its data
    Form {
        #[command(flatten)]
        options: ServerOptions,
        /// How many servers form the cluster; the same number on each
        #[arg(long, value_name = "NUMBER")]
        bootstrap_expect: Option<u32>,
        /// Names or addresses of other servers, separated by commas, e.g. 10.0.0.1 or s1.example:4647. They may start
        /// later; one that all servers know is enough. Or a cloud to ask: "provider=aws tag_key=… tag_value=…"
        #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = JoinAddress::parse)]
        retry_join: Vec<JoinAddress>,
        #[command(flatten)]
        ranges: AddressRanges,
    },
    /// Print a new secret for servers that form a cluster
    Secret,
    /// Restart a server from its data directory; works like `form` if a configuration file has `bootstrap_expect`
    Run {
        #[command(flatten)]
        options: ServerOptions,
    },
    /// After most servers are lost for good: make this stopped one the only server, with all the data that it has
    Recover {
        /// The server's data directory
        #[arg(long, default_value = "/var/lib/meshctl/server")]
        data_dir: PathBuf,
        /// The server's name [default: the host name]
        #[arg(long)]
        name: Option<String>,
        /// Confirm that none of the others will ever run again: servers recovered separately are separate clusters
        #[arg(long, required = true)]
        the_others_are_lost: bool,
    },
    /// After all servers are lost: create a cluster in this stopped server's empty data directory, from a snapshot and
    /// the seal key
    Restore {
        #[command(flatten)]
        options: ServerOptions,
        #[command(flatten)]
        ranges: AddressRanges,
        /// The name of a snapshot in the configured destination, or a path with a slash [default: the newest one there]
        #[arg(long, value_name = "NAME|PATH")]
        snapshot: Option<String>,
        /// Confirm that no server of the old cluster will ever run again
        #[arg(long, required = true)]
        the_others_are_lost: bool,
    },
    /// List the servers
    Members {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Ignored, for scripts written for Nomad: the table is always the detailed one
        #[arg(long, hide = true)]
        detailed: bool,
    },
}

/// The address ranges of a new cluster.
#[derive(Args)]
pub struct AddressRanges {
    /// The range for addresses of allocations; cannot be changed later [default: 10.64.0.0/11]
    #[arg(long, value_name = "CIDR")]
    alloc_range: Option<IpNet>,
    /// The range for virtual addresses of services; cannot be changed later [default: 10.43.0.0/16]
    #[arg(long, value_name = "CIDR")]
    vip_range: Option<IpNet>,
}

#[derive(Args)]
pub struct ServerOptions {
    #[command(flatten)]
    files: ConfigFiles,
    /// The data directory [default: /var/lib/meshctl/server]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Unique among the servers [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// The name of the cluster's region, by which linked clusters know it; the same on every server [default: global]
    #[arg(long)]
    region: Option<String>,
    /// The server's datacenter [default: dc1]
    #[arg(long)]
    datacenter: Option<String>,
    /// The address that the RPC listens on; needed here or as `bind_addr` in a file
    #[arg(long, value_name = "IP:PORT")]
    rpc: Option<SocketAddr>,
    /// The address at which other machines reach the RPC [default: the address it listens on]
    #[arg(long, value_name = "IP:PORT")]
    rpc_advertise: Option<SocketAddr>,
    /// The address that the HTTP API listens on; others than loopback need `tls` in the configuration [default:
    /// 127.0.0.1:4646]
    #[arg(long, value_name = "IP:PORT")]
    http: Option<SocketAddr>,
    /// How long the certificates that this server signs are valid; they are renewed after half of it [default:
    /// 72h]
    #[arg(long, value_parser = usertext::scalar::duration, value_name = "DURATION")]
    certificate_validity: Option<Duration>,
    /// A file with the secret that servers share, from `meshctl server secret`; only its owner may read it
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Create the cluster with the seal key of another one, so that its snapshots can be restored here:
    /// `seal.key` in the data directory of any of its servers
    #[arg(long, value_name = "FILE")]
    seal_key: Option<PathBuf>,
    /// The share of nodes that must be lost at once to count as a storm, during which nothing of theirs is
    /// replaced [default: 0.35]
    #[arg(long, value_name = "SHARE")]
    storm_share: Option<f64>,
    /// How long a storm delays replacements [default: 60s]
    #[arg(long, value_parser = usertext::scalar::duration, value_name = "DURATION")]
    storm_hold: Option<Duration>,
    /// What requests to nodes' HTTP API may do: nothing, read (no secrets), everything [default: nothing]
    #[arg(long, value_name = "WHAT", value_parser = parse_node_api)]
    node_api: Option<NodeApi>,
    /// Whether clients can use keys and sessions through nodes, as Consul's clients do [default: true, unless access
    /// control is off]
    #[arg(long, value_name = "BOOL")]
    node_keys: Option<bool>,
    /// While this server leads, answer reads without asking the others each time. Only safe on machines that are
    /// neither suspended nor migrated while they run
    #[arg(long)]
    lease_reads: bool,
    /// How many jobs this server plans concurrently; 0 leaves planning to the other servers [default: one per
    /// core, at least 2]
    #[arg(long, value_name = "NUMBER")]
    num_schedulers: Option<u32>,
}

impl ServerOptions {
    /// The server's configuration: flags take precedence over files, and files over defaults.
    fn config(self, settings: &Settings, mode: Mode) -> Result<ServerConfig> {
        let file = settings.server.clone().unwrap_or_default();
        ensure!(file.enabled != Some(false), "server: the configuration says `enabled = false`");
        let name = self.name.or_else(|| settings.name.clone()).map_or_else(hostname, Ok)?;
        let storm_share = self.storm_share.or(file.storm_share);
        if let Some(share) = storm_share {
            ensure!((0.0..=1.0).contains(&share), "storm-share: {share} is no share of 1");
        }
        let secret_file = self.secret_file.or(file.secret_file);
        let aws = settings.aws.clone().unwrap_or_default();
        ensure!(
            secret_file.is_none() || aws.cluster_secret.is_none(),
            "both `secret_file` and `aws.cluster_secret` are set; remove one of them"
        );
        let aws_client = AwsClient::from_env(aws.region.clone());
        let data_dir = self.data_dir.or_else(|| settings.data_dir.clone());
        let defaults = ServerConfig::new(data_dir.unwrap_or_else(|| SERVER_DIR.into()), name, mode);
        let timing = server::Timing {
            storm_share: storm_share.unwrap_or(defaults.timing.storm_share),
            storm_hold: self.storm_hold.or(file.storm_hold).unwrap_or(defaults.timing.storm_hold),
            retention: retention(&file.gc, defaults.timing.retention),
            garbage_interval: file.gc.interval.unwrap_or(defaults.timing.garbage_interval),
            ..defaults.timing
        };
        Ok(ServerConfig {
            cluster_secret: secret_file.as_deref().map(cluster_secret).transpose()?,
            seal_key: self.seal_key.as_deref().map(read_seal_key).transpose()?,
            timing,
            node_api: self.node_api.or(file.node_api.as_deref().and_then(NodeApi::parse)).unwrap_or_default(),
            node_keys: self.node_keys.or(file.node_keys),
            acl: settings.acl.unwrap_or(defaults.acl),
            region: self.region.or_else(|| settings.region.clone()).unwrap_or(defaults.region),
            datacenter: self.datacenter.or_else(|| settings.datacenter.clone()).unwrap_or(defaults.datacenter),
            rpc_bind: self.rpc.map_or_else(|| rpc_address(settings), Ok)?,
            rpc_advertise: match (self.rpc_advertise, &settings.advertise.rpc) {
                (None, Some(peer)) => resolve(peer, RPC_PORT).context("advertise")?.first().copied(),
                (flag, _) => flag,
            },
            http_bind: Some(self.http.unwrap_or_else(|| http_address(settings))),
            http_tls: tls_files(settings),
            http_per_client_max: per_client_max(settings),
            request_bytes_max: settings
                .limits
                .http_max_req_len
                .map_or(defaults.request_bytes_max, |limit| limit as usize),
            certificate_validity: self
                .certificate_validity
                .or(file.certificate_validity)
                .unwrap_or(defaults.certificate_validity),
            lease_reads: self.lease_reads || file.lease_reads == Some(true),
            identities: identities(settings, file.oidc_issuer, defaults.identities),
            autopilot: settings.autopilot.as_ref().map(autopilot),
            aws: AwsConfig::new(&aws_client, &aws),
            snapshots: file.snapshots.as_ref().map(|snapshots| SnapshotSchedule::new(&aws_client, snapshots)),
            schedulers: self
                .num_schedulers
                .or(file.num_schedulers)
                .map_or(defaults.schedulers, |number| number as usize),
            ..defaults
        })
    }
}

/// How the servers make workload identities.
fn identities(settings: &Settings, issuer: Option<String>, defaults: IdentityConfig) -> IdentityConfig {
    let for_vault = settings.vault.as_ref().and_then(|vault| vault.default_identity.clone()).unwrap_or_default();
    IdentityConfig {
        issuer,
        vault_audience: for_vault.audience.unwrap_or(defaults.vault_audience),
        vault_ttl: for_vault.ttl.unwrap_or(defaults.vault_ttl),
        vault_claims: for_vault.extra_claims,
    }
}

fn autopilot(file: &config::Autopilot) -> model::Autopilot {
    let default = model::Autopilot::default();
    let millis = |file: Option<Duration>, default: u64| {
        file.map_or(default, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    };
    model::Autopilot {
        cleanup_dead_servers: file.cleanup_dead_servers.unwrap_or(default.cleanup_dead_servers),
        last_contact_ms_max: millis(file.last_contact_threshold, default.last_contact_ms_max),
        trailing_logs_max: file.max_trailing_logs.unwrap_or(default.trailing_logs_max),
        quorum_min: file.min_quorum.unwrap_or(default.quorum_min),
        stabilization_ms: millis(file.server_stabilization_time, default.stabilization_ms),
        dead_server_after_ms: millis(file.dead_server_threshold, default.dead_server_after_ms),
        modified_at_index: default.modified_at_index,
    }
}

fn retention(file: &config::ServerGc, default: Retention) -> Retention {
    Retention {
        eval: file.eval.unwrap_or(default.eval),
        batch_eval: file.batch_eval.unwrap_or(default.batch_eval),
        job: file.job.unwrap_or(default.job),
        deployment: file.deployment.unwrap_or(default.deployment),
        node: file.node.unwrap_or(default.node),
    }
}

const CONFIRM_LOSS: &str = "say -the-others-are-lost: a server that comes back would be a second cluster";
const SERVER_DIR: &str = "/var/lib/meshctl/server";

fn rpc_address(settings: &Settings) -> Result<SocketAddr> {
    let address = settings.addresses.rpc.or(settings.bind);
    let address =
        address.context("rpc: say where the RPC listens, for example -rpc 10.0.0.1:4647, or give `bind_addr`")?;
    Ok(SocketAddr::new(address, settings.ports.rpc.unwrap_or(RPC_PORT)))
}

/// Settings to form a cluster: flags take precedence over files, and files over defaults.
fn form_mode(settings: &Settings, expect: Option<u32>, ranges: &AddressRanges) -> Result<Mode> {
    let file = settings.server.clone().unwrap_or_default();
    let expect = expect.or(file.bootstrap_expect);
    let expect =
        expect.context("bootstrap-expect: say how many servers are to form the cluster; 3 or 5 survive losses")?;
    let (alloc_range, vip_range) = address_ranges(settings, ranges);
    Ok(Mode::Form { expect, alloc_range, vip_range })
}

/// The servers to join: flags take precedence over files.
fn retry_join(settings: &Settings, flags: &[JoinAddress]) -> Vec<String> {
    let file = settings.server.as_ref().map_or(&[][..], |file| &file.retry_join);
    join_addresses(if flags.is_empty() { file } else { flags })
}

/// The ranges for allocations' addresses and for services' virtual addresses.
fn address_ranges(settings: &Settings, ranges: &AddressRanges) -> (IpNet, IpNet) {
    let own = settings.server.clone().unwrap_or_default();
    let range = |flag: Option<IpNet>, file: Option<IpNet>, default: &str| {
        flag.or(file).unwrap_or_else(|| default.parse().expect("a constant range"))
    };
    let alloc_range = range(ranges.alloc_range, own.alloc_range, "10.64.0.0/11");
    (alloc_range, range(ranges.vip_range, own.vip_range, "10.43.0.0/16"))
}

pub fn server(endpoint: &Endpoint, command: ServerCommand) -> Result<()> {
    let mut join = Vec::new();
    let (options, mode) = match command {
        ServerCommand::Members { json, .. } => return operator::members(endpoint, json),
        ServerCommand::Recover { data_dir, name, the_others_are_lost } => {
            return recover(&data_dir, name, the_others_are_lost);
        }
        ServerCommand::Restore { options, ranges, snapshot, the_others_are_lost } => {
            ensure!(the_others_are_lost, "{CONFIRM_LOSS}");
            return restore(options, ranges, snapshot);
        }
        ServerCommand::Secret => {
            println!("{}", server::ClusterSecret::generate()?.reveal());
            return Ok(());
        }
        ServerCommand::Init { options, ranges } => (options, StartMode::Init(ranges)),
        ServerCommand::Join { options, servers, token } => {
            let servers = resolve_servers(&servers, RPC_PORT)?;
            (options, StartMode::Mode(Mode::Join { servers, token }))
        }
        ServerCommand::Form { options, bootstrap_expect, retry_join, ranges } => {
            join = retry_join;
            (options, StartMode::Form(bootstrap_expect, ranges))
        }
        ServerCommand::Run { options } => (options, StartMode::Restart),
    };
    let files = options.files.clone();
    let settings = files.read()?;
    let mode = mode.resolve(&settings)?;
    let config = ServerConfig { retry_join: retry_join(&settings, &join), ..options.config(&settings, mode)? };
    if matches!(config.mode, Mode::Form { .. }) {
        ensure!(
            config.cluster_secret.is_some() || config.aws.cluster_secret.is_some(),
            "secret-file: servers that form a cluster share one; make it with `meshctl server secret`"
        );
    }
    let set_level = init_from_config(&settings);
    malloc::grow_at_once();
    runtime()?.block_on(async {
        let on_reload = |_: &Settings| {
            tracing::info!("the log level is as the files say; all else takes effect at the server's next start");
            Ok(())
        };
        // Nobody asks a server to do this over HTTP.
        let (_, reload_requests) = mpsc::channel(1);
        tokio::spawn(reload_on_request(signal(SignalKind::hangup())?, reload_requests, files, set_level, on_reload));
        server::run(config, sd_notify::ready).await
    })
}

/// What the command line asks for, before the files have been read.
enum StartMode {
    Init(AddressRanges),
    Form(Option<u32>, AddressRanges),
    Mode(Mode),
    Restart,
}

impl StartMode {
    fn resolve(self, settings: &Settings) -> Result<Mode> {
        let expects = settings.server.as_ref().is_some_and(|file| file.bootstrap_expect.is_some());
        match self {
            StartMode::Init(ranges) => {
                let (alloc_range, vip_range) = address_ranges(settings, &ranges);
                Ok(Mode::Init { alloc_range, vip_range })
            }
            StartMode::Form(expect, ranges) => form_mode(settings, expect, &ranges),
            // With `bootstrap_expect` in a file, every start works like `form`.
            StartMode::Restart if expects => {
                form_mode(settings, None, &AddressRanges { alloc_range: None, vip_range: None })
            }
            StartMode::Restart => Ok(Mode::Resume),
            StartMode::Mode(mode) => Ok(mode),
        }
    }
}

fn recover(data_dir: &Path, name: Option<String>, the_others_are_lost: bool) -> Result<()> {
    ensure!(the_others_are_lost, "{CONFIRM_LOSS}");
    let removed = server::recover(data_dir, &name.map_or_else(hostname, Ok)?)?;
    println!("This server is the only one now; removed: {}.", removed.len());
    println!("Start it with `meshctl server run`, then let new servers join with fresh tokens.");
    Ok(())
}

fn restore(options: ServerOptions, ranges: AddressRanges, snapshot: Option<String>) -> Result<()> {
    let settings = options.files.read()?;
    let config = options.config(&settings, StartMode::Init(ranges).resolve(&settings)?)?;
    let source = match snapshot {
        None => RestoreSource::Newest,
        Some(path) if path.contains('/') => RestoreSource::File(path.into()),
        Some(name) => RestoreSource::Named(name),
    };
    let restored = runtime()?.block_on(server::restore(config, source))?;
    println!("Restored the snapshot of {} (index {}).", restored.taken_at, restored.index);
    println!("Start this server, let the others join it, and then restart the agents with a new join token.");
    Ok(())
}

fn cluster_secret(path: &Path) -> Result<server::ClusterSecret> {
    let text = read_secret(path, "secret-file")?;
    server::ClusterSecret::parse(&text).with_context(|| format!("secret-file: {}", path.display()))
}

fn read_seal_key(path: &Path) -> Result<server::SealKey> {
    let bytes = std::fs::read(path).with_context(|| format!("seal-key: cannot read {}", path.display()))?;
    server::SealKey::from_bytes(&bytes).with_context(|| format!("seal-key: {}", path.display()))
}

fn parse_node_api(text: &str) -> Result<NodeApi, String> {
    NodeApi::parse(text).ok_or_else(|| "it is one of nothing, read, everything".to_owned())
}
