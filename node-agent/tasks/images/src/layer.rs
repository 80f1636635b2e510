//! Unpacks a layer into a directory in the form that overlayfs expects.
//!
//! Only this code writes there, and only root can enter the store. So a path stays inside once
//! [`Unpacker::resolve_directory`] has replaced its links. No operation follows a link in the last component.

use crate::budget::Budget;
use crate::error::Error;
use crate::tar_stream::{Entry, TarStream};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags, lsetxattr, makedev, mknodat};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufRead, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use tar::EntryType;

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_MARKER: &str = ".wh..wh..opq";

/// What an entry is charged beyond its bytes in the archive, because even an empty file takes space.
const ENTRY_BYTES: u64 = 2048;
/// Removing a tree takes a stack frame and a file descriptor for each level.
const DEPTH_MAX: usize = 256;
/// The kernel's limit for the links in one path.
const LINKS_MAX: usize = 40;

/// Unpacks a tar stream into `root`, which must be empty. Returns the size of the files.
pub(crate) fn unpack(from: impl BufRead, root: &Path, budget: &Budget) -> Result<u64, Error> {
    let mut archive = TarStream::new(from);
    let mut unpacker = Unpacker { root, budget, parent: None };
    let mut bytes: u64 = 0;
    while let Some(entry) = archive.next_entry().map_err(Error::of_reader)? {
        budget.charge(ENTRY_BYTES)?;
        unpacker.add(&entry, &mut archive)?;
        bytes += entry.size;
    }
    unpacker.leave_parent()?;
    Ok(bytes)
}

struct Unpacker<'a> {
    root: &'a Path,
    budget: &'a Budget,
    /// The directory of the previous entry. Most entries have the same.
    parent: Option<Parent>,
}

struct Parent {
    in_archive: PathBuf,
    on_disk: PathBuf,
    /// Adding entries changes the modification time, so it is restored afterwards.
    mtime: i64,
}

