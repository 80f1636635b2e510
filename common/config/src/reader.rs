//! Reads typed values from sections, and collects the problems.

use crate::known_keys::{Blocks, TOP};
use crate::section::{Section, merge_maps};
use crate::syntax::tree::{Entry, Kind, Position, Value, parse};
use crate::{
    Addresses, Advertise, Dns, HostPort, JoinAddress, Limits, Ports, Problem, Settings, Telemetry,
    blocks::{client, ingress, server, tls, vault},
};
use ipnet::IpNet;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use usertext::encoding::{has_extension, lookalike_hint, normalize};

/// How many problems are reported at most.
const PROBLEMS_MAX: usize = 100;

/// Keys that Nomad knows and this version does not support, with what to do instead.
pub(crate) type UnsupportedKeys = &'static [(&'static str, &'static str)];

const UNSUPPORTED: UnsupportedKeys = &[
    ("audit", "leave it out"),
    ("consul", "the catalog is built in: leave it out"),
    ("enable_debug", "leave it out"),
    ("enable_syslog", "the log goes to standard error, where the journal takes it"),
    ("http_api_response_headers", "leave it out"),
    ("log_file", "the log goes to standard error, where the journal takes it"),
    ("log_rotate_bytes", "leave it out"),
    ("log_rotate_duration", "leave it out"),
    ("log_rotate_max_files", "leave it out"),
    ("plugin_dir", "the drivers are built in: leave it out"),
    ("reporting", "leave it out"),
    ("sentinel", "leave it out"),
    ("syslog_facility", "leave it out"),
    ("ui", "leave it out"),
];

pub struct Reader<'a> {
    /// Names and normalized texts.
    files: Vec<(&'a str, Cow<'a, str>)>,
    problems: Vec<Problem>,
    /// The blocks that were read, for [`crate::known_keys()`].
    pub(crate) blocks: Blocks,
}

impl<'a> Reader<'a> {
    pub fn new(files: &'a [(String, String)]) -> Self {
        let files = files.iter().map(|(name, text)| (name.as_str(), normalize(text))).collect();
        Self { files, problems: Vec::new(), blocks: Blocks::default() }
    }

    /// The top level of all files as one section.
    pub fn top(&mut self) -> Section {
        let mut entries = Vec::new();
        for number in 0..self.files.len() {
            let (name, text) = &self.files[number];
            let is_json = has_extension(name, &["json"]) || usertext::json::is_object(text);
            match parse(number, text, is_json) {
                Ok(found) => entries.extend(found),
                Err((at, message)) => {
                    let line = text.get(..at.offset).and_then(|before| text.lines().nth(before.matches('\n').count()));
                    let hint =
                        single_line_block_hint(text, at.offset).filter(|_| !is_json).or_else(|| lookalike_hint(line?));
                    self.problem(at, message, hint);
                }
            }
        }
        Section::new(TOP, Position::default(), entries)
    }

    pub fn into_problems(mut self) -> Vec<Problem> {
        self.problems.sort();
        self.problems.dedup();
        self.problems
    }

    pub fn problem(&mut self, at: Position, message: impl Into<String>, hint: Option<String>) {
        if self.problems.len() >= PROBLEMS_MAX {
            return;
        }
        let Some((file, text)) = self.files.get(at.file) else { return };
        let before = text.get(..at.offset).unwrap_or(text);
        let line_start = before.rfind('\n').map_or(0, |end| end + 1);
        self.problems.push(Problem {
            file: (*file).to_owned(),
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
            message: message.into(),
            hint,
        });
    }

    /// Ends the reading of a section: every key that is left in it is reported as a problem.
    pub fn finish(&mut self, mut section: Section, unsupported: &[(&'static str, &'static str)]) {
        self.blocks.learn(&section, unsupported);
        for entry in section.take_remaining() {
            let key = &entry.key;
            match unsupported.iter().find(|(known, _)| known == key) {
                Some((_, hint)) => {
                    self.problem(entry.at, format!("`{key}` is not built yet"), Some((*hint).to_owned()));
                }
                None => {
                    let suggestion = section.nearest(key).map(|suggestion| format!("did you mean `{suggestion}`?"));
                    self.problem(entry.at, format!("`{key}` is not known in {}", section.name), suggestion);
                }
            }
        }
    }

