//! Reconnects UDP sockets to another backend when theirs is gone.
//!
//! The socket hooks choose a backend at `connect`, and no hook runs for the datagrams that follow. Aborting the socket,
//! as for TCP, would leave it unconnected, and statsd or syslog clients never connect again. So the agent borrows the
//! socket from its process (pidfd_getfd(2)) and connects it once more to its original destination, which the hooks
//! show as its peer. The socket keeps its own address and port, and is connected at all times.
//!
//! While a service has no backend, the hooks leave such a socket connected to the service's own address. It is found
//! there when the service changes. For a socket that connected to an instance directly, connecting again changes
//! nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket},
    os::{fd::RawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

use abi::{PROTO_UDP, VIP_CLUSTER_IP, VIP_HOST_LISTENER, VIP_NODE_ADDR};
use dataplane::{MapDelta, MapImage, Write};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use netlink_message::{DUMP, REQUEST, message};

use crate::{
    netdev::in_netns,
    sock_diag::{AF_INET, AF_INET6, SOCK_DIAG_BY_FAMILY, SOCKID_LEN, exchange, ipv4_keys, open_sock_diag},
};

/// `TCP_ESTABLISHED`, the state of connected UDP sockets, as a bit.
const CONNECTED: u32 = 1 << 1;

// Offsets in `struct inet_diag_msg`.
const PEER_PORT: usize = 6;
const PEER_ADDRESS: usize = 24;
const INODE: usize = 68;

/// Decides which sockets have to be connected again, by the addresses of their peers.
#[derive(Debug, Default)]
pub struct StaleUdpPeers {
    /// Backends that have gone since the last search.
    gone: BTreeSet<SocketAddrV4>,
    /// Rings that have changed or got a frontend since the last search.
    changed_rings: BTreeSet<u32>,
    /// Peers of the sockets that could not be connected again. Any change of a service is a reason to retry.
    failed: BTreeSet<SocketAddrV4>,
    /// Ports at which sockets may wait for a backend. Every allocation has host ports, so these are searched for only
    /// if they are listed here.
    original_dst_ports: BTreeSet<u16>,
}

impl StaleUdpPeers {
    /// Sockets may have been waiting since an earlier agent wrote this image.
    pub fn adopt(image: &MapImage) -> Self {
        let frontends = || image.vips.iter().filter(|(key, _)| key.proto == PROTO_UDP);
        Self {
            changed_rings: frontends().map(|(_, vip)| vip.ring).collect(),
            original_dst_ports: frontends().map(|(key, _)| key.port.get()).collect(),
            ..Self::default()
        }
    }

    pub fn on_backend_gone(&mut self, backend: SocketAddrV4) {
        self.gone.insert(backend);
    }

    pub fn on_write(&mut self, delta: &MapDelta) {
        self.changed_rings.extend(delta.writes.iter().filter_map(|write| match write {
            Write::SetHead { ring, .. } => Some(*ring),
            Write::SetVip(_, vip) => Some(vip.ring),
            _ => None,
        }));
    }

    pub fn on_reconnected(&mut self, outcome: Reconnected) {
        self.failed.extend(outcome.failed);
        self.original_dst_ports.extend(outcome.original_dst_ports);
    }

    /// The peers to search for now; usually none. Port 0 stands for every port.
    pub fn take(&mut self, image: &MapImage) -> BTreeSet<SocketAddrV4> {
        let mut peers = self.take_changed_frontends(image);
        if !peers.is_empty() {
            peers.append(&mut self.failed);
        }
        peers.append(&mut self.gone);
        peers
    }

    fn take_changed_frontends(&mut self, image: &MapImage) -> BTreeSet<SocketAddrV4> {
        let rings = std::mem::take(&mut self.changed_rings);
        let mut peers = BTreeSet::new();
        let mut is_wanted = false;
        if rings.is_empty() {
            return peers;
        }
        let changed = image.vips.iter().filter(|(key, vip)| key.proto == PROTO_UDP && rings.contains(&vip.ring));
        // Sockets that are connected to where an instance listens have a backend.
        for (key, vip) in changed.filter(|(_, vip)| vip.flags & VIP_HOST_LISTENER == 0) {
            let port = key.port.get();
            is_wanted |= vip.flags & VIP_CLUSTER_IP != 0 || self.original_dst_ports.contains(&port);
            peers.insert(SocketAddrV4::new(key.addr.into(), port));
            if vip.flags & VIP_NODE_ADDR != 0 {
                peers.insert(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
            }
        }
        if is_wanted { peers } else { BTreeSet::new() }
    }
}

/// The outcome of [`reconnect_udp`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reconnected {
    /// The number of sockets that were connected again.
    pub sockets: usize,
    /// Peers of the sockets that stay as they were.
    pub failed: BTreeSet<SocketAddrV4>,
    pub original_dst_ports: BTreeSet<u16>,
}

/// Connects the UDP sockets of these network namespaces again whose peer is one of `peers`. Blocks: if there is such a
/// socket, the open files of processes are searched for it.
pub fn reconnect_udp(namespaces: &[PathBuf], peers: &BTreeSet<SocketAddrV4>) -> Reconnected {
    let mut stale = BTreeMap::new();
    let mut owners = BTreeSet::new();
    let mut outcome = Reconnected::default();
    for netns in namespaces {
        match in_netns(netns, || connected_to(peers)).map_err(io::Error::other).flatten() {
            Ok(found) if found.is_empty() => {}
            Ok(found) => {
                stale.extend(found);
                owners.extend(inode(netns));
            }
            Err(error) => {
                tracing::debug!(error = usertext::one_line(&error), netns = %netns.display(), "failed to list sockets")
            }
        }
    }
    if stale.is_empty() {
        return outcome;
    }
    for (pid, fd, inode) in processes(&owners).into_iter().flat_map(sockets_of) {
        let Some(&peer) = stale.get(&inode) else { continue };
        match duplicate_socket(pid, fd, inode) {
            Ok(Some(socket)) => outcome.reconnect(&socket, peer),
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(%error, %pid, %peer, "failed to reconnect a UDP socket; the agent needs CAP_SYS_PTRACE");
                outcome.failed.insert(peer);
            }
        }
        stale.remove(&inode);
        if stale.is_empty() {
            break;
        }
    }
    // Usually they have been closed meanwhile, which the next search finds out.
    outcome.failed.extend(stale.into_values());
    outcome
}

