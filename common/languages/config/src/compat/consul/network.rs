//! Consul's addresses: where it listens, what it advertises, and whom it joins.

use super::Role;
use crate::compat::context::{ANY, Context, DISABLED, LOOPBACK, complete_join_addresses, parse_ip};
use crate::compat::merged_tree::{Document, Node};
use std::net::SocketAddr;

const HTTP_PORT: i32 = 8500;
const DNS_PORT: i32 = 8600;
const SERVER_PORT: u16 = 8300;
const SERF_PORT: u16 = 8301;

/// An agent's port of Nomad's API, beside a server on the same machine.
const AGENT_HTTP_PORT: i32 = 4656;

const TEMPLATES: [&str; 9] = [
    "bind_addr",
    "client_addr",
    "advertise_addr",
    "advertise_addr_ipv4",
    "serf_lan",
    "addresses.*",
    "recursors",
    "retry_join",
    "start_join",
];

pub(super) fn translate(context: &mut Context<'_>, source: &mut Document, native: &mut Document, role: &Role) {
    context.expand(source, &TEMPLATES);
    let client_addr = source.take("client_addr");
    for (key, native_key, port) in
        [("http", "consul", HTTP_PORT), ("https", "consul_https", DISABLED), ("dns", "dns", DNS_PORT)]
    {
        let addresses = source.take(&format!("addresses.{key}")).or_else(|| client_addr.clone());
        if listener_port(context, source, native, (key, native_key), port)
            && let Some(addresses) = addresses
        {
            native.insert(&format!("addresses.{native_key}"), listen_addresses(context, addresses));
        }
    }
    recursors(context, source, native);
    let serf_port = context.take_port(source, "ports.serf_lan").unwrap_or(SERF_PORT);
    for key in ["retry_join", "start_join"] {
        context.unite(source.take(key), native, "client.servers");
    }
    complete_join_addresses(native, "client.servers", serf_port);
    cluster_addresses(context, source, native, role, serf_port);
}

/// Translates a port, which 0 disables as -1 does. Returns whether it is open.
fn listener_port(
    context: &mut Context<'_>,
    source: &mut Document,
    native: &mut Document,
    (key, native_key): (&str, &str),
    default: i32,
) -> bool {
    let path = format!("ports.{key}");
    let at = source.position(&path);
    let written = context.take(source, &path, "a port, or -1 for none", |text| {
        text.parse().ok().filter(|port| *port <= i32::from(u16::MAX))
    });
    let port = match written {
        None => default,
        Some(port) if port > 0 => port,
        Some(_) => DISABLED,
    };
    if (written.is_some() || context.is_original()) && (port, default) != (DISABLED, DISABLED) {
        native.insert(&format!("ports.{native_key}"), Node::new(at, port));
    }
    port != DISABLED
}

/// Removes duplicates, which Consul allows, and resolves the paths of Unix sockets.
fn listen_addresses(context: &Context<'_>, addresses: Node) -> Node {
    let Some(text) = addresses.scalar() else { return addresses };
    let mut seen = std::collections::BTreeSet::new();
    let mut words = Vec::new();
    for word in text.split_whitespace() {
        let normalized = if let Some(path) = word.strip_prefix("unix://") {
            format!("unix://{}", context.host.absolute(path))
        } else if let Some(ip) = parse_ip(word) {
            ip.to_string()
        } else {
            word.to_owned()
        };
        if seen.insert(normalized.clone()) {
            words.push(normalized);
        }
    }
    Node::new(addresses.at, words.join(" "))
}

/// Consul recurses for every client that reaches its DNS port.
fn recursors(context: &mut Context<'_>, source: &mut Document, native: &mut Document) {
    for key in ["recursors", "recursor"] {
        context.unite(source.take(key), native, "dns.recursors");
    }
    let mut addresses = native.text("addresses.dns").unwrap_or_default().split(' ').filter_map(parse_ip);
    if context.is_original() && native.has("dns.recursors") && addresses.any(|address| !address.is_loopback()) {
        native.insert("dns.allow_recursion", Node::list(native.position("dns.recursors"), ["0.0.0.0/0", "::/0"]));
    }
}

fn cluster_addresses(
    context: &mut Context<'_>,
    source: &mut Document,
    native: &mut Document,
    role: &Role,
    serf_port: u16,
) {
    let host = context.host;
    let bind = context.take_ip(source, "bind_addr").unwrap_or(if role.is_dev { LOOPBACK } else { ANY });
    let advertise = context.take_ip(source, "advertise_addr");
    let ipv4 = context.take_ip(source, "advertise_addr_ipv4");
    let serf = context.take_ip(source, "serf_lan");
    let specific_bind = (!bind.is_unspecified()).then_some(bind);
    let named = advertise.or(specific_bind).or(ipv4);
    let address = named.unwrap_or_else(|| host.private_address());
    let rpc_port = context.take_port(source, "ports.server").unwrap_or(SERVER_PORT);
    // A file that only adds definitions to a native configuration says nothing about the node.
    if context.is_original() || named.is_some() || native.has("data_dir") {
        let uplink = host.interface_with(address).or_else(|| host.interface_with(host.default_address()));
        native.set("advertise.http", address.to_string());
        native.set("client.network_interface", uplink.unwrap_or_default());
    }
    if role.is_server {
        let rpc_address = SocketAddr::new(address, rpc_port).to_string();
        let serf_address = SocketAddr::new(serf.unwrap_or(bind), serf_port).to_string();
        native.set("addresses.rpc", bind.to_string());
        native.set("ports.rpc", i32::from(rpc_port));
        native.set("advertise.rpc", rpc_address.as_str());
        native.insert("server.rpc_aliases", Node::list(native.position("ports"), [serf_address]));
        let peers = native.get("client.servers").cloned();
        context.unite(peers, native, "server.server_join.retry_join");
        if !context.is_original() {
            native.set("client.http_port", AGENT_HTTP_PORT);
            native.unite("client.servers", &Node::list(native.position("ports"), [rpc_address]));
        }
    }
}
