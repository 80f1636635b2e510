//! Server settings: `server {}`.

use crate::JoinAddress;
use crate::blocks::client::retry_join;
use crate::reader::{Reader, UnsupportedKeys};
use crate::section::Section;
use ipnet::IpNet;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Server {
    pub enabled: Option<bool>,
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
    pub lease_reads: Option<bool>,
    pub gc: ServerGc,
    /// The OIDC issuer URL of workload identities.
    pub oidc_issuer: Option<String>,
    pub snapshots: Option<crate::Snapshots>,
    pub certificates: crate::Certificates,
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

const UNSUPPORTED: UnsupportedKeys = &[
    ("authoritative_region", "remove it"),
    ("csi_plugin_gc_threshold", "remove it"),
    ("data_dir", "set `data_dir` at the top level"),
    ("default_scheduler_config", "remove it"),
    ("enable_event_broker", "the event stream is always enabled: remove it"),
    ("enabled_schedulers", "remove it"),
    ("encrypt", "there is no gossip; servers use mutual TLS and share `secret_file`"),
    ("event_buffer_size", "remove it"),
    ("heartbeat_grace", "remove it"),
    ("job_default_priority", "set `priority` in the job"),
    ("job_max_priority", "remove it"),
    ("license_path", "no license is needed: remove it"),
    ("max_heartbeats_per_second", "remove it"),
    ("min_heartbeat_ttl", "remove it"),
    ("plan_rejection_tracker", "remove it"),
    ("raft_boltdb", "remove it"),
    ("raft_multiplier", "remove it"),
    ("raft_protocol", "remove it"),
    ("redundancy_zone", "remove it"),
    ("search", "remove it"),
    ("upgrade_version", "remove it"),
];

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
    let unsupported = ["disable_upgrade_migration", "enable_custom_upgrades", "enable_redundancy_zones"];
    reader.finish(section, &unsupported.map(|key| (key, "remove it")));
    Some(autopilot)
}

fn nonzero_duration(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<Duration> {
    reader.parsed(section, key, "a duration of at least 1ms", None, |text| {
        usertext::scalar::duration(text).ok().filter(|time| time.as_millis() > 0)
    })
}

pub(crate) fn server(top: &mut Section, reader: &mut Reader<'_>) -> Option<Server> {
    let mut section = reader.section(top, "server")?;
    let range = |key, reader: &mut Reader<'_>, section: &mut Section| {
        let hint = Some("for example \"10.64.0.0/11\"".to_owned());
        reader.parsed(section, key, "a CIDR block", hint, |text| text.parse().ok())
    };
    let server = Server {
        enabled: reader.flag(&mut section, "enabled"),
        bootstrap_expect: reader.number(&mut section, "bootstrap_expect", 1, 9),
        retry_join: retry_join(&mut section, reader),
        secret_file: reader.path(&mut section, "secret_file"),
        alloc_range: range("alloc_range", reader, &mut section),
        vip_range: range("vip_range", reader, &mut section),
        certificate_validity: reader.duration(&mut section, "certificate_validity"),
        storm_share: reader.number(&mut section, "storm_share", 0.0, 1.0),
        storm_hold: reader.duration(&mut section, "storm_hold"),
        node_api: reader.parsed(&mut section, "node_api", "one of nothing, read, everything", None, |text| {
            ["nothing", "read", "everything"].contains(&text).then(|| text.to_owned())
        }),
        node_keys: reader.flag(&mut section, "node_keys"),
        num_schedulers: reader.number(&mut section, "num_schedulers", 0, 256),
        lease_reads: reader.flag(&mut section, "lease_reads"),
        oidc_issuer: reader.text(&mut section, "oidc_issuer"),
        snapshots: crate::blocks::snapshots::snapshots(&mut section, reader),
        certificates: crate::blocks::certificates::certificates(&mut section, reader),
        gc: ServerGc {
            interval: reader.parsed(&mut section, "job_gc_interval", "a duration of at least 1s", None, |text| {
                usertext::scalar::duration(text).ok().filter(|interval| *interval >= Duration::from_secs(1))
            }),
            job: reader.duration(&mut section, "job_gc_threshold"),
            eval: reader.duration(&mut section, "eval_gc_threshold"),
            batch_eval: reader.duration(&mut section, "batch_eval_gc_threshold"),
            deployment: reader.duration(&mut section, "deployment_gc_threshold"),
            node: reader.duration(&mut section, "node_gc_threshold"),
        },
    };
    reader.finish(section, UNSUPPORTED);
    Some(server)
}