    /// The block `key`, merged from all places where it appears; `None` if there is none.
    pub fn section(&mut self, parent: &mut Section, key: &'static str) -> Option<Section> {
        let entries = parent.take(key);
        let at = entries.first()?.at;
        match merge_maps(entries) {
            Ok(entries) => Some(Section::new(key, at, entries)),
            Err(at) => {
                self.problem(at, format!("`{key}` is a block"), Some(format!("write `{key} {{ … }}`")));
                None
            }
        }
    }

    /// Blocks with a label, by label; those with the same label are merged.
    pub fn labelled(&mut self, parent: &mut Section, key: &'static str) -> BTreeMap<String, Section> {
        self.blocks.labelled.insert(key);
        let Some(mut named) = self.section(parent, key) else { return BTreeMap::new() };
        let mut groups: BTreeMap<String, (Position, Vec<Entry>)> = BTreeMap::new();
        for entry in named.take_remaining() {
            groups.entry(entry.key.clone()).or_insert((entry.at, Vec::new())).1.push(entry);
        }
        let mut sections = BTreeMap::new();
        for (label, (at, entries)) in groups {
            match merge_maps(entries) {
                Ok(entries) => drop(sections.insert(label, Section::new(key, at, entries))),
                Err(at) => {
                    let hint = format!("write `{key} \"NAME\" {{ … }}`");
                    self.problem(at, format!("`{key}` is a block with a name"), Some(hint));
                }
            }
        }
        sections
    }

    /// A single value. A later file overrides an earlier one; a repetition within one file is a problem.
    fn value(&mut self, section: &mut Section, key: &'static str) -> Option<Value> {
        let entries = section.take(key);
        for pair in entries.windows(2).filter(|pair| pair[0].at.file == pair[1].at.file) {
            self.problem(pair[1].at, format!("`{key}` is given twice"), None);
        }
        entries.into_iter().last().map(|entry| entry.value)
    }

    pub fn text(&mut self, section: &mut Section, key: &'static str) -> Option<String> {
        let value = self.value(section, key)?;
        self.as_text(value, key)
    }

    fn as_text(&mut self, value: Value, key: &str) -> Option<String> {
        match value.kind {
            Kind::Text(text) => return Some(text),
            Kind::Computed | Kind::Template(_) => {
                let hint = Some("functions and references are not filled in here".to_owned());
                self.problem(value.at, format!("`{key}` must be plain text"), hint);
            }
            _ => self.problem(value.at, format!("`{key}` must be text in quotes"), None),
        }
        None
    }

    /// True or false, also in quotes, as in Nomad.
    pub fn flag(&mut self, section: &mut Section, key: &'static str) -> Option<bool> {
        let value = self.value(section, key)?;
        let found = match &value.kind {
            Kind::Bool(flag) => Some(*flag),
            Kind::Text(text) => usertext::scalar::go_bool(text).ok(),
            _ => None,
        };
        if found.is_none() {
            self.problem(value.at, format!("`{key}` must be true or false"), None);
        }
        found
    }

