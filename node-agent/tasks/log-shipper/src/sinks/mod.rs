//! The kinds of sink: how each encodes lines, and sends them.

mod journald;
mod otlp;
mod syslog;

use crate::record::{Chunk, Line, NodeLabels, Stream};
use ::otlp::{Batch, Client, Collector, LogRecord};
use ::syslog::{Sender, Severity, Transport};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinkConfig {
    Otlp(Collector),
    Syslog { transport: Transport, facility: u8, timeout: Duration },
    Journald { socket: PathBuf, timeout: Duration },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Otlp(#[from] ::otlp::Error),
    #[error("the collector rejected {} records: {}", .0.rejected, .0.message)]
    PartlyRejected(::otlp::Accepted),
    #[error(transparent)]
    Socket(#[from] ::syslog::Error),
}

/// A sink, with the batch that it is to send.
pub(crate) struct Sink {
    node: NodeLabels,
    kind: Kind,
}

enum Kind {
    Otlp { client: Box<Client>, batch: Option<Batch<LogRecord>> },
    Socket { sender: Sender, format: Format, messages: VecDeque<Vec<u8>> },
}

#[derive(Clone, Copy)]
enum Format {
    Syslog { facility: u8, bytes_max: usize },
    Journald,
}

impl Sink {
    pub fn new(config: SinkConfig, node: NodeLabels) -> Result<Self, ::otlp::Error> {
        let socket = |format, transport, timeout| Kind::Socket {
            sender: Sender::new(transport, timeout),
            format,
            messages: VecDeque::new(),
        };
        let kind = match config {
            SinkConfig::Otlp(collector) => Kind::Otlp { client: Box::new(Client::new(collector)?), batch: None },
            SinkConfig::Syslog { transport, facility, timeout } => {
                socket(Format::Syslog { facility, bytes_max: transport.message_bytes_max() }, transport, timeout)
            }
            SinkConfig::Journald { socket: path, timeout } => socket(Format::Journald, Transport::Unix(path), timeout),
        };
        Ok(Self { node, kind })
    }

    /// Sets what [`Self::send`] sends.
    pub fn load(&mut self, chunks: Vec<Chunk>) {
        let node = &self.node;
        match &mut self.kind {
            Kind::Otlp { batch, .. } => *batch = Some(otlp::batch(node, chunks)),
            Kind::Socket { format, messages, .. } => {
                let encode = |chunk| match *format {
                    Format::Syslog { facility, bytes_max } => syslog::messages(node, chunk, facility, bytes_max),
                    Format::Journald => journald::entries(node, chunk),
                };
                *messages = chunks.iter().flat_map(encode).collect();
            }
        }
    }

    /// Makes one attempt.
    pub async fn send(&mut self) -> Result<(), SendError> {
        match &mut self.kind {
            Kind::Otlp { batch: None, .. } => Ok(()),
            Kind::Otlp { client, batch: Some(batch) } => match client.export(batch).await? {
                accepted if accepted.rejected > 0 => Err(SendError::PartlyRejected(accepted)),
                _ => Ok(()),
            },
            Kind::Socket { sender, messages, .. } => Ok(sender.send(messages).await?),
        }
    }
}

impl SendError {
    /// How many of a batch's records are refused for good; `None` if it is to be sent again.
    pub fn rejected(&self, records: u64) -> Option<u64> {
        match self {
            // OTLP says to drop these. But a token can be renewed, and the output waits in its files.
            Self::Otlp(::otlp::Error::Status { status, .. }) if matches!(status.as_u16(), 401 | 403) => None,
            Self::Otlp(error) => (!error.is_retryable()).then_some(records),
            Self::PartlyRejected(accepted) => Some(accepted.rejected),
            Self::Socket(_) => None,
        }
    }

    pub fn retry_after(&self) -> Option<Duration> {
        if let Self::Otlp(error) = self { error.retry_after() } else { None }
    }
}

/// As Docker's log drivers assign it.
fn severity(stream: Stream, line: &Line) -> Severity {
    match stream {
        _ if line.lost_bytes().is_some() => Severity::Warning,
        Stream::Stdout => Severity::Info,
        Stream::Stderr => Severity::Error,
    }
}
