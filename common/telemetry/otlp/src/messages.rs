//! Converts records to OTLP's protobuf messages.

use crate::{Attributes, SpanKind, Value};
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span, status};
use prost::Message;
use std::time::SystemTime;

/// `google.rpc.Status`, the body of an error.
#[derive(Message)]
pub(crate) struct RpcStatus {
    #[prost(string, tag = "2")]
    pub message: String,
}

pub(crate) fn traces(resources: Vec<(Attributes, Vec<crate::Span>)>) -> Vec<u8> {
    let resource_spans = resources.into_iter().map(|(attributes, spans)| {
        let spans = spans.into_iter().map(to_span).collect();
        let scope_spans = vec![ScopeSpans { scope: Some(scope()), spans, ..Default::default() }];
        ResourceSpans { resource: Some(resource(attributes)), scope_spans, ..Default::default() }
    });
    ExportTraceServiceRequest { resource_spans: resource_spans.collect() }.encode_to_vec()
}

pub(crate) fn logs(resources: Vec<(Attributes, Vec<crate::LogRecord>)>) -> Vec<u8> {
    let resource_logs = resources.into_iter().map(|(attributes, records)| {
        let log_records = records.into_iter().map(to_log_record).collect();
        let scope_logs = vec![ScopeLogs { scope: Some(scope()), log_records, ..Default::default() }];
        ResourceLogs { resource: Some(resource(attributes)), scope_logs, ..Default::default() }
    });
    ExportLogsServiceRequest { resource_logs: resource_logs.collect() }.encode_to_vec()
}

fn scope() -> InstrumentationScope {
    let version = env!("CARGO_PKG_VERSION").to_owned();
    InstrumentationScope { name: "meshctl".to_owned(), version, ..Default::default() }
}

fn resource(attributes: Attributes) -> Resource {
    Resource { attributes: key_values(attributes), ..Default::default() }
}

fn to_span(span: crate::Span) -> Span {
    Span {
        trace_id: span.trace_id.to_vec(),
        span_id: span.span_id.to_vec(),
        trace_state: span.trace_state,
        parent_span_id: span.parent_span_id.map(Vec::from).unwrap_or_default(),
        name: span.name,
        kind: match span.kind {
            SpanKind::Server => span::SpanKind::Server.into(),
            SpanKind::Client => span::SpanKind::Client.into(),
        },
        start_time_unix_nano: unix_nanos(span.start),
        end_time_unix_nano: unix_nanos(span.end),
        attributes: key_values(span.attributes),
        status: span.error.map(|message| Status { message, code: status::StatusCode::Error.into() }),
        ..Default::default()
    }
}

fn to_log_record(record: crate::LogRecord) -> LogRecord {
    LogRecord {
        time_unix_nano: unix_nanos(record.time),
        body: Some(any_value(Value::Text(record.body))),
        attributes: key_values(record.attributes),
        observed_time_unix_nano: unix_nanos(record.time),
        ..Default::default()
    }
}

fn key_values(attributes: Attributes) -> Vec<KeyValue> {
    let pairs = attributes.into_iter().map(|(key, value)| (key.to_owned(), Some(any_value(value))));
    pairs.map(|(key, value)| KeyValue { key, value, ..Default::default() }).collect()
}

fn any_value(value: Value) -> AnyValue {
    let value = match value {
        Value::Text(text) => any_value::Value::StringValue(text),
        Value::Bool(flag) => any_value::Value::BoolValue(flag),
        Value::Int(number) => any_value::Value::IntValue(number),
    };
    AnyValue { value: Some(value) }
}

fn unix_nanos(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos().try_into().unwrap_or(u64::MAX))
}
