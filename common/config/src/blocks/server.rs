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
    /// The share of nodes that must be lost at once for a "storm", in which the servers hold back.
    pub storm_share: Option<f64>,
    pub storm_hold: Option<Duration>,
    /// `nothing`, `read` or `everything`.
    pub node_api: Option<String>,
    /// Whether nodes take requests for keys and sessions.
    pub node_keys: Option<bool>,
    /// How many evaluations are planned concurrently.
    pub num_schedulers: Option<u32>,
    pub lease_reads: Option<bool>,
    pub gc: ServerGc,
    /// The URL under which others find the keys of workload identities.
    pub oidc_issuer: Option<String>,
    pub snapshots: Option<crate::Snapshots>,
}

/// How long terminated objects are kept.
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

/// `autopilot {}`: what a new cluster begins with.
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
    ("authoritative_region", "leave it out"),
    ("csi_plugin_gc_threshold", "leave it out"),
    ("data_dir", "give `data_dir` at the top of the file"),
    ("default_scheduler_config", "leave it out"),
    ("enable_event_broker", "events are always there: leave it out"),
    ("enabled_schedulers", "leave it out"),
    ("encrypt", "servers speak TLS with certificates of their own; they share `secret_file`"),
    ("event_buffer_size", "leave it out"),
    ("heartbeat_grace", "leave it out"),
    ("job_default_priority", "give `priority` in the job"),
    ("job_max_priority", "leave it out"),
    ("license_path", "there is none: leave it out"),
    ("max_heartbeats_per_second", "leave it out"),
    ("min_heartbeat_ttl", "leave it out"),
    ("plan_rejection_tracker", "leave it out"),
    ("raft_boltdb", "leave it out"),
    ("raft_multiplier", "leave it out"),
    ("raft_protocol", "leave it out"),
    ("redundancy_zone", "leave it out"),
    ("search", "leave it out"),
    ("upgrade_version", "leave it out"),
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
    reader.finish(section, &unsupported.map(|key| (key, "leave it out")));
    Some(autopilot)
}

fn nonzero_duration(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<Duration> {
    reader.parsed(section, key, "a millisecond or more", None, |text| {
        usertext::scalar::duration(text).ok().filter(|time| time.as_millis() > 0)
    })
}

pub(crate) fn server(top: &mut Section, reader: &mut Reader<'_>) -> Option<Server> {
    let mut section = reader.section(top, "server")?;
    let range = |key, reader: &mut Reader<'_>, section: &mut Section| {
        let hint = Some("write for example \"10.64.0.0/11\"".to_owned());
        reader.parsed(section, key, "a range of addresses", hint, |text| text.parse().ok())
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
        gc: ServerGc {
            interval: reader.parsed(&mut section, "job_gc_interval", "a second or more", None, |text| {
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
