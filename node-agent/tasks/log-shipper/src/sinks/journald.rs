//! Lines as entries in journald's native protocol, one for each datagram.

use super::severity;
use crate::record::{Chunk, Line, LineKind, NodeLabels};

pub(super) fn entries(node: &NodeLabels, chunk: &Chunk) -> Vec<Vec<u8>> {
    let mut labels = Vec::new();
    add_field(&mut labels, "SYSLOG_IDENTIFIER", &chunk.identifier());
    for (name, value) in chunk.labels(node) {
        add_field(&mut labels, &format!("MESHCTL_{}", name.to_ascii_uppercase()), value);
    }
    let encode = |line: &Line| {
        let mut entry = labels.clone();
        add_field(&mut entry, "PRIORITY", &(severity(chunk.stream, line) as u8).to_string());
        match line.kind {
            LineKind::Complete => {}
            LineKind::Partial => add_field(&mut entry, "MESHCTL_PARTIAL", "true"),
            LineKind::Gap { lost_bytes } => add_field(&mut entry, "MESHCTL_LOST_BYTES", &lost_bytes.to_string()),
        }
        add_field(&mut entry, "MESSAGE", &line.text);
        entry
    };
    chunk.lines.iter().map(encode).collect()
}

/// Always uses the form with a length, in which no value can begin another field.
fn add_field(entry: &mut Vec<u8>, name: &str, value: &str) {
    for part in [name.as_bytes(), b"\n", &(value.len() as u64).to_le_bytes(), value.as_bytes(), b"\n"] {
        entry.extend_from_slice(part);
    }
}
