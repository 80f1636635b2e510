//! One entry of a directory tree, with everything that a copy has to keep.

use crate::{FileError, failed_to};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

/// The node's security policy assigns this attribute, so it does not belong to the data.
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// The kernel's limit for an attribute's value, and for the list of a file's attributes.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// The name and the value of an extended attribute.
pub type Xattr = (Vec<u8>, Vec<u8>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Time {
    pub seconds: i64,
    pub nanos: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Kind {
    Directory,
    File,
    Symlink { target: Vec<u8> },
    Fifo,
    Socket,
    CharDevice(u64),
    BlockDevice(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The permissions, with the setuid, setgid and sticky bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified: Time,
    pub accessed: Time,
    /// Names and values, ordered by name. They include ACLs and file capabilities.
    pub xattrs: Vec<Xattr>,
}

#[derive(Debug)]
pub struct Entry {
    /// Relative to the volume's directory, for which it is empty.
    pub path: PathBuf,
    /// The number of the path's components.
    pub depth: usize,
    pub kind: Kind,
    pub attributes: Attributes,
    /// The length of a file, and 0 for other kinds.
    pub size: u64,
    /// The space that it takes on the disk.
    pub allocated_bytes: u64,
    pub device: u64,
    pub inode: u64,
    pub links: u64,
    /// The last change of the content or the attributes. Unlike the modification time, a task cannot set it.
    pub changed: Time,
    /// Opened with `O_PATH`. It stays the same file whatever happens to its name.
    pub(crate) handle: OwnedFd,
}

impl Entry {
    pub(crate) fn read(handle: OwnedFd, path: PathBuf, depth: usize) -> Result<Self, FileError> {
        let stat = fs::fstat(&handle).map_err(failed_to("inspect", &path))?;
        let kind = kind_of(&handle, &stat).map_err(failed_to("inspect", &path))?;
        let xattrs = read_xattrs(&proc_path(&handle)).map_err(failed_to("read the extended attributes of", &path))?;
        let attributes = Attributes {
            mode: stat.st_mode & 0o7777,
            uid: stat.st_uid,
            gid: stat.st_gid,
            modified: Time { seconds: stat.st_mtime, nanos: stat.st_mtime_nsec as u32 },
            accessed: Time { seconds: stat.st_atime, nanos: stat.st_atime_nsec as u32 },
            xattrs,
        };
        Ok(Self {
            size: if kind == Kind::File { stat.st_size as u64 } else { 0 },
            allocated_bytes: (stat.st_blocks as u64).saturating_mul(512),
            device: stat.st_dev,
            inode: stat.st_ino,
            links: link_count(stat.st_nlink),
            changed: Time { seconds: stat.st_ctime, nanos: stat.st_ctime_nsec as u32 },
            path,
            depth,
            kind,
            attributes,
            handle,
        })
    }

    /// Empty for the volume's own directory.
    pub fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    pub fn has_holes(&self) -> bool {
        self.allocated_bytes < self.size
    }

    /// Opens a file or a directory for reading. Other kinds are never opened, because that may block or act on a device.
    pub fn open(&self) -> Result<File, FileError> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let path = proc_path(&self.handle);
        let opened = match self.kind {
            Kind::File | Kind::Directory => match fs::open(&path, flags | OFlags::NOATIME, Mode::empty()) {
                // Only root and the owner may leave the access time as it is.
                Err(Errno::PERM) => fs::open(&path, flags, Mode::empty()),
                opened => opened,
            },
            _ => Err(Errno::INVAL),
        };
        opened.map(File::from).map_err(failed_to("open", &self.path))
    }
}

impl Attributes {
    /// Gives the open file exactly these attributes.
    pub(crate) fn apply(&self, file: BorrowedFd<'_>) -> Result<(), Errno> {
        let path = proc_path(&file);
        let stat = fs::fstat(file)?;

        // A change of the owner clears the setuid bit and the capabilities, so it comes first.
        if stat.st_uid != self.uid || stat.st_gid != self.gid {
            let owner = Some(Uid::from_raw_unchecked(self.uid));
            let group = Some(Gid::from_raw_unchecked(self.gid));
            fs::chownat(file, "", owner, group, AtFlags::EMPTY_PATH)?;
        }

        // A new file may have inherited an ACL from its directory.
        for name in xattr_names(&path)? {
            if !self.xattrs.iter().any(|(wanted, _)| *wanted == name) {
                fs::removexattr(&path, name)?;
            }
        }
        for (name, value) in &self.xattrs {
            fs::setxattr(&path, name.as_slice(), value, XattrFlags::empty())?;
        }

        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            fs::chmod(&path, Mode::from_raw_mode(self.mode))?;
        }
        let times = Timestamps { last_access: self.accessed.into(), last_modification: self.modified.into() };
        fs::utimensat(fs::CWD, &path, &times, AtFlags::empty())
    }
}

impl From<Time> for Timespec {
    fn from(time: Time) -> Self {
        Self { tv_sec: time.seconds, tv_nsec: time.nanos.into() }
    }
}

/// A path that leads to the open file itself, even if that is a symbolic link. Many system calls refuse a descriptor that
/// was opened with `O_PATH`.
pub(crate) fn proc_path(file: &impl AsRawFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// The field's width depends on the architecture.
fn link_count(links: impl Into<u64>) -> u64 {
    links.into()
}

fn kind_of(handle: &OwnedFd, stat: &Stat) -> Result<Kind, Errno> {
    Ok(match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => Kind::Directory,
        FileType::RegularFile => Kind::File,
        FileType::Symlink => Kind::Symlink { target: fs::readlinkat(handle, "", Vec::new())?.into_bytes() },
        FileType::Fifo => Kind::Fifo,
        FileType::Socket => Kind::Socket,
        FileType::CharacterDevice => Kind::CharDevice(stat.st_rdev),
        FileType::BlockDevice => Kind::BlockDevice(stat.st_rdev),
        FileType::Unknown => return Err(Errno::INVAL),
    })
}

fn xattr_names(path: &str) -> Result<Vec<Vec<u8>>, Errno> {
    // Most files have few or none, and need no large buffer.
    let mut list = vec![0_u8; 256];
    let length = match fs::listxattr(path, &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        Err(Errno::RANGE) => {
            list.resize(XATTR_BYTES_MAX, 0);
            fs::listxattr(path, &mut list[..])?
        }
        listed => listed?,
    };
    let names = list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != SELINUX_LABEL);
    Ok(names.map(<[u8]>::to_vec).collect())
}

fn read_xattrs(path: &str) -> Result<Vec<Xattr>, Errno> {
    let mut xattrs = Vec::new();
    for name in xattr_names(path)? {
        let mut value = vec![0_u8; XATTR_BYTES_MAX];
        match fs::getxattr(path, name.as_slice(), &mut value[..]) {
            Ok(length) => xattrs.push((name, value[..length].to_vec())),
            // The task has just removed it.
            Err(Errno::NODATA) => {}
            Err(errno) => return Err(errno),
        }
    }
    xattrs.sort();
    Ok(xattrs)
}
