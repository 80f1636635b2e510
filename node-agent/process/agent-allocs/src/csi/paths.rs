//! Locations of CSI's files and mounts.
//!
//! ```text
//! <data_dir>/csi/plugins/<plugin>/<role>/csi.sock    socket of the plugin
//!                mounts/staged/<volume>              volume staged by a plugin, once per node
//!                       <allocation>/<volume>        volume published for an allocation
//!                claims/<allocation>/<volume>        the responsible plugin, written before it is asked
//! ```

use atomic_file::{AtomicFile, Durability, SHARED};
use cgroups::unescape;
use model::{AllocId, CsiService, validation};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub struct CsiPaths {
    root: PathBuf,
}

/// Record of a volume that is, or may be, mounted for an allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub volume: String,
    pub plugin: String,
    /// The plugin's own id of the volume.
    pub external_id: String,
}

impl CsiPaths {
    pub fn new(data: &Path) -> Self {
        Self { root: data.join("csi") }
    }

    pub fn socket_dir(&self, service: &CsiService) -> PathBuf {
        self.root.join("plugins").join(&service.plugin).join(service.role.as_str())
    }

    pub fn socket(&self, service: &CsiService) -> PathBuf {
        socket_in(&self.socket_dir(service))
    }

    pub fn mounts(&self) -> PathBuf {
        self.root.join("mounts")
    }

    pub fn staged(&self, volume: &str) -> PathBuf {
        self.mounts().join("staged").join(volume)
    }

    pub fn published(&self, alloc: AllocId, volume: &str) -> PathBuf {
        self.mounts().join(alloc.to_string()).join(volume)
    }

    /// Translates a path for a plugin that sees [`CsiPaths::mounts`] at `base`.
    pub fn path_for_plugin(&self, path: &Path, base: &Path) -> String {
        let below = path.strip_prefix(self.mounts()).unwrap_or(path);
        base.join(below).display().to_string()
    }

    /// Creates a plugin's directories. The socket's directory is writable for whatever user the plugin runs
    /// as, but only root can reach it. What the plugin mounts is visible to the node and to other plugins.
    pub fn create_plugin_dirs(&self, service: &CsiService) -> io::Result<()> {
        validation::storage_name(&service.plugin).map_err(io::Error::other)?;
        create_private_dir(&self.root)?;
        let dir = self.socket_dir(service);
        create_private_dir(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
        // Many plugins fail to listen if the socket of their predecessor still exists.
        match fs::remove_file(socket_in(&dir)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        create_private_dir(&self.mounts())?;
        make_shared_mount(&self.mounts())
    }

    pub fn create_volume_dirs(&self, alloc: AllocId, volume: &str) -> io::Result<()> {
        create_private_dir(&self.staged(volume))?;
        create_private_dir(&self.mounts().join(alloc.to_string()))
    }

    fn claims(&self) -> PathBuf {
        self.root.join("claims")
    }

    /// Writes the record atomically.
    pub fn write_record(&self, alloc: AllocId, record: &Record) -> io::Result<()> {
        let dir = self.claims().join(alloc.to_string());
        create_private_dir(&dir)?;
        let scratch = self.claims().join(format!("{alloc}.new"));
        AtomicFile::create_at(scratch, &dir.join(&record.volume), SHARED)?
            .commit_with(&serde_json::to_vec(record)?, Durability::Intact)
    }

    /// Deletes the record of a volume, and directories that are empty without it.
    pub fn remove_record(&self, alloc: AllocId, volume: &str) -> io::Result<()> {
        let dir = self.claims().join(alloc.to_string());
        fs::remove_file(dir.join(volume))?;
        // `remove_dir` removes only empty directories, so never something that is still mounted.
        for empty in [self.published(alloc, volume), self.mounts().join(alloc.to_string()), self.staged(volume), dir] {
            let _ = fs::remove_dir(empty);
        }
        Ok(())
    }

    pub fn records(&self, alloc: AllocId) -> io::Result<Vec<Record>> {
        let read = |path: PathBuf| Ok(serde_json::from_slice(&fs::read(path)?)?);
        children(&self.claims().join(alloc.to_string())).into_iter().map(read).collect()
    }

    /// Allocations that have, or had, volumes on this node.
    pub fn allocs_with_records(&self) -> Vec<AllocId> {
        let named = |path: &PathBuf| path.file_name()?.to_str()?.parse().ok();
        children(&self.claims()).iter().filter_map(named).collect()
    }
}

pub fn socket_in(dir: &Path) -> PathBuf {
    dir.join("csi.sock")
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn children(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Makes the directory a shared mount: otherwise the node does not see what containers mount below it.
fn make_shared_mount(dir: &Path) -> io::Result<()> {
    if is_mount(dir)? {
        return Ok(());
    }
    mount(Some(dir), dir, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    // Private first, so that mounts are shared only with namespaces created later.
    let sharing = [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED];
    sharing.into_iter().try_for_each(|kind| Ok(mount(None::<&str>, dir, None::<&str>, kind, None::<&str>)?))
}

pub fn is_mount(path: &Path) -> io::Result<bool> {
    Ok(mounted_below(path)?.iter().any(|mounted| mounted == path))
}

/// Mount points below a directory, in the order in which they were mounted.
pub fn mounted_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let list = fs::read_to_string("/proc/self/mountinfo")?;
    let mounted = list.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape);
    Ok(mounted.filter(|path| path.starts_with(dir)).collect())
}

/// Unmounts all volumes, whether or not their plugins run, and then deletes the records.
pub fn release_all(data: &Path) -> io::Result<()> {
    let root = CsiPaths::new(data).root;
    for path in mounted_below(&root)?.iter().rev() {
        umount2(path, MntFlags::MNT_DETACH)?;
    }
    // Delete files only if nothing is mounted below, which could be a user's data.
    match mounted_below(&root)?.first() {
        Some(path) => Err(io::Error::other(format!("{} is still mounted", path.display()))),
        None if root.exists() => fs::remove_dir_all(root),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_recorded_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        let paths = CsiPaths::new(dir.path());
        let alloc = AllocId::from_random(1);
        let record = Record { volume: "db[0]".to_owned(), plugin: "ebs".to_owned(), external_id: "vol-1".to_owned() };
        paths.create_volume_dirs(alloc, &record.volume).unwrap();
        paths.write_record(alloc, &record).unwrap();
        assert_eq!((paths.allocs_with_records(), paths.records(alloc).unwrap()), (vec![alloc], vec![record]));
        paths.remove_record(alloc, "db[0]").unwrap();
        assert_eq!(paths.allocs_with_records(), []);
        assert!(!paths.staged("db[0]").exists() && !paths.mounts().join(alloc.to_string()).exists());
    }

    #[test]
    fn paths_are_translated_for_the_plugin() {
        let paths = CsiPaths::new(Path::new("/data"));
        assert_eq!(paths.path_for_plugin(&paths.staged("db"), Path::new("/local/csi")), "/local/csi/staged/db");
        assert_eq!(paths.path_for_plugin(&paths.staged("db"), &paths.mounts()), "/data/csi/mounts/staged/db");
    }
}
