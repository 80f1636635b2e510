//! Opens and closes the listeners of one network namespace.

use crate::http;
use crate::net::{HeldConnections, Netns, socket};
use crate::protocol::{AllocListeners, HostListeners};
use crate::worker::{Callers, Listener, Purpose, Workers};
use ingress::log_failure;
use rustix::net::{bind, listen, sockopt};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Connections that wait for being accepted, per socket.
const BACKLOG: i32 = 4096;

/// Dropping it closes the listeners. Their connections go on.
pub struct Listeners {
    pub netns: Arc<Netns>,
    /// By [`Purpose::address`].
    open: BTreeMap<Option<SocketAddr>, Open>,
    pub problem: Option<String>,
}

struct Open {
    listener: Arc<Listener>,
    /// Copies of what the workers watch, so that a changed listener misses no connection.
    sockets: Vec<TcpListener>,
}

/// Sockets in the node's own namespace that a predecessor has handed over.
pub type Inherited = BTreeMap<SocketAddr, TcpListener>;

pub fn of_alloc(alloc: &AllocListeners) -> Vec<Purpose> {
    let inbound = alloc.inbound.iter().cloned().map(Purpose::Inbound);
    let outbound = alloc.outbound.iter().cloned().map(Purpose::Outbound);
    let exposed = alloc.exposed.iter().cloned().map(Purpose::Exposed);
    let callers = Callers { by_cgroup: BTreeMap::new(), others: alloc.identities.clone() };
    // The node's own namespace has one listener for all of its callers.
    let redirected = (alloc.redirected && !alloc.netns.as_os_str().is_empty()).then_some(Purpose::Redirected(callers));
    inbound
        .chain(outbound)
        .chain(exposed)
        .chain(http::listeners(alloc).into_iter().map(Purpose::Http))
        .chain(redirected)
        .collect()
}

pub fn of_host(host: &HostListeners, node_identity: &str, gateway: Option<SocketAddr>) -> Vec<Purpose> {
    let callers = Callers { by_cgroup: host.callers.clone(), others: vec![node_identity.to_owned()] };
    let redirected = host.redirected.then_some(Purpose::Redirected(callers));
    [host.tunnel.map(Purpose::Tunnels), gateway.map(Purpose::Gateway), redirected].into_iter().flatten().collect()
}

impl Listeners {
    pub fn new(netns: Arc<Netns>) -> Self {
        Self { netns, open: BTreeMap::new(), problem: None }
    }

    /// Listens for exactly these purposes, as far as that is possible: a program may have taken a port.
    pub fn update(&mut self, purposes: Vec<Purpose>, workers: &Workers, inherited: &mut Inherited) {
        self.problem = None;
        self.open.retain(|address, _| purposes.iter().any(|purpose| purpose.address() == *address));
        for purpose in purposes {
            let address = purpose.address();
            if let Err(error) = self.listen(purpose, workers, inherited) {
                self.problem = Some(match address {
                    Some(address) => format!("failed to listen on {address}: {error}"),
                    None => format!("failed to listen for redirected connections: {error}"),
                });
            }
        }
    }

    /// What a successor cannot open while this process has it.
    pub fn sockets_for_successor(&self) -> impl Iterator<Item = io::Result<OwnedFd>> {
        let bound = self.open.iter().filter(|(address, _)| address.is_some() && self.netns.is_host());
        bound.flat_map(|(_, open)| &open.sockets).map(|socket| socket.try_clone().map(OwnedFd::from))
    }

    /// Closes all listeners but that for redirected connections. Returns whether there is one.
    pub fn close_unless_redirected(&mut self) -> bool {
        self.open.retain(|address, _| address.is_none());
        !self.open.is_empty()
    }

    fn listen(&mut self, purpose: Purpose, workers: &Workers, inherited: &mut Inherited) -> io::Result<()> {
        let address = purpose.address();
        let copy = |sockets: &[TcpListener]| sockets.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>();
        let sockets = match (self.open.get(&address), address) {
            (Some(open), _) if open.listener.purpose == purpose => return Ok(()),
            (Some(open), _) => copy(&open.sockets)?,
            (None, Some(address)) => {
                let inherited = if self.netns.is_host() { inherited.remove(&address) } else { None };
                vec![inherited.map_or_else(|| self.bind(address), Ok)?]
            }
            (None, None) => self.listen_for_redirected()?,
        };
        let filter = self.netns.syn_filter().filter(|_| address.is_none());
        let held = match self.open.get(&address) {
            Some(open) => open.listener.held.clone(),
            None if filter.is_some() => self.hold_connections(&sockets),
            None => None,
        };
        let filter = filter.filter(|_| held.is_some());
        let listener = Arc::new(Listener::new(purpose, Arc::clone(&self.netns), held));
        workers.direct_syns_to(&listener);
        if let Some(filter) = filter {
            sockets.iter().try_for_each(|socket| filter.attach(socket))?;
        }
        for socket in copy(&sockets)? {
            workers.listen(Arc::clone(&listener), socket);
        }
        if let Some(previous) = self.open.insert(address, Open { listener, sockets }) {
            previous.listener.hand_over();
        }
        Ok(())
    }

    fn hold_connections(&self, sockets: &[TcpListener]) -> Option<Arc<HeldConnections>> {
        match self.netns.enter(|| HeldConnections::open(sockets)) {
            Ok(held) => Some(Arc::new(held)),
            Err(error) => {
                log_failure!(
                    "failed to open a raw socket, so a connect to a closed port succeeds and is then reset: {error}"
                );
                None
            }
        }
    }

    fn bind(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.netns.socket_for(address)?;
        socket::keep_alive(&socket)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        if !self.netns.is_host() {
            // A successor listens on the same port before this process stops. A connection may arrive between a
            // listener's last accept and its close; with this parameter, the kernel moves it to the other listener.
            sockopt::set_socket_reuseport(&socket, true)?;
            if let Err(error) = self.netns.enter(|| fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1")) {
                daemon::log_warning!("failed to set tcp_migrate_req; a handover may reset a new connection: {error}");
            }
        }
        bind(&socket, &address)?;
        listen(&socket, BACKLOG)?;
        Ok(socket.into())
    }

    fn listen_for_redirected(&self) -> io::Result<Vec<TcpListener>> {
        let hooks = self.netns.redirect_hooks().ok_or_else(|| io::Error::other("the data path is not attached yet"))?;
        let sockets = self.netns.enter(|| hooks.listen())?;
        sockets.iter().try_for_each(|socket| sockopt::set_tcp_nodelay(socket, true))?;
        Ok(sockets)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.listener.close();
    }
}
