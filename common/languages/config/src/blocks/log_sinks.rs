//! `client { log_sink "NAME" {} }`: where a node ships its tasks' output.

use super::otlp::{self, ClientTls, OtlpCollector};
use crate::HostPort;
use document::Reader;
use document::Section;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Each has a thread, and reads all output.
const SINKS_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;
/// The longest path that a Unix socket's address can hold.
const SOCKET_PATH_BYTES_MAX: usize = 107;
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
const FACILITY_USER: u8 = 1;
const FACILITY_DAEMON: u8 = 3;
const FACILITY_LOCAL0: u8 = 16;
/// The keys that only one type has.
const KEYS_OF_TYPES: [(&str, &str); 3] = [("facility", "syslog"), ("headers", "otlp"), ("header_files", "otlp")];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogSink {
    Otlp(OtlpCollector),
    Syslog { endpoint: SyslogEndpoint, facility: u8, timeout: Duration },
    Journald { socket: PathBuf, timeout: Duration },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyslogEndpoint {
    Udp { host: String, port: u16 },
    Tcp { host: String, port: u16, tls: Option<ClientTls> },
    Unix(PathBuf),
}

pub(crate) fn log_sinks(client: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, LogSink> {
    let mut sinks = BTreeMap::new();
    for (count, (name, mut section)) in reader.labelled(client, "log_sink").into_iter().enumerate() {
        // It becomes the name of a file.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
            let hint = format!("use up to {NAME_BYTES_MAX} letters, digits, `-` and `_`");
            reader.problem(section.at, format!("invalid name \"{name}\" of a `log_sink`"), Some(hint));
        }
        if count == SINKS_MAX {
            let hint = Some("let a collector pass the logs on".to_owned());
            reader.problem(section.at, format!("a node can have at most {SINKS_MAX} `log_sink` blocks"), hint);
        }
        sinks.extend(log_sink(&mut section, reader).map(|sink| (name, sink)));
        reader.finish(section, &[]);
    }
    sinks
}

fn log_sink(section: &mut Section, reader: &mut Reader<'_>) -> Option<LogSink> {
    if !section.has("type") {
        reader.problem(section.at, "`log_sink` requires `type`", Some("use one of otlp, syslog, journald".to_owned()));
    }
    let kind = reader.one_of(section, "type", &["otlp", "syslog", "journald"]);
    for (key, owner) in KEYS_OF_TYPES {
        if kind.as_deref() == Some(owner) {
            continue;
        }
        let misplaced = section.take(key);
        if kind.is_some()
            && let Some(entry) = misplaced.first()
        {
            reader.problem(entry.at, format!("`{key}` requires `type = \"{owner}\"`"), None);
        }
    }
    match kind.as_deref() {
        Some("otlp") => {
            otlp::require_endpoint(section, reader);
            otlp::collector(section, reader).map(LogSink::Otlp)
        }
        Some("syslog") => syslog(section, reader),
        Some(_) => Some(journald(section, reader)),
        None => {
            // What these mean depends on the type, but they are not unknown.
            section.take("endpoint");
            section.take("timeout");
            otlp::client_tls(section, reader, true);
            None
        }
    }
}

pub(super) fn syslog(section: &mut Section, reader: &mut Reader<'_>) -> Option<LogSink> {
    let hint = || Some("for example \"tcp://logs.example:514\"".to_owned());
    if !section.has("endpoint") {
        reader.problem(section.at, format!("`{}` requires `endpoint`", section.name), hint());
    }
    let expected = "udp://, tcp:// or tls:// with HOST[:PORT], or unix:// with a path";
    let mut endpoint = reader.parsed(section, "endpoint", expected, hint(), syslog_endpoint);
    let uses_tls = matches!(endpoint, None | Some(SyslogEndpoint::Tcp { tls: Some(_), .. }));
    let files = otlp::client_tls(section, reader, uses_tls);
    if let Some(SyslogEndpoint::Tcp { tls: Some(tls), .. }) = &mut endpoint {
        *tls = files;
    }
    let facility = reader.parsed(section, "facility", "user, daemon, or local0 to local7", None, facility);
    let timeout = otlp::timeout(section, reader);
    Some(LogSink::Syslog { endpoint: endpoint?, facility: facility.unwrap_or(FACILITY_USER), timeout })
}

fn journald(section: &mut Section, reader: &mut Reader<'_>) -> LogSink {
    let hint = Some(format!("for example \"unix://{JOURNAL_SOCKET}\""));
    let socket = reader.parsed(section, "endpoint", "a unix socket", hint, unix_socket);
    otlp::client_tls(section, reader, false);
    LogSink::Journald {
        socket: socket.unwrap_or_else(|| JOURNAL_SOCKET.into()),
        timeout: otlp::timeout(section, reader),
    }
}

fn syslog_endpoint(text: &str) -> Option<SyslogEndpoint> {
    let (scheme, address) = text.split_once("://")?;
    if scheme == "unix" {
        return unix_socket(text).map(SyslogEndpoint::Unix);
    }
    let HostPort { host, port } = HostPort::parse(address).ok().filter(|address| address.port != Some(0))?;
    match scheme {
        "udp" => Some(SyslogEndpoint::Udp { host, port: port.unwrap_or(514) }),
        "tcp" => Some(SyslogEndpoint::Tcp { host, port: port.unwrap_or(514), tls: None }),
        "tls" => Some(SyslogEndpoint::Tcp { host, port: port.unwrap_or(6514), tls: Some(ClientTls::default()) }),
        _ => None,
    }
}

fn unix_socket(text: &str) -> Option<PathBuf> {
    let path = text.strip_prefix("unix://")?;
    (path.starts_with('/') && path.len() <= SOCKET_PATH_BYTES_MAX && !path.contains('\0')).then(|| path.into())
}

/// The other facilities belong to the kernel and to particular daemons.
fn facility(name: &str) -> Option<u8> {
    match (name, name.strip_prefix("local").map(str::as_bytes)) {
        ("user", _) => Some(FACILITY_USER),
        ("daemon", _) => Some(FACILITY_DAEMON),
        (_, Some([digit @ b'0'..=b'7'])) => Some(FACILITY_LOCAL0 + (digit - b'0')),
        _ => None,
    }
}
