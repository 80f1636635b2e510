//! What the process needs from the socket hooks that redirect connections to it.

use bpf_loader::{MeshSockets, Redirected, Syn};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::BorrowedFd;
use std::path::Path;

/// The methods of [`MeshSockets`], so that tests need no data path.
pub trait RedirectHooks: Send + Sync {
    /// Opens the listeners to which the kernel redirects the connections of the current network namespace.
    fn listen(&self) -> io::Result<Vec<TcpListener>>;

    /// The original destination and the caller of an accepted connection, or `None` if it was not redirected.
    fn redirect_of(&self, accepted: BorrowedFd<'_>) -> io::Result<Option<Redirected>>;

    /// The same for a connection that is being opened in the network namespace with this cookie. Also `None` if its
    /// client has given up.
    fn redirect_of_syn(&self, netns: u64, syn: &Syn) -> io::Result<Option<Redirected>>;

    /// Keeps one of the proxy's own sockets from being redirected. A local program that accepts the socket's connection
    /// sees `caller` as its peer.
    fn exempt(&self, socket: BorrowedFd<'_>, caller: Option<SocketAddr>) -> io::Result<()>;

    /// Whether the programs use other maps now, which are pinned in this directory.
    fn is_replaced(&self, _pins: &Path) -> bool {
        false
    }
}

/// Opens the maps that are pinned in a directory.
pub type OpenRedirectHooks = Box<dyn Fn(&Path) -> io::Result<Box<dyn RedirectHooks>>>;

pub fn open_pinned(pins: &Path) -> io::Result<Box<dyn RedirectHooks>> {
    Ok(Box::new(MeshSockets::open(pins)?))
}

impl RedirectHooks for MeshSockets {
    fn is_replaced(&self, pins: &Path) -> bool {
        MeshSockets::is_replaced(self, pins)
    }

    fn listen(&self) -> io::Result<Vec<TcpListener>> {
        Self::listen(self)
    }

    fn redirect_of(&self, accepted: BorrowedFd<'_>) -> io::Result<Option<Redirected>> {
        Self::redirected(self, accepted)
    }

    fn redirect_of_syn(&self, netns: u64, syn: &Syn) -> io::Result<Option<Redirected>> {
        Self::redirected_syn(self, netns, syn)
    }

    fn exempt(&self, socket: BorrowedFd<'_>, caller: Option<SocketAddr>) -> io::Result<()> {
        Self::exempt(self, socket, caller)
    }
}
