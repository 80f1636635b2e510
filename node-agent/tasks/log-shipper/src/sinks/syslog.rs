//! Lines as syslog messages, with the labels as structured data.

use super::severity;
use crate::record::{Chunk, Line, LineKind, NodeLabels};
use syslog::Message;

pub(super) fn messages(node: &NodeLabels, chunk: &Chunk, facility: u8, bytes_max: usize) -> Vec<Vec<u8>> {
    let identifier = chunk.identifier();
    let labels = chunk.labels(node);
    let encode = |line: &Line| {
        let lost_bytes = line.lost_bytes().map(|bytes| bytes.to_string());
        let lost_bytes = lost_bytes.as_deref().map(|bytes| ("lost_bytes", bytes));
        let message = Message {
            facility,
            severity: severity(chunk.stream, line),
            time: line.time,
            hostname: &node.name,
            app_name: &identifier,
            proc_id: chunk.alloc.id.split('-').next().unwrap_or_default(),
            msg_id: chunk.stream.as_str(),
            parameters: &labels.into_iter().chain(lost_bytes).collect::<Vec<_>>(),
            text: &line.text,
            is_partial: line.kind == LineKind::Partial,
        };
        message.encode(bytes_max)
    };
    chunk.lines.iter().flat_map(encode).collect()
}
