//! Nomad's addresses: where it listens, what it advertises, and whom it joins.

use crate::HostPort;
use crate::compat::context::{ANY, Context, LOOPBACK, complete_join_addresses, edit_texts, parse_ip, with_port};
use crate::compat::merged_tree::{Document, Node};
use document::syntax::tree::Value;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

const HTTP_PORT: i32 = 4646;
const RPC_PORT: u16 = 4647;
const SERF_PORT: u16 = 4648;

const CLIENT_JOIN: &str = "client.servers";
const SERVER_JOIN: &str = "server.server_join.retry_join";
const INTERFACE: &str = "client.network_interface";

const TEMPLATES: [&str; 10] = [
    "bind_addr",
    "addresses.*",
    "advertise.*",
    "consul.address",
    INTERFACE,
    "client.host_network.*.cidr",
    "client.host_network.*.interface",
    CLIENT_JOIN,
    "client.server_join.retry_join",
    SERVER_JOIN,
];

pub(super) fn translate(context: &mut Context<'_>, document: &mut Document, is_dev: bool) {
    for path in ["server.retry_join", "server.start_join", "server.server_join.start_join"] {
        let addresses = document.take(path);
        context.unite(addresses, document, SERVER_JOIN);
    }
    context.expand(document, &TEMPLATES);
    for pattern in ["bind_addr", "addresses.*"] {
        edit_texts(document, pattern, |text| match parse_ip(text) {
            Some(ip) => ip.to_string(),
            None => text.to_owned(),
        });
    }
    context.consul_address = document.text("consul.address").map(str::to_owned);
    default_host_network(context, document);
    if context.is_original() {
        document.set_default("bind_addr", if is_dev { LOOPBACK } else { ANY }.to_string());
    }
    serf(context, document);
    if context.is_original() {
        // The client comes first, so that it sees only the addresses that the files name.
        client(context, document, is_dev);
        listeners(context, document);
    } else if document.is_true("client.enabled") && !document.has(INTERFACE) {
        let address = local_address(context, document).unwrap_or_else(|| context.host.default_address());
        if !address.is_loopback()
            && let Some(uplink) = context.host.interface_with(address)
        {
            document.set(INTERFACE, uplink);
        }
    }
}

fn ip(document: &Document, path: &str) -> Option<IpAddr> {
    parse_ip(&HostPort::parse(document.text(path)?).ok()?.host)
}

/// Servers join each other at the gossip port, so the RPC service listens there too.
fn serf(context: &mut Context<'_>, document: &mut Document) {
    let at = document.position("ports.serf");
    let port = context.take_port(document, "ports.serf");
    if port.is_some() {
        context.reader.warn(at, "`ports.serf`: a server accepts only joins on this port, and no gossip");
    }
    let address = context.take_ip(document, "addresses.serf");
    let joins = document.get(SERVER_JOIN).map(Node::items).unwrap_or_default();
    let serf_suffix = format!(":{SERF_PORT}");
    let is_joined = joins.iter().filter_map(Value::scalar).any(|address| address.ends_with(&serf_suffix));
    let is_needed =
        if context.is_original() { document.is_true("server.enabled") } else { port.is_some() || is_joined };
    let port = port.unwrap_or(SERF_PORT);
    let address = address.or_else(|| ip(document, "bind_addr")).or_else(|| ip(document, "addresses.rpc"));
    if is_needed
        && document.has("server")
        && let Some(address) = address
    {
        document.unite("server.rpc_aliases", &Node::list(at, [SocketAddr::new(address, port).to_string()]));
    }
    if context.is_original() {
        complete_join_addresses(document, SERVER_JOIN, port);
    }
}

fn listeners(context: &mut Context<'_>, document: &mut Document) {
    let bind = ip(document, "bind_addr").unwrap_or(ANY).to_string();
    document.set_default("addresses.http", bind.as_str());
    if document.text("ports.http").is_none_or(|port| port == "0") && document.block_mut("ports.http").is_none() {
        document.set("ports.http", HTTP_PORT);
    }
    if !document.is_true("server.enabled") {
        return;
    }
    document.set_default("addresses.rpc", bind);
    document.set_default("ports.rpc", i32::from(RPC_PORT));
    let advertised = match ip(document, "addresses.rpc") {
        Some(address) if !address.is_unspecified() => address,
        _ => context.host.private_address(),
    };
    document.set_default("advertise.rpc", advertised.to_string());
    let port = document.text("ports.rpc").and_then(|port| port.parse().ok()).unwrap_or(RPC_PORT);
    edit_texts(document, "advertise.rpc", |address| with_port(address, port));
}

