//! The extensions that tell a request about the connection on which it arrived.

use crate::UnixPeer;
use crate::auth::origin::AnyHost;
use axum::http::Extensions;
use std::net::SocketAddr;

/// Both ends of the TCP connection on which a request arrived. An extension of the request.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    pub client: SocketAddr,
    pub server: SocketAddr,
}

/// Marks a request that came from another address than loopback without TLS; see
/// [`crate::ListenerOptions::allow_insecure`].
#[derive(Clone, Copy, Debug)]
pub struct InsecureRemote;

/// What the requests of a connection learn about it.
#[derive(Clone, Copy, Default)]
pub(crate) struct ConnectionInfo {
    pub(super) endpoints: Option<Endpoints>,
    pub(super) unix_peer: Option<UnixPeer>,
    pub(super) is_insecure_remote: bool,
    pub(super) accepts_any_host: bool,
}

impl ConnectionInfo {
    pub(crate) fn add_to(self, extensions: &mut Extensions) {
        self.endpoints.map(|endpoints| extensions.insert(endpoints));
        self.unix_peer.map(|peer| extensions.insert(peer));
        self.is_insecure_remote.then(|| extensions.insert(InsecureRemote));
        self.accepts_any_host.then(|| extensions.insert(AnyHost));
    }
}
