//! Unix sockets of an HTTP API: their files, owners and permissions.

use nix::fcntl::OFlag;
use std::fs::{self, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::PathBuf;
use tokio::net::{UnixListener, UnixStream};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnixSocket {
    pub path: PathBuf,
    /// With `None`, the process's umask decides.
    pub mode: Option<u32>,
    /// A name or a number.
    pub user: Option<String>,
    pub group: Option<String>,
}

/// The process at the other end of a Unix socket. An extension of the request.
#[derive(Clone, Copy, Debug)]
pub struct UnixPeer {
    pub uid: u32,
    pub pid: Option<i32>,
}

/// A listening socket. Dropping it removes its file.
pub(crate) struct BoundSocket {
    pub listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl UnixSocket {
    pub(crate) async fn bind(&self) -> io::Result<BoundSocket> {
        let user = self.user.as_deref().map(|name| id_in("/etc/passwd", name)).transpose()?;
        let group = self.group.as_deref().map(|name| id_in("/etc/group", name)).transpose()?;
        self.remove_stale().await?;
        let listener = UnixListener::bind(&self.path)?;
        // Others may be able to write to the directory, and to replace the socket with a link to any file.
        let file =
            OpenOptions::new().read(true).custom_flags((OFlag::O_PATH | OFlag::O_NOFOLLOW).bits()).open(&self.path)?;
        let inode = require_socket(file.metadata()?)?.ino();
        let bound = BoundSocket { listener, path: self.path.clone(), inode };
        let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
        if user.is_some() || group.is_some() {
            chown(&opened, user, group)?;
        }
        if let Some(mode) = self.mode {
            fs::set_permissions(&opened, Permissions::from_mode(mode))?;
        }
        Ok(bound)
    }

    /// Removes the socket of a process that was killed. One that is in use stays, and so does any other file.
    async fn remove_stale(&self) -> io::Result<()> {
        let Ok(metadata) = fs::symlink_metadata(&self.path) else { return Ok(()) };
        require_socket(metadata)?;
        match UnixStream::connect(&self.path).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(&self.path),
            _ => Ok(()),
        }
    }
}

impl Drop for BoundSocket {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn require_socket(file: Metadata) -> io::Result<Metadata> {
    if file.file_type().is_socket() {
        Ok(file)
    } else {
        Err(io::Error::new(io::ErrorKind::AlreadyExists, "the path exists and is not a socket"))
    }
}

/// The id of a user or group in `/etc/passwd` or `/etc/group`. The C library's lookup crashes in a static binary.
fn id_in(file: &str, name: &str) -> io::Result<u32> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let id_of = |line: &str| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok();
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("`{name}` not found in {file}; use a numeric id"));
    String::from_utf8_lossy(&fs::read(file)?).lines().find_map(id_of).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_groups_are_found_by_their_whole_name_or_number() {
        for file in ["/etc/passwd", "/etc/group"] {
            assert_eq!(["root", "roo", "7"].map(|name| id_in(file, name).ok()), [Some(0), None, Some(7)]);
        }
    }

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixSocket { path: dir.path().join("api"), mode: Some(0o660), ..UnixSocket::default() };
        drop(std::os::unix::net::UnixListener::bind(&socket.path).unwrap());
        let bound = socket.bind().await.unwrap();
        assert_eq!(fs::metadata(&socket.path).unwrap().mode() & 0o777, 0o660);
        assert_eq!(socket.bind().await.err().unwrap().kind(), io::ErrorKind::AddrInUse);
        drop(bound);
        let nobody = UnixSocket { user: Some("no such user".to_owned()), ..socket.clone() };
        assert!(nobody.bind().await.is_err() && !socket.path.exists());
        fs::write(&socket.path, "data").unwrap();
        assert!(socket.bind().await.is_err());
        assert_eq!(fs::read_to_string(&socket.path).unwrap(), "data");
    }
}