impl Unpacker<'_> {
    fn add(&mut self, entry: &Entry, archive: &mut TarStream<impl BufRead>) -> Result<(), Error> {
        let path = normalize(&entry.path).ok_or_else(|| refuse(entry, "is outside the image's root"))?;
        // The root directory itself comes from the container's own layer.
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
        let parent = self.enter_parent(parent, entry)?;

        if name == OPAQUE_MARKER {
            return make_opaque(&parent);
        }
        match name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
            Some(b"" | b"." | b"..") => Err(refuse(entry, "is a whiteout for no file")),
            Some(hidden) => add_whiteout(&parent.join(OsStr::from_bytes(hidden))),
            None => self.create(entry, &parent.join(name), archive),
        }
    }

    fn create(&self, entry: &Entry, path: &Path, archive: &mut TarStream<impl BufRead>) -> Result<(), Error> {
        // Old archives mark directories only by a slash.
        let is_directory = entry.header.entry_type().is_dir() || entry.path.as_os_str().as_bytes().ends_with(b"/");
        let existing = fs::symlink_metadata(path).ok();
        match &existing {
            Some(existing) if existing.is_dir() && is_directory => return set_metadata(entry, path),
            Some(existing) if existing.is_dir() => fs::remove_dir_all(path).map_err(Error::io("replace", path))?,
            Some(_) => fs::remove_file(path).map_err(Error::io("replace", path))?,
            None => {}
        }

        let failed = Error::io("create", path);
        match entry.header.entry_type() {
            _ if is_directory => {
                fs::create_dir(path).map_err(failed)?;
                if existing.as_ref().is_some_and(is_whiteout) {
                    make_opaque(path)?;
                }
            }
            EntryType::Regular | EntryType::Continuous => write_file(path, archive)?,
            EntryType::Symlink => symlink(&entry.link, path).map_err(failed)?,
            EntryType::Link => return fs::hard_link(self.link_target(entry)?, path).map_err(failed),
            EntryType::Fifo => make_node(path, FileType::Fifo, 0)?,
            EntryType::Char => make_node(path, FileType::CharacterDevice, device_number(entry))?,
            EntryType::Block => make_node(path, FileType::BlockDevice, device_number(entry))?,
            _ => return Err(refuse(entry, "has an unknown type")),
        }
        set_metadata(entry, path)
    }

    fn link_target(&self, entry: &Entry) -> Result<PathBuf, Error> {
        let missing = || refuse(entry, "is a hard link to a file outside its layer");
        let target = normalize(&entry.link).ok_or_else(missing)?;
        let (parent, name) = target.parent().zip(target.file_name()).ok_or_else(missing)?;
        let target = self.resolve_directory(parent, entry)?.join(name);
        if fs::symlink_metadata(&target).is_ok_and(|found| !found.is_dir()) { Ok(target) } else { Err(missing()) }
    }

    fn enter_parent(&mut self, in_archive: &Path, entry: &Entry) -> Result<PathBuf, Error> {
        if let Some(parent) = self.parent.as_ref().filter(|parent| parent.in_archive == in_archive) {
            return Ok(parent.on_disk.clone());
        }
        self.leave_parent()?;
        let on_disk = self.resolve_directory(in_archive, entry)?;
        let mtime = fs::metadata(&on_disk).map_err(Error::io("examine", &on_disk))?.mtime();
        self.parent = Some(Parent { in_archive: in_archive.to_owned(), on_disk: on_disk.clone(), mtime });
        Ok(on_disk)
    }

    fn leave_parent(&mut self) -> Result<(), Error> {
        self.parent.take().map_or(Ok(()), |parent| set_mtime(&parent.on_disk, parent.mtime))
    }

    /// The directory's path on the disk, without links. Missing directories are created, because archives may omit them.
    /// A link must lead to a directory of this layer; an absolute one begins at the layer's root.
    fn resolve_directory(&self, path: &Path, entry: &Entry) -> Result<PathBuf, Error> {
        let escapes = || refuse(entry, "leads through a link to a place outside its layer");
        // The components that are left, last one first, and whether each is part of a link's target.
        let mut pending: Vec<(OsString, bool)> = path.iter().rev().map(|name| (name.to_owned(), false)).collect();
        let mut resolved = PathBuf::new();
        let mut links = 0;
        while let Some((name, is_of_link)) = pending.pop() {
            match name.as_bytes() {
                b"." => {}
                b"/" => resolved.clear(),
                b".." if resolved.pop() => {}
                b".." => return Err(escapes()),
                _ if resolved.iter().count() >= DEPTH_MAX => return Err(refuse(entry, "is nested too deeply")),
                _ => {
                    let on_disk = self.root.join(&resolved).join(&name);
                    match fs::symlink_metadata(&on_disk) {
                        Ok(found) if found.is_dir() => {}
                        Ok(found) if found.is_symlink() => {
                            links += 1;
                            if links > LINKS_MAX {
                                return Err(refuse(entry, "leads through too many links"));
                            }
                            let target = fs::read_link(&on_disk).map_err(Error::io("read the link", &on_disk))?;
                            pending.extend(target.iter().rev().map(|name| (name.to_owned(), true)));
                            continue;
                        }
                        _ if is_of_link => return Err(escapes()),
                        Ok(found) if is_whiteout(&found) => {
                            fs::remove_file(&on_disk).map_err(Error::io("replace", &on_disk))?;
                            self.add_omitted_directory(&on_disk)?;
                            make_opaque(&on_disk)?;
                        }
                        Ok(_) => return Err(refuse(entry, "is below a file")),
                        Err(_) => self.add_omitted_directory(&on_disk)?,
                    }
                    resolved.push(name);
                }
            }
        }
        Ok(self.root.join(resolved))
    }

    fn add_omitted_directory(&self, path: &Path) -> Result<(), Error> {
        self.budget.charge(2 * ENTRY_BYTES)?;
        let created = fs::create_dir(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755)));
        created.map_err(Error::io("create", path))
    }
}

