//! The fields of OTLP's protobuf messages that we use. Traces and logs have the same envelope, so one serves both.
//!
//! `opentelemetry-proto` has all of them, but depends on OpenTelemetry's SDK. Only the tests use it, to decode these.

use crate::{Attributes, SpanKind, Value};
use prost::{Message, Oneof};
use std::time::SystemTime;

const SPAN_KIND_SERVER: i32 = 2;
const SPAN_KIND_CLIENT: i32 = 3;
const STATUS_CODE_ERROR: i32 = 2;

/// Encodes an export request from resources and their encoded records.
pub(crate) fn request(resources: impl Iterator<Item = (Attributes, Vec<Vec<u8>>)>) -> Vec<u8> {
    let scope = Scope { name: "meshctl".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
    let resources = resources.map(|(attributes, records)| ResourceRecords {
        resource: Some(Resource { attributes: key_values(attributes) }),
        scopes: vec![ScopeRecords { scope: Some(scope.clone()), records }],
    });
    Request { resources: resources.collect() }.encode_to_vec()
}

pub(crate) fn span(span: crate::Span) -> Vec<u8> {
    let message = Span {
        trace_id: span.trace_id.to_vec(),
        span_id: span.span_id.to_vec(),
        trace_state: span.trace_state,
        parent_span_id: span.parent_span_id.map(Vec::from).unwrap_or_default(),
        name: span.name,
        kind: match span.kind {
            SpanKind::Server => SPAN_KIND_SERVER,
            SpanKind::Client => SPAN_KIND_CLIENT,
        },
        start_time_unix_nano: unix_nanos(span.start),
        end_time_unix_nano: unix_nanos(span.end),
        attributes: key_values(span.attributes),
        status: span.error.map(|message| SpanStatus { message, code: STATUS_CODE_ERROR }),
    };
    message.encode_to_vec()
}

pub(crate) fn log_record(record: crate::LogRecord) -> Vec<u8> {
    let message = LogRecord {
        time_unix_nano: unix_nanos(record.time),
        body: Some(Value::Text(record.body).into()),
        attributes: key_values(record.attributes),
        observed_time_unix_nano: unix_nanos(record.time),
    };
    message.encode_to_vec()
}

fn key_values(attributes: Attributes) -> Vec<KeyValue> {
    attributes.into_iter().map(|(key, value)| KeyValue { key: key.to_owned(), value: Some(value.into()) }).collect()
}

fn unix_nanos(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos().try_into().unwrap_or(u64::MAX))
}

/// `ExportTraceServiceResponse` and `ExportLogsServiceResponse`.
#[derive(Message)]
pub(crate) struct Response {
    #[prost(message, optional, tag = "1")]
    pub partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
pub(crate) struct PartialSuccess {
    #[prost(int64, tag = "1")]
    pub rejected: i64,
    #[prost(string, tag = "2")]
    pub error_message: String,
}

/// `google.rpc.Status`, the body of an error.
#[derive(Message)]
pub(crate) struct Status {
    #[prost(string, tag = "2")]
    pub message: String,
}

#[derive(Message)]
struct Request {
    #[prost(message, repeated, tag = "1")]
    resources: Vec<ResourceRecords>,
}

#[derive(Message)]
struct ResourceRecords {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scopes: Vec<ScopeRecords>,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeRecords {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    /// An embedded message has the encoding of `bytes`.
    #[prost(bytes = "vec", repeated, tag = "2")]
    records: Vec<Vec<u8>>,
}

#[derive(Clone, Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    version: String,
}

#[derive(Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<SpanStatus>,
}

#[derive(Message)]
struct SpanStatus {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Message)]
struct LogRecord {
    #[prost(fixed64, tag = "1")]
    time_unix_nano: u64,
    #[prost(message, optional, tag = "5")]
    body: Option<AnyValue>,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<KeyValue>,
    #[prost(fixed64, tag = "11")]
    observed_time_unix_nano: u64,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

#[derive(Message)]
struct AnyValue {
    #[prost(oneof = "Variant", tags = "1, 2, 3")]
    value: Option<Variant>,
}

#[derive(Oneof)]
enum Variant {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(bool, tag = "2")]
    Bool(bool),
    #[prost(int64, tag = "3")]
    Int(i64),
}

impl From<Value> for AnyValue {
    fn from(value: Value) -> Self {
        let variant = match value {
            Value::Text(text) => Variant::Text(text),
            Value::Bool(flag) => Variant::Bool(flag),
            Value::Int(number) => Variant::Int(number),
        };
        Self { value: Some(variant) }
    }
}
