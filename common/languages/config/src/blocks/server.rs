//! Server settings: `server {}`.

use crate::JoinAddress;
use crate::blocks::bounded::{duration_at_least, duration_within};
use crate::blocks::client::retry_join;
use document::Reader;
use document::Section;
use ipnet::IpNet;
use model::MtlsMode;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Server {
    pub enabled: Option<bool>,
    /// The server's data directory, instead of the top-level `data_dir`.
    pub data_dir: Option<PathBuf>,
    /// More listen addresses for RPC, at which Nomad's and Consul's join addresses reach the server.
    pub rpc_aliases: Vec<SocketAddr>,
    /// How many servers form the cluster.
    pub bootstrap_expect: Option<u32>,
    pub retry_join: Vec<JoinAddress>,
    /// The file with the secret that servers share.
    pub secret_file: Option<PathBuf>,
    pub alloc_range: Option<IpNet>,
    pub vip_range: Option<IpNet>,
    pub certificate_validity: Option<Duration>,
    /// The fraction of nodes that must be lost at once to count as a mass failure.
    pub storm_share: Option<f64>,
    pub storm_hold: Option<Duration>,
    /// `nothing`, `read` or `everything`.
    pub node_api: Option<String>,
    /// Whether nodes forward KV and session requests.
    pub node_keys: Option<bool>,
    /// How many evaluations are planned concurrently.
    pub num_schedulers: Option<u32>,
    /// The job types that this server plans. `None`: all.
    pub enabled_schedulers: Option<Vec<String>>,
    pub scheduler_defaults: Option<SchedulerDefaults>,
    pub lease_reads: Option<bool>,
    pub auto_tls: Option<bool>,
    pub auto_tls_names: Vec<String>,
    pub pushed_images_mb_max: Option<u64>,
    /// The mode of services for which nothing else sets one.
    pub mesh_mtls: Option<MtlsMode>,
    pub gc: ServerGc,
    /// The shortest time from the loss of a node until its allocations are replaced.
    pub heartbeat_grace: Option<Duration>,
    pub raft: RaftTuning,
    pub search: SearchLimits,
    /// The shortest TTL of a session in Consul's API.
    pub session_ttl_min: Option<Duration>,
    /// The OIDC issuer URL of workload identities.
    pub oidc_issuer: Option<String>,
    pub snapshots: Option<crate::Snapshots>,
    pub certificates: crate::Certificates,
    pub federation: crate::Federation,
}

/// `default_scheduler_config {}`: the initial scheduler settings of a new cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchedulerDefaults {
    /// `binpack` or `spread`.
    pub algorithm: Option<String>,
    pub memory_oversubscription: Option<bool>,
    pub preempt_system: Option<bool>,
    pub preempt_sysbatch: Option<bool>,
    pub preempt_batch: Option<bool>,
    pub preempt_service: Option<bool>,
    pub reject_job_registration: Option<bool>,
    pub pause_eval_broker: Option<bool>,
}

/// `None` is Raft's default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftTuning {
    /// A factor for the election timeout.
    pub multiplier: Option<u8>,
    /// The number of log entries between two snapshots.
    pub snapshot_threshold: Option<u64>,
    /// The number of log entries that are kept behind a snapshot.
    pub trailing_logs: Option<u64>,
}

/// `search {}`: the limits of the fuzzy search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchLimits {
    /// For each kind of object.
    pub results_max: usize,
    pub term_length_min: usize,
}

impl Default for SearchLimits {
    fn default() -> Self {
        Self { results_max: 100, term_length_min: 2 }
    }
}

/// Garbage collection: how long terminal objects are kept.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServerGc {
    /// Time between two garbage collections.
    pub interval: Option<Duration>,
    pub job: Option<Duration>,
    pub eval: Option<Duration>,
    pub batch_eval: Option<Duration>,
    pub deployment: Option<Duration>,
    pub node: Option<Duration>,
}