/// The path relative to the archive's root, without `.` and `..`. `None` if it leaves the root.
pub(crate) fn normalize(path: &Path) -> Option<PathBuf> {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir if !normal.pop() => return None,
            _ => {}
        }
    }
    Some(normal)
}

fn write_file(path: &Path, archive: &mut TarStream<impl BufRead>) -> Result<(), Error> {
    let mut file = File::create_new(path).map_err(Error::io("create", path))?;
    while let piece @ [_, ..] = archive.content().map_err(Error::of_reader)? {
        file.write_all(piece).map_err(Error::io("write", path))?;
        let length = piece.len();
        archive.consume(length);
    }
    Ok(())
}

/// Hides a path of the lower layers. What this layer has there stays.
fn add_whiteout(path: &Path) -> Result<(), Error> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => make_opaque(path),
        Ok(_) => Ok(()),
        Err(_) => make_node(path, FileType::CharacterDevice, 0),
    }
}

fn is_whiteout(file: &Metadata) -> bool {
    file.file_type().is_char_device() && file.rdev() == 0
}

/// Hides what the lower layers have in a directory.
fn make_opaque(path: &Path) -> Result<(), Error> {
    let set = lsetxattr(path, "trusted.overlay.opaque", b"y", XattrFlags::empty());
    set.map_err(io::Error::from).map_err(Error::io("set an extended attribute of", path))
}

fn make_node(path: &Path, kind: FileType, device: u64) -> Result<(), Error> {
    mknodat(CWD, path, kind, Mode::empty(), device).map_err(io::Error::from).map_err(Error::io("create", path))
}

fn device_number(entry: &Entry) -> u64 {
    let [major, minor] = [entry.header.device_major(), entry.header.device_minor()];
    makedev(major.ok().flatten().unwrap_or(0), minor.ok().flatten().unwrap_or(0))
}

/// The owner comes first, because changing it clears the set-user-id bit and file capabilities.
fn set_metadata(entry: &Entry, path: &Path) -> Result<(), Error> {
    lchown(path, Some(entry.uid), Some(entry.gid)).map_err(Error::io("set the owner of", path))?;
    if !entry.header.entry_type().is_symlink() {
        let mode = entry.header.mode().map_err(Error::Archive)? & 0o7777;
        fs::set_permissions(path, Permissions::from_mode(mode)).map_err(Error::io("set the mode of", path))?;
        for (name, value) in entry.xattrs.iter().filter(|(name, _)| is_kept_xattr(name)) {
            match lsetxattr(path, OsStr::from_bytes(name), value, XattrFlags::empty()) {
                // No program depends on these as it does on capabilities, and not every file system has them.
                Err(Errno::NOTSUP | Errno::PERM) if name.starts_with(b"user.") => {}
                set => set.map_err(io::Error::from).map_err(Error::io("set an extended attribute of", path))?,
            }
        }
    }
    set_mtime(path, entry.header.mtime().ok().and_then(|seconds| seconds.try_into().ok()).unwrap_or(0))
}

/// Others could instruct overlayfs, or are labels of the machine that has built the image.
fn is_kept_xattr(name: &[u8]) -> bool {
    name == b"security.capability"
        || name.starts_with(b"system.posix_acl_")
        || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
}

fn set_mtime(path: &Path, seconds: i64) -> Result<(), Error> {
    let time = Timespec { tv_sec: seconds, tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    let set = rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW);
    set.map_err(io::Error::from).map_err(Error::io("set the time of", path))
}

fn refuse(entry: &Entry, problem: &'static str) -> Error {
    Error::UnsafeEntry { path: usertext::shorten(&entry.path.to_string_lossy(), 200).to_string(), problem }
}
