//! Files that are put into a task's directory before it starts: artifacts, templates and volumes.

use crate::namespace;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A file or archive to download into the task's directory.
///
/// Agents store the `Debug` form of this type to recognize finished downloads. If that form changes, an upgrade
/// downloads every artifact again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Artifact {
    /// A URL in one of go-getter's forms.
    pub source: String,
    /// Relative to the task's directory; `local/` by default.
    pub destination: String,
    pub mode: ArtifactMode,
    /// `checksum`, `archive`, `ref`, `depth`, ...
    pub options: BTreeMap<String, String>,
    pub headers: BTreeMap<String, String>,
    /// Accept any TLS certificate.
    pub insecure: bool,
    /// Make the task's user the owner of the downloaded files.
    pub chown: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArtifactMode {
    /// Archives are unpacked into `destination`; single files are stored there.
    Any,
    /// `destination` is the file's name.
    File,
    /// `destination` is a directory.
    Dir,
}

/// A file rendered from a template, and rendered again whenever its data change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template {
    pub source: TemplateSource,
    /// Relative to the task's directory.
    pub destination: String,
    pub on_change: ChangeMode,
    /// Delay changes by a random part of this time, so that not all allocations react at once.
    pub splay: Duration,
    /// File mode bits, at most 0o777.
    pub perms: u32,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub left_delimiter: String,
    pub right_delimiter: String,
    /// Set the lines `KEY=value` as environment variables of the task.
    pub env: bool,
    /// Render only once.
    pub once: bool,
    pub error_on_missing_key: bool,
    /// Minimum and maximum time to wait for data to settle before rendering again.
    pub wait: Option<(Duration, Duration)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplateSource {
    /// The template's text.
    Inline(String),
    /// A template file in the task's directory, for example from an artifact.
    File(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeMode {
    Noop,
    Restart,
    /// Sends this signal, given by its full name.
    Signal(String),
    Script(ChangeScript),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeScript {
    pub command: String,
    pub args: Vec<String>,
    pub timeout: Duration,
    pub fail_on_error: bool,
}

/// A volume that a group requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeRequest {
    pub name: String,
    pub kind: VolumeKind,
    /// The volume's name: on the node for host volumes, in the cluster for CSI volumes.
    pub source: String,
    pub read_only: bool,
    /// Each slot has a volume of its own: `source` is followed by `[<slot>]`.
    pub per_alloc: bool,
    pub access: VolumeAccess,
    /// For CSI volumes: overrides the volume's own mount options.
    pub mount: MountOptions,
    /// Place replacements of the allocation on the same node, where the data are.
    pub sticky: bool,
}

/// How to mount a filesystem. Empty values leave it to the plugin.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MountOptions {
    pub fs_type: String,
    pub flags: Vec<String>,
}

/// How allocations may share a volume. Host volumes and CSI volumes have access modes of their own, two of
/// which share a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum VolumeAccess {
    #[default]
    Writer,
    /// The allocation does not write.
    Reader,
    /// No other allocation uses the volume.
    SingleWriter,
    MultiWriter,
    /// Any number of nodes, all of which only read.
    SharedReader,
    /// Any number of nodes, of which one writes.
    SharedSingleWriter,
    SharedWriter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeKind {
    /// A directory from the node's configuration.
    Host,
    /// A volume mounted by a storage plugin.
    Csi,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeMount {
    /// The name of the group's volume to mount.
    pub volume: String,
    /// An absolute path in the task's view.
    pub destination: String,
    pub read_only: bool,
    pub propagation: Propagation,
}

/// Whether mounts that are made below the volume later become visible on the other side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Propagation {
    #[default]
    Private,
    /// The task sees mounts that the node makes.
    HostToTask,
    Bidirectional,
}

impl VolumeAccess {
    pub const HOST: [VolumeAccess; 4] =
        [VolumeAccess::Writer, VolumeAccess::Reader, VolumeAccess::SingleWriter, VolumeAccess::MultiWriter];
    pub const CSI: [VolumeAccess; 5] = [
        VolumeAccess::Writer,
        VolumeAccess::Reader,
        VolumeAccess::SharedReader,
        VolumeAccess::SharedSingleWriter,
        VolumeAccess::SharedWriter,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            VolumeAccess::Writer => "single-node-writer",
            VolumeAccess::Reader => "single-node-reader-only",
            VolumeAccess::SingleWriter => "single-node-single-writer",
            VolumeAccess::MultiWriter => "single-node-multi-writer",
            VolumeAccess::SharedReader => "multi-node-reader-only",
            VolumeAccess::SharedSingleWriter => "multi-node-single-writer",
            VolumeAccess::SharedWriter => "multi-node-multi-writer",
        }
    }

    pub fn reads_only(self) -> bool {
        matches!(self, VolumeAccess::Reader | VolumeAccess::SharedReader)
    }

    pub fn is_single_node(self) -> bool {
        !matches!(self, VolumeAccess::SharedReader | VolumeAccess::SharedSingleWriter | VolumeAccess::SharedWriter)
    }
}

