//! Tells from an allocation's own sockets whether it is in use, whichever way its clients have come.

use crate::directory::Directory;
use crate::workloads::RunningTask;
use agent_core::checks::is_port_of_check;
use bpf_loader::{AcceptedSocket, ClosedSockets, InterfaceError, accepted_sockets};
use drivers::Phase;
use model::{Allocation, TaskGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A connection that ends after a longer silence has only expired from a pool.
const SILENCE_BEFORE_CLOSE_MAX: Duration = Duration::from_secs(2);

/// A network namespace of an allocation's tasks.
pub struct Namespace {
    inode: u64,
    path: PathBuf,
    /// Those of the services.
    ports: Vec<u16>,
}

/// What one listing has shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    pub established: u32,
    /// Connections on which the client has spoken last, and that have had no answer since the listing before.
    pub unanswered: u32,
    /// A client's connection has carried data since the listing before.
    pub has_had_data: bool,
}

#[derive(Default)]
pub struct ConnectionWatch {
    listed_at: Option<Instant>,
    /// The cookies of the last listing.
    cookies: BTreeSet<u64>,
    /// By the namespace's inode. Empty for a while after a connection has ended, which spares a busy service the cost.
    subscriptions: BTreeMap<u64, ClosedSockets>,
    closed_at: Option<Instant>,
    /// By the last listing. Every report repeats it, because the last one counts while the agent is away.
    pub has_open_call: bool,
}

/// Containers in their engine's network each have a namespace, and other tasks share one.
pub fn namespaces(alloc: &Allocation, group: &TaskGroup, tasks: &[Arc<RunningTask>]) -> Vec<Namespace> {
    let mut paths = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.id.0 == alloc.id) {
        let Phase::Running { pid, .. } = task.state.phase else { continue };
        let path = PathBuf::from(format!("/proc/{pid}/ns/net"));
        paths.extend(inode(&path).map(|inode| (inode, path)));
    }
    let of_host = inode(Path::new("/proc/self/ns/net"));
    let namespace = |(inode, path)| {
        let port_of = |label: &String| match alloc.port(label) {
            Some(port) if Some(inode) == of_host => Some(port.host_port),
            Some(port) => Some(port.to),
            None => group.unreserved_port(label),
        };
        let labels = group.all_services().filter_map(|service| service.port_label.as_ref());
        let ports: BTreeSet<u16> = labels.filter_map(port_of).collect();
        Namespace { inode, path, ports: ports.into_iter().collect() }
    };
    paths.into_iter().map(namespace).collect()
}

impl ConnectionWatch {
    pub fn is_listing_due(&self, interval: Duration) -> bool {
        self.listed_at.is_none_or(|at| at.elapsed() >= interval)
    }

    /// Takes a millisecond or more.
    pub fn list(&mut self, namespaces: &[Namespace], directory: &Directory<'_>) -> Result<Listing, InterfaceError> {
        let mut sockets = Vec::new();
        for Namespace { path, ports, .. } in namespaces {
            for port in ports {
                sockets.extend(accepted_sockets(path, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, *port))?);
            }
        }
        let span = self.listed_at.replace(Instant::now()).map_or(Duration::ZERO, |at| at.elapsed());
        let earlier = std::mem::replace(&mut self.cookies, sockets.iter().map(|socket| socket.cookie).collect());

        let established = sockets.iter().filter(|socket| socket.is_established).count() as u32;
        let mut listing = Listing { established, ..Listing::default() };
        self.has_open_call = false;
        for socket in &sockets {
            // A check's connection is never in two listings.
            let is_lasting = earlier.contains(&socket.cookie);
            if !is_lasting && may_be_check(socket) {
                continue;
            }
            let is_unanswered =
                socket.is_established && socket.last_received <= socket.last_sent && socket.last_sent >= span;
            listing.unanswered += u32::from(is_lasting && is_unanswered);
            // The ingress and the mesh proxy keep idle connections in their pools. They report their open requests themselves.
            let may_be_pooled =
                || is_from_inside(socket) || socket.is_from_own_address() || directory.is_node(socket.client.ip());
            self.has_open_call = self.has_open_call || is_unanswered || (socket.is_established && !may_be_pooled());
            listing.has_had_data |= socket.idle() < span;
        }
        Ok(listing)
    }

    /// Whether a client's connection has ended within `pause`. Short ones are in no listing, and the kernel's counters lack
    /// those that the nodes' own programs open to an instance's address.
    pub fn has_closed_lately(&mut self, namespaces: &[Namespace], pause: Duration) -> Result<bool, InterfaceError> {
        if self.closed_at.is_some_and(|at| at.elapsed() < pause) {
            return Ok(true);
        }
        let is_of_client = |socket: &AcceptedSocket| !may_be_check(socket) && socket.idle() < SILENCE_BEFORE_CLOSE_MAX;
        let mut earlier = std::mem::take(&mut self.subscriptions);
        for Namespace { inode, path, ports } in namespaces {
            let closed = earlier.remove(inode).map_or_else(|| ClosedSockets::subscribe(path), Ok)?;
            if closed.take(ports).iter().any(is_of_client) {
                self.subscriptions.clear();
                self.closed_at = Some(Instant::now());
                return Ok(true);
            }
            self.subscriptions.insert(*inode, closed);
        }
        Ok(false)
    }
}

fn may_be_check(socket: &AcceptedSocket) -> bool {
    is_from_inside(socket) || is_port_of_check(socket.client.port())
}

/// Such clients are script checks and the mesh proxy.
fn is_from_inside(socket: &AcceptedSocket) -> bool {
    socket.client.ip().is_loopback()
}

fn inode(namespace: &Path) -> Option<u64> {
    namespace.metadata().ok().map(|metadata| metadata.ino())
}