/// The first address that the files name and the machine has, other than loopback.
fn local_address(context: &Context<'_>, document: &Document) -> Option<IpAddr> {
    for path in ["advertise.http", "advertise.rpc", "addresses.rpc", "bind_addr"] {
        let Some(address) = ip(document, path) else { continue };
        if address.is_ipv4() && !address.is_loopback() && context.host.interface_with(address).is_some() {
            return Some(address);
        }
    }
    None
}

/// A node has one address, on its uplink, for both its API and its allocations.
fn client(context: &mut Context<'_>, document: &mut Document, is_dev: bool) {
    let is_server = document.is_true("server.enabled");
    if document.is_true("client.enabled") {
        let retry_join = document.take("client.server_join.retry_join");
        context.unite(retry_join, document, CLIENT_JOIN);
        complete_join_addresses(document, CLIENT_JOIN, RPC_PORT);
        node_address(context, document, is_dev);
    } else {
        document.take("advertise.http");
    }
    // These describe a server, and must not replace those of Consul's.
    if !is_server {
        for path in ["addresses.rpc", "advertise.rpc", "ports.rpc"] {
            document.take(path);
        }
    }
}

fn node_address(context: &mut Context<'_>, document: &mut Document, is_dev: bool) {
    let host = context.host;
    let named = local_address(context, document);
    let address = match (document.text(INTERFACE), named) {
        (Some(uplink), Some(named)) if host.interface_with(named) == Some(uplink) => Some(named),
        (Some(uplink), _) => host.ipv4().find(|found| found.interface == uplink).map(|found| found.address.addr()),
        (None, Some(named)) => Some(named),
        (None, None) if is_dev => Some(LOOPBACK),
        (None, None) => Some(host.default_address()),
    };
    let advertised = ip(document, "advertise.http");
    let written = document.take("advertise.http");
    // The agent itself reports an uplink without an address.
    let Some(address) = address else { return };
    if let Some(written) = written
        && advertised != Some(address)
        && !names_host(&written, &host.name)
    {
        let reason = format!("other machines reach this node at {address}, the address of its allocations");
        context.reader.warn(written.at, format!("`advertise.http` has no effect: {reason}"));
    }
    document.set("advertise.http", address.to_string());
    document.set_default(INTERFACE, host.interface_with(address).unwrap_or_default());
}

/// Whether the address is `name`, with or without a port.
fn names_host(address: &Node, name: &str) -> bool {
    address.scalar().is_some_and(|text| text.split(':').next() == Some(name))
}

/// The host network `default` is the uplink's.
fn default_host_network(context: &mut Context<'_>, document: &mut Document) {
    const PATH: &str = "client.host_network.default";
    let Some(uplink) = interface_of_network(context, document, PATH) else { return };
    if document.text(INTERFACE).is_some_and(|other| other != uplink) {
        return;
    }
    let at = document.position(PATH);
    let mut network = context.take_block(document, PATH);
    document.insert(INTERFACE, Node::new(at, uplink));
    if let Some(ports) = context.take_text(&mut network, "reserved_ports") {
        let reserved = "client.reserved.reserved_ports";
        let all = match document.text(reserved) {
            Some(others) => format!("{others},{ports}"),
            None => ports,
        };
        document.insert(reserved, Node::new(at, all));
    }
    for (key, node) in &network.0 {
        if key != "cidr" && key != "interface" {
            context.reader.problem(node.at, format!("unknown key `{key}` in host_network"), None);
        }
    }
}

/// The `interface` of the host network at `path`, or else the first one with an address in its `cidr`.
fn interface_of_network(context: &Context<'_>, document: &Document, path: &str) -> Option<String> {
    if let Some(interface) = document.text(&format!("{path}.interface")) {
        return Some(interface.to_owned());
    }
    let range: IpNet = document.text(&format!("{path}.cidr"))?.parse().ok()?;
    let in_range = context.host.ipv4().find(|found| range.contains(&found.address.addr()))?;
    Some(in_range.interface.clone())
}
