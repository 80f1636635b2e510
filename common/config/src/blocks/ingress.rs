//! Ingress settings, `ingress {}`: how a node serves HTTP for services with `urlprefix-` tags.

use crate::reader::Reader;
use crate::section::Section;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ingress {
    pub enabled: Option<bool>,
    /// `prefix`, `glob` or `iprefix`.
    pub matcher: Option<String>,
    /// `rnd`, `rr` or `least`.
    pub strategy: Option<String>,
    /// A directory of `.pem` files. If set, the ingress also serves HTTPS.
    pub certificates: Option<PathBuf>,
    /// Ports that are proxied as plain TCP.
    pub tcp_ports: Option<Vec<u16>>,
    pub request_id_header: Option<String>,
    /// Proxies whose `X-Forwarded-…` headers are trusted.
    pub trusted_proxies: Option<Vec<IpNet>>,
    /// `trust` or `derive`.
    pub forwarded_headers: Option<String>,
    /// Load balancers that send a PROXY protocol header.
    pub proxy_protocol: Option<Vec<IpNet>>,
    /// Basic authentication schemes, by the names that route tags use.
    pub auth: BTreeMap<String, AuthScheme>,
    pub idle_timeout: Option<Duration>,
    pub response_timeout: Option<Duration>,
    pub max_body_bytes: Option<u64>,
    pub max_connections: Option<u32>,
    pub access_log: Option<PathBuf>,
    pub shutdown_delay: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthScheme {
    /// Users with their passwords, as `htpasswd` writes them.
    pub file: PathBuf,
    pub realm: Option<String>,
}

/// The matchers, by fabio's names.
const MATCHERS: [&str; 3] = ["prefix", "glob", "iprefix"];
/// The strategies: fabio's, and `least`.
const STRATEGIES: [&str; 3] = ["rnd", "rr", "least"];
/// What to do with the forwarding headers of trusted proxies.
const FORWARDED_HEADERS: [&str; 2] = ["trust", "derive"];

pub(crate) fn ingress(top: &mut Section, reader: &mut Reader<'_>) -> Ingress {
    let Some(mut section) = reader.section(top, "ingress") else { return Ingress::default() };
    let ports_hint = Some("for example \"5432,6432\"".to_owned());
    let ingress = Ingress {
        enabled: reader.flag(&mut section, "enabled"),
        matcher: one_of(&mut section, reader, "matcher", MATCHERS),
        strategy: one_of(&mut section, reader, "strategy", STRATEGIES),
        certificates: reader.path(&mut section, "certificates"),
        tcp_ports: reader.parsed(&mut section, "tcp_ports", "a list of at most ten ports", ports_hint, ports),
        request_id_header: reader.parsed(&mut section, "request_id_header", "a header name", None, header),
        trusted_proxies: reader.cidrs(&mut section, "trusted_proxies"),
        forwarded_headers: one_of(&mut section, reader, "forwarded_headers", FORWARDED_HEADERS),
        proxy_protocol: reader.cidrs(&mut section, "proxy_protocol"),
        auth: auth(&mut section, reader),
        idle_timeout: reader.duration(&mut section, "idle_timeout"),
        response_timeout: reader.duration(&mut section, "response_timeout"),
        max_body_bytes: reader.number(&mut section, "max_body_bytes", 1, u64::MAX),
        max_connections: reader.number(&mut section, "max_connections", 1, 1_000_000),
        access_log: reader.path(&mut section, "access_log"),
        shutdown_delay: reader.duration(&mut section, "shutdown_delay"),
    };
    reader.finish(section, &[]);
    ingress
}

/// Parses `auth "staff" { file = "/etc/…/staff.htpasswd" }`.
fn auth(section: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, AuthScheme> {
    let mut schemes = BTreeMap::new();
    for (name, mut section) in reader.labelled(section, "auth") {
        let (at, file) = (section.at, reader.path(&mut section, "file"));
        let printable = |text: &str| (!text.contains(char::is_control)).then(|| text.to_owned());
        let realm = reader.parsed(&mut section, "realm", "one line of text", None, printable);
        reader.finish(
            section,
            &[
                ("refresh", "the file is reloaded within a second of a change: remove it"),
                ("type", "only `basic` is supported: remove it"),
            ],
        );
        match file {
            Some(file) => drop(schemes.insert(name, AuthScheme { file, realm })),
            None => reader.problem(at, format!("auth \"{name}\" requires `file`, which `htpasswd` writes"), None),
        }
    }
    schemes
}

fn one_of<const N: usize>(
    section: &mut Section,
    reader: &mut Reader<'_>,
    key: &'static str,
    known: [&'static str; N],
) -> Option<String> {
    let hint = Some(format!("use one of {}", known.join(", ")));
    reader.parsed(section, key, "a supported value", hint, |text| known.contains(&text).then(|| text.to_owned()))
}

fn ports(text: &str) -> Option<Vec<u16>> {
    /// Each takes one of the sockets that an ingress can hand over to its successor.
    const PORTS_MAX: usize = 10;
    let ports: Option<Vec<u16>> =
        text.split(',').map(|port| port.trim().parse().ok().filter(|port| *port > 0)).collect();
    ports.filter(|ports| ports.len() <= PORTS_MAX)
}

fn header(text: &str) -> Option<String> {
    let is_name = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_name.then(|| text.to_owned())
}
