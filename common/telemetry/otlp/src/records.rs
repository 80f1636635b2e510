//! What is exported.

use crate::messages;
use bytes::Bytes;
use std::marker::PhantomData;
use std::time::SystemTime;

pub type Attributes = Vec<(&'static str, Value)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Text(String),
    Int(i64),
    Bool(bool),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub trace_id: [u8; 16],
    pub span_id: [u8; 8],
    pub parent_span_id: Option<[u8; 8]>,
    /// The value of W3C's `tracestate`.
    pub trace_state: String,
    pub name: String,
    pub kind: SpanKind,
    pub start: SystemTime,
    pub end: SystemTime,
    pub attributes: Attributes,
    /// Sets the status to `ERROR`, with this message.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    Server,
    Client,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub time: SystemTime,
    pub body: String,
    pub attributes: Attributes,
}

/// A kind of record.
pub trait Signal: Sized + Send + 'static {
    /// The path to which records of this kind are posted.
    const PATH: &'static str;

    /// The request that exports these records, grouped by the attributes of their resource.
    fn encode(resources: Vec<(Attributes, Vec<Self>)>) -> Vec<u8>;
}

/// The body of one request.
#[derive(Clone, Debug)]
pub struct Batch<S> {
    pub(crate) body: Bytes,
    pub(crate) records: u64,
    signal: PhantomData<fn(S)>,
}

impl<S: Signal> Batch<S> {
    /// Encodes records, grouped by the attributes of the resource that produced them.
    pub fn new(resources: impl IntoIterator<Item = (Attributes, Vec<S>)>) -> Self {
        let resources: Vec<_> = resources.into_iter().collect();
        let records = resources.iter().map(|(_, group)| group.len() as u64).sum();
        Self { body: S::encode(resources).into(), records, signal: PhantomData }
    }
}

impl Signal for Span {
    const PATH: &'static str = "/v1/traces";

    fn encode(resources: Vec<(Attributes, Vec<Self>)>) -> Vec<u8> {
        messages::traces(resources)
    }
}

impl Signal for LogRecord {
    const PATH: &'static str = "/v1/logs";

    fn encode(resources: Vec<(Attributes, Vec<Self>)>) -> Vec<u8> {
        messages::logs(resources)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

impl From<u16> for Value {
    fn from(number: u16) -> Self {
        Self::Int(number.into())
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}
