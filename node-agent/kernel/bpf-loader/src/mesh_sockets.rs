//! How the mesh proxy works with the socket hooks: where they redirect connections to, what a redirected connection was
//! meant for, and which sockets they leave alone.
//!
//! All of it is in pinned maps and in the storage of sockets, so it does not depend on a running agent.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener},
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use abi::{
    Be16, Handshake, Ip6, MeshSocket, maps,
    mesh::{LISTENER_PORTS, ROLE_ACCEPTED, ROLE_LISTENER, ROLE_PROXY, ROLE_REDIRECTED},
};
use nix::sys::socket::{Backlog, listen};

use aya::maps::MapData;

use crate::{Syn, datapath::pins::Pins, sys};

/// The mesh proxy's access to the socket hooks of one node.
#[derive(Debug)]
pub struct MeshSockets {
    sockets: OwnedFd,
    listeners: OwnedFd,
    handshakes: OwnedFd,
}

/// What a program wanted whose connection was redirected. IPv6 addresses are given by the IPv4 addresses in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirected {
    /// A virtual address, a node's port, or an instance.
    pub original_dst: SocketAddrV4,
    /// The instance's own address and port. `None` if the service needs the proxy and has no instance.
    pub backend: Option<SocketAddrV4>,
    pub is_ipv6: bool,
    /// The address of the caller's network namespace.
    pub source: Ipv4Addr,
    /// The id of the version 2 cgroup of the process that has connected.
    pub cgroup: u64,
    /// The mesh proxy has to route or authorize the service's connections, also on one node.
    pub needs_proxy: bool,
}

/// What [`MeshSockets::open`] needs to find a node's maps.
pub fn mesh_pins(pin_root: &Path, node_id: &str) -> PathBuf {
    pin_root.join(node_id)
}

impl MeshSockets {
    /// Fails with [`io::ErrorKind::NotFound`] until an agent has loaded the data path.
    pub fn open(pins: &Path) -> io::Result<Self> {
        let pins = Pins::at(pins.to_path_buf());
        Ok(Self {
            sockets: sys::pinned(&pins.map(maps::MESH_SOCKETS))?,
            listeners: sys::pinned(&pins.map(maps::MESH_LISTENERS))?,
            handshakes: sys::pinned(&pins.map(maps::MESH_HANDSHAKES))?,
        })
    }

    /// Whether other maps have been pinned in place of these, after all pins were removed while no agent ran.
    pub fn is_replaced(&self, pins: &Path) -> bool {
        let id = |map: OwnedFd| Some(MapData::from_fd(map).ok()?.info().ok()?.id());
        let pinned = sys::pinned(&Pins::at(pins.to_path_buf()).map(maps::MESH_SOCKETS)).ok().and_then(id);
        pinned.zip(self.sockets.try_clone().ok().and_then(id)).is_some_and(|(pinned, own)| pinned != own)
    }

    /// Listens on loopback in the calling thread's network namespace, without blocking. From now on, the namespace's
    /// connections are redirected to these listeners. Earlier ones may still get those that were being opened.
    pub fn listen(&self) -> io::Result<Vec<TcpListener>> {
        for port in LISTENER_PORTS {
            let listeners = match bind_loopback(port) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                bound => bound?,
            };
            let mut netns = 0;
            for listener in &listeners {
                listener.set_nonblocking(true)?;
                listen(listener, Backlog::MAXALLOWABLE)?;
                self.set(listener, &MeshSocket { role: ROLE_LISTENER, ..MeshSocket::default() })?;
                netns = sys::socket_netns_cookie(listener)?;
            }
            sys::map_update(&self.listeners, &netns, &u32::from(port))?;
            return Ok(listeners);
        }
        let (first, last) = LISTENER_PORTS.into_inner();
        Err(io::Error::new(io::ErrorKind::AddrInUse, format!("loopback ports {first} to {last} are all in use")))
    }

    /// `None` if the connection was not redirected: its client has connected to the listener itself.
    pub fn redirected(&self, accepted: impl AsFd) -> io::Result<Option<Redirected>> {
        let state = sys::map_lookup::<_, MeshSocket>(&self.sockets, &accepted.as_fd().as_raw_fd())?;
        Ok(state.filter(|state| state.role == ROLE_ACCEPTED).map(Redirected::from))
    }

    /// The same for a connection that is still being opened, in the network namespace with this cookie. Also `None` if
    /// its client has given up.
    pub fn redirected_syn(&self, netns: u64, syn: &Syn) -> io::Result<Option<Redirected>> {
        let key = Handshake {
            netns,
            client: syn.client.ip().into(),
            server: syn.server.ip().into(),
            client_port: Be16::new(syn.client.port()),
            server_port: Be16::new(syn.server.port()),
            pad: 0,
        };
        let state = sys::map_lookup::<_, MeshSocket>(&self.handshakes, &key)?;
        Ok(state.filter(|state| state.role == ROLE_REDIRECTED).map(Redirected::from))
    }

    /// Makes a socket that has yet to connect go exactly to its destination: the hooks do not balance, redirect, check
    /// or count it. If its other end is on this node, that sees `caller` as its peer.
    pub fn exempt(&self, socket: impl AsFd, caller: Option<SocketAddr>) -> io::Result<()> {
        let source = caller.map(|caller| Ip6::from(caller.ip()).embedded_ipv4()).unwrap_or_default();
        let source_port = Be16::new(caller.map_or(0, |caller| caller.port()));
        self.set(socket, &MeshSocket { role: ROLE_PROXY, source, source_port, ..MeshSocket::default() })
    }

    fn set(&self, socket: impl AsFd, state: &MeshSocket) -> io::Result<()> {
        sys::map_update(&self.sockets, &socket.as_fd().as_raw_fd(), state)
    }
}

impl From<MeshSocket> for Redirected {
    fn from(state: MeshSocket) -> Self {
        Self {
            original_dst: SocketAddrV4::new(state.original_dst.into(), state.original_dst_port.get()),
            backend: (!state.backend.is_zero())
                .then(|| SocketAddrV4::new(state.backend.into(), state.backend_port.get())),
            is_ipv6: state.is_ipv6 != 0,
            source: state.source.into(),
            cgroup: state.cgroup,
            needs_proxy: state.needs_proxy != 0,
        }
    }
}

/// A namespace may have no IPv6.
fn bind_loopback(port: u16) -> io::Result<Vec<TcpListener>> {
    let bind = |address: IpAddr| TcpListener::bind((address, port));
    let ipv4 = bind(Ipv4Addr::LOCALHOST.into())?;
    match bind(Ipv6Addr::LOCALHOST.into()) {
        Ok(ipv6) => Ok(vec![ipv4, ipv6]),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        Err(_) => Ok(vec![ipv4]),
    }
}
