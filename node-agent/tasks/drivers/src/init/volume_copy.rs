//! Copies a directory of an image into a new volume, with all that a process can tell about its files.

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

/// The kernel's limit for the value of an extended attribute, and for the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// `to` exists and is empty. Sockets and device files are left out.
pub(super) fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    let mut copier = Copier { linked: BTreeMap::new(), buffer: vec![0; XATTR_BYTES_MAX] };
    copier.copy_entries(from, to)?;
    copier.copy_attributes(from, to, &fs::metadata(from)?)
}

struct Copier {
    /// The first copy of each file that has several names, by its device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
    buffer: Vec<u8>,
}

impl Copier {
    fn copy_entries(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            self.copy(&entry.path(), &to.join(entry.file_name()), &entry.metadata()?)?;
        }
        Ok(())
    }

    fn copy(&mut self, from: &Path, to: &Path, original: &Metadata) -> io::Result<()> {
        let inode = (original.dev(), original.ino());
        match FileType::from_raw_mode(original.mode()) {
            FileType::Directory => {
                fs::create_dir(to)?;
                self.copy_entries(from, to)?;
            }
            FileType::RegularFile if let Some(first) = self.linked.get(&inode) => return fs::hard_link(first, to),
            FileType::RegularFile => {
                io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
                if original.nlink() > 1 {
                    self.linked.insert(inode, to.to_owned());
                }
            }
            FileType::Symlink => symlink(fs::read_link(from)?, to)?,
            FileType::Fifo => rustix::fs::mknodat(CWD, to, FileType::Fifo, Mode::empty(), 0)?,
            _ => return Ok(()),
        }
        self.copy_attributes(from, to, original)
    }

    /// The owner comes first, because changing it clears the set-user-id bit and file capabilities.
    fn copy_attributes(&mut self, from: &Path, to: &Path, original: &Metadata) -> io::Result<()> {
        lchown(to, Some(original.uid()), Some(original.gid()))?;
        if !original.is_symlink() {
            fs::set_permissions(to, original.permissions())?;
            self.copy_xattrs(from, to)?;
        }
        let time = Timespec { tv_sec: original.mtime(), tv_nsec: original.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn copy_xattrs(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let length = match rustix::fs::llistxattr(from, &mut self.buffer[..]) {
            Err(Errno::NOTSUP) => 0,
            listed => listed?,
        };
        let names = self.buffer[..length].to_vec();
        // The label is that of the node's disk.
        for name in names.split(|byte| *byte == 0).filter(|name| !matches!(*name, b"" | b"security.selinux")) {
            let length = rustix::fs::lgetxattr(from, name, &mut self.buffer[..])?;
            match rustix::fs::lsetxattr(to, name, &self.buffer[..length], XattrFlags::empty()) {
                // Not every file system has them.
                Err(Errno::NOTSUP) => {}
                set => set?,
            }
        }
        Ok(())
    }
}