impl Reconnected {
    /// Fails if there is neither a backend nor a route to the original destination, or if an intention forbids it.
    fn reconnect(&mut self, socket: &UdpSocket, peer: SocketAddrV4) {
        // The process may have disconnected it.
        let Ok(original_dst) = socket.peer_addr() else { return };
        self.original_dst_ports.insert(original_dst.port());
        match socket.connect(original_dst) {
            Ok(()) => self.sockets += 1,
            Err(error) => {
                tracing::debug!(%error, %original_dst, "failed to reconnect a UDP socket; will retry");
                self.failed.insert(peer);
            }
        }
    }
}

/// The sockets of this thread's network namespace with one of these peers, by inode.
fn connected_to(peers: &BTreeSet<SocketAddrV4>) -> io::Result<Vec<(u64, SocketAddrV4)>> {
    let diag = open_sock_diag()?;
    let mut found = Vec::new();
    for family in [AF_INET, AF_INET6] {
        let kind = [family, PROTO_UDP, 0, 0];
        let request =
            message(SOCK_DIAG_BY_FAMILY, REQUEST | DUMP, &[&kind, &CONNECTED.to_ne_bytes(), &[0; SOCKID_LEN]]);
        exchange(&diag, &request, |socket| found.extend(with_peer_among(socket, peers)))?;
    }
    Ok(found)
}

/// Reads an `inet_diag_msg`.
fn with_peer_among(socket: &[u8], peers: &BTreeSet<SocketAddrV4>) -> Option<(u64, SocketAddrV4)> {
    let family = *socket.first()?;
    let address = socket.get(PEER_ADDRESS..)?.first_chunk()?;
    let port = u16::from_be_bytes(*socket.get(PEER_PORT..)?.first_chunk()?);
    let inode = u32::from_ne_bytes(*socket.get(INODE..)?.first_chunk()?);
    let names = ipv4_keys(family, address);
    let is_loopback = names[0].is_loopback() || family == AF_INET6 && Ipv6Addr::from(*address).is_loopback();
    let names = names.into_iter().chain(is_loopback.then_some(Ipv4Addr::LOCALHOST));
    let mut ends = names.flat_map(|name| [port, 0].map(|port| SocketAddrV4::new(name, port)));
    Some((inode.into(), ends.find(|end| peers.contains(end))?))
}