    /// A number within bounds. Text that contains a number is accepted, as in Nomad.
    pub fn number<T: FromStr + PartialOrd + ToString>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        min: T,
        max: T,
    ) -> Option<T> {
        let value = self.value(section, key)?;
        let found = match &value.kind {
            Kind::Number(text) | Kind::Text(text) => text.parse().ok(),
            _ => None,
        };
        let in_range = found.filter(|number: &T| *number >= min && *number <= max);
        if in_range.is_none() {
            let range = format!("`{key}` must be a number from {} to {}", min.to_string(), max.to_string());
            self.problem(value.at, range, None);
        }
        in_range
    }

    pub fn duration(&mut self, section: &mut Section, key: &'static str) -> Option<Duration> {
        let example = Some("write for example \"30s\" or \"1h\"".to_owned());
        self.parsed(section, key, "a length of time", example, |text| usertext::scalar::duration(text).ok())
    }

    pub fn path(&mut self, section: &mut Section, key: &'static str) -> Option<PathBuf> {
        let hint = Some("begin it with `/`".to_owned());
        self.parsed(section, key, "an absolute path", hint, |text| text.starts_with('/').then(|| PathBuf::from(text)))
    }

    /// Text that `read` can parse. `what` describes it in the error for other text.
    pub fn parsed<T>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        expected: &str,
        hint: Option<String>,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let value = self.value(section, key)?;
        let at = value.at;
        let text = self.as_text(value, key)?;
        let found = read(&text);
        if found.is_none() {
            self.problem(at, format!("`{key}`: `{text}` is not {expected}"), hint);
        }
        found
    }

    /// A list of texts. The last file that has the key determines the whole list.
    pub fn texts(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<(Position, String)>> {
        let value = self.value(section, key)?;
        let Kind::List(items) = value.kind else {
            self.problem(value.at, format!("`{key}` must be a list"), Some(format!("write `{key} = [\"…\"]`")));
            return None;
        };
        let texts = items.into_iter().filter_map(|item| Some((item.at, self.as_text(item, key)?)));
        Some(texts.collect())
    }

    /// A list of IP address ranges.
    pub fn cidrs(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<IpNet>> {
        let mut ranges = Vec::new();
        for (at, text) in self.texts(section, key)? {
            match text.parse() {
                Ok(range) => ranges.push(range),
                Err(_) => {
                    let hint = Some("write for example \"10.0.0.0/8\"".to_owned());
                    self.problem(at, format!("`{key}`: `{text}` is not a range of addresses"), hint);
                }
            }
        }
        Some(ranges)
    }

    /// A map from names to texts, merged from all files.
    pub fn text_map(&mut self, section: &mut Section, key: &'static str) -> BTreeMap<String, String> {
        let Some(mut pairs) = self.section(section, key) else { return BTreeMap::new() };
        let mut map = BTreeMap::new();
        for entry in pairs.take_remaining() {
            let text = match entry.value.kind {
                Kind::Number(text) => Some(text),
                Kind::Bool(flag) => Some(flag.to_string()),
                _ => self.as_text(entry.value, key),
            };
            map.extend(text.map(|text| (entry.key, text)));
        }
        map
    }

    pub fn host_ports(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<HostPort>> {
        self.parsed_list(section, key, parse_host_port)
    }

    pub fn join_addresses(&mut self, section: &mut Section, key: &'static str) -> Option<Vec<JoinAddress>> {
        self.parsed_list(section, key, JoinAddress::parse)
    }

    /// A list of texts that `read` can parse, or say why not.
    fn parsed_list<T>(
        &mut self,
        section: &mut Section,
        key: &'static str,
        read: fn(&str) -> Result<T, String>,
    ) -> Option<Vec<T>> {
        let mut found = Vec::new();
        for (at, text) in self.texts(section, key)? {
            match read(&text) {
                Ok(one) => found.push(one),
                Err(reason) => self.problem(at, format!("`{key}`: {reason}"), None),
            }
        }
        Some(found)
    }

    fn peer(&mut self, section: &mut Section, key: &'static str) -> Option<HostPort> {
        self.parsed(section, key, "a machine's name or address", Some(PEER_HINT.to_owned()), peer)
    }

    fn address<T: FromStr>(&mut self, section: &mut Section, key: &'static str) -> Option<T> {
        self.parsed(section, key, "an IP address", None, |text| text.parse().ok())
    }
}

/// A hint for a syntax error, if it looks like the most common mistake.
fn single_line_block_hint(text: &str, offset: usize) -> Option<String> {
    let (before, after) = text.split_at_checked(offset)?;
    let line = format!("{}{}", before.lines().next_back()?, after.lines().next().unwrap_or_default());
    let hint = "a block on one line holds one key at most: write what is in it on lines of its own";
    (before.contains('{') && line.matches('{').count() > 1).then(|| hint.to_owned())
}

const PEER_HINT: &str = "write for example \"10.0.0.1\" or \"server1.example:4647\"";

/// Reads a peer. The error is a sentence for the user.
pub(crate) fn parse_host_port(text: &str) -> Result<HostPort, String> {
    peer(text).ok_or_else(|| format!("`{text}` is not a machine's name or address; {PEER_HINT}"))
}

/// `host`, `host:port`, `[v6]:port` or a bare IPv6 address.
pub(crate) fn peer(text: &str) -> Option<HostPort> {
    if text.parse::<std::net::Ipv6Addr>().is_ok() {
        return Some(HostPort { host: text.to_owned(), port: None });
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (text, None),
    };
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let usable = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_' | ':');
    let is_name = !bare.is_empty() && bare.chars().all(usable);
    is_name.then(|| HostPort { host: bare.to_owned(), port })
}

pub(crate) fn settings(mut top: Section, reader: &mut Reader<'_>) -> Settings {
    let mut settings = Settings {
        telemetry: telemetry(&mut top, reader),
        limits: limits(&mut top, reader),
        name: reader.text(&mut top, "name"),
        region: reader.text(&mut top, "region"),
        datacenter: reader.text(&mut top, "datacenter"),
        data_dir: reader.path(&mut top, "data_dir"),
        log_level: log_level(&mut top, reader),
        log_json: reader.flag(&mut top, "log_json"),
        bind: reader.address(&mut top, "bind_addr"),
        addresses: addresses(&mut top, reader),
        ports: ports(&mut top, reader),
        advertise: advertise(&mut top, reader),
        dns: dns(&mut top, reader),
        ingress: ingress::ingress(&mut top, reader),
        client: client::client(&mut top, reader),
        server: server::server(&mut top, reader),
        autopilot: server::autopilot(&mut top, reader),
        plugins: client::plugins(&mut top, reader),
        acl: acl(&mut top, reader),
        vault: vault::vault(&mut top, reader),
        tls: tls::tls(&mut top, reader),
        ..Settings::default()
    };
    // These are checked against the others.
    settings.aws = crate::blocks::aws::aws(&mut top, reader, &settings);
    settings.leave_on = crate::blocks::drain::leave_on(&mut top, reader, &settings);
    // Accepted without effect: there are no update checks that could be disabled.
    for key in ["disable_update_check", "disable_anonymous_signature"] {
        let _ = reader.flag(&mut top, key);
    }
    reader.finish(top, UNSUPPORTED);
    settings
}

fn acl(top: &mut Section, reader: &mut Reader<'_>) -> Option<bool> {
    let mut section = reader.section(top, "acl")?;
    let enabled = reader.flag(&mut section, "enabled");
    reader.finish(
        section,
        &[
            ("policy_ttl", "servers keep no policy for longer than it is in force: leave it out"),
            ("replication_token", "leave it out"),
            ("role_ttl", "servers keep no role for longer than it is in force: leave it out"),
            ("token_max_expiration_ttl", "leave it out"),
            ("token_min_expiration_ttl", "leave it out"),
            ("token_ttl", "leave it out"),
        ],
    );
    enabled
}

fn log_level(top: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let levels = ["trace", "debug", "info", "warn", "error"];
    let hint = Some(format!("one of {}", levels.join(", ")));
    let known = |text: &str| levels.contains(&&*text.to_ascii_lowercase()).then(|| text.to_ascii_lowercase());
    reader.parsed(top, "log_level", "a level", hint, known)
}

/// Servers and agents of this version use no gossip protocol.
const GOSSIP: UnsupportedKeys = &[("serf", "servers find each other through the RPC port: leave it out")];

fn addresses(top: &mut Section, reader: &mut Reader<'_>) -> Addresses {
    let Some(mut section) = reader.section(top, "addresses") else { return Addresses::default() };
    let addresses = Addresses {
        http: reader.address(&mut section, "http"),
        rpc: reader.address(&mut section, "rpc"),
        dns: reader.address(&mut section, "dns"),
        consul: reader.address(&mut section, "consul"),
        ingress: reader.address(&mut section, "ingress"),
        ingress_tls: reader.address(&mut section, "ingress_tls"),
        ingress_admin: reader.address(&mut section, "ingress_admin"),
    };
    reader.finish(section, GOSSIP);
    addresses
}

fn ports(top: &mut Section, reader: &mut Reader<'_>) -> Ports {
    let Some(mut section) = reader.section(top, "ports") else { return Ports::default() };
    let ports = Ports {
        http: reader.number(&mut section, "http", 1, u16::MAX),
        rpc: reader.number(&mut section, "rpc", 1, u16::MAX),
        dns: reader.number(&mut section, "dns", 1, u16::MAX),
        consul: reader.number(&mut section, "consul", 1, u16::MAX),
        ingress: reader.number(&mut section, "ingress", 1, u16::MAX),
        ingress_tls: reader.number(&mut section, "ingress_tls", 1, u16::MAX),
        ingress_admin: reader.number(&mut section, "ingress_admin", 1, u16::MAX),
    };
    reader.finish(section, GOSSIP);
    ports
}

fn advertise(top: &mut Section, reader: &mut Reader<'_>) -> Advertise {
    let Some(mut section) = reader.section(top, "advertise") else { return Advertise::default() };
    let advertise = Advertise { http: reader.peer(&mut section, "http"), rpc: reader.peer(&mut section, "rpc") };
    reader.finish(section, GOSSIP);
    advertise
}

fn dns(top: &mut Section, reader: &mut Reader<'_>) -> Dns {
    let Some(mut section) = reader.section(top, "dns") else { return Dns::default() };
    let dns = Dns {
        domain: reader.text(&mut section, "domain"),
        consul: reader.host_ports(&mut section, "consul").unwrap_or_default(),
        recursors: nameservers(&mut section, reader, "recursors"),
        allow_recursion: reader.cidrs(&mut section, "allow_recursion").unwrap_or_default(),
    };
    if dns.recursors.is_empty() && !dns.allow_recursion.is_empty() {
        let hint = "the machine's own nameservers may ask this one: name others";
        reader.problem(section.at, "`allow_recursion` needs `recursors`", Some(hint.to_owned()));
    }
    reader.finish(section, &[]);
    dns
}

/// Addresses with or without a port. Names could not be looked up.
fn nameservers(section: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> Vec<SocketAddr> {
    const PORT: u16 = 53;
    let mut servers = Vec::new();
    for (at, text) in reader.texts(section, key).unwrap_or_default() {
        match text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, PORT))) {
            Some(server) => servers.push(server),
            None => reader.problem(at, format!("`{key}`: `{text}` is not an IP address"), None),
        }
    }
    servers
}

