//! The keys that describe an OpenTelemetry collector, and `ingress { tracing {} }`, which has them.

use document::Reader;
use document::Section;
use ordered::CollectMap;
use route_tags::header::{is_reserved, is_token};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use url::Url;

const TIMEOUT: Duration = Duration::from_secs(10);
const TLS_KEYS: [&str; 4] = ["ca_file", "cert_file", "key_file", "tls_server_name"];

#[derive(Clone, Debug, PartialEq)]
pub struct Tracing {
    /// Without one, requests get trace IDs, but no spans are exported.
    pub collector: Option<OtlpCollector>,
    /// The share of new traces that is sampled, from 0 to 1.
    pub sample_ratio: Option<f64>,
    /// Whether a client's decision to sample is followed.
    pub parent_based: Option<bool>,
    pub service_name: Option<String>,
}

#[derive(Clone, PartialEq, Eq)]
pub struct OtlpCollector {
    /// An `http://` or `https://` URL.
    pub endpoint: String,
    pub headers: BTreeMap<String, String>,
    /// Headers whose values are in files.
    pub header_files: BTreeMap<String, PathBuf>,
    pub tls: ClientTls,
    pub timeout: Duration,
}

/// How to verify a server, and how to authenticate to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTls {
    pub ca_file: Option<PathBuf>,
    /// A certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    pub server_name: Option<String>,
}

/// Leaves out the headers, which are usually secrets.
impl fmt::Debug for OtlpCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtlpCollector").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

pub(crate) fn tracing(ingress: &mut Section, reader: &mut Reader<'_>) -> Option<Tracing> {
    let mut section = reader.section(ingress, "tracing")?;
    if ["headers", "header_files", "timeout"].iter().chain(&TLS_KEYS).any(|key| section.has(key)) {
        require_endpoint(&section, reader);
    }
    let collector = collector(&mut section, reader);
    let sample_ratio = reader.number(&mut section, "sample_ratio", 0.0, 1.0);
    let parent_based = reader.flag(&mut section, "parent_based");
    let service_name = reader.parsed(&mut section, "service_name", "one line of text", None, one_line);
    reader.finish(section, &[]);
    Some(Tracing { collector, sample_ratio, parent_based, service_name })
}

fn one_line(text: &str) -> Option<String> {
    let is_line = !text.is_empty() && !text.contains(char::is_control);
    is_line.then(|| text.to_owned())
}

pub(super) fn require_endpoint(section: &Section, reader: &mut Reader<'_>) {
    if !section.has("endpoint") {
        let hint = Some("for example \"http://127.0.0.1:4318\"".to_owned());
        reader.problem(section.at, format!("`{}` requires `endpoint`", section.name), hint);
    }
}

pub(super) fn collector(section: &mut Section, reader: &mut Reader<'_>) -> Option<OtlpCollector> {
    let endpoint = reader.checked(section, "endpoint", endpoint);
    let tls = client_tls(section, reader, endpoint.as_ref().is_none_or(|url| url.starts_with("https:")));
    let (headers, header_files) = headers(section, reader);
    let timeout = timeout(section, reader);
    Some(OtlpCollector { endpoint: endpoint?, headers, header_files, tls, timeout })
}

pub(super) fn timeout(section: &mut Section, reader: &mut Reader<'_>) -> Duration {
    let limit = |text: &str| usertext::scalar::duration(text).ok().filter(|time| (1..=300).contains(&time.as_secs()));
    reader.parsed(section, "timeout", "a duration from 1s to 5m", None, limit).unwrap_or(TIMEOUT)
}

/// Unless the endpoint `uses_tls`, the keys are a problem: whoever sets them expects encryption.
pub(super) fn client_tls(section: &mut Section, reader: &mut Reader<'_>, uses_tls: bool) -> ClientTls {
    if !uses_tls && let Some(key) = TLS_KEYS.iter().find(|key| section.has(key)) {
        let hint = Some("use https:// for OTLP or tls:// for syslog, or remove the key".to_owned());
        reader.problem(section.position_of(key), format!("`{key}` requires an endpoint with TLS"), hint);
    }
    if section.has("cert_file") != section.has("key_file") {
        let message = format!("`{}` requires both `cert_file` and `key_file`, or neither", section.name);
        reader.problem(section.at, message, None);
    }
    ClientTls {
        ca_file: reader.path(section, "ca_file"),
        certificate: reader.path(section, "cert_file").zip(reader.path(section, "key_file")),
        server_name: reader.parsed(section, "tls_server_name", "a host name", None, host_without_port),
    }
}

fn host_without_port(text: &str) -> Option<String> {
    let address = crate::HostPort::parse(text).ok()?;
    address.port.is_none().then_some(address.host)
}

fn endpoint(text: &str) -> Result<String, &'static str> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && url.port() != Some(0));
    match url.ok_or("expected the URL of a collector's OTLP/HTTP port, such as \"http://127.0.0.1:4318\"")? {
        url if !url.username().is_empty() || url.password().is_some() => {
            Err("remove the name and password from the URL, and set `Authorization` in `header_files`")
        }
        url if url.query().is_some() || url.fragment().is_some() => Err("remove the query and fragment from the URL"),
        url => Ok(url.into()),
    }
}

/// Reads `headers` and `header_files`. No problem quotes a value.
fn headers(section: &mut Section, reader: &mut Reader<'_>) -> (BTreeMap<String, String>, BTreeMap<String, PathBuf>) {
    let values_at = section.position_of("headers");
    let files_at = section.position_of("header_files");
    let values = reader.text_map(section, "headers");
    let files = reader.text_map(section, "header_files");
    let mut names = BTreeSet::new();
    for (at, headers) in [(values_at, &values), (files_at, &files)] {
        for name in headers.keys() {
            let lower = name.to_ascii_lowercase();
            if !is_token(name) || is_reserved(name) || lower.starts_with("content-") {
                let hint = "`Host` and headers that describe the body or the connection cannot be set".to_owned();
                reader.problem(at, format!("invalid header `{name}`"), is_token(name).then_some(hint));
            } else if !names.insert(lower) {
                reader.problem(at, format!("duplicate header `{name}`"), None);
            }
        }
    }
    for (name, value) in &values {
        if value.contains(char::is_control) {
            let message = format!("invalid value for the header `{name}`: expected one line of text");
            reader.problem(values_at, message, None);
        }
    }
    for (name, path) in &files {
        if !path.starts_with('/') {
            reader.problem(files_at, format!("invalid file for the header `{name}`: expected an absolute path"), None);
        }
    }
    (values, files.into_iter().map(|(name, path)| (name, path.into())).collect_map())
}