/// `autopilot {}`: the initial settings of a new cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Autopilot {
    pub cleanup_dead_servers: Option<bool>,
    pub last_contact_threshold: Option<Duration>,
    pub max_trailing_logs: Option<u64>,
    pub min_quorum: Option<u32>,
    pub server_stabilization_time: Option<Duration>,
    pub dead_server_threshold: Option<Duration>,
}

pub(crate) fn autopilot(top: &mut Section, reader: &mut Reader<'_>) -> Option<Autopilot> {
    let mut section = reader.section(top, "autopilot")?;
    let autopilot = Autopilot {
        cleanup_dead_servers: reader.flag(&mut section, "cleanup_dead_servers"),
        last_contact_threshold: nonzero_duration(reader, &mut section, "last_contact_threshold"),
        max_trailing_logs: reader.number(&mut section, "max_trailing_logs", 0, u64::MAX),
        min_quorum: reader.number(&mut section, "min_quorum", 0, 9),
        server_stabilization_time: nonzero_duration(reader, &mut section, "server_stabilization_time"),
        dead_server_threshold: nonzero_duration(reader, &mut section, "dead_server_threshold"),
    };
    reader.finish(section, &[]);
    Some(autopilot)
}

fn nonzero_duration(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<Duration> {
    reader.parsed(section, key, "a duration of at least 1ms", None, |text| {
        usertext::scalar::duration(text).ok().filter(|time| time.as_millis() > 0)
    })
}

pub(crate) fn server(top: &mut Section, reader: &mut Reader<'_>) -> Option<Server> {
    let mut section = reader.section(top, "server")?;
    let server = Server {
        enabled: reader.flag(&mut section, "enabled"),
        data_dir: reader.path(&mut section, "data_dir"),
        rpc_aliases: rpc_aliases(&mut section, reader),
        bootstrap_expect: reader.number(&mut section, "bootstrap_expect", 1, 9),
        retry_join: retry_join(&mut section, reader),
        secret_file: reader.path(&mut section, "secret_file"),
        alloc_range: cidr(reader, &mut section, "alloc_range"),
        vip_range: cidr(reader, &mut section, "vip_range"),
        certificate_validity: reader.duration(&mut section, "certificate_validity"),
        storm_share: reader.number(&mut section, "storm_share", 0.0, 1.0),
        storm_hold: reader.duration(&mut section, "storm_hold"),
        node_api: reader.parsed(&mut section, "node_api", "one of nothing, read, everything", None, |text| {
            ["nothing", "read", "everything"].contains(&text).then(|| text.to_owned())
        }),
        node_keys: reader.flag(&mut section, "node_keys"),
        num_schedulers: reader.number(&mut section, "num_schedulers", 0, 256),
        enabled_schedulers: enabled_schedulers(&mut section, reader),
        scheduler_defaults: scheduler_defaults(&mut section, reader),
        pushed_images_mb_max: reader.number(&mut section, "max_pushed_images_mb", 0, 1 << 30),
        auto_tls: reader.flag(&mut section, "auto_tls"),
        auto_tls_names: reader.parsed_list(&mut section, "auto_tls_names", api_name).unwrap_or_default(),
        lease_reads: reader.flag(&mut section, "lease_reads"),
        mesh_mtls: reader.parsed(&mut section, "mesh_mtls", "one of off, permissive, strict", None, MtlsMode::parse),
        oidc_issuer: reader.text(&mut section, "oidc_issuer"),
        snapshots: crate::blocks::snapshots::snapshots(&mut section, reader),
        certificates: crate::blocks::certificates::certificates(&mut section, reader),
        federation: crate::blocks::federation::federation(&mut section, reader),
        heartbeat_grace: duration_within(reader, &mut section, "heartbeat_grace", "0s", "720h"),
        raft: raft_tuning(&mut section, reader),
        search: search_limits(&mut section, reader),
        session_ttl_min: duration_within(reader, &mut section, "session_ttl_min", "1s", "24h"),
        gc: gc(&mut section, reader),
    };
    reader.finish(section, &[]);
    Some(server)
}

fn cidr(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<IpNet> {
    let hint = Some("for example \"10.64.0.0/11\"".to_owned());
    reader.parsed(section, key, "a CIDR block", hint, |text| text.parse().ok())
}

/// A value of 0 counts as not set.
fn raft_tuning(server: &mut Section, reader: &mut Reader<'_>) -> RaftTuning {
    RaftTuning {
        multiplier: reader.number(server, "raft_multiplier", 0, 10).filter(|factor| *factor > 0),
        snapshot_threshold: reader.number(server, "raft_snapshot_threshold", 0, 1 << 32).filter(|count| *count > 0),
        trailing_logs: reader.number(server, "raft_trailing_logs", 0, 1 << 32).filter(|count| *count > 0),
    }
}

fn gc(server: &mut Section, reader: &mut Reader<'_>) -> ServerGc {
    ServerGc {
        interval: duration_at_least(reader, server, "job_gc_interval", 1),
        job: reader.duration(server, "job_gc_threshold"),
        eval: reader.duration(server, "eval_gc_threshold"),
        batch_eval: reader.duration(server, "batch_eval_gc_threshold"),
        deployment: reader.duration(server, "deployment_gc_threshold"),
        node: reader.duration(server, "node_gc_threshold"),
    }
}

fn search_limits(server: &mut Section, reader: &mut Reader<'_>) -> SearchLimits {
    let default = SearchLimits::default();
    let Some(mut section) = reader.section(server, "search") else { return default };
    let limits = SearchLimits {
        results_max: reader.number(&mut section, "limit_results", 1, 1_000_000).unwrap_or(default.results_max),
        term_length_min: reader.number(&mut section, "min_term_length", 0, 1000).unwrap_or(default.term_length_min),
    };
    reader.finish(section, &[]);
    limits
}

fn rpc_aliases(server: &mut Section, reader: &mut Reader<'_>) -> Vec<SocketAddr> {
    let parse = |text: &str| text.parse().map_err(|_| format!("invalid address `{text}`: expected IP:PORT"));
    reader.parsed_list(server, "rpc_aliases", parse).unwrap_or_default()
}

fn enabled_schedulers(server: &mut Section, reader: &mut Reader<'_>) -> Option<Vec<String>> {
    reader.parsed_list(server, "enabled_schedulers", scheduler_name).filter(|names| !names.is_empty())
}

fn scheduler_name(name: &str) -> Result<String, String> {
    match name {
        "service" | "batch" | "system" | "sysbatch" | "_core" => Ok(name.to_owned()),
        _ => Err(format!("unknown scheduler `{name}`: expected service, batch, system or sysbatch")),
    }
}

fn scheduler_defaults(server: &mut Section, reader: &mut Reader<'_>) -> Option<SchedulerDefaults> {
    let mut section = reader.section(server, "default_scheduler_config")?;
    let mut defaults = SchedulerDefaults {
        algorithm: reader.one_of(&mut section, "scheduler_algorithm", &["binpack", "spread"]),
        memory_oversubscription: reader.flag(&mut section, "memory_oversubscription_enabled"),
        reject_job_registration: reader.flag(&mut section, "reject_job_registration"),
        pause_eval_broker: reader.flag(&mut section, "pause_eval_broker"),
        ..SchedulerDefaults::default()
    };
    if let Some(mut preemption) = reader.section(&mut section, "preemption_config") {
        defaults.preempt_system = reader.flag(&mut preemption, "system_scheduler_enabled");
        defaults.preempt_sysbatch = reader.flag(&mut preemption, "sysbatch_scheduler_enabled");
        defaults.preempt_batch = reader.flag(&mut preemption, "batch_scheduler_enabled");
        defaults.preempt_service = reader.flag(&mut preemption, "service_scheduler_enabled");
        reader.finish(preemption, &[]);
    }
    reader.finish(section, &[]);
    Some(defaults)
}

fn api_name(text: &str) -> Result<String, &'static str> {
    let is_valid = text.parse::<std::net::IpAddr>().is_ok() || model::validation::is_host_name(text);
    is_valid.then(|| text.to_owned()).ok_or("expected a host name or an IP address, without a port")
}
