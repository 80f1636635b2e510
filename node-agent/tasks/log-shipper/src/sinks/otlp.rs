//! Lines as OTLP log records. A task is a resource, with the names of OpenTelemetry's semantic conventions where they
//! have one.

use crate::record::{Chunk, Line, LineKind, NodeLabels, Stream};
use otlp::{Attributes, Batch, LogRecord};

pub(super) fn batch(node: &NodeLabels, chunks: Vec<Chunk>) -> Batch<LogRecord> {
    Batch::new(chunks.into_iter().map(|chunk| {
        let resource = resource(node, &chunk);
        let stream = chunk.stream;
        (resource, chunk.lines.into_iter().map(|line| record(stream, line)).collect())
    }))
}

fn resource(node: &NodeLabels, Chunk { alloc, task, .. }: &Chunk) -> Attributes {
    let attributes = [
        ("service.name", &alloc.job),
        ("service.namespace", &alloc.namespace),
        ("service.instance.id", &alloc.id),
        ("host.name", &node.name),
        ("meshctl.namespace", &alloc.namespace),
        ("meshctl.job", &alloc.job),
        ("meshctl.group", &alloc.group),
        ("meshctl.task", task),
        ("meshctl.alloc_id", &alloc.id),
        ("meshctl.node", &node.name),
        ("meshctl.node_id", &node.id),
    ];
    attributes.map(|(name, value)| (name, value.as_str().into())).into()
}

fn record(stream: Stream, Line { time, text, kind }: Line) -> LogRecord {
    let mut attributes = vec![("log.iostream", stream.as_str().into())];
    attributes.extend(match kind {
        LineKind::Complete => None,
        LineKind::Partial => Some(("meshctl.partial", true.into())),
        LineKind::Gap { lost_bytes } => {
            Some(("meshctl.lost_bytes", i64::try_from(lost_bytes).unwrap_or(i64::MAX).into()))
        }
    });
    LogRecord { time, body: text, attributes }
}
