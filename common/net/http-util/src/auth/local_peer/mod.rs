//! Decides whether a connection comes from a process of this machine that is not a task.
//!
//! A loopback address proves too little, because tasks on the host's network have it too. So the client's socket is
//! looked up in this network namespace, and then the processes that have it open. Without root, those of other users
//! cannot be inspected; the cgroup in which the socket was created stands for them. A peer that cannot be identified is
//! rejected.

mod process;
mod socket;

pub use socket::client_inode;

use crate::{Endpoints, HttpError, Offload, UnixPeer};
use axum::http::Extensions;
use axum::http::request::Parts;
use process::{Lineage, Process};
use std::path::Path;

/// An agent forwards a request below this path if [`check_operator`] has accepted it. A header would not do, because
/// older agents forward whatever headers a task sends.
pub const LOCAL_PROCESS_PREFIX: &str = "/local";

/// With these, reverse proxies name the client for which they send a request.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

/// Callers without a token cause these searches.
static SEARCHES: Offload = Offload::new();

/// The other end of a connection that is still open.
#[derive(Clone, Copy, Debug)]
pub enum Peer {
    Tcp(Endpoints),
    Process(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPeer {
    pub uid: u32,
    /// It is a server or an agent. An agent sends requests that others have defined, such as health checks.
    pub is_daemon: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("the connection comes from another machine or network namespace")]
    Remote,
    #[error("the connection comes from a task or a container")]
    Task,
    #[error("failed to identify the process that opened the connection")]
    Unidentified,
    #[error("the request was forwarded by a proxy, a node or a task's API socket")]
    Forwarded,
    #[error("the connection may come from an agent, which runs health checks that others define")]
    Daemon,
}

impl PeerError {
    /// The response to a request for the first management token.
    pub fn to_bootstrap_error(self) -> HttpError {
        HttpError::forbidden(format!(
            "Permission denied: only a process on a server's machine that is not a task may bootstrap ACLs, and {self}; \
             run the command in a shell there, as the agent's user if that is not root"
        ))
    }
}

impl Peer {
    /// The peer of the connection on which a request arrived. `None` for forwarded requests and tasks' API sockets.
    pub fn of(extensions: &Extensions) -> Option<Peer> {
        let process = || Some(Peer::Process(extensions.get::<UnixPeer>()?.pid?.try_into().ok()?));
        extensions.get().copied().map(Peer::Tcp).or_else(process)
    }
}

pub async fn identify(peer: Peer) -> Result<LocalPeer, PeerError> {
    let search = move || match peer {
        Peer::Tcp(endpoints) => identify_socket(endpoints),
        Peer::Process(pid) => {
            let process = Process::read(pid).ok_or(PeerError::Unidentified)?;
            judge(process.uid, &[process])
        }
    };
    SEARCHES.run(search).await.unwrap_or(Err(PeerError::Unidentified))
}

/// Checks that a process of this machine that is not a task sent the request, and not on behalf of another.
pub async fn check_operator(request: &Parts) -> Result<(), PeerError> {
    let is_proxied = PROXY_HEADERS.iter().any(|name| request.headers.contains_key(*name));
    let peer = Peer::of(&request.extensions).filter(|_| !is_proxied).ok_or(PeerError::Forwarded)?;
    if identify(peer).await?.is_daemon { Err(PeerError::Daemon) } else { Ok(()) }
}

fn identify_socket(endpoints: Endpoints) -> Result<LocalPeer, PeerError> {
    let client = socket::find_client(Path::new("/proc/thread-self"), endpoints).ok_or(PeerError::Remote)?;
    let holders = process::holders_of(client.inode);
    if holders.is_empty() { identify_by_cgroup(endpoints, client.uid) } else { judge(client.uid, &holders) }
}

/// Judges the socket's cgroup, and every process in it that belongs to the socket's user.
fn identify_by_cgroup(endpoints: Endpoints, uid: u32) -> Result<LocalPeer, PeerError> {
    let cgroup = socket::cgroup_id(endpoints).and_then(process::find_cgroup).ok_or(PeerError::Unidentified)?;
    if Lineage::own().ok_or(PeerError::Unidentified)?.is_task_cgroup("", &cgroup.path) {
        return Err(PeerError::Task);
    }
    let members = cgroup.members.into_iter().filter_map(Process::read);
    judge(uid, &members.filter(|member| member.uid == uid).collect::<Vec<_>>())
}

fn judge(uid: u32, processes: &[Process]) -> Result<LocalPeer, PeerError> {
    let own = Lineage::own().filter(|_| !processes.is_empty()).ok_or(PeerError::Unidentified)?;
    if processes.iter().any(|process| own.is_task(process, Process::read)) {
        return Err(PeerError::Task);
    }
    Ok(LocalPeer { uid, is_daemon: processes.iter().any(|process| own.is_daemon(process)) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn only_an_open_connection_of_this_machine_is_identified() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let endpoints = Endpoints { client: stream.local_addr().unwrap(), server };
        let uid = nix::unistd::geteuid().as_raw();
        assert_eq!(identify(Peer::Tcp(endpoints)).await, Ok(LocalPeer { uid, is_daemon: false }));
        let other = Endpoints { client: ([192, 0, 2, 1], endpoints.client.port()).into(), server };
        assert_eq!(identify(Peer::Tcp(other)).await, Err(PeerError::Remote));
        stream.shutdown(std::net::Shutdown::Both).unwrap();
        drop(stream);
        assert!(identify(Peer::Tcp(endpoints)).await.is_err(), "a task could send its request and exit");
    }

    #[tokio::test]
    async fn a_process_that_has_exited_is_not_identified() {
        assert!(identify(Peer::Process(std::process::id())).await.is_ok());
        assert_eq!(identify(Peer::Process(u32::MAX)).await, Err(PeerError::Unidentified));
    }
}
