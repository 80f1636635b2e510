//! Causes, and their merging into a short list.

use model::{AllocId, Allocation, Timestamp};
use ordered::SharedSort;
use std::cmp::Reverse;
use std::collections::BTreeMap;

const CAUSES_MAX: usize = 8;
/// Messages and hints quote what tasks and checks printed.
const TEXT_CHARS_MAX: usize = 400;

/// A reason why something does not work, for all allocations that share it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    pub kind: CauseKind,
    pub severity: Severity,
    /// It explains other causes of the same severity, and so precedes them.
    pub is_root: bool,
    /// One line, without what differs between allocations, such as addresses.
    pub message: String,
    /// A detail or the next step. May be empty.
    pub hint: String,
    /// Empty if the cause concerns the whole job.
    pub group: String,
    pub task: String,
    /// The number of allocations affected.
    pub count: u32,
    /// The allocation that was affected last.
    pub origin: Option<Origin>,
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub alloc_id: AllocId,
    pub node_name: String,
    pub job_version: u64,
    /// Whether the cause's task has run there and keeps its output.
    pub has_logs: bool,
}

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something is broken now.
    Error,
    /// Something holds up a start and may pass without anybody's help, or is worth a warning.
    Waiting,
    /// Something failed, and was restarted, replaced or rolled back.
    Past,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CauseKind {
    Check,
    Exit,
    OutOfMemory,
    CrashLoop,
    Image,
    Artifact,
    Template,
    /// A variable, key, service, secret or volume that a task waits for.
    MissingData,
    /// Any other reason why a task does not start.
    Start,
    /// An allocation used more disk or time than its job allows.
    Limit,
    Node,
    Resources,
    Constraint,
    Ports,
    Quota,
    Dependency,
    Evaluation,
    Deployment,
    Traffic,
    Promotion,
    /// A restart or a move waits until more allocations are available.
    Gate,
    /// A node fetches what a replacement needs, or has failed to.
    Preparation,
    /// A route tag has no effect, because the namespace cannot have its host or port.
    Route,
    /// The group's egress policy has denied a connection.
    Egress,
}

/// The most important causes, worst first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Causes {
    pub listed: Vec<Cause>,
    pub omitted: usize,
}

impl Cause {
    pub(crate) fn new(kind: CauseKind, severity: Severity, message: impl AsRef<str>) -> Self {
        Self {
            kind,
            severity,
            is_root: false,
            message: one_line(message.as_ref()),
            hint: String::new(),
            group: String::new(),
            task: String::new(),
            count: 0,
            origin: None,
            at: Timestamp::NEVER,
        }
    }

    pub(crate) fn with_hint(self, hint: impl AsRef<str>) -> Self {
        Self { hint: one_line(hint.as_ref()), ..self }
    }

    pub(crate) fn in_alloc(self, alloc: &Allocation) -> Self {
        use CauseKind::{Check, CrashLoop, Exit, Limit, OutOfMemory};
        let task = alloc.task_group().and_then(|group| group.tasks.iter().find(|task| task.name == self.task));
        let has_logs = matches!(self.kind, Check | Exit | OutOfMemory | CrashLoop | Limit)
            && task.is_some_and(|task| !task.logs.disabled);
        let node_name = alloc.node_name.clone();
        let job_version = alloc.job.version;
        Self {
            group: alloc.group.clone(),
            count: 1,
            origin: Some(Origin { alloc_id: alloc.id, node_name, job_version, has_logs }),
            at: if self.at == Timestamp::NEVER { alloc.modified_at } else { self.at },
            ..self
        }
    }

    pub(crate) fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }

    /// A deployment's failure comes after what caused it. Once it is rolled back it comes first, because it explains why
    /// the others are listed.
    fn rank(&self) -> impl Ord + use<> {
        let is_outcome = matches!(self.kind, CauseKind::Deployment | CauseKind::Traffic);
        (self.severity, !self.is_root, is_outcome != (self.severity == Severity::Past), Reverse(self.count))
    }
}

impl Causes {
    pub fn first(&self) -> Option<&Cause> {
        self.listed.first()
    }
}

impl FromIterator<Cause> for Causes {
    /// Causes of one group with the same message become the worst and newest of them, with the sum of their counts.
    fn from_iter<I: IntoIterator<Item = Cause>>(causes: I) -> Self {
        let mut merged: BTreeMap<(String, String), Cause> = BTreeMap::new();
        for cause in causes {
            let known = merged.entry((cause.group.clone(), cause.message.clone()));
            let known = known.or_insert_with(|| Cause { count: 0, ..cause.clone() });
            let count = known.count.saturating_add(cause.count);
            if (cause.severity, !cause.is_root, Reverse(cause.at)) < (known.severity, !known.is_root, Reverse(known.at))
            {
                *known = cause;
            }
            known.count = count;
        }
        let mut listed: Vec<Cause> = merged.into_values().collect();
        listed.shared_sort_by_key(Cause::rank);
        let omitted = listed.len().saturating_sub(CAUSES_MAX);
        listed.truncate(CAUSES_MAX);
        Self { listed, omitted }
    }
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Waiting => "waiting",
            Self::Past => "past",
        }
    }
}

impl CauseKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Exit => "exit",
            Self::OutOfMemory => "out_of_memory",
            Self::CrashLoop => "crash_loop",
            Self::Image => "image",
            Self::Artifact => "artifact",
            Self::Template => "template",
            Self::MissingData => "missing_data",
            Self::Start => "start",
            Self::Limit => "limit",
            Self::Node => "node",
            Self::Resources => "resources",
            Self::Constraint => "constraint",
            Self::Ports => "ports",
            Self::Quota => "quota",
            Self::Dependency => "dependency",
            Self::Evaluation => "evaluation",
            Self::Deployment => "deployment",
            Self::Traffic => "traffic",
            Self::Promotion => "promotion",
            Self::Gate => "gate",
            Self::Preparation => "preparation",
            Self::Route => "route",
            Self::Egress => "egress",
        }
    }
}

pub(crate) fn one_line(text: &str) -> String {
    usertext::shorten(text, TEXT_CHARS_MAX).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// "1 node", "2 nodes".
pub(crate) fn counted(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
