//! Ingress settings, `ingress {}`: how a node serves HTTP for services with `urlprefix-` tags.

use super::bounded::duration_within;
use document::Reader;
use document::Section;
use ipnet::IpNet;
use route_tags::Sts;
use route_tags::header::{is_reserved, is_token};
use route_tags::log_format::LogFormat;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use url::Url;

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
    /// Interfaces at whose addresses the ingress answers, besides those with kernel ports.
    pub interfaces: Vec<String>,
    pub request_id_header: Option<String>,
    /// Proxies whose `X-Forwarded-…` headers are trusted.
    pub trusted_proxies: Option<Vec<IpNet>>,
    /// `trust` or `derive`.
    pub forwarded_headers: Option<String>,
    /// Load balancers that send a PROXY protocol header.
    pub proxy_protocol: Option<Vec<IpNet>>,
    /// Basic authentication schemes, by the names that route tags use.
    pub auth: BTreeMap<String, AuthScheme>,
    /// Forward authentication schemes. No name is also in `auth`.
    pub external_auth: BTreeMap<String, ExternalAuth>,
    pub client_certificates: Option<ClientCertificates>,
    /// Files with HTML, by status.
    pub error_pages: BTreeMap<u16, PathBuf>,
    pub dial_timeout: Option<Duration>,
    pub upstream_idle_timeout: Option<Duration>,
    pub max_idle_upstream_connections: Option<usize>,
    pub drain_timeout: Option<Duration>,
    /// A valid regular expression.
    pub gzip_content_type: Option<String>,
    pub sts: Option<Sts>,
    pub noroute_status: Option<u16>,
    pub idle_timeout: Option<Duration>,
    pub response_timeout: Option<Duration>,
    pub max_body_bytes: Option<u64>,
    pub max_connections: Option<u32>,
    pub access_log: Option<PathBuf>,
    pub access_log_format: Option<LogFormat>,
    pub shutdown_delay: Option<Duration>,
    pub tracing: Option<crate::Tracing>,
    pub slots: Option<SlotPorts>,
}

