//! Chooses the way to an instance, and the identity as which to take it.

use crate::outbound::DialError;
use crate::protocol::Mode;
use crate::tables::{Destination, Tables};
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The instance is on this node, whose tunnel listener has this address.
    Local(Option<SocketAddr>),
    /// Through the tunnel listener of the instance's node.
    Node(SocketAddr),
    /// Through the instance's own listener.
    Sidecar(SocketAddr),
    /// To a program that speaks the mesh's TLS itself.
    Native,
    Plain,
}

/// For an explicit upstream, which is always encrypted.
pub fn of_upstream(tables: &Tables, destination: &Destination) -> Result<Route, DialError> {
    let instance = &destination.instance;
    if instance.native {
        return Ok(Route::Native);
    }
    let by_node = || {
        let node = tables.nodes.get(&instance.node)?;
        Some(Route::Node(SocketAddr::new(node.address, node.tunnel_port?)))
    };
    instance.sidecar.map(Route::Sidecar).or_else(by_node).ok_or(DialError::NoTunnel(instance.address))
}

/// For a steered connection. Its bytes reach a native program unchanged, as they do without the mesh.
pub fn of_steered(tables: &Tables, destination: &Destination) -> Result<Route, DialError> {
    let instance = &destination.instance;
    if instance.node.is_empty() {
        return Ok(Route::Plain);
    }
    let node = tables.nodes.get(&instance.node);
    let listener = node.and_then(|node| Some(SocketAddr::new(node.address, node.tunnel_port?)));
    if node.is_some_and(|node| node.identity == tables.settings.node_identity) {
        return Ok(Route::Local(listener));
    }
    match (destination.mode, listener) {
        (Mode::Off, _) | (Mode::Permissive, None) => Ok(Route::Plain),
        (_, Some(listener)) => Ok(Route::Node(listener)),
        (Mode::Strict, None) => instance.sidecar.map(Route::Sidecar).ok_or(DialError::NoTunnel(instance.address)),
    }
}

/// An allocation may connect if one of its services may: this is the first that an intention allows, or else the first
/// that none denies.
pub fn identity<'a>(tables: &Tables, identities: &'a [Arc<str>], destination: &str) -> Option<&'a Arc<str>> {
    if let [only] = identities {
        return Some(only);
    }
    identities.iter().min_by_key(|source| match tables.intentions.of(source, destination) {
        Some(true) => 0,
        _ if tables.has_path_intention(source, destination) => 1,
        None => 2,
        Some(false) => 3,
    })
}