impl VolumeKind {
    pub const ALL: [VolumeKind; 2] = [VolumeKind::Host, VolumeKind::Csi];

    pub fn as_str(self) -> &'static str {
        match self {
            VolumeKind::Host => "host",
            VolumeKind::Csi => "csi",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text)
    }

    /// The access modes that volumes of this kind have.
    pub fn access(self) -> &'static [VolumeAccess] {
        match self {
            VolumeKind::Host => &VolumeAccess::HOST,
            VolumeKind::Csi => &VolumeAccess::CSI,
        }
    }

    pub fn parse_access(self, text: &str) -> Option<VolumeAccess> {
        self.access().iter().copied().find(|access| access.as_str() == text)
    }
}

impl Propagation {
    pub const ALL: [Propagation; 3] = [Propagation::Private, Propagation::HostToTask, Propagation::Bidirectional];

    pub fn as_str(self) -> &'static str {
        match self {
            Propagation::Private => "private",
            Propagation::HostToTask => "host-to-task",
            Propagation::Bidirectional => "bidirectional",
        }
    }
}

impl ArtifactMode {
    /// The default destination of an artifact from `source`. A file needs a name.
    pub fn default_destination(self, source: &str) -> String {
        let path = source.split_once('?').map_or(source, |(path, _)| path).trim_end_matches('/');
        match self {
            ArtifactMode::File => format!("local/{}", path.rsplit('/').next().unwrap_or_default()),
            ArtifactMode::Any | ArtifactMode::Dir => "local/".to_owned(),
        }
    }

    pub const ALL: [ArtifactMode; 3] = [ArtifactMode::Any, ArtifactMode::File, ArtifactMode::Dir];

    pub fn as_str(self) -> &'static str {
        match self {
            ArtifactMode::Any => "any",
            ArtifactMode::File => "file",
            ArtifactMode::Dir => "dir",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.as_str() == text)
    }
}

impl VolumeRequest {
    /// Whether a volume with these access modes serves the request. A read-only request without a mode of its own
    /// also gets a volume that may only be read.
    pub fn is_allowed_by(&self, modes: &BTreeSet<VolumeAccess>) -> bool {
        let only_reads = self.read_only && self.access == VolumeAccess::default();
        modes.contains(&self.access) || (only_reads && modes.contains(&VolumeAccess::Reader))
    }

    /// The name, on the node, of the volume for the allocation in this slot.
    pub fn source_of(&self, slot: u32) -> String {
        if self.per_alloc { format!("{}[{slot}]", self.source) } else { self.source.clone() }
    }

    /// The CSI volume that a job in this namespace gets for this slot.
    pub fn volume_of(&self, namespace: &str, slot: u32) -> String {
        namespace::key(namespace, &self.source_of(slot)).into_owned()
    }

    pub fn writes(&self) -> bool {
        !self.read_only && !self.access.reads_only()
    }
}