/// Nomad's block, with what Consul's has.
fn limits(top: &mut Section, reader: &mut Reader<'_>) -> Limits {
    let Some(mut section) = reader.section(top, "limits") else { return Limits::default() };
    let limits = Limits {
        http_max_conns_per_client: reader.number(&mut section, "http_max_conns_per_client", 0, u32::MAX),
        http_max_req_len: reader.number(&mut section, "http_max_req_len", 0, u32::MAX),
    };
    reader.finish(
        section,
        &[
            ("https_handshake_timeout", "clients have 10 seconds for it: leave it out"),
            ("kv_max_value_size", "values may have 512 KiB: leave it out"),
            ("request_limits", "leave it out"),
            ("rpc_client_timeout", "leave it out"),
            ("rpc_handshake_timeout", "servers and agents have 5 seconds for it: leave it out"),
            ("rpc_max_burst", "leave it out"),
            ("rpc_max_conns_per_client", "leave it out"),
            ("rpc_rate", "leave it out"),
            ("txn_max_req_len", "`http_max_req_len` is the limit for transactions, too"),
        ],
    );
    limits
}

/// Metrics can always be fetched, at `/v1/metrics?format=prometheus`.
fn telemetry(top: &mut Section, reader: &mut Reader<'_>) -> Telemetry {
    let Some(mut section) = reader.section(top, "telemetry") else { return Telemetry::default() };
    let at = section.at;
    if reader.flag(&mut section, "prometheus_metrics") == Some(false) {
        reader.problem(at, "`prometheus_metrics` cannot be switched off yet", Some("leave it out".to_owned()));
    }
    // Accepted without effect: metrics are always current when they are fetched.
    let _ = reader.duration(&mut section, "collection_interval");
    let mut is_set = |key: &'static str| reader.flag(&mut section, key) == Some(true);
    let telemetry = Telemetry {
        allocation_metrics: is_set("publish_allocation_metrics"),
        node_metrics: is_set("publish_node_metrics"),
        disable_hostname: is_set("disable_hostname"),
        use_node_name: is_set("use_node_name"),
    };
    reader.finish(
        section,
        &[
            ("circonus_api_token", "let Prometheus fetch the figures"),
            ("datadog_address", "let Prometheus fetch the figures"),
            ("statsd_address", "let Prometheus fetch the figures"),
            ("statsite_address", "let Prometheus fetch the figures"),
        ],
    );
    telemetry
}
