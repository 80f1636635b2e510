//! `meshctl server`: its options, and the configuration that they make with the files.

use super::config_files::ConfigFiles;
use super::logging::init_from_config;
use super::pid_file::PidFile;
use super::{acl_config, join_addresses, join_secrets, listeners, read_secret, reload_on_request, sd_notify};
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use cli_base::host::{hostname, runtime};
use cli_base::peers::{resolve, resolve_servers};
use cloud::AwsClient;
use cluster_state::{Autopilot, Retention};
use config::{HostPort, JoinAddress, Settings};
use ipnet::IpNet;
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
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = HostPort::parse)]
        servers: Vec<HostPort>,
        /// A join token from `meshctl token create -role server`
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
        /// Addresses of other servers, separated by commas, or a cloud query such as "provider=aws tag_key=…
        /// tag_value=…". They may start later; one that all servers know is enough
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
    /// After a permanent loss of quorum: make this stopped server the only one, with the data that it has
    Recover {
        /// The server's data directory
        #[arg(long, default_value = "/var/lib/meshctl/server")]
        data_dir: PathBuf,
        /// The server's name [default: the host name]
        #[arg(long)]
        name: Option<String>,
        /// Confirm that no other server will ever run again; servers that are recovered separately form separate
        /// clusters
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

#[derive(Args, Default)]
pub struct ServerOptions {
    #[command(flatten)]
    files: ConfigFiles,
    /// The data directory [default: /var/lib/meshctl/server]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The server name, unique in the cluster [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// The region name, the same on every server [default: global]
    #[arg(long)]
    region: Option<String>,
    /// The server's datacenter [default: dc1]
    #[arg(long)]
    datacenter: Option<String>,
    /// The RPC listen address; required here or as `bind_addr` in a file
    #[arg(long, value_name = "IP:PORT")]
    rpc: Option<SocketAddr>,
    /// The advertised RPC address [default: the listen address]
    #[arg(long, value_name = "IP:PORT")]
    rpc_advertise: Option<SocketAddr>,
    /// The listen address of the HTTP API; any but loopback requires `tls` in the configuration [default:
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
    /// The fraction of nodes that must be lost at once to count as a mass failure, which delays rescheduling [default:
    /// 0.35]
    #[arg(long, value_name = "SHARE")]
    storm_share: Option<f64>,
    /// How long a mass failure delays rescheduling [default: 60s]
    #[arg(long, value_parser = usertext::scalar::duration, value_name = "DURATION")]
    storm_hold: Option<Duration>,
    /// What requests through a node's HTTP API may do: nothing, read (without secrets) or everything [default: nothing]
    #[arg(long, value_name = "WHAT", value_parser = parse_node_api)]
    node_api: Option<NodeApi>,
    /// Allow KV and session requests through nodes, as Consul's clients send them [default: true unless ACLs are
    /// disabled]
    #[arg(long, value_name = "BOOL")]
    node_keys: Option<bool>,
    /// Serve reads under a leader lease instead of confirming leadership for each. Unsafe on machines that may be
    /// suspended or live-migrated
    #[arg(long)]
    lease_reads: bool,
    /// The number of scheduler workers; 0 leaves scheduling to the other servers [default: one per core, at least 2]
    #[arg(long, value_name = "NUMBER")]
    num_schedulers: Option<u32>,
}

impl ServerOptions {
    /// The server's configuration: flags take precedence over files, and files over defaults.
    fn config(self, settings: &Settings, mode: Mode) -> Result<ServerConfig> {
        let file = settings.server.clone().unwrap_or_default();
        ensure!(file.enabled != Some(false), "server: disabled by `enabled = false` in the configuration");
        let name = self.name.or_else(|| settings.name.clone()).map_or_else(hostname, Ok)?;
        let storm_share = self.storm_share.or(file.storm_share);
        if let Some(share) = storm_share {
            ensure!((0.0..=1.0).contains(&share), "invalid storm-share {share}: expected a number from 0 to 1");
        }
        let secret_file = self.secret_file.or(file.secret_file);
        let aws = settings.aws.clone().unwrap_or_default();
        ensure!(
            secret_file.is_none() || aws.cluster_secret.is_none(),
            "both `secret_file` and `aws.cluster_secret` are set; remove one of them"
        );
        let aws_client = AwsClient::from_env(aws.region.clone());
        let data_dir = self.data_dir.or(file.data_dir).or_else(|| settings.data_dir.clone());
        let has_auto_tls = file.auto_tls == Some(true);
        ensure!(
            !has_auto_tls || settings.tls.is_none(),
            "both `server.auto_tls` and `tls.http` are set; remove one of them"
        );
        ensure!(has_auto_tls || file.auto_tls_names.is_empty(), "`server.auto_tls_names` needs `auto_tls = true`");
        let http_bind = self.http.or_else(|| {
            if has_auto_tls { listeners::https_address(settings) } else { listeners::http_address(settings) }
        });
        let defaults = ServerConfig::new(data_dir.unwrap_or_else(|| SERVER_DIR.into()), name, mode);
        let issued = has_auto_tls.then(|| defaults.data_dir.join(server::API_CERTIFICATE_FILE));
        let issued = issued.map(|file| http_util::TlsFiles { certificate: file.clone(), key: file, authorities: None });
        let timing = server::Timing {
            storm_share: storm_share.unwrap_or(defaults.timing.storm_share),
            storm_hold: self.storm_hold.or(file.storm_hold).unwrap_or(defaults.timing.storm_hold),
            heartbeat_grace: file.heartbeat_grace.unwrap_or(defaults.timing.heartbeat_grace),
            retention: retention(&file.gc, defaults.timing.retention),
            garbage_interval: file.gc.interval.unwrap_or(defaults.timing.garbage_interval),
            ..defaults.timing
        };
        Ok(ServerConfig {
            cluster_secret: secret_file.as_deref().map(cluster_secret).transpose()?,
            seal_key: self.seal_key.as_deref().map(read_seal_key).transpose()?,
            timing,
            raft: file.raft,
            search: file.search,
            session_ttl_min: file.session_ttl_min,
            rpc_handshake_timeout: settings.limits.rpc_handshake_timeout,
            node_api: self.node_api.or(file.node_api.as_deref().and_then(NodeApi::parse)).unwrap_or_default(),
            node_keys: self.node_keys.or(file.node_keys),
            acl: acl_config(settings),
            audit: settings.audit.clone(),
            compatibility_mode: settings.compatibility_mode == Some(true),
            join_secrets: join_secrets(settings)?,
            rpc_aliases: file.rpc_aliases,
            enabled_schedulers: file.enabled_schedulers,
            scheduler_defaults: file.scheduler_defaults,
            mesh_mtls: file.mesh_mtls,
            region: self.region.or_else(|| settings.region.clone()).unwrap_or(defaults.region),
            datacenter: self.datacenter.or_else(|| settings.datacenter.clone()).unwrap_or(defaults.datacenter),
            rpc_bind: self.rpc.map_or_else(|| rpc_address(settings), Ok)?,
            rpc_advertise: match (self.rpc_advertise, &settings.advertise.rpc) {
                (None, Some(peer)) => resolve(peer, RPC_PORT).context("advertise")?.first().copied(),
                (flag, _) => flag,
            },
            http_bind,
            http_options: listeners::http_options(settings, http_bind.map_or(0, |address| address.port())),
            http_tls: settings.tls.as_ref().map(listeners::tls_files).or(issued),
            auto_tls_names: has_auto_tls.then_some(file.auto_tls_names),
            http_per_client_max: listeners::per_client_max(settings),
            request_bytes_max: settings
                .limits
                .http_max_req_len
                .map_or(defaults.request_bytes_max, |limit| limit as usize),
            certificate_validity: self
                .certificate_validity
                .or(file.certificate_validity)
                .unwrap_or(defaults.certificate_validity),
            image_bytes_max: file.pushed_images_mb_max.map_or(defaults.image_bytes_max, |megabytes| megabytes << 20),
            lease_reads: self.lease_reads || file.lease_reads == Some(true),
            identities: identities(settings, file.oidc_issuer, defaults.identities),
            autopilot: settings.autopilot.as_ref().map(autopilot),
            aws: AwsConfig::new(&aws_client, &aws),
            snapshots: file.snapshots.as_ref().map(|snapshots| SnapshotSchedule::new(&aws_client, snapshots)),
            certificates: file.certificates,
            federation: file.federation,
            vault: super::agent_config::vault(settings)?,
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

fn autopilot(file: &config::Autopilot) -> Autopilot {
    let default = Autopilot::default();
    let millis = |file: Option<Duration>, default: u64| {
        file.map_or(default, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    };
    Autopilot {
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

const CONFIRM_LOSS: &str = "confirm with -the-others-are-lost: a server that comes back would form a second cluster";
const SERVER_DIR: &str = "/var/lib/meshctl/server";

fn rpc_address(settings: &Settings) -> Result<SocketAddr> {
    let address = settings.addresses.rpc.or(settings.bind);
    let address = address.context("rpc: no listen address; set -rpc, such as 10.0.0.1:4647, or `bind_addr`")?;
    Ok(SocketAddr::new(address, settings.ports.rpc.unwrap_or(RPC_PORT)))
}

/// Settings to form a cluster: flags take precedence over files, and files over defaults.
fn form_mode(settings: &Settings, expect: Option<u32>, ranges: &AddressRanges) -> Result<Mode> {
    let file = settings.server.clone().unwrap_or_default();
    let expect = expect.or(file.bootstrap_expect);
    let expect =
        expect.context("bootstrap-expect: not set; set it to the number of servers (3 or 5 tolerate failures)")?;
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
    let file = settings.server.clone().unwrap_or_default();
    let range = |flag: Option<IpNet>, file: Option<IpNet>, default: &str| {
        flag.or(file).unwrap_or_else(|| default.parse().expect("a constant range"))
    };
    let alloc_range = range(ranges.alloc_range, file.alloc_range, "10.64.0.0/11");
    (alloc_range, range(ranges.vip_range, file.vip_range, "10.43.0.0/16"))
}

/// The configuration of a server that has no flags, and forms or joins a cluster by itself.
pub(super) fn forming_config(settings: &Settings) -> Result<ServerConfig> {
    let expect = settings.server.as_ref().and_then(|file| file.bootstrap_expect).unwrap_or(0);
    let mode = form_mode(settings, Some(expect), &AddressRanges { alloc_range: None, vip_range: None })?;
    Ok(ServerConfig { retry_join: retry_join(settings, &[]), ..ServerOptions::default().config(settings, mode)? })
}

pub fn server(command: ServerCommand) -> Result<()> {
    let mut join = Vec::new();
    let (options, mode) = match command {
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
            config.cluster_secret.is_some() || config.aws.cluster_secret.is_some() || !config.join_secrets.is_empty(),
            "secret-file: not set; forming a cluster requires a shared secret from `meshctl server secret`"
        );
    }
    let set_level = init_from_config(&settings)?;
    let _pid_file = PidFile::create(&settings)?;
    malloc::grow_at_once();
    malloc::merge_when_freed();
    runtime()?.block_on(async {
        let on_reload = |_: &Settings| {
            tracing::info!("reloaded the log level; other changes take effect at the next start");
            Ok(())
        };
        // Servers have no HTTP route for reloads.
        let (_, reload_requests) = mpsc::channel(1);
        tokio::spawn(reload_on_request(signal(SignalKind::hangup())?, reload_requests, files, set_level, on_reload));
        Ok(server::run(config, http_api::new, sd_notify::ready).await?)
    })
}

/// The start mode on the command line, before the configuration files are read.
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
            // Nomad and Consul let such a server join a cluster, or learn the number from its peers.
            StartMode::Restart if settings.compatibility_mode == Some(true) => {
                form_mode(settings, Some(0), &AddressRanges { alloc_range: None, vip_range: None })
            }
            StartMode::Restart => Ok(Mode::Resume),
            StartMode::Mode(mode) => Ok(mode),
        }
    }
}

fn recover(data_dir: &Path, name: Option<String>, the_others_are_lost: bool) -> Result<()> {
    ensure!(the_others_are_lost, "{CONFIRM_LOSS}");
    let removed = server::recover(data_dir, &name.map_or_else(hostname, Ok)?)?;
    println!("Recovered as a single-server cluster; removed peers: {}.", removed.len());
    println!("Changes that this server had not received are lost, except the jobs that its nodes run.");
    println!("See \"Most servers are lost\" in the manual.");
    println!("Start it with `meshctl server run`, then join new servers with new tokens.");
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
    println!("Unless this is a drill, then run `meshctl operator stores -take-over`: until then, no backups are made.");
    Ok(())
}

fn cluster_secret(path: &Path) -> Result<server::ClusterSecret> {
    let text = read_secret(path, "secret-file")?;
    server::ClusterSecret::parse(&text).with_context(|| format!("secret-file: {}", path.display()))
}

fn read_seal_key(path: &Path) -> Result<server::SealKey> {
    let bytes = std::fs::read(path).with_context(|| format!("seal-key: failed to read {}", path.display()))?;
    server::SealKey::from_bytes(&bytes).with_context(|| format!("seal-key: {}", path.display()))
}

fn parse_node_api(text: &str) -> Result<NodeApi> {
    NodeApi::parse(text).context("expected nothing, read or everything")
}