/// The ports at which a load balancer that follows the route tags reaches this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotPorts {
    pub ports: Vec<u16>,
    /// For how long the balancer keeps an idle connection.
    pub balancer_idle_timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthScheme {
    /// Users with their passwords, as `htpasswd` writes them.
    pub file: PathBuf,
    pub realm: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalAuth {
    /// An `http://` or `https://` URL.
    pub endpoint: String,
    pub set_auth_headers: Vec<String>,
    pub append_auth_headers: Vec<String>,
    pub timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificates {
    pub ca_file: PathBuf,
    /// In lower case. Empty for all hosts.
    pub hosts: Vec<String>,
    pub required: bool,
}

#[derive(Debug, thiserror::Error)]
enum ExpressionError {
    #[error("an empty expression matches every type; remove the key to compress nothing")]
    Empty,
    #[error("expected a regular expression: {0}")]
    Syntax(String),
}

const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// That of an Application Load Balancer.
const BALANCER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const BASIC_KEYS: [&str; 2] = ["file", "realm"];
const EXTERNAL_KEYS: [&str; 4] = ["endpoint", "set_auth_headers", "append_auth_headers", "timeout"];

/// The matchers, by fabio's names.
const MATCHERS: [&str; 3] = ["prefix", "glob", "iprefix"];
/// The strategies: fabio's, and `least`.
const STRATEGIES: [&str; 3] = ["rnd", "rr", "least"];
/// What to do with the forwarding headers of trusted proxies.
const FORWARDED_HEADERS: [&str; 2] = ["trust", "derive"];

pub(crate) fn ingress(top: &mut Section, reader: &mut Reader<'_>) -> Ingress {
    let Some(mut section) = reader.section(top, "ingress") else { return Ingress::default() };
    let ports_hint = Some("for example \"5432,6432\"".to_owned());
    let (auth, external_auth) = auth_schemes(&mut section, reader);
    if section.has("access_log_format") && !section.has("access_log") {
        reader.problem(section.at, "`access_log_format` requires `access_log`", None);
    }
    let ingress = Ingress {
        enabled: reader.flag(&mut section, "enabled"),
        matcher: reader.one_of(&mut section, "matcher", &MATCHERS),
        strategy: reader.one_of(&mut section, "strategy", &STRATEGIES),
        certificates: reader.path(&mut section, "certificates"),
        tcp_ports: reader.parsed(&mut section, "tcp_ports", "a list of at most ten ports", ports_hint, ports),
        interfaces: reader.parsed_list(&mut section, "interfaces", interface).unwrap_or_default(),
        request_id_header: reader.parsed(&mut section, "request_id_header", "a header name", None, header),
        trusted_proxies: reader.cidrs(&mut section, "trusted_proxies"),
        forwarded_headers: reader.one_of(&mut section, "forwarded_headers", &FORWARDED_HEADERS),
        proxy_protocol: reader.cidrs(&mut section, "proxy_protocol"),
        auth,
        external_auth,
        client_certificates: client_certificates(&mut section, reader),
        error_pages: error_pages(&mut section, reader),
        dial_timeout: duration_within(reader, &mut section, "dial_timeout", "1ms", "1h"),
        upstream_idle_timeout: duration_within(reader, &mut section, "upstream_idle_timeout", "1s", "24h"),
        max_idle_upstream_connections: reader.number(&mut section, "max_idle_upstream_connections", 1, 1_000_000),
        drain_timeout: duration_within(reader, &mut section, "drain_timeout", "0s", "1h"),
        gzip_content_type: reader.checked(&mut section, "gzip_content_type", regular_expression),
        sts: sts(&mut section, reader),
        noroute_status: noroute_status(&mut section, reader),
        idle_timeout: reader.duration(&mut section, "idle_timeout"),
        response_timeout: reader.duration(&mut section, "response_timeout"),
        max_body_bytes: reader.number(&mut section, "max_body_bytes", 1, u64::MAX),
        max_connections: reader.number(&mut section, "max_connections", 1, 1_000_000),
        access_log: reader.path(&mut section, "access_log"),
        access_log_format: reader.checked(&mut section, "access_log_format", str::parse),
        shutdown_delay: reader.duration(&mut section, "shutdown_delay"),
        tracing: crate::blocks::otlp::tracing(&mut section, reader),
        slots: slots(&mut section, reader),
    };
    if ingress.slots.is_some() {
        check_slots(&ingress, &section, reader);
    }
    reader.finish(section, &[]);
    ingress
}

/// Parses `slots { ports = "9990,9991" }`.
fn slots(parent: &mut Section, reader: &mut Reader<'_>) -> Option<SlotPorts> {
    let mut section = reader.section(parent, "slots")?;
    let hint = Some("for example \"9990,9991,9992,9993\"".to_owned());
    if !section.has("ports") {
        reader.problem(section.at, "`slots` requires `ports`", hint.clone());
    }
    let ports = reader.parsed(&mut section, "ports", "a list of at most ten ports", hint, ports);
    let idle_timeout = duration_within(reader, &mut section, "balancer_idle_timeout", "1s", "4000s");
    reader.finish(section, &[]);
    Some(SlotPorts { ports: ports?, balancer_idle_timeout: idle_timeout.unwrap_or(BALANCER_IDLE_TIMEOUT) })
}

/// A request that the kernel hands to an instance passes no proxy, so no setting may ask for one on all routes.
fn check_slots(ingress: &Ingress, section: &Section, reader: &mut Reader<'_>) {
    let proxies = ingress.trusted_proxies.as_deref().unwrap_or_default();
    if proxies.is_empty() || proxies.iter().any(|range| range.prefix_len() == 0) {
        let hint = "name the load balancer's addresses there; only they are let past the proxy".to_owned();
        reader.problem(section.at, "`slots` requires `trusted_proxies`, and not with every address", Some(hint));
    }
    let for_all_routes = [
        ("enabled = false", ingress.enabled == Some(false)),
        ("matcher", ingress.matcher.as_deref().is_some_and(|matcher| matcher != "prefix")),
        ("request_id_header", ingress.request_id_header.is_some()),
        ("proxy_protocol", ingress.proxy_protocol.is_some()),
        ("client_certificates", ingress.client_certificates.is_some()),
        ("gzip_content_type", ingress.gzip_content_type.is_some()),
        ("sts", ingress.sts.is_some()),
        ("response_timeout", ingress.response_timeout.is_some()),
        ("max_body_bytes", ingress.max_body_bytes.is_some()),
    ];
    for (key, _) in for_all_routes.iter().filter(|(_, is_set)| *is_set) {
        let hint = "requests at a slot's port may pass no proxy; remove one of the two".to_owned();
        reader.problem(section.at, format!("`slots` conflicts with `{key}`"), Some(hint));
    }
}

/// Parses `auth "staff" { file = "/etc/…/staff.htpasswd" }`, and those with `type = "external"`.
fn auth_schemes(
    section: &mut Section,
    reader: &mut Reader<'_>,
) -> (BTreeMap<String, AuthScheme>, BTreeMap<String, ExternalAuth>) {
    let mut basic = BTreeMap::new();
    let mut external = BTreeMap::new();
    for (name, mut section) in reader.labelled(section, "auth") {
        let is_external = reader.one_of(&mut section, "type", &["basic", "external"]).as_deref() == Some("external");
        let (required, foreign, other_type) =
            if is_external { ("endpoint", &BASIC_KEYS[..], "basic") } else { ("file", &EXTERNAL_KEYS[..], "external") };
        if let Some(key) = foreign.iter().find(|key| section.has(key)) {
            reader.problem(section.at, format!("auth \"{name}\": `{key}` requires `type = \"{other_type}\"`"), None);
        } else if !section.has(required) {
            let what = if is_external { "the URL of the service that decides" } else { "which `htpasswd` writes" };
            reader.problem(section.at, format!("auth \"{name}\" requires `{required}`, {what}"), None);
        }
        basic.extend(basic_auth(&mut section, reader).map(|scheme| (name.clone(), scheme)));
        external.extend(external_auth(&mut section, reader).map(|scheme| (name, scheme)));
        reader.finish(section, &[]);
    }
    (basic, external)
}

fn basic_auth(section: &mut Section, reader: &mut Reader<'_>) -> Option<AuthScheme> {
    let printable = |text: &str| (!text.contains(char::is_control)).then(|| text.to_owned());
    let realm = reader.parsed(section, "realm", "one line of text", None, printable);
    Some(AuthScheme { file: reader.path(section, "file")?, realm })
}

fn external_auth(section: &mut Section, reader: &mut Reader<'_>) -> Option<ExternalAuth> {
    let set_auth_headers = header_names(section, reader, "set_auth_headers");
    let append_auth_headers = header_names(section, reader, "append_auth_headers");
    let limit =
        |text: &str| usertext::scalar::duration(text).ok().filter(|time| (1..=3_600_000).contains(&time.as_millis()));
    let timeout = reader.parsed(section, "timeout", "a duration from 1ms to 1h", None, limit).unwrap_or(AUTH_TIMEOUT);
    let endpoint = reader.checked(section, "endpoint", endpoint)?;
    Some(ExternalAuth { endpoint, set_auth_headers, append_auth_headers, timeout })
}

fn interface(text: &str) -> Result<String, &'static str> {
    crate::address::is_interface_name(text)
        .then(|| text.to_owned())
        .ok_or("expected an interface name; `ip link` lists them")
}

fn endpoint(text: &str) -> Result<String, &'static str> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && url.fragment().is_none());
    match url.ok_or("expected a URL such as \"http://127.0.0.1:4180/oauth2/auth\"")? {
        url if url.username().is_empty() && url.password().is_none() => Ok(url.into()),
        _ => Err("the service gets the client's `Authorization` header; remove the name and password from the URL"),
    }
}

