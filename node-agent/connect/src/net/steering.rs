//! What the process needs from the socket hooks that steer connections to it.

use bpf_loader::{MeshSockets, Steered};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::BorrowedFd;
use std::path::Path;

/// The methods of [`MeshSockets`], so that tests need no data path.
pub trait Steering: Send + Sync {
    fn listen(&self) -> io::Result<Vec<TcpListener>>;

    fn steered(&self, accepted: BorrowedFd<'_>) -> io::Result<Option<Steered>>;

    fn exempt(&self, socket: BorrowedFd<'_>, caller: Option<SocketAddr>) -> io::Result<()>;
}

/// Opens the maps that are pinned in a directory.
pub type OpenSteering = Box<dyn Fn(&Path) -> io::Result<Box<dyn Steering>>>;

pub fn open_pinned(pins: &Path) -> io::Result<Box<dyn Steering>> {
    Ok(Box::new(MeshSockets::open(pins)?))
}

impl Steering for MeshSockets {
    fn listen(&self) -> io::Result<Vec<TcpListener>> {
        Self::listen(self)
    }

    fn steered(&self, accepted: BorrowedFd<'_>) -> io::Result<Option<Steered>> {
        Self::steered(self, accepted)
    }

    fn exempt(&self, socket: BorrowedFd<'_>, caller: Option<SocketAddr>) -> io::Result<()> {
        Self::exempt(self, socket, caller)
    }
}
