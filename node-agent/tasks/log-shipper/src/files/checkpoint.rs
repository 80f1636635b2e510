//! How far a sink has got in an allocation's output. The file is `.log-sinks/SINK.json` in the allocation's directory,
//! where tasks cannot write, and so is removed together with the logs.

use crate::record::AllocLogs;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

const DIR: &str = ".log-sinks";
const BYTES_MAX: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub alloc: AllocLogs,
    /// By the files' names without their number.
    pub positions: BTreeMap<String, Position>,
}

/// The first byte that is still to be shipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub file: u64,
    pub offset: u64,
    /// The time of the line before it, in nanoseconds since the epoch.
    pub time_ns: u64,
}

impl Checkpoint {
    /// A damaged file counts as none: lines are better shipped twice than never.
    pub fn load(alloc_dir: &Path, sink: &str) -> Option<Self> {
        let reader = BufReader::new(open(alloc_dir, sink, OFlags::RDONLY).ok()?.take(BYTES_MAX));
        // Only the first value counts: the end of a longer, older one may follow it.
        let parsed = Self::deserialize(&mut serde_json::Deserializer::from_reader(reader));
        parsed
            .inspect_err(|error| tracing::warn!(dir = %alloc_dir.display(), %error, "ignoring a damaged checkpoint"))
            .ok()
    }

    /// Overwrites the file in place, which works on a full disk. Replacing it would also make ext4 flush each version.
    pub fn save(&self, alloc_dir: &Path, sink: &str) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(alloc_dir.join(DIR)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let file = open(alloc_dir, sink, OFlags::WRONLY | OFlags::CREATE)?;
        let json = serde_json::to_vec(self)?;
        file.write_all_at(&json, 0)?;
        file.set_len(json.len() as u64)
    }
}

/// Follows no links: the directory may have belonged to an agent with fewer privileges.
fn open(alloc_dir: &Path, sink: &str, access: OFlags) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let dir = rustix::fs::open(alloc_dir.join(DIR), flags | OFlags::DIRECTORY, Mode::empty())?;
    Ok(rustix::fs::openat(dir, format!("{sink}.json"), flags | access, Mode::RUSR | Mode::WUSR)?.into())
}
