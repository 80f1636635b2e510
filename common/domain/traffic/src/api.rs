//! The JSON replies of `/v1/mesh/traffic`, shared by servers and the CLI.

use crate::refusal::MeshRefusal;
use crate::report::{Caller, OTHER, Source};
use crate::stats::{Counters, Stats, Usage};
use crate::transport::{Encryption, Transport};
use model::namespace;
use serde::{Deserialize, Serialize};

/// Traffic during a window. Rates are per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TrafficMetrics {
    /// Requests and connections.
    pub rate: f64,
    pub error_rate: f64,
    /// The share of requests and connections that failed, from 0 to 1.
    pub error_ratio: f64,
    pub request_rate: f64,
    pub connection_rate: f64,
    pub bytes_in_rate: f64,
    pub bytes_out_rate: f64,
    pub p50_ms: Option<f64>,
    pub p90_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    #[serde(flatten)]
    pub counters: Counters,
    pub errors: u64,
    /// `None` if no call reached an instance, and in sums that are not kept by transport, such as an instance's.
    pub encryption: Option<Encryption>,
    pub transports: Vec<Transport>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageMetrics {
    #[serde(rename = "CpuMHz")]
    pub cpu_mhz: u64,
    #[serde(rename = "MemoryBytes")]
    pub memory_bytes: u64,
}

/// The reply of `summary`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Summary {
    pub window_seconds: u64,
    pub traffic: TrafficMetrics,
    pub usage: Option<UsageMetrics>,
}

/// One value for each step; `None` where there is none.
pub type Column = Vec<Option<f64>>;

/// The reply of `series`: columns of equal length.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Series {
    pub step_seconds: u64,
    /// The start of each step, in seconds since the Unix epoch.
    pub times: Vec<u64>,
    pub rate: Column,
    pub error_rate: Column,
    pub request_rate: Column,
    pub status_4xx_rate: Column,
    pub status_5xx_rate: Column,
    pub unavailable_rate: Column,
    pub timeout_rate: Column,
    pub connection_rate: Column,
    pub connection_failure_rate: Column,
    pub reset_rate: Column,
    pub drop_rate: Column,
    pub bytes_in_rate: Column,
    pub bytes_out_rate: Column,
    pub p50_ms: Column,
    pub p90_ms: Column,
    pub p99_ms: Column,
    #[serde(rename = "CpuMHz")]
    pub cpu_mhz: Column,
    pub memory_bytes: Column,
    pub deployments: Vec<DeploymentMark>,
}

/// The start of a deployment, to be marked on a chart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeploymentMark {
    #[serde(rename = "ID")]
    pub id: String,
    pub namespace: String,
    #[serde(rename = "JobID")]
    pub job_id: String,
    pub job_version: u64,
    pub status: String,
    /// In seconds since the Unix epoch.
    pub time: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerKind {
    Service,
    Job,
    Ingress,
    Node,
    Outside,
    /// Another region.
    Region,
    Other,
    /// Callers that the token may not read.
    Hidden,
}

/// An end of an edge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Peer {
    /// `service:KEY`, `job:KEY`, `region:NAME`, or the kind.
    #[serde(rename = "ID")]
    pub id: String,
    pub kind: PeerKind,
    pub name: String,
    /// Empty unless it is a service or a job.
    pub namespace: String,
}

/// The reply of `map`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceMap {
    pub window_seconds: u64,
    pub nodes: Vec<MapNode>,
    pub edges: Vec<MapEdge>,
    /// The number of edges past the limit.
    pub omitted: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MapNode {
    #[serde(flatten)]
    pub peer: Peer,
    /// All that it receives, including by edges that are not listed.
    pub traffic: TrafficMetrics,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MapEdge {
    pub from: String,
    pub to: String,
    pub sources: Vec<Source>,
    pub traffic: TrafficMetrics,
}

/// The reply of `top`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Top {
    pub window_seconds: u64,
    pub rows: Vec<TopRow>,
    /// The number of rows past the limit.
    pub omitted: usize,
}

/// A row has the labels that apply to its list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TopRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<Peer>,
    #[serde(rename = "JobID", skip_serializing_if = "Option::is_none")]
    pub job_id: Option<String>,
    #[serde(rename = "AllocID", skip_serializing_if = "Option::is_none")]
    pub alloc_id: Option<String>,
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direction: Option<Direction>,
    pub traffic: TrafficMetrics,
}

/// Which way the calls between this region and another one go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// To the other region.
    Out,
    In,
}

/// The reply of `status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Status {
    /// Series with recent data.
    pub series: usize,
    pub series_max: usize,
    pub bytes: usize,
    pub bytes_max: usize,
    /// How often this server has folded a flow or left out a sample.
    pub folded: u64,
    /// Reports that this server has refused.
    pub refused: u64,
    /// The start of the oldest step, in seconds since the Unix epoch.
    pub since: Option<u64>,
}

