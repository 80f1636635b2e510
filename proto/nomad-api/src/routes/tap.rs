//! `GET /v1/mesh/tap` and `GET /v1/mesh/cluster/tap`: the filter, the lines of the stream, and the limit on their rate.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;
use thiserror::Error;

/// Events per second.
pub const RATE_DEFAULT: u32 = 100;
pub const RATE_MAX: u32 = 1000;
/// How often [`Throttle::tick`] is called, and so the longest silence of a healthy stream.
pub const TICK: Duration = Duration::from_secs(1);

/// Query parameters. Those that are not set match everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TapQuery {
    /// `requests` or `flows`.
    pub only: Option<String>,
    /// `web`, or `web@namespace`.
    pub service: Option<String>,
    /// Separated by commas. If it is set, events that belong to no service are left out.
    pub namespaces: Option<String>,
    /// An address or a range.
    pub client: Option<String>,
    /// Only requests with a status of 500 or more, and flows that were dropped or refused.
    pub failed: bool,
    pub route: Option<String>,
    /// Such as `404,5xx`.
    pub status: Option<String>,
    pub method: Option<String>,
    /// A prefix of the path.
    pub path: Option<String>,
    pub min_duration_ms: Option<u64>,
    pub rate: Option<u32>,
}

/// What [`TapQuery`] has as text, parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TapSelection {
    pub has_requests: bool,
    pub has_flows: bool,
    pub namespaces: Option<BTreeSet<String>>,
    pub client: Option<IpNet>,
    /// Empty for all.
    pub status: Vec<RangeInclusive<u16>>,
    pub rate: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TapQueryError {
    #[error("invalid only `{0}`: expected requests or flows")]
    Only(String),
    #[error("invalid client `{0}`: expected an address or a range, such as 10.0.0.0/8")]
    Client(String),
    #[error("invalid status `{0}`: expected codes or classes, such as 404,5xx")]
    Status(String),
    #[error("invalid path `{0}`: expected a prefix that begins with a slash")]
    Path(String),
    #[error("invalid rate `{0}`: expected 1 to {RATE_MAX} events per second")]
    Rate(u32),
    #[error("flows have no route, status, method, path or duration; remove that filter, or follow requests")]
    FlowsWithRequestFilter,
    #[error("`failed` selects the status 5xx; remove it or the status")]
    FailedWithStatus,
}

/// One line of the stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "Type", rename_all = "lowercase", rename_all_fields = "PascalCase")]
pub enum TapLine {
    Request(TapRequest),
    Flow(TapFlow),
    /// What the stream covers, or has stopped covering. `node` is empty if it is about the whole stream.
    Notice {
        node: String,
        message: String,
    },
    /// Events that were left out since the last such line, because of the rate limit or a slow reader.
    Skipped {
        count: u64,
    },
    /// Nothing has been skipped; the stream is alive. Lines of later releases are read as this one.
    #[serde(other)]
    Heartbeat,
}

/// A request that the ingress has answered, or a connection that it has passed through.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TapRequest {
    /// Of its arrival, in milliseconds since 1970.
    pub time_ms: u64,
    pub node: String,
    pub client: IpAddr,
    /// The service that has the client's address, if the caller may see it.
    pub caller: String,
    pub protocol: String,
    pub method: String,
    pub host: String,
    /// Without the query.
    pub path: String,
    /// Empty if none matched; so is `service`.
    pub route: String,
    pub service: String,
    pub instance: Option<SocketAddr>,
    pub status: u16,
    pub grpc_status: Option<u8>,
    pub duration_ms: f64,
    pub request_bytes: u64,
    pub response_bytes: u64,
    pub retries: u8,
    /// Why the ingress answered itself.
    pub cause: String,
    #[serde(rename = "TraceID")]
    pub trace_id: String,
}

