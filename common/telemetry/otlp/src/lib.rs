//! Exports spans and log records to an OpenTelemetry collector: OTLP over HTTP, with protobuf bodies.
//!
//! ```text
//! Exporter::send ─► bounded queue ─► batch ─► Client::export ─► collector
//!   never waits     drops when full    ▲            │ 429, 502, 503, 504, no answer
//!                                      └─ Backoff ◄─┘
//! ```
//!
//! A caller whose records already wait elsewhere, such as in log files, uses [`Client`] and [`BACKOFF`] directly.

mod client;
mod collector;
mod exporter;
mod messages;
#[cfg(feature = "mock")]
pub mod mock;
mod records;
#[cfg(test)]
mod tests;

pub use client::{Accepted, Client, Error};
pub use collector::{Collector, TlsFiles};
pub use exporter::{BACKOFF, Counters, Exporter};
pub use records::{Attributes, Batch, LogRecord, Signal, Span, SpanKind, Value};
