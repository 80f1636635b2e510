//! Turns a sampled request into a span with OpenTelemetry's semantic conventions for HTTP servers, and owns the
//! exporter.
//!
//! A span has no query string and, but for `User-Agent`, no header, because those may hold secrets.

use crate::options::Tracing;
use crate::telemetry::excerpt;
use crate::telemetry::record::{Cause, Record};
use crate::telemetry::trace_context::SpanContext;
use http_codec::{RequestHead, Version, name};
use metrics::Family;
use otlp::{Attributes, Collector, Exporter, Span, SpanKind, Value};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

/// Other methods are reported as `_OTHER`, so that clients cannot invent span names.
const METHODS: [&str; 9] = ["CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT", "TRACE"];
/// Fits between the end of a stopped process's requests and its being killed.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(800);

/// The exporter for the collector that the agent has named.
#[derive(Default)]
pub struct SpanExport {
    pub exporter: watch::Sender<Option<Exporter<Span>>>,
    /// With the reason why it has no exporter.
    collector: Mutex<Option<(Collector, Option<String>)>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpanReport {
    pub exported: u64,
    pub dropped_queue_full: u64,
    pub dropped_export_failed: u64,
    /// Why the latest export has failed.
    pub problem: Option<String>,
}

impl SpanExport {
    pub fn configure(&self, settings: &Tracing, collector: Option<Collector>) {
        if self.collector() == collector {
            return;
        }
        let Some(collector) = collector else {
            *self.collector.lock() = None;
            return drop(self.exporter.send_replace(None));
        };
        let names = [("service.name", &settings.service_name), ("host.name", &settings.host_name)];
        let resource = names.into_iter().filter(|(_, name)| !name.is_empty());
        let started =
            Exporter::start(collector.clone(), resource.map(|(key, name)| (key, name.clone().into())).collect());
        *self.collector.lock() = Some((collector, started.as_ref().err().map(ToString::to_string)));
        self.exporter.send_replace(started.ok());
    }

    pub fn collector(&self) -> Option<Collector> {
        self.collector.lock().as_ref().map(|(collector, _)| collector.clone())
    }

    /// `None` without a collector.
    pub fn report(&self) -> Option<SpanReport> {
        let problem = self.collector.lock().as_ref()?.1.clone();
        let Some(exporter) = &*self.exporter.borrow() else {
            return Some(SpanReport { problem, ..SpanReport::default() });
        };
        let counters = exporter.counters();
        Some(SpanReport {
            exported: counters.exported,
            dropped_queue_full: counters.dropped_queue_full,
            dropped_export_failed: counters.dropped_failed,
            problem: exporter.last_error(),
        })
    }

    /// Blocks for a short time at most.
    pub fn flush(&self) {
        if let Some(exporter) = &*self.exporter.borrow() {
            exporter.flush(FLUSH_TIMEOUT);
        }
    }
}

impl SpanReport {
    pub fn metric_families(&self) -> Vec<Family> {
        let dropped = [("queue_full", self.dropped_queue_full), ("export_failed", self.dropped_export_failed)];
        vec![
            Family::counter("meshctl_ingress_spans_exported_total", "Spans that the collector has accepted.")
                .series([(Vec::new(), self.exported as f64)]),
            Family::counter("meshctl_ingress_spans_dropped_total", "Spans that were lost, by reason.")
                .series(dropped.map(|(reason, count)| (vec![("reason", reason.to_owned())], count as f64))),
        ]
    }
}

pub fn span(record: &Record<'_>, request: &RequestHead, context: &SpanContext) -> Span {
    let end = SystemTime::now();
    let method = METHODS.into_iter().find(|method| *method == request.method);
    // A route's name is its host, its path and its conditions, whose values may be secrets.
    let route = record.edge.route.split(' ').next().unwrap_or_default();
    let template = route.find('/').map(|slash| &route[slash..]);
    let mut attributes = Vec::with_capacity(20);
    add_request(record, request, method, &mut attributes);
    attributes.extend(template.map(|path| ("http.route", path.into())));
    add_outcome(record, route, &mut attributes);
    let is_error = record.effective_status() >= 500;
    if is_error {
        attributes.push(("error.type", record.effective_status().to_string().into()));
    }
    let verb = method.unwrap_or("HTTP");
    Span {
        trace_id: context.trace_id().0,
        span_id: context.span_id(),
        parent_span_id: context.parent_id(),
        trace_state: context.state(&request.headers),
        name: template.map_or_else(|| verb.to_owned(), |path| [verb, " ", path].concat()),
        kind: SpanKind::Server,
        start: end.checked_sub(record.took).unwrap_or(end),
        end,
        attributes,
        error: is_error.then(|| record.cause.as_ref().map(Cause::to_string).unwrap_or_default()),
    }
}

fn add_request(record: &Record<'_>, request: &RequestHead, method: Option<&str>, to: &mut Attributes) {
    let (scheme, default_port) = if record.is_secure { ("https", 443) } else { ("http", 80) };
    let with_port = request.host.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse::<u16>().ok()?)));
    let (host, port) = with_port.unwrap_or((&request.host, default_port));
    let version = match request.version {
        Version::Http10 => "1.0",
        Version::Http11 => "1.1",
        Version::Http2 => "2",
    };
    to.extend([
        ("http.request.method", method.unwrap_or("_OTHER").into()),
        ("url.scheme", scheme.into()),
        ("url.path", excerpt(request.path()).into()),
        ("server.address", excerpt(host.trim_matches(['[', ']'])).into()),
        ("server.port", port.into()),
        ("client.address", record.client.to_string().into()),
        ("network.peer.address", record.peer.ip().to_string().into()),
        ("network.peer.port", record.peer.port().into()),
        ("network.protocol.version", version.into()),
    ]);
    if method.is_none() {
        to.push(("http.request.method_original", excerpt(&request.method).into()));
    }
    if let Some(agent) = request.headers.get(name::USER_AGENT) {
        to.push(("user_agent.original", excerpt(&String::from_utf8_lossy(agent)).into()));
    }
}

fn add_outcome(record: &Record<'_>, route: &str, to: &mut Attributes) {
    let size = |bytes: u64| Value::Int(i64::try_from(bytes).unwrap_or(i64::MAX));
    to.extend([
        ("http.response.status_code", record.status.into()),
        ("http.request.body.size", size(record.request_bytes)),
        ("http.response.body.size", size(record.response_bytes)),
    ]);
    to.extend(record.grpc_status.map(|code| ("rpc.grpc.status_code", u16::from(code).into())));
    if !route.is_empty() {
        to.extend([("meshctl.route", route.into()), ("meshctl.service", (&**record.edge.service).into())]);
    }
    to.extend(record.edge.instance.map(|address| ("meshctl.instance", address.to_string().into())));
    if record.retries > 0 {
        to.push(("meshctl.retries", u16::from(record.retries).into()));
    }
}