fn header_names(section: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> Vec<String> {
    let names = reader.texts(section, key).unwrap_or_default();
    for (at, name) in names.iter().filter(|(_, name)| !is_token(name) || is_reserved(name)) {
        let hint = "`Host` and headers that frame a message or belong to a connection cannot be changed".to_owned();
        reader.problem(*at, format!("invalid header `{name}` in `{key}`"), is_token(name).then_some(hint));
    }
    names.into_iter().map(|(_, name)| name).collect()
}

fn client_certificates(parent: &mut Section, reader: &mut Reader<'_>) -> Option<ClientCertificates> {
    let mut section = reader.section(parent, "client_certificates")?;
    if !section.has("ca_file") {
        reader.problem(section.at, "`client_certificates` requires `ca_file`, with the CAs that issue them", None);
    }
    let host = |text: &str| match model::validation::is_host_name(text.strip_prefix("*.").unwrap_or(text)) {
        true => Ok(text.trim_end_matches('.').to_ascii_lowercase()),
        false => Err(format!("invalid host `{text}`: expected a name such as api.example.com or *.example.com")),
    };
    let ca_file = reader.path(&mut section, "ca_file");
    let hosts = reader.parsed_list(&mut section, "hosts", host).unwrap_or_default();
    let required = reader.flag(&mut section, "required").unwrap_or(true);
    reader.finish(section, &[]);
    Some(ClientCertificates { ca_file: ca_file?, hosts, required })
}

/// Parses `error_page "503" { file = "/etc/…/503.html" }`.
fn error_pages(parent: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<u16, PathBuf> {
    let mut pages = BTreeMap::new();
    for (label, mut section) in reader.labelled(parent, "error_page") {
        let status = label.parse().ok().filter(|status| (502..=504).contains(status));
        if status.is_none() {
            reader.problem(section.at, format!("invalid error_page \"{label}\": expected 502, 503 or 504"), None);
        } else if !section.has("file") {
            reader.problem(section.at, format!("error_page \"{label}\" requires `file`, with the page's HTML"), None);
        }
        pages.extend(status.zip(reader.path(&mut section, "file")));
        reader.finish(section, &[]);
    }
    pages
}

/// Parses `sts { max_age = "8760h" }`.
fn sts(parent: &mut Section, reader: &mut Reader<'_>) -> Option<Sts> {
    let mut section = reader.section(parent, "sts")?;
    if !section.has("max_age") {
        reader.problem(section.at, "`sts` requires `max_age`", Some("for example \"8760h\"".to_owned()));
    }
    let hint = Some("for example \"8760h\" or \"31536000\"".to_owned());
    let max_age = reader.parsed(&mut section, "max_age", "a duration in whole seconds", hint, Sts::parse_max_age);
    let subdomains = reader.flag(&mut section, "subdomains").unwrap_or_default();
    let preload = reader.flag(&mut section, "preload").unwrap_or_default();
    reader.finish(section, &[]);
    Some(Sts { max_age: max_age?, subdomains, preload })
}

fn noroute_status(section: &mut Section, reader: &mut Reader<'_>) -> Option<u16> {
    let status = reader.number(section, "noroute_status", 200, 999)?;
    if matches!(status, 204 | 205 | 304) {
        let hint = Some("use another one, such as 404 or 503".to_owned());
        reader.problem(section.at, format!("`noroute_status`: a response with status {status} has no body"), hint);
    }
    Some(status)
}

fn regular_expression(text: &str) -> Result<String, ExpressionError> {
    if text.is_empty() {
        return Err(ExpressionError::Empty);
    }
    let Err(error) = regex::bytes::Regex::new(text) else { return Ok(text.to_owned()) };
    // The error draws the expression on several lines, and ends with the reason.
    let reason = error.to_string().lines().last().unwrap_or_default().replace("error: ", "");
    Err(ExpressionError::Syntax(reason))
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

#[cfg(test)]
mod tests {
    #[test]
    fn slots_need_a_named_balancer() {
        let read = |proxies: &str| {
            let text = format!("ingress {{\ntrusted_proxies = [{proxies}]\nslots {{ ports = \"9980\" }}\n}}");
            crate::read(&[("a.hcl".to_owned(), text)]).map_err(|error| error.to_string())
        };
        assert!(read("\"10.0.0.0/24\"").is_ok());
        for proxies in ["", "\"0.0.0.0/0\""] {
            assert!(read(proxies).unwrap_err().contains("requires `trusted_proxies`"), "{proxies}");
        }
    }
}
