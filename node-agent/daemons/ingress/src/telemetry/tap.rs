//! Taps: live streams of finished requests. Each worker keeps the matching ones in a bounded buffer, which the agent
//! reads a few times a second. A read also opens or renews its tap, so a tap continues at a successor of this process,
//! and ends by itself when its reader has gone.

use crate::telemetry::excerpt;
use crate::telemetry::record::{Cause, Record};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant, SystemTime};

/// Maximum number of taps at a node.
pub const TAPS_MAX: usize = 8;
/// The most that all workers together keep for one read.
pub const TAP_EVENTS_MAX: usize = 512;
/// A tap that is not read for this long is closed.
const LEASE: Duration = Duration::from_secs(10);

/// A request must meet all criteria that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TapFilter {
    /// `web`, or `web@namespace`.
    pub service: Option<String>,
    pub route: Option<String>,
    /// Any of these; empty for all. A gRPC call also matches by the equivalent of its status, and a response that
    /// breaks off as 502.
    pub status: Vec<RangeInclusive<u16>>,
    pub method: Option<String>,
    pub path_prefix: Option<String>,
    /// Contains the client or the proxy in front of it.
    #[serde(with = "crate::options::ranges::optional")]
    pub client: Option<IpNet>,
    pub duration_min: Option<Duration>,
    /// Those whose services the reader may see. `None` for all, and for requests without a route.
    pub namespaces: Option<BTreeSet<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TapBatch {
    /// In the order in which they have ended.
    pub events: Vec<TapEvent>,
    /// Matching requests since the previous batch for which there was no room.
    pub dropped: u64,
}

/// A finished request or passthrough connection. It has no query and no headers, because those may hold secrets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TapEvent {
    /// When it arrived.
    pub time: SystemTime,
    /// The client behind trusted proxies.
    pub client: IpAddr,
    /// The version of HTTP, `gRPC`, `TLS` or `TCP`.
    pub protocol: String,
    pub method: String,
    pub host: String,
    pub path: String,
    /// Empty, like `service`, if no route has matched.
    pub route: String,
    pub service: String,
    /// `None` if the ingress has answered itself.
    pub instance: Option<SocketAddr>,
    pub status: u16,
    pub grpc_status: Option<u8>,
    pub duration: Duration,
    pub request_bytes: u64,
    pub response_bytes: u64,
    pub retries: u8,
    pub cause: Option<String>,
    pub trace_id: Option<String>,
}

/// The taps of one worker.
#[derive(Debug, Default)]
pub struct Taps(Vec<Tap>);

#[derive(Debug)]
struct Tap {
    id: u64,
    filter: TapFilter,
    batch: TapBatch,
    events_max: usize,
    read_at: Instant,
}

impl Taps {
    #[inline]
    pub fn offer(&mut self, record: &Record<'_>) {
        if !self.0.is_empty() {
            self.offer_to_all(record);
        }
    }

    #[cold]
    fn offer_to_all(&mut self, record: &Record<'_>) {
        for Tap { batch, events_max, .. } in self.0.iter_mut().filter(|tap| tap.filter.matches(record)) {
            if batch.events.len() < *events_max {
                batch.events.push(TapEvent::of(record));
            } else {
                batch.dropped += 1;
            }
        }
    }

    /// Takes what the tap has collected, and opens it if it is new. `None` if there are too many.
    pub fn read(&mut self, id: u64, filter: &TapFilter, events_max: usize, now: Instant) -> Option<TapBatch> {
        if let Some(tap) = self.0.iter_mut().find(|tap| tap.id == id) {
            tap.read_at = now;
            return Some(std::mem::take(&mut tap.batch));
        }
        (self.0.len() < TAPS_MAX).then(|| {
            self.0.push(Tap { id, filter: filter.clone(), batch: TapBatch::default(), events_max, read_at: now });
            TapBatch::default()
        })
    }

    pub fn close(&mut self, id: u64) {
        self.0.retain(|tap| tap.id != id);
    }

    pub fn close_abandoned(&mut self, now: Instant) {
        self.0.retain(|tap| now.saturating_duration_since(tap.read_at) < LEASE);
    }
}

impl TapFilter {
    fn matches(&self, record: &Record<'_>) -> bool {
        let route = &**record.edge.route;
        let service = &**record.edge.service;
        let (method, path) = record.request.map_or(("", ""), |request| (&request.method, request.path()));
        let has_status =
            |range: &RangeInclusive<u16>| range.contains(&record.status) || range.contains(&record.effective_status());
        let is_visible =
            |names: &BTreeSet<_>| !service.is_empty() && names.contains(model::namespace::split(service).0);
        self.namespaces.as_ref().is_none_or(is_visible)
            && self.service.as_ref().is_none_or(|wanted| wanted == service)
            && self.route.as_ref().is_none_or(|wanted| wanted == route)
            && (self.status.is_empty() || self.status.iter().any(has_status))
            && self.method.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(method))
            && self.path_prefix.as_ref().is_none_or(|prefix| path.starts_with(prefix))
            && self.client.is_none_or(|range| range.contains(&record.client) || range.contains(&record.peer.ip()))
            && self.duration_min.is_none_or(|least| record.took >= least)
    }
}

impl TapBatch {
    /// Combines the batches of all workers.
    pub fn merge(batches: impl IntoIterator<Item = Self>) -> Self {
        let mut merged = Self::default();
        for batch in batches {
            merged.events.extend(batch.events);
            merged.dropped += batch.dropped;
        }
        merged.events.sort_by_key(|event| event.time.checked_add(event.duration));
        merged
    }
}

impl TapEvent {
    fn of(record: &Record<'_>) -> Self {
        let (method, path) = record.request.map_or(("", ""), |request| (&request.method, request.path()));
        let protocol = match record.request {
            Some(_) if record.grpc_status.is_some() => "gRPC",
            Some(request) => request.version.as_str(),
            None if record.edge.route.starts_with("tcp://") => "TCP",
            None => "TLS",
        };
        let arrived = SystemTime::now().checked_sub(record.took).filter(|time| *time > SystemTime::UNIX_EPOCH);
        Self {
            time: arrived.unwrap_or(SystemTime::UNIX_EPOCH),
            client: record.client,
            protocol: protocol.to_owned(),
            method: excerpt(method).to_owned(),
            host: excerpt(record.host).to_owned(),
            path: excerpt(path).to_owned(),
            route: record.edge.route.to_string(),
            service: record.edge.service.to_string(),
            instance: record.edge.instance,
            status: record.status,
            grpc_status: record.grpc_status,
            duration: record.took,
            request_bytes: record.request_bytes,
            response_bytes: record.response_bytes,
            retries: record.retries,
            cause: record.cause.as_ref().map(Cause::to_string),
            trace_id: record.trace_id().map(|id| id.to_string()),
        }
    }
}
