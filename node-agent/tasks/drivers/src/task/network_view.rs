//! The network and the nameservers that a running task really has.

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

const FILE_BYTES_MAX: u64 = 64 << 10;

pub struct NetworkView {
    /// `None` is the caller's own.
    pub netns: Option<File>,
    /// Empty if it has none.
    pub resolv_conf: String,
}

impl NetworkView {
    pub fn of_process(pid: i32) -> io::Result<Self> {
        let netns = File::open(format!("/proc/{pid}/ns/net"))?;
        let is_own = netns.metadata()?.ino() == std::fs::metadata("/proc/thread-self/ns/net")?.ino();

        // The task controls its files, so links stay inside its root, and only a regular file is opened.
        let root = File::open(format!("/proc/{pid}/root"))?;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let mut bytes = Vec::new();
        if let Ok(found) =
            openat2(root, "etc/resolv.conf", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve).map(File::from)
            && let metadata = found.metadata()?
            && metadata.is_file()
        {
            let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
            file.take(metadata.len().min(FILE_BYTES_MAX)).read_to_end(&mut bytes)?;
        }
        Ok(Self { netns: (!is_own).then_some(netns), resolv_conf: String::from_utf8_lossy(&bytes).into_owned() })
    }
}
