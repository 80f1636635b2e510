//! Lines, and the labels that say whose they are.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::SystemTime;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLabels {
    pub id: String,
    pub name: String,
}

/// An allocation whose output is shipped. Checkpoints contain it, so the names of its fields are a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocLogs {
    pub id: String,
    pub namespace: String,
    pub job: String,
    pub group: String,
    pub tasks: Vec<TaskLogs>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLogs {
    pub name: String,
    /// The size at which its files are rotated.
    pub file_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

/// Consecutive lines of one stream of one task.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub alloc: Arc<AllocLogs>,
    pub task: String,
    pub stream: Stream,
    pub lines: Vec<Line>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// When the line's file was last written, as of reading it. The files have no times of single lines.
    pub time: SystemTime,
    pub text: String,
    pub kind: LineKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineKind {
    Complete,
    /// It continues in the next record.
    Partial,
    /// Not the task's text, but a notice that this much of it is missing here.
    Gap {
        lost_bytes: u64,
    },
}

impl Stream {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

impl Chunk {
    /// The name of the program in syslog and the journal. It has a dot, so no task passes for a daemon such as `sshd`.
    pub fn identifier(&self) -> String {
        format!("{}.{}", self.alloc.job.replace('/', "_"), self.task)
    }

    pub fn labels<'a>(&'a self, node: &'a NodeLabels) -> [(&'static str, &'a str); 8] {
        [
            ("namespace", &self.alloc.namespace),
            ("job", &self.alloc.job),
            ("group", &self.alloc.group),
            ("task", &self.task),
            ("alloc_id", &self.alloc.id),
            ("node", &node.name),
            ("node_id", &node.id),
            ("stream", self.stream.as_str()),
        ]
    }
}

impl Line {
    pub fn gap(time: SystemTime, lost_bytes: u64) -> Self {
        let text = format!("meshctl: about {lost_bytes} bytes of output were deleted before they could be shipped");
        Self { time, text, kind: LineKind::Gap { lost_bytes } }
    }

    pub fn lost_bytes(&self) -> Option<u64> {
        if let LineKind::Gap { lost_bytes } = self.kind { Some(lost_bytes) } else { None }
    }
}