/// A flow that the kernel has balanced, or a packet or connection that it has refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TapFlow {
    pub time_ms: u64,
    pub node: String,
    /// `tcp` or `udp`; empty for a packet that could not be parsed.
    pub protocol: String,
    /// The port is 0 if the flow was balanced at its socket, which had none yet.
    pub client: SocketAddr,
    /// As in [`TapRequest::caller`].
    pub caller: String,
    pub destination: SocketAddr,
    pub service: String,
    pub instance: Option<SocketAddr>,
    /// As `meshctl route drops` names it. Empty if the flow has reached an instance.
    pub reason: String,
}

impl TapQuery {
    pub fn parse(&self) -> Result<TapSelection, TapQueryError> {
        let texts = [&self.route, &self.status, &self.method, &self.path];
        let is_about_requests = texts.iter().any(|text| text.is_some()) || self.min_duration_ms.is_some();
        let (has_requests, has_flows) = match self.only.as_deref() {
            None => (true, !is_about_requests),
            Some("requests") => (true, false),
            Some("flows") if is_about_requests => return Err(TapQueryError::FlowsWithRequestFilter),
            Some("flows") => (false, true),
            Some(other) => return Err(TapQueryError::Only(other.to_owned())),
        };
        if let Some(path) = self.path.as_ref().filter(|path| !path.starts_with('/')) {
            return Err(TapQueryError::Path(path.clone()));
        }
        let rate = self.rate.unwrap_or(RATE_DEFAULT);
        if !(1..=RATE_MAX).contains(&rate) {
            return Err(TapQueryError::Rate(rate));
        }
        let status = match (&self.status, self.failed) {
            (Some(_), true) => return Err(TapQueryError::FailedWithStatus),
            (Some(text), false) => text.split(',').map(status_range).collect::<Result<_, _>>()?,
            (None, true) => vec![500..=599],
            (None, false) => Vec::new(),
        };
        let namespaces = self.namespaces.as_ref().map(|text| text.split(',').map(str::to_owned).collect());
        let client = self.client.as_deref().map(client_range).transpose()?;
        Ok(TapSelection { has_requests, has_flows, namespaces, client, status, rate })
    }

    /// The parameters for a URL, by name.
    pub fn parameters(&self) -> [(&'static str, Option<String>); 11] {
        [
            ("only", self.only.clone()),
            ("service", self.service.clone()),
            ("namespaces", self.namespaces.clone()),
            ("client", self.client.clone()),
            ("failed", self.failed.then(|| true.to_string())),
            ("route", self.route.clone()),
            ("status", self.status.clone()),
            ("method", self.method.clone()),
            ("path", self.path.clone()),
            ("min_duration_ms", self.min_duration_ms.map(|millis| millis.to_string())),
            ("rate", self.rate.map(|rate| rate.to_string())),
        ]
    }
}

impl TapSelection {
    /// Whether the events of this service are wanted. An empty name stands for those of no service.
    pub fn covers(&self, service: &str) -> bool {
        let namespace = model::namespace::split(service).0;
        self.namespaces.as_ref().is_none_or(|namespaces| !service.is_empty() && namespaces.contains(namespace))
    }
}

fn client_range(text: &str) -> Result<IpNet, TapQueryError> {
    let range = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    range.ok_or_else(|| TapQueryError::Client(text.to_owned()))
}

fn status_range(text: &str) -> Result<RangeInclusive<u16>, TapQueryError> {
    let range = match text.trim().to_lowercase().as_bytes() {
        [class @ b'1'..=b'5', b'x', b'x'] => {
            let first = u16::from(class - b'0') * 100;
            Some(first..=first + 99)
        }
        _ => text.trim().parse().ok().filter(|code| (100..600).contains(code)).map(|code| code..=code),
    };
    range.ok_or_else(|| TapQueryError::Status(text.to_owned()))
}

/// Lets a number of events pass between two ticks, and counts the others.
#[derive(Clone, Debug)]
pub struct Throttle {
    rate: u32,
    passed: u32,
    skipped: u64,
}

impl Throttle {
    pub fn new(rate: u32) -> Self {
        Self { rate, passed: 0, skipped: 0 }
    }

