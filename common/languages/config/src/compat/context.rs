//! What all translations share: typed access to a document's values, templates, paths and common defaults.

use super::host::{Host, TemplateError};
use super::merged_tree::{Content, Document, Node};
use crate::{CloudQuery, HostPort};
use document::Reader;
use document::syntax::tree::{Kind, Position, Value};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub(super) const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
pub(super) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The port that disables a listener.
pub(super) const DISABLED: i32 = -1;

/// Stands for the result of a template in a file that is meant for another machine (RFC 5737).
const PLACEHOLDER_ADDRESS: &str = "192.0.2.1";

/// Bounds the time that templates take.
const TEMPLATES_MAX: usize = 256;

/// Whose defaults apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Profile {
    /// Those of the program that the files were written for.
    Original,
    /// meshctl's.
    Native,
    /// meshctl's, for a file that may be meant for another machine.
    Check,
}

pub(super) struct Context<'a> {
    pub(super) reader: Reader<'a>,
    pub(super) host: &'a Host,
    pub(super) profile: Profile,
    /// Nomad's `consul.address`, which has no native key.
    pub(super) consul_address: Option<String>,
    template_count: usize,
}

impl<'a> Context<'a> {
    pub(super) fn new(files: &'a [(String, String)], host: &'a Host, profile: Profile) -> Self {
        Self { reader: Reader::new(files), host, profile, consul_address: None, template_count: 0 }
    }

    pub(super) fn is_original(&self) -> bool {
        self.profile == Profile::Original
    }

    /// Takes a scalar that `parse` accepts. `expected` describes valid values in the error.
    pub(super) fn take<T>(
        &mut self,
        document: &mut Document,
        path: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let node = document.take(path)?;
        let found = node.scalar().and_then(parse);
        if found.is_none() {
            let value = node.scalar().map(|text| format!(" `{text}`")).unwrap_or_default();
            self.reader.problem(node.at, format!("invalid value{value} for `{path}`: expected {expected}"), None);
        }
        found
    }

    pub(super) fn take_text(&mut self, document: &mut Document, path: &str) -> Option<String> {
        self.take(document, path, "a string", |text| Some(text.to_owned()))
    }

    pub(super) fn take_flag(&mut self, document: &mut Document, path: &str) -> Option<bool> {
        self.take(document, path, "true or false", |text| usertext::scalar::go_bool(text).ok())
    }

    pub(super) fn take_ip(&mut self, document: &mut Document, path: &str) -> Option<IpAddr> {
        self.take(document, path, "one IP address", parse_ip)
    }

    pub(super) fn take_port(&mut self, document: &mut Document, path: &str) -> Option<u16> {
        self.take(document, path, "a port from 1 to 65535", |text| text.parse().ok().filter(|port| *port > 0))
    }

    /// An empty one if it is missing.
    pub(super) fn take_block(&mut self, document: &mut Document, path: &str) -> Document {
        match document.take(path) {
            Some(Node { content: Content::Block(block), .. }) => return block,
            Some(node) if !node.is_empty() => self.reader.problem(node.at, format!("`{path}` must be a block"), None),
            _ => {}
        }
        Document::default()
    }

    /// Moves the items of a list to the end of a native one.
    pub(super) fn unite(&mut self, node: Option<Node>, native: &mut Document, path: &str) {
        match node {
            Some(Node { at, content: Content::Block(_) }) => {
                self.reader.problem(at, "expected a list, not a block", None)
            }
            Some(node) if !node.is_empty() => native.unite(path, &node),
            _ => {}
        }
    }

    /// Makes `encrypt` a join key, unless the file demands a certificate of every machine: the key must then not be enough.
    pub(super) fn join_key(&mut self, encrypt: Option<Node>, native: &mut Document, requires_certificate: bool) {
        match encrypt {
            Some(key) if requires_certificate && !key.is_empty() => self
                .reader
                .warn(key.at, "`encrypt` has no effect: with mutual TLS, machines join by their certificates"),
            key => self.unite(key, native, "join.keys"),
        }
    }

    /// Evaluates the address templates at each pattern.
    pub(super) fn expand(&mut self, document: &mut Document, patterns: &[&str]) {
        for pattern in patterns {
            for value in document.values_mut(pattern) {
                self.expand_value(value, pattern);
            }
        }
    }

