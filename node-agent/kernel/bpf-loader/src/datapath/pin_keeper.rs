//! Keeps a node's pinned objects open, so that another program's removal of a pin detaches nothing and can be undone.
//!
//! An open link stays attached, so this process has to remove its own pins through [`remove_own`]. Several threads do
//! that, for objects that know nothing of each other; so the descriptors are in one table for the process.

use std::{
    collections::BTreeMap,
    fs, io,
    mem::MaybeUninit,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::{DirEntryExt, symlink},
    },
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::pins::{self, Pins};
use crate::{KernelError, sys};

static KEPT: Mutex<BTreeMap<PathBuf, Kept>> = Mutex::new(BTreeMap::new());

struct Kept {
    inode: u64,
    object: Object,
}

enum Object {
    Link(OwnedFd),
    /// A map or a program.
    Other(OwnedFd),
    /// A bpffs has no regular files, so texts are stored as the targets of symbolic links.
    Text(PathBuf),
}

pub struct PinKeeper {
    directory: PathBuf,
    changes: OwnedFd,
    /// Pins are missing, or the directories were not read yet.
    needs_scan: bool,
}

impl PinKeeper {
    pub fn new(pin_root: &Path, node_id: &str) -> Result<Self, KernelError> {
        let directory = Pins::of(pin_root, node_id).directory("");
        let changes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
        let changes = changes.map_err(|errno| KernelError::Path { path: directory.clone(), source: errno.into() })?;
        Ok(Self { directory, changes, needs_scan: true })
    }

    /// Opens what was pinned since the last call, and returns the pins that another program has removed. Takes one system
    /// call if nothing has changed.
    pub fn check(&mut self) -> Vec<PathBuf> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.changes, &mut buffer);
        while events.next().is_ok() {
            self.needs_scan = true;
        }
        if !self.needs_scan {
            return Vec::new();
        }

        let mut kept = KEPT.lock();
        self.keep_all_in(&self.directory, &mut kept);
        let own = kept.keys().filter(|path| path.starts_with(&self.directory));
        let missing: Vec<PathBuf> = own.filter(|path| fs::symlink_metadata(path).is_err()).cloned().collect();
        self.needs_scan = !missing.is_empty();
        missing
    }

    /// Pins these objects again.
    pub fn restore(&self, missing: &[PathBuf]) -> Result<(), KernelError> {
        let kept = KEPT.lock();
        for (path, Kept { object, .. }) in missing.iter().filter_map(|path| kept.get_key_value(path)) {
            let restored = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| match object {
                Object::Link(fd) | Object::Other(fd) => sys::pin_link(fd, path),
                Object::Text(text) => symlink(text, path),
            });
            restored.map_err(|source| KernelError::Path { path: path.clone(), source })?;
        }
        Ok(())
    }

    /// The pins of links that are attached to nothing. The kernel has no notification for that.
    pub fn detached(&self) -> Vec<PathBuf> {
        // The hooks for HTTP follow the allocations on another thread, so they may outlive their interface.
        let of_http = self.directory.join(crate::http_hooks::DIRECTORY);
        let kept = KEPT.lock();
        let own = kept.iter().filter(|(path, _)| path.starts_with(&self.directory) && !path.starts_with(&of_http));
        let detached = own.filter(|(_, kept)| matches!(&kept.object, Object::Link(link) if pins::is_detached(link)));
        detached.map(|(path, _)| path.clone()).collect()
    }

    /// Removes the pins of detached links, so that their programs can be attached again.
    pub fn remove(&self, detached: &[PathBuf]) -> Result<(), KernelError> {
        detached.iter().try_for_each(|path| pins::remove(path))
    }

    fn keep_all_in(&self, directory: &Path, kept: &mut BTreeMap<PathBuf, Kept>) {
        let events = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MOVE_SELF;
        if let Err(error) = inotify::add_watch(&self.changes, directory, events) {
            tracing::debug!(%error, directory = %directory.display(), "failed to watch a directory of pins");
        }
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            let Ok(kind) = entry.file_type() else { continue };
            if kind.is_dir() {
                self.keep_all_in(&path, kept);
            } else if kept.get(&path).is_none_or(|known| known.inode != entry.ino()) && !pins::is_uncommitted(&path) {
                let object = if kind.is_symlink() { fs::read_link(&path).map(Object::Text) } else { open(&path) };
                match object {
                    Ok(object) => drop(kept.insert(path, Kept { inode: entry.ino(), object })),
                    Err(error) => tracing::debug!(%error, path = %path.display(), "failed to open a pin"),
                }
            }
        }
    }
}

impl Drop for PinKeeper {
    fn drop(&mut self) {
        KEPT.lock().retain(|path, _| !path.starts_with(&self.directory));
    }
}

/// Removes a pin or a directory of pins by calling `remove`, and closes their objects. Succeeds if there is none.
pub(crate) fn remove_own(path: &Path, remove: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), KernelError> {
    let mut kept = KEPT.lock();
    let below = kept.range(path.to_owned()..).take_while(|(pin, _)| pin.starts_with(path));
    for pin in below.map(|(pin, _)| pin.clone()).collect::<Vec<_>>() {
        kept.remove(&pin);
    }
    match remove(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(KernelError::Path { path: path.into(), source }),
        _ => Ok(()),
    }
}

fn open(path: &Path) -> io::Result<Object> {
    let fd = sys::pinned(path)?;
    let kind = fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd()))?;
    Ok(if kind.to_string_lossy().ends_with("link") { Object::Link(fd) } else { Object::Other(fd) })
}
