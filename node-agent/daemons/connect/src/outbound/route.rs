//! Chooses how an instance is reached, and as which identity the caller connects.

use crate::outbound::DialError;
use crate::protocol::{Mode, Node};
use crate::tables::{Destination, Tables};
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The instance is on this node. The address is that of the node's own tunnel listener, if it has one.
    Local(Option<SocketAddr>),
    /// Through the tunnel listener of the instance's node.
    Node(SocketAddr),
    /// Through the instance's own sidecar port.
    Sidecar(SocketAddr),
    /// To a program that speaks the mesh's TLS itself.
    Native,
    /// Without TLS.
    Plain,
}

/// The route for an upstream that a job declares, which is always encrypted.
pub fn of_upstream(tables: &Tables, destination: &Destination) -> Result<Route, DialError> {
    let instance = &destination.instance;
    if instance.native {
        return Ok(Route::Native);
    }
    if let Some(sidecar) = instance.sidecar {
        return Ok(Route::Sidecar(sidecar));
    }
    let listener = tables.nodes.get(&instance.node).and_then(tunnel_listener);
    listener.map(Route::Node).ok_or(DialError::NoTunnel(instance.address))
}

/// The route for a redirected connection. Its bytes reach a native program unchanged, as they do without the mesh.
pub fn of_redirected(tables: &Tables, destination: &Destination) -> Result<Route, DialError> {
    let instance = &destination.instance;
    // An instance outside the cluster has no node that could take a tunnel.
    if instance.node.is_empty() {
        return Ok(Route::Plain);
    }
    let node = tables.nodes.get(&instance.node);
    let listener = node.and_then(tunnel_listener);
    if node.is_some_and(|node| node.identity == tables.settings.node_identity) {
        return Ok(Route::Local(listener));
    }
    match (destination.mode, listener) {
        (Mode::Off, _) | (Mode::Permissive, None) => Ok(Route::Plain),
        (_, Some(listener)) => Ok(Route::Node(listener)),
        (Mode::Strict, None) => instance.sidecar.map(Route::Sidecar).ok_or(DialError::NoTunnel(instance.address)),
    }
}

fn tunnel_listener(node: &Node) -> Option<SocketAddr> {
    Some(SocketAddr::new(node.address, node.tunnel_port?))
}

/// Chooses among a caller's identities. An allocation may connect if any of its services may, so the best is one that
/// an intention allows, then one with a path intention, and then one that no intention denies. An intention that names both
/// sides comes first, because it also opens a closed namespace.
pub fn identity<'a>(tables: &Tables, identities: &'a [Arc<str>], destination: &str) -> Option<&'a Arc<str>> {
    if let [only] = identities {
        return Some(only);
    }
    tables.intentions.judged(identities, destination).iter().min_by_key(|source| {
        match tables.intentions.of(source, destination) {
            _ if tables.intentions.between(source, destination) == Some(true) => 0,
            Some(true) => 1,
            _ if tables.has_path_intention(source, destination) => 2,
            None => 3,
            Some(false) => 4,
        }
    })
}
