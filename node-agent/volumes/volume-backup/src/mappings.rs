//! Finds the files that programs of the machine can write to through memory.
//!
//! Only the first such write to a clean page changes a file's times, so equal times do not prove that its content is the same.

use cgroups::Cgroup;
use std::collections::HashSet;
use std::fs;
use volume_files::Entry;

/// By inode and file name. The device is left out, because on Btrfs the kernel lists another one than `stat` gives.
#[derive(Default)]
pub(crate) struct MappedFiles(HashSet<(u64, String)>);

impl MappedFiles {
    /// Adds the shared, writable mappings of all processes outside of `frozen`.
    pub fn scan(&mut self, frozen: &[Cgroup]) {
        for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // The process may have ended meanwhile.
            let Ok(maps) = fs::read(process.path().join("maps")) else { continue };
            let files: Vec<_> = String::from_utf8_lossy(&maps).lines().filter_map(writable_file).collect();
            if !files.is_empty() && !frozen.iter().any(|cgroup| cgroup.has(pid)) {
                self.0.extend(files);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, entry: &Entry) -> bool {
        self.0.contains(&(entry.inode, entry.name().to_string_lossy().into_owned()))
    }
}

/// A line has the addresses, the permissions, the offset, the device, the inode and the path; see proc_pid_maps(5).
fn writable_file(line: &str) -> Option<(u64, String)> {
    let [_, permissions, _, _, inode, path] = line.splitn(6, ' ').collect::<Vec<_>>()[..] else { return None };
    if !matches!(permissions.as_bytes(), [_, b'w', _, b's']) || path.ends_with(" (deleted)") {
        return None;
    }
    let (_, name) = path.rsplit_once('/')?;
    Some((inode.parse().ok()?, name.to_owned()))
}
