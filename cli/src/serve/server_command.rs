//! `meshctl server`: its options, and the configuration that they make with the files.

use super::{hostname, http_of, per_client_max, places, read_secret, reload, runtime, tls_of};
use crate::client::Endpoint;
use crate::config::{Files, look_up, look_up_servers, peer};
use crate::log::log_as;
use crate::{notify, operator};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use cloud::AwsClient;
use ipnet::IpNet;
use model::Retention;
use server::{AwsConfig, IdentityConfig, Mode, NodeApi, RPC_PORT, RestoreSource, ServerConfig, SnapshotSchedule};
use settings::{Peer, ServerPlace, Settings};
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
        ranges: Ranges,
    },
    /// Start a server that joins a cluster with a token
    Join {
        #[command(flatten)]
        options: ServerOptions,
        /// Names or addresses of servers, separated by commas, e.g. 10.0.0.1 or s1.example:4647
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = peer)]
        servers: Vec<Peer>,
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
        #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = ServerPlace::parse)]
        retry_join: Vec<ServerPlace>,
        #[command(flatten)]
        ranges: Ranges,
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
        ranges: Ranges,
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
pub struct Ranges {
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
    files: Files,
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
    #[arg(long, value_name = "WHAT", value_parser = node_api)]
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
        let own = settings.server.clone().unwrap_or_default();
        ensure!(own.enabled != Some(false), "server: the configuration says `enabled = false`");
        let name = self.name.or_else(|| settings.name.clone()).map_or_else(hostname, Ok)?;
        let storm_share = self.storm_share.or(own.storm_share);
        if let Some(share) = storm_share {
            ensure!((0.0..=1.0).contains(&share), "storm-share: {share} is no share of 1");
        }
        let secret_file = self.secret_file.or(own.secret_file);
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
            storm_hold: self.storm_hold.or(own.storm_hold).unwrap_or(defaults.timing.storm_hold),
            retention: retention(&own.garbage, defaults.timing.retention),
            garbage_interval: own.garbage.interval.unwrap_or(defaults.timing.garbage_interval),
            ..defaults.timing
        };
        Ok(ServerConfig {
            cluster_secret: secret_file.as_deref().map(cluster_secret).transpose()?,
            seal_key: self.seal_key.as_deref().map(read_seal_key).transpose()?,
            timing,
            node_api: self.node_api.or(own.node_api.as_deref().and_then(NodeApi::parse)).unwrap_or_default(),
            node_keys: self.node_keys.or(own.node_keys),
            acl: settings.acl.unwrap_or(defaults.acl),
            region: self.region.or_else(|| settings.region.clone()).unwrap_or(defaults.region),
            datacenter: self.datacenter.or_else(|| settings.datacenter.clone()).unwrap_or(defaults.datacenter),
            rpc_bind: self.rpc.map_or_else(|| rpc_of(settings), Ok)?,
            rpc_advertise: match (self.rpc_advertise, &settings.advertise.rpc) {
                (None, Some(peer)) => look_up(peer, RPC_PORT).context("advertise")?.first().copied(),
                (flag, _) => flag,
            },
            http_bind: Some(self.http.unwrap_or_else(|| http_of(settings))),
            http_tls: tls_of(settings),
            http_per_client_max: per_client_max(settings),
            request_bytes_max: settings
                .limits
                .http_max_req_len
                .map_or(defaults.request_bytes_max, |most| most as usize),
            certificate_validity: self
                .certificate_validity
                .or(own.certificate_validity)
                .unwrap_or(defaults.certificate_validity),
            lease_reads: self.lease_reads || own.lease_reads == Some(true),
            identities: identities(settings, own.oidc_issuer, defaults.identities),
            autopilot: settings.autopilot.as_ref().map(autopilot),
            aws: AwsConfig::new(&aws_client, &aws),
            snapshots: own.snapshots.as_ref().map(|snapshots| SnapshotSchedule::new(&aws_client, snapshots)),
            schedulers: self
                .num_schedulers
                .or(own.num_schedulers)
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

fn autopilot(given: &settings::Autopilot) -> model::Autopilot {
    let default = model::Autopilot::default();
    let millis = |given: Option<Duration>, default: u64| {
        given.map_or(default, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    };
    model::Autopilot {
        cleanup_dead_servers: given.cleanup_dead_servers.unwrap_or(default.cleanup_dead_servers),
        last_contact_ms_max: millis(given.last_contact_threshold, default.last_contact_ms_max),
        trailing_logs_max: given.max_trailing_logs.unwrap_or(default.trailing_logs_max),
        quorum_min: given.min_quorum.unwrap_or(default.quorum_min),
        stabilization_ms: millis(given.server_stabilization_time, default.stabilization_ms),
        dead_server_after_ms: millis(given.dead_server_threshold, default.dead_server_after_ms),
        modified_at_index: default.modified_at_index,
    }
}

fn retention(given: &settings::GarbageTimes, default: Retention) -> Retention {
    Retention {
        eval: given.eval.unwrap_or(default.eval),
        batch_eval: given.batch_eval.unwrap_or(default.batch_eval),
        job: given.job.unwrap_or(default.job),
        deployment: given.deployment.unwrap_or(default.deployment),
        node: given.node.unwrap_or(default.node),
    }
}

const CONFIRM_LOSS: &str = "say -the-others-are-lost: a server that comes back would be a second cluster";
const SERVER_DIR: &str = "/var/lib/meshctl/server";

fn rpc_of(settings: &Settings) -> Result<SocketAddr> {
    let address = settings.addresses.rpc.or(settings.bind);
    let address =
        address.context("rpc: say where the RPC listens, for example -rpc 10.0.0.1:4647, or give `bind_addr`")?;
    Ok(SocketAddr::new(address, settings.ports.rpc.unwrap_or(RPC_PORT)))
}

/// Settings to form a cluster: flags take precedence over files, and files over defaults.
fn form(settings: &Settings, expect: Option<u32>, ranges: &Ranges) -> Result<Mode> {
    let own = settings.server.clone().unwrap_or_default();
    let expect = expect.or(own.bootstrap_expect);
    let expect =
        expect.context("bootstrap-expect: say how many servers are to form the cluster; 3 or 5 survive losses")?;
    let (alloc_range, vip_range) = addresses(settings, ranges);
    Ok(Mode::Form { expect, alloc_range, vip_range })
}

/// The servers to join: flags take precedence over files.
fn retry_join(settings: &Settings, flags: &[ServerPlace]) -> Vec<String> {
    let own = settings.server.as_ref().map_or(&[][..], |own| &own.retry_join);
    places(if flags.is_empty() { own } else { flags })
}

/// The ranges for allocations' addresses and for services' virtual addresses.
fn addresses(settings: &Settings, ranges: &Ranges) -> (IpNet, IpNet) {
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
        ServerCommand::Init { options, ranges } => (options, Wanted::Init(ranges)),
        ServerCommand::Join { options, servers, token } => {
            let servers = look_up_servers(&servers, RPC_PORT)?;
            (options, Wanted::Mode(Mode::Join { servers, token }))
        }
        ServerCommand::Form { options, bootstrap_expect, retry_join, ranges } => {
            join = retry_join;
            (options, Wanted::Form(bootstrap_expect, ranges))
        }
        ServerCommand::Run { options } => (options, Wanted::Again),
    };
    let files = options.files.clone();
    let settings = files.read()?;
    let mode = mode.decide(&settings)?;
    let config = ServerConfig { retry_join: retry_join(&settings, &join), ..options.config(&settings, mode)? };
    if matches!(config.mode, Mode::Form { .. }) {
        ensure!(
            config.cluster_secret.is_some() || config.aws.cluster_secret.is_some(),
            "secret-file: servers that form a cluster share one; make it with `meshctl server secret`"
        );
    }
    let set_level = log_as(&settings);
    heap::grow_at_once();
    runtime()?.block_on(async {
        let told = |_: &Settings| {
            tracing::info!("the log level is as the files say; all else takes effect at the server's next start");
            Ok(())
        };
        // Nobody asks a server to do this over HTTP.
        let (_, asked) = mpsc::channel(1);
        tokio::spawn(reload(signal(SignalKind::hangup())?, asked, files, set_level, told));
        server::run(config, notify::ready).await
    })
}

/// What the command line asks for, before the files have been read.
enum Wanted {
    Init(Ranges),
    Form(Option<u32>, Ranges),
    Mode(Mode),
    Again,
}

impl Wanted {
    fn decide(self, settings: &Settings) -> Result<Mode> {
        let expects = settings.server.as_ref().is_some_and(|own| own.bootstrap_expect.is_some());
        match self {
            Wanted::Init(ranges) => {
                let (alloc_range, vip_range) = addresses(settings, &ranges);
                Ok(Mode::Init { alloc_range, vip_range })
            }
            Wanted::Form(expect, ranges) => form(settings, expect, &ranges),
            // With `bootstrap_expect` in a file, every start works like `form`.
            Wanted::Again if expects => form(settings, None, &Ranges { alloc_range: None, vip_range: None }),
            Wanted::Again => Ok(Mode::Resume),
            Wanted::Mode(mode) => Ok(mode),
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

fn restore(options: ServerOptions, ranges: Ranges, snapshot: Option<String>) -> Result<()> {
    let settings = options.files.read()?;
    let config = options.config(&settings, Wanted::Init(ranges).decide(&settings)?)?;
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

fn node_api(text: &str) -> Result<NodeApi, String> {
    NodeApi::parse(text).ok_or_else(|| "it is one of nothing, read, everything".to_owned())
}