    /// The line to send for one from a source, if any.
    pub fn admit(&mut self, line: TapLine) -> Option<TapLine> {
        match line {
            TapLine::Notice { .. } => return Some(line),
            TapLine::Heartbeat => {}
            TapLine::Skipped { count } => self.skipped = self.skipped.saturating_add(count),
            TapLine::Request(_) | TapLine::Flow(_) if self.passed < self.rate => {
                self.passed += 1;
                return Some(line);
            }
            TapLine::Request(_) | TapLine::Flow(_) => self.skipped = self.skipped.saturating_add(1),
        }
        None
    }

    /// Begins the next [`TICK`], and returns the line that ends this one.
    pub fn tick(&mut self) -> TapLine {
        self.passed = 0;
        match std::mem::take(&mut self.skipped) {
            0 => TapLine::Heartbeat,
            count => TapLine::Skipped { count },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(query: serde_json::Value) -> Result<TapSelection, TapQueryError> {
        serde_json::from_value::<TapQuery>(query).unwrap().parse()
    }

    #[test]
    fn a_filter_on_requests_leaves_out_flows() {
        let kinds = |query| parse(query).map(|selection| (selection.has_requests, selection.has_flows));
        assert_eq!(kinds(json!({ "failed": true, "client": "::1" })), Ok((true, true)));
        assert_eq!(kinds(json!({ "path": "/api" })), Ok((true, false)));
        assert_eq!(kinds(json!({ "only": "flows" })), Ok((false, true)));
        assert_eq!(kinds(json!({ "only": "flows", "method": "GET" })), Err(TapQueryError::FlowsWithRequestFilter));
    }

    #[test]
    fn statuses_are_codes_or_classes() {
        assert_eq!(parse(json!({ "status": "404, 5XX" })).unwrap().status, [404..=404, 500..=599]);
        for text in ["", "6xx", "99", "50x", "500-599", "5é"] {
            assert_eq!(parse(json!({ "status": text })), Err(TapQueryError::Status(text.to_owned())));
        }
    }

    #[test]
    fn invalid_filters_are_refused() {
        for query in [
            json!({ "rate": 0 }),
            json!({ "rate": RATE_MAX + 1 }),
            json!({ "client": "web" }),
            json!({ "path": "api" }),
            json!({ "only": "packets" }),
            json!({ "failed": true, "status": "404" }),
        ] {
            assert!(parse(query.clone()).is_err(), "{query}");
        }
    }

    #[test]
    fn a_list_of_namespaces_excludes_events_without_a_service() {
        let covered = |query: &serde_json::Value| {
            ["web", "web@team", ""].map(|service| parse(query.clone()).unwrap().covers(service))
        };
        assert_eq!(covered(&json!({})), [true, true, true]);
        assert_eq!(covered(&json!({ "namespaces": "default" })), [true, false, false]);
        assert_eq!(covered(&json!({ "namespaces": "" })), [false, false, false]);
    }

    #[test]
    fn events_above_the_rate_are_counted_with_those_that_sources_skipped() {
        let flow = json!({ "Type": "flow", "TimeMs": 1, "Node": "n1", "Protocol": "tcp", "Client": "10.0.0.1:1",
            "Caller": "", "Destination": "10.0.0.2:80", "Service": "web", "Instance": null, "Reason": "" });
        let flow: TapLine = serde_json::from_value(flow).unwrap();
        let mut throttle = Throttle::new(2);
        assert_eq!((0..5).filter_map(|_| throttle.admit(flow.clone())).count(), 2);
        assert_eq!(throttle.admit(TapLine::Skipped { count: 10 }), None);
        assert!(throttle.admit(TapLine::Notice { node: String::new(), message: String::new() }).is_some());
        assert_eq!([throttle.tick(), throttle.tick()], [TapLine::Skipped { count: 13 }, TapLine::Heartbeat]);
        assert_eq!(throttle.admit(flow.clone()), Some(flow));
    }

    #[test]
    fn lines_of_an_unknown_type_are_harmless() {
        assert_eq!(serde_json::from_str::<TapLine>(r#"{"Type":"span","X":1}"#).unwrap(), TapLine::Heartbeat);
    }
}
