//! Redirected connections whose `connect` has not returned yet. A filter holds their SYNs while the proxy dials an
//! instance, so that a program is refused, or kept waiting, as it would be without the mesh.

use crate::net::socket;
use bpf_loader::{Syn, SynResponder};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long a released connection may take to be accepted. On loopback it is established at once, unless its client has
/// just gone away.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The held connections of one network namespace.
pub struct HeldConnections {
    /// One for each listening socket.
    responders: Vec<Arc<SynResponder>>,
    by_client: Mutex<HashMap<SocketAddr, Entry>>,
}

struct Entry {
    sequence: u32,
    accepted: oneshot::Sender<OwnedFd>,
}

/// One held connection. If it is dropped without an answer, the client's next retransmission is held as a new one.
pub struct HeldConnection {
    pub syn: Syn,
    responder: Arc<SynResponder>,
    all: Arc<HeldConnections>,
    accepted: oneshot::Receiver<OwnedFd>,
}

impl HeldConnections {
    /// Must be called in the listeners' network namespace.
    pub fn open(listeners: &[TcpListener]) -> io::Result<Self> {
        let responders = listeners.iter().map(|listener| SynResponder::open(listener).map(Arc::new));
        Ok(Self { responders: responders.collect::<io::Result<_>>()?, by_client: Mutex::default() })
    }

    /// The socket cookies of the listeners.
    pub fn listeners(&self) -> impl Iterator<Item = u64> {
        self.responders.iter().map(|responder| responder.listener)
    }

    pub fn is_empty(&self) -> bool {
        self.by_client.lock().is_empty()
    }

    /// Returns `None` for a retransmission of a SYN that is being held.
    pub fn hold(self: &Arc<Self>, syn: Syn) -> Option<HeldConnection> {
        let responder = self.responders.iter().find(|responder| responder.listener == syn.listener)?;
        let mut by_client = self.by_client.lock();
        if by_client.get(&syn.client).is_some_and(|entry| entry.sequence == syn.sequence()) {
            return None;
        }
        // This replaces an entry whose client has given up, and whose port another socket has now.
        let (sender, accepted) = oneshot::channel();
        by_client.insert(syn.client, Entry { sequence: syn.sequence(), accepted: sender });
        Some(HeldConnection { syn, responder: Arc::clone(responder), all: Arc::clone(self), accepted })
    }

    /// Passes an accepted socket to the task that waits for it. Returns the socket if none does.
    pub fn deliver(&self, client: SocketAddr, socket: OwnedFd) -> Option<OwnedFd> {
        let entry = self.by_client.lock().remove(&client);
        match entry {
            Some(entry) => entry.accepted.send(socket).err(),
            None => Some(socket),
        }
    }
}

impl HeldConnection {
    /// The cookie of the client's network namespace.
    pub fn netns(&self) -> u64 {
        self.responder.netns
    }

    /// Whether the handshake has completed without being released. A listener that is closing has no filter, so a
    /// retransmitted SYN gets through.
    pub fn is_accepted(&self) -> bool {
        !self.accepted.is_empty()
    }

    /// Lets the client's `connect` succeed. Returns `None` if the client has gone away.
    pub async fn accept(mut self) -> io::Result<Option<TcpStream>> {
        if !self.is_accepted() {
            self.responder.release(&self.syn)?;
        }
        let Ok(Ok(socket)) = timeout(ACCEPT_TIMEOUT, &mut self.accepted).await else { return Ok(None) };
        TcpStream::from_std(socket.into()).map(Some)
    }

    /// Lets the client's `connect` fail with "connection refused".
    pub fn refuse(self) -> io::Result<()> {
        self.responder.refuse(&self.syn)
    }
}

impl Drop for HeldConnection {
    fn drop(&mut self) {
        let mut by_client = self.all.by_client.lock();
        if by_client.get(&self.syn.client).is_some_and(|entry| entry.sequence == self.syn.sequence()) {
            by_client.remove(&self.syn.client);
        }
        if let Ok(unserved) = self.accepted.try_recv() {
            socket::reset_on_close(unserved);
        }
    }
}