/// All processes, beginning with those in these network namespaces. Others may have been passed a socket.
fn processes(namespaces: &BTreeSet<u64>) -> Vec<Pid> {
    let mut pids: Vec<Pid> = numbered("/proc").filter_map(|(pid, _)| Pid::from_raw(pid)).collect();
    let netns = |pid: &Pid| inode(Path::new(&format!("/proc/{pid}/ns/net")));
    pids.sort_by_cached_key(|pid| !netns(pid).is_some_and(|netns| namespaces.contains(&netns)));
    pids
}

/// Reads the links and does not follow them: a file may be on a file system that hangs.
fn sockets_of(pid: Pid) -> impl Iterator<Item = (Pid, RawFd, u64)> {
    numbered(format!("/proc/{pid}/fd")).filter_map(move |(fd, link)| {
        let target = fs::read_link(link).ok()?;
        Some((pid, fd, target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()?))
    })
}

/// The entries of a directory whose names are numbers. Processes end at any time, so errors are expected.
fn numbered(directory: impl AsRef<Path>) -> impl Iterator<Item = (i32, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

fn inode(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|metadata| metadata.ino())
}

/// Duplicates a process's file descriptor. `None` if the process has ended, or no longer has the socket there.
fn duplicate_socket(pid: Pid, fd: RawFd, inode: u64) -> io::Result<Option<UdpSocket>> {
    use rustix::io::Errno;
    let copy = pidfd_open(pid, PidfdFlags::empty()).and_then(|pidfd| pidfd_getfd(pidfd, fd, PidfdGetfdFlags::empty()));
    match copy {
        Ok(copy) => Ok((rustix::fs::fstat(&copy)?.st_ino == inode).then(|| copy.into())),
        Err(Errno::SRCH | Errno::BADF) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use abi::{Be16, PROTO_TCP, RingHead, VipKey, VipValue};

    fn image() -> MapImage {
        let frontend = |addr: [u8; 4], port, proto, flags, ring| {
            let key = VipKey { addr: Ipv4Addr::from(addr).into(), port: Be16::new(port), proto, pad: 0 };
            (key, VipValue { frontend: 0, flags, ring })
        };
        let vips = [
            frontend([10, 43, 0, 1], 8125, PROTO_UDP, VIP_CLUSTER_IP, 1),
            frontend([10, 43, 0, 2], 80, PROTO_TCP, VIP_CLUSTER_IP, 2),
            frontend([10, 0, 0, 11], 514, PROTO_UDP, VIP_NODE_ADDR, 3),
        ];
        MapImage { vips: vips.into(), ..MapImage::default() }
    }

    fn after_change(stale: &mut StaleUdpPeers, rings: &[u32]) -> Vec<String> {
        let writes = rings.iter().map(|&ring| Write::SetHead { ring, head: RingHead::from_word(0) }).collect();
        stale.on_write(&MapDelta { writes });
        stale.take(&image()).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn sockets_are_searched_for_once_per_change_that_may_concern_them() {
        let mut stale = StaleUdpPeers::default();
        let backend = "10.64.0.2:8125".parse().unwrap();
        assert!(after_change(&mut stale, &[2, 3]).is_empty(), "TCP, and a host port that nobody has used");
        assert_eq!(after_change(&mut stale, &[1]), ["10.43.0.1:8125"]);
        stale.on_backend_gone(backend);
        assert_eq!(after_change(&mut stale, &[]), ["10.64.0.2:8125"]);

        stale.on_reconnected(Reconnected { sockets: 1, failed: [backend].into(), original_dst_ports: [514].into() });
        assert!(after_change(&mut stale, &[]).is_empty(), "a retry waits for a change");
        assert_eq!(after_change(&mut stale, &[3]), ["10.0.0.11:514", "10.64.0.2:8125", "127.0.0.1:514"]);
        assert_eq!(after_change(&mut stale, &[1]), ["10.43.0.1:8125"]);
    }

    #[test]
    fn a_restarted_agent_searches_at_every_udp_frontend() {
        let peers = after_change(&mut StaleUdpPeers::adopt(&image()), &[]);
        assert_eq!(peers, ["10.0.0.11:514", "10.43.0.1:8125", "127.0.0.1:514"]);
    }
}
