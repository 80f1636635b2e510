//! Combines the translations of Consul's, Nomad's and fabio's files into the configuration of one node.

use super::context::{ANY, parse_ip};
use super::merged_tree::{Content, Document, Node};
use document::Reader;
use document::blocks::join;
use std::net::SocketAddr;

const CLIENT_JOIN: &str = "client.servers";
const SERVER_JOIN: &str = "server.server_join.retry_join";

/// Keys that describe a process, not its node.
const PER_PROCESS: [&str; 9] = [
    "pid_file",
    "log_file",
    "log_json",
    "log_level",
    "log_rotate_bytes",
    "log_rotate_duration",
    "log_rotate_max_files",
    "leave_on_interrupt",
    "leave_on_terminate",
];

const LISTENERS: [&str; 8] =
    ["http", "rpc", "consul", "consul_https", "dns", "ingress", "ingress_tls", "ingress_admin"];

const DRIVERS: [&str; 6] = ["docker", "exec", "java", "podman", "qemu", "raw_exec"];

/// How two values of one key are combined.
enum Policy {
    Later,
    /// Lists are united.
    Union,
    /// This value wins.
    Prefer(&'static str),
    /// Any other value wins.
    Avoid(&'static str),
    Larger,
    /// They must be equal, as choosing one would change who may do what.
    Equal,
}

fn policy(path: &str) -> Policy {
    match path {
        CLIENT_JOIN | SERVER_JOIN | "server.rpc_aliases" | "join.keys" | "join.key_files" => Policy::Union,
        "consul_api.service" | "consul_api.check" | "dns.recursors" | "dns.allow_recursion" => Policy::Union,
        "client.enabled" | "server.enabled" | "ingress.enabled" => Policy::Prefer("true"),
        "join.local" => Policy::Prefer("false"),
        "ports.http" | "ports.consul" | "ports.dns" => Policy::Avoid("-1"),
        "server.bootstrap_expect" | "server.raft_multiplier" => Policy::Larger,
        _ if [
            "acl.consul.",
            "consul_api.tls.",
            "join.certificate.",
            "ingress.auth.",
            "ingress.client_certificates.",
        ]
        .iter()
        .any(|block| path.starts_with(block)) =>
        {
            Policy::Equal
        }
        _ => Policy::Later,
    }
}

pub(super) fn merge(documents: Vec<Document>, reader: &mut Reader<'_>) -> Document {
    let mut documents = documents.into_iter();
    let mut merged = documents.next().unwrap_or_default();
    if documents.len() == 0 {
        return merged;
    }
    for later in documents {
        warn_of_choices(&merged, &later, reader);
        give_way(&mut merged, &later);
        overlay(&mut merged, later, "", reader);
    }
    share_join_addresses(&mut merged);
    make_room_for_ingress(&mut merged);
    check_ports(&merged, reader);
    merged
}

fn warn_of_choices(earlier: &Document, later: &Document, reader: &mut Reader<'_>) {
    for path in ["name", "datacenter", "advertise.http", "server.bootstrap_expect"] {
        let Some((consul, nomad)) = earlier.text(path).zip(later.text(path)).filter(|(one, other)| one != other) else {
            continue;
        };
        let message = match path {
            "name" => format!("the node is named `{nomad}` in both APIs, not `{consul}` as in Consul's files"),
            "datacenter" => {
                format!("the node's datacenter is `{nomad}` for jobs, and `{consul}` in Consul's API and DNS")
            }
            "advertise.http" => {
                format!("the node's address is {nomad} in both APIs, not {consul} as in Consul's files")
            }
            _ => format!("`bootstrap_expect` is {nomad} for Nomad and {consul} for Consul; the larger number is used"),
        };
        reader.warn(later.position(path), message);
    }
}

/// Removes the keys of `earlier` that only make sense together with others, which `later` replaces.
fn give_way(earlier: &mut Document, later: &Document) {
    let runs_server = later.has("server") && later.flag("server.enabled") != Some(false);
    let runs_client = later.has("client") && later.flag("client.enabled") != Some(false);
    if runs_server && let Some(address) = listen_address(earlier, "rpc") {
        earlier.unite("server.rpc_aliases", &Node::list(earlier.position("ports.rpc"), [address.to_string()]));
    }
    let groups: [(bool, &[&str]); 5] = [
        (later.has("data_dir"), &PER_PROCESS),
        (later.has("data_dir") && runs_server, &["server.data_dir"]),
        (later.has("data_dir") && runs_client, &["client.state_dir"]),
        (later.has("client.network_interface"), &["advertise.http"]),
        (later.has("bind_addr") && runs_server, &["addresses.rpc", "ports.rpc", "advertise.rpc"]),
    ];
    for (is_replaced, paths) in groups {
        if is_replaced {
            for path in paths {
                earlier.take(path);
            }
        }
    }
}

fn overlay(earlier: &mut Document, later: Document, parent: &str, reader: &mut Reader<'_>) {
    for (key, node) in later.0 {
        let path = join(parent, &key);
        let Some(old) = earlier.0.get_mut(&key) else {
            earlier.0.insert(key, node);
            continue;
        };
        let node = match (&mut old.content, node.content) {
            (Content::Block(block), Content::Block(more)) => {
                overlay(block, more, &path, reader);
                continue;
            }
            (_, content) => Node { at: node.at, content },
        };
        let number = |node: &Node| node.scalar().and_then(|text| text.parse::<u32>().ok());
        match policy(&path) {
            Policy::Union => earlier.unite(&key, &node),
            Policy::Prefer(value) if old.equals(value) => {}
            Policy::Avoid(value) if node.equals(value) => {}
            Policy::Larger if number(old) > number(&node) => {}
            Policy::Equal if old.scalar() != node.scalar() => {
                let hint = format!("it is also set in {}: keep one of the two", reader.name_of(old.at.file));
                reader.problem(node.at, format!("conflicting values for `{path}`"), Some(hint));
            }
            _ => *old = node,
        }
    }
}

/// Nomad often finds its servers through Consul. Here they are the same servers.
fn share_join_addresses(document: &mut Document) {
    for (from, to, role) in [(CLIENT_JOIN, SERVER_JOIN, "server.enabled"), (SERVER_JOIN, CLIENT_JOIN, "client.enabled")]
    {
        if let Some(addresses) = document.get(from).cloned().filter(|_| document.is_true(role)) {
            document.unite(to, &addresses);
        }
    }
}

/// The ingress needs a node with a data path. One that Nomad did not run on gets no tasks.
fn make_room_for_ingress(document: &mut Document) {
    if document.is_true("ingress.enabled") && document.text("client.mode") == Some("no_tasks") {
        document.set("client.mode", "auto");
        document.insert("client.drivers.deny", Node::list(document.position("ingress"), DRIVERS));
    }
}

fn listen_address(document: &Document, listener: &str) -> Option<SocketAddr> {
    let port = document.text(&format!("ports.{listener}"))?.parse().ok()?;
    let default = if listener.starts_with("ingress") { ANY } else { super::context::LOOPBACK };
    let first = document.text(&format!("addresses.{listener}")).map(|all| all.split(' ').find_map(parse_ip));
    Some(SocketAddr::new(first.unwrap_or(Some(default))?, port))
}

fn check_ports(document: &Document, reader: &mut Reader<'_>) {
    let mut open = Vec::new();
    for key in LISTENERS {
        let Some(address) = listen_address(document, key) else { continue };
        if let Some((other, _)) = open.iter().find(|(_, other)| addresses_conflict(*other, address)) {
            let message = format!("`ports.{key}` and `ports.{other}` are both {}", address.port());
            reader.problem(document.position(&format!("ports.{key}")), message, Some("change one of them".to_owned()));
        }
        open.push((key, address));
    }
}

fn addresses_conflict(one: SocketAddr, other: SocketAddr) -> bool {
    let overlap = one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified();
    overlap && one.port() == other.port()
}

/// Lets `meshctl server run` and `meshctl agent run` use the same file on one machine.
pub(super) fn separate_processes(document: &mut Document, reader: &mut Reader<'_>) {
    const AGENT_PORT_OFFSET: u16 = 10;
    if !(document.is_true("server.enabled") && document.is_true("client.enabled")) {
        return;
    }
    if let Some(server) = listen_address(document, "http").map(|address| address.port()) {
        let agent = server.checked_add(AGENT_PORT_OFFSET).unwrap_or_else(|| server - AGENT_PORT_OFFSET);
        document.set_default("client.http_port", i32::from(agent));
    }
    if let Some(own) = document.get("advertise.rpc").cloned() {
        document.unite(CLIENT_JOIN, &own);
    }
    for key in ["pid_file", "log_file"] {
        if let Some(node) = document.take(key) {
            reader.warn(node.at, format!("`{key}` is left out: the server and the agent are two processes"));
        }
    }
}