    fn expand_value(&mut self, value: &mut Value, pattern: &str) {
        let Kind::Text(text) = &mut value.kind else { return };
        let count = text.matches("{{").count();
        self.template_count += count;
        if count == 0 {
            return;
        } else if self.template_count > TEMPLATES_MAX {
            return self.reader.problem(value.at, format!("the files have more than {TEMPLATES_MAX} templates"), None);
        }
        let error = match self.host.expand(text) {
            Ok(expanded) => {
                *text = expanded;
                return;
            }
            Err(error) => error,
        };
        if self.profile == Profile::Check && matches!(error, TemplateError::NoMatch(_)) {
            self.reader.warn(value.at, error.to_string());
        } else {
            self.reader.problem(value.at, format!("failed to evaluate the template in `{pattern}`: {error}"), None);
        }
        *text = format!("{PLACEHOLDER_ADDRESS}{}", if pattern.ends_with("cidr") { "/32" } else { "" });
    }

    /// Resolves the relative paths at each pattern.
    pub(super) fn make_absolute(&self, document: &mut Document, patterns: &[&str]) {
        for pattern in patterns {
            edit_texts(document, pattern, |path| self.host.absolute(path));
        }
    }

    /// The defaults that Nomad's and Consul's files share.
    pub(super) fn common_defaults(&mut self, native: &mut Document, files: &[usize]) {
        for key in ["compatibility_mode", "acl.loopback_bootstrap", "acl.store_secrets"] {
            native.set_default(key, true);
        }
        if native.is_true("server.enabled") {
            native.set_default("server.node_api", "everything");
            native.set_default("server.node_keys", true);
        }
        // A file with a syntax error may well have the key.
        if !native.has("data_dir") && !self.reader.has_problems() {
            let at = Position { file: files.first().copied().unwrap_or_default(), offset: 0 };
            self.reader.problem(at, "`data_dir` is not set", Some("set it in a file, or with -data-dir".to_owned()));
        }
    }
}

/// The directory of a server's or an agent's data below Nomad's or Consul's, whose own files stay untouched.
pub(super) fn own_directory(data_dir: &str, role: &str) -> String {
    format!("{}/meshctl/{role}", data_dir.trim_end_matches('/'))
}

/// Gives a log file that is only a directory the program's name, and accepts its other names for levels.
pub(super) fn logging(native: &mut Document, file_name: &str) {
    edit_texts(native, "log_file", |path| format!("{path}{}", if path.ends_with('/') { file_name } else { "" }));
    edit_texts(native, "log_level", |level| match level.to_ascii_lowercase().as_str() {
        "err" | "off" | "fatal" => "error".to_owned(),
        "warning" => "warn".to_owned(),
        other => other.to_owned(),
    });
}

pub(super) fn edit_texts(document: &mut Document, pattern: &str, mut edit: impl FnMut(&str) -> String) {
    for value in document.values_mut(pattern) {
        if let Kind::Text(text) = &mut value.kind {
            *text = edit(text);
        }
    }
}

/// Adds `port` to the join addresses that have none. A template may have produced several, separated by spaces.
pub(super) fn complete_join_addresses(document: &mut Document, path: &str, port: u16) {
    let Some(list) = document.get(path).filter(|node| node.scalar().is_none() && !node.is_empty()) else { return };
    let mut completed = Vec::new();
    for item in list.items() {
        match item.scalar() {
            None => completed.push(item.clone()),
            Some(query) if CloudQuery::is_query(query) => {
                let needs_port = CloudQuery::parse(query).is_ok_and(|query| query.port.is_none());
                let query = if needs_port { format!("{query} port={port}") } else { query.to_owned() };
                completed.push(Value { at: item.at, kind: query.into() });
            }
            Some(addresses) => {
                for address in addresses.split_whitespace() {
                    completed.push(Value { at: item.at, kind: with_port(address, port).into() });
                }
            }
        }
    }
    document.set(path, Kind::List(completed));
}

/// An invalid address stays as it is, for the block parsers to report.
pub(super) fn with_port(address: &str, port: u16) -> String {
    match (parse_ip(address), HostPort::parse(address)) {
        (Some(ip), _) => SocketAddr::new(ip, port).to_string(),
        (None, Ok(HostPort { host, port: None })) => format!("{host}:{port}"),
        _ => address.to_owned(),
    }
}

/// Also takes `[::]` and `localhost`.
pub(super) fn parse_ip(text: &str) -> Option<IpAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().ok().or((text == "localhost").then_some(LOOPBACK))
}
