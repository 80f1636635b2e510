//! Finds the files that programs of the machine can write to through memory.
//!
//! Only the first such write to a clean page changes a file's times, so equal times do not prove that its content is the same.

use crate::Result;
use cgroups::Cgroup;
use std::collections::HashSet;
use std::fs;
use std::path::Path;
use volume_files::Entry;

/// By inode and file name. The device is left out, because on Btrfs the kernel lists another one than `stat` gives.
#[derive(Default)]
pub(crate) struct MappedFiles(HashSet<(u64, String)>);

impl MappedFiles {
    /// Adds the shared, writable mappings of all processes outside of `frozen`.
    pub fn scan(&mut self, frozen: &[Cgroup]) -> Result<()> {
        // A task may start or end a process at any time, so its cgroup is listed on both sides of the search.
        let mut of_tasks = processes_of(frozen)?;
        let mut found = Vec::new();
        for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // The process may have ended meanwhile.
            let Ok(maps) = fs::read(process.path().join("maps")) else { continue };
            found.extend(String::from_utf8_lossy(&maps).lines().filter_map(writable_file).map(|file| (pid, file)));
        }
        of_tasks.extend(processes_of(frozen)?);

        // One that has ended may have been a task's, too.
        let is_foreign = |pid: &i32| !of_tasks.contains(pid) && Path::new(&format!("/proc/{pid}")).exists();
        self.0.extend(found.into_iter().filter(|(pid, _)| is_foreign(pid)).map(|(_, file)| file));
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, entry: &Entry) -> bool {
        self.0.contains(&(entry.inode, entry.name().to_string_lossy().into_owned()))
    }
}

fn processes_of(cgroups: &[Cgroup]) -> Result<HashSet<i32>> {
    let mut all = HashSet::new();
    for cgroup in cgroups {
        all.extend(cgroup.freezable_processes()?);
    }
    Ok(all)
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
