//! Network namespaces. A socket belongs to the namespace of the thread that opens it, so a thread enters another one
//! just for that call.

use crate::net::{RedirectHooks, socket};
use bpf_loader::SynFilter;
use nix::sched::{CloneFlags, setns};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with, sockopt};
use std::fs::{self, File, Metadata};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;

/// The node's own namespace, which all threads of the process are in, and its data path.
pub struct Host {
    file: File,
    id: NetnsId,
    /// Set once the mesh redirects connections.
    pub redirect_hooks: OnceLock<Box<dyn RedirectHooks>>,
    /// Set with the hooks, unless it fails to load.
    pub syn_filter: OnceLock<SynFilter>,
}

pub struct Netns {
    host: Arc<Host>,
    /// `None` for the node's own.
    entry: Option<(File, PathBuf)>,
    id: NetnsId,
    is_gone: AtomicBool,
}

/// Device and inode.
pub type NetnsId = (u64, u64);

impl Host {
    pub fn open() -> io::Result<Arc<Self>> {
        let file = File::open("/proc/thread-self/ns/net")?;
        Ok(Arc::new(Self {
            id: id_of(&file.metadata()?),
            file,
            redirect_hooks: OnceLock::new(),
            syn_filter: OnceLock::new(),
        }))
    }

    /// The namespace that a path leads to. `None` also for the plain file on which one is about to be mounted.
    pub fn netns_at(&self, path: &Path) -> Option<NetnsId> {
        if path.as_os_str().is_empty() {
            return Some(self.id);
        }
        fs::metadata(path).ok().map(|found| id_of(&found)).filter(|(device, _)| *device == self.id.0)
    }
}

impl Netns {
    pub fn of_host(host: &Arc<Host>) -> Self {
        Self { host: Arc::clone(host), entry: None, id: host.id, is_gone: AtomicBool::new(false) }
    }

    /// An empty path is the node's own namespace.
    pub fn open(host: &Arc<Host>, path: &Path) -> io::Result<Self> {
        if path.as_os_str().is_empty() {
            return Ok(Self::of_host(host));
        }
        let file = File::open(path)?;
        let id = id_of(&file.metadata()?);
        Ok(Self { entry: Some((file, path.to_owned())), id, ..Self::of_host(host) })
    }

    pub fn id(&self) -> NetnsId {
        self.id
    }

    pub fn is_host(&self) -> bool {
        self.entry.is_none()
    }

    /// Whether the path leads to this namespace.
    pub fn is_at(&self, path: &Path) -> bool {
        if path.as_os_str().is_empty() {
            return self.is_host();
        }
        self.host.netns_at(path) == Some(self.id)
    }

    /// Finds out whether the namespace has been removed. Its sockets keep it alive, so they have to be closed then.
    pub fn check_path(&self) {
        if self.entry.as_ref().is_some_and(|(_, path)| !self.is_at(path)) {
            self.is_gone.store(true, Relaxed);
        }
    }

    /// As [`Self::check_path`] has found.
    pub fn is_gone(&self) -> bool {
        self.is_gone.load(Relaxed)
    }

    pub fn redirect_hooks(&self) -> Option<&dyn RedirectHooks> {
        self.host.redirect_hooks.get().map(Box::as_ref)
    }

    pub fn syn_filter(&self) -> Option<&SynFilter> {
        self.host.syn_filter.get()
    }

    /// Runs `open` with the calling thread in this namespace.
    pub fn enter<T>(&self, open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let Some((file, _)) = self.entry.as_ref().filter(|_| self.id != self.host.id) else { return open() };
        setns(file, CloneFlags::CLONE_NEWNET)?;
        let opened = open();
        if let Err(errno) = setns(&self.host.file, CloneFlags::CLONE_NEWNET) {
            // Other allocations' connections would be opened in this one.
            daemon::log_warning!("failed to return to the node's network namespace; exiting: {errno}");
            std::process::abort();
        }
        opened
    }

    /// A socket that does not block, and sends without delay.
    pub fn socket_for(&self, address: SocketAddr) -> io::Result<OwnedFd> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = self.enter(|| Ok(socket_with(family, SocketType::STREAM, flags, None)?))?;
        sockopt::set_tcp_nodelay(&socket, true)?;
        Ok(socket)
    }

    /// Connects past the data path's balancing and redirection.
    pub async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        self.connect_as(to, None).await
    }

    /// Like [`Self::connect`]. A program on this node that accepts the connection sees `caller` as its peer.
    pub async fn connect_as(&self, to: SocketAddr, caller: Option<SocketAddr>) -> io::Result<TcpStream> {
        let socket = self.socket_for(to)?;
        if let Some(hooks) = self.redirect_hooks() {
            hooks.exempt(socket.as_fd(), caller)?;
        }

        // Within a namespace, the TCP handshake is usually over when the first call returns. A second call finds that
        // out, and saves a trip through the event loop.
        let mut result = connect(&socket, &to);
        if result == Err(Errno::INPROGRESS) {
            result = connect(&socket, &to);
        }
        let is_connected = match result {
            Ok(()) => true,
            Err(Errno::ALREADY) => false,
            Err(errno) => return Err(errno.into()),
        };
        let stream = TcpStream::from_std(socket.into())?;
        if !is_connected {
            stream.writable().await?;
            sockopt::socket_error(&stream)??;
        }

        // Only a connection that may leave the node can lose its peer without notice.
        if caller.is_none() && !to.ip().is_loopback() {
            socket::keep_alive(&stream)?;
        }
        Ok(stream)
    }
}

fn id_of(file: &Metadata) -> NetnsId {
    (file.dev(), file.ino())
}