/// The reply of `intentions`: observed calls, by what a default of deny would do to them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IntentionSuggestions {
    pub window_seconds: u64,
    /// For how much of the window this server has metrics.
    pub measured_seconds: u64,
    /// Calls that got through, and that no intention allows.
    pub missing: Vec<ObservedCalls>,
    /// Calls that were refused, or that an intention for their source or with permissions denies.
    pub denied: Vec<ObservedCalls>,
    /// Calls that need an intention, but whose caller or service has no name that one could have.
    pub unnamed: Vec<ObservedCalls>,
    /// The number of edges that intentions allow already.
    pub covered: usize,
    /// The number of services that were left out, because the token may not read their intentions.
    pub withheld: usize,
}

/// The calls of one edge during the window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ObservedCalls {
    pub source: Peer,
    pub destination: Peer,
    /// Requests and connections. Zero if only open connections carried data.
    pub calls: u64,
    pub denied: u64,
    pub would_deny: u64,
    /// Whether intentions apply to the destination at all.
    pub is_enforced: bool,
}

impl Peer {
    pub fn of_service(key: &str) -> Self {
        let (namespace, name) = namespace::split(key);
        Self { id: format!("service:{key}"), kind: PeerKind::Service, name: name.into(), namespace: namespace.into() }
    }

    pub fn of_caller(caller: &Caller) -> Self {
        match caller {
            Caller::Service(key) => Self::of_service(key),
            Caller::Job(job) => Self {
                id: format!("job:{}", namespace::key(job.namespace(), job.name())),
                kind: PeerKind::Job,
                name: job.name().into(),
                namespace: job.namespace().into(),
            },
            Caller::Ingress => Self::of_kind(PeerKind::Ingress, "ingress"),
            Caller::Node => Self::of_kind(PeerKind::Node, "node"),
            Caller::Outside => Self::of_kind(PeerKind::Outside, "outside"),
            Caller::Region(name) => Self::of_region(name),
            Caller::Other => Self { name: OTHER.into(), ..Self::of_kind(PeerKind::Other, "other") },
        }
    }

    pub fn of_region(name: &str) -> Self {
        Self { id: format!("region:{name}"), ..Self::of_kind(PeerKind::Region, name) }
    }

    pub fn hidden() -> Self {
        Self::of_kind(PeerKind::Hidden, "hidden")
    }

    fn of_kind(kind: PeerKind, id: &str) -> Self {
        Self { id: id.into(), kind, name: id.into(), namespace: String::new() }
    }
}

impl From<Usage> for UsageMetrics {
    fn from(Usage { cpu_mhz, memory_bytes }: Usage) -> Self {
        Self { cpu_mhz, memory_bytes }
    }
}

impl TrafficMetrics {
    /// The metrics of what was counted during `seconds`.
    pub fn new(stats: &Stats, seconds: f64) -> Self {
        let counters = &stats.counters;
        let rate = |count: u64| if seconds > 0.0 { rounded(count as f64 / seconds) } else { 0.0 };
        let quantile_ms = |quantile| stats.latency.quantile(quantile).map(|value| value.as_micros() as f64 / 1e3);
        // A connection can fail in a later step than it began in.
        let calls = counters.calls().max(counters.errors()).max(1);
        Self {
            rate: rate(counters.calls()),
            error_rate: rate(counters.errors()),
            error_ratio: rounded(counters.errors() as f64 / calls as f64),
            request_rate: rate(counters.requests),
            connection_rate: rate(counters.connections),
            bytes_in_rate: rate(counters.bytes_in),
            bytes_out_rate: rate(counters.bytes_out),
            p50_ms: quantile_ms(0.5),
            p90_ms: quantile_ms(0.9),
            p99_ms: quantile_ms(0.99),
            counters: *counters,
            errors: counters.errors(),
            encryption: None,
            transports: Vec::new(),
        }
    }

    /// The reasons that occurred, with their counts.
    pub fn refusals(&self) -> impl Iterator<Item = (MeshRefusal, u64)> + use<> {
        let counts = MeshRefusal::ALL.map(|reason| (reason, reason.count_in(&self.counters)));
        counts.into_iter().filter(|(_, count)| *count > 0)
    }
}

/// Rounds to four significant digits, or to a whole number, which keeps replies short.
pub(crate) fn rounded(value: f64) -> f64 {
    if value <= 0.0 {
        return 0.0;
    }
    let scale = 10f64.powi((3 - value.log10().floor() as i32).max(0));
    (value * scale).round() / scale
}
