//! `audit {}`: Nomad's block for the audit log, with sinks for syslog and OTLP added.

use super::log_sinks::{self, LogSink};
use super::otlp;
use crate::Settings;
use document::Reader;
use document::Section;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const EXPORTS_MAX: usize = 4;
/// Smaller files would hold only a few lines.
const ROTATE_BYTES_MIN: u64 = 4096;
const STAGES: [&str; 3] = ["OperationReceived", "OperationComplete", "*"];
const METHODS: [&str; 8] = ["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE", "OPTIONS", "*"];
const FILE_KEYS: [&str; 5] = ["path", "mode", "rotate_bytes", "rotate_duration", "rotate_max_files"];
const OTLP_KEYS: [&str; 2] = ["headers", "header_files"];
const EXPORT_KEYS: [&str; 6] = ["endpoint", "timeout", "ca_file", "cert_file", "key_file", "tls_server_name"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    pub enabled: bool,
    /// Whether every request is recorded, also reads of what is no secret.
    pub all_requests: bool,
    /// Whether a request is refused if its line cannot be written.
    pub is_enforced: bool,
    pub checkpoint_interval: Duration,
    pub file: AuditFile,
    /// Receivers of a copy of each line, by name.
    pub exports: BTreeMap<String, LogSink>,
    pub filters: Vec<AuditFilter>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditFile {
    /// `None`: `audit/audit.log` in the server's data directory.
    pub path: Option<PathBuf>,
    pub mode: u32,
    pub rotate_bytes: u64,
    pub rotate_after: Option<Duration>,
    /// How many rotated files are kept. `None`: all.
    pub rotated_max: Option<u64>,
}

/// Leaves out the lines that match an item of each list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditFilter {
    pub endpoints: Vec<String>,
    pub stages: Vec<String>,
    pub operations: Vec<String>,
}

impl Default for Audit {
    fn default() -> Self {
        Self {
            enabled: true,
            all_requests: false,
            is_enforced: false,
            checkpoint_interval: Duration::from_secs(60),
            file: AuditFile::default(),
            exports: BTreeMap::new(),
            filters: Vec::new(),
        }
    }
}

impl Default for AuditFile {
    fn default() -> Self {
        Self { path: None, mode: 0o600, rotate_bytes: 32 << 20, rotate_after: None, rotated_max: Some(15) }
    }
}

pub(crate) fn audit(top: &mut Section, reader: &mut Reader<'_>, settings: &Settings) -> Audit {
    let mut audit = Audit::default();
    let Some(mut section) = reader.section(top, "audit") else { return audit };
    let enabled = reader.flag(&mut section, "enabled");
    audit.enabled = enabled != Some(false);
    // Nomad's default.
    audit.is_enforced = enabled == Some(true) && settings.compatibility_mode == Some(true);
    audit.all_requests = reader.flag(&mut section, "all_requests") == Some(true);
    let expected = "a duration from 1s to 24h";
    let interval = reader.parsed(&mut section, "checkpoint_interval", expected, None, checkpoint_interval);
    audit.checkpoint_interval = interval.unwrap_or(audit.checkpoint_interval);
    sinks(&mut section, reader, &mut audit);
    for (_, mut block) in reader.labelled(&mut section, "filter") {
        audit.filters.push(filter(&mut block, reader));
        reader.finish(block, &[]);
    }
    let is_for_servers = audit.file.path.is_some() || !audit.exports.is_empty() || !audit.filters.is_empty();
    let is_server = settings.server.as_ref().is_some_and(|server| server.enabled != Some(false));
    if is_for_servers && settings.client.is_some() && !is_server {
        let message = "nodes send their audit events to the servers, whose files, exports and filters apply instead";
        reader.warn(section.at, message);
    }
    reader.finish(section, &[]);
    audit
}

fn checkpoint_interval(text: &str) -> Option<Duration> {
    let interval = usertext::scalar::duration(text).ok()?;
    (1..=86_400).contains(&interval.as_secs()).then_some(interval)
}

fn sinks(section: &mut Section, reader: &mut Reader<'_>, audit: &mut Audit) {
    let mut has_file = false;
    for (name, mut sink) in reader.labelled(section, "sink") {
        let kind = reader.one_of(&mut sink, "type", &["file", "syslog", "otlp"]).unwrap_or_else(|| "file".to_owned());
        reader.one_of(&mut sink, "format", &["json"]);
        let guarantee_at = sink.position_of("delivery_guarantee");
        let guarantee = reader.one_of(&mut sink, "delivery_guarantee", &["enforced", "best-effort"]);
        let is_enforced = guarantee.map(|guarantee| guarantee == "enforced");
        reject_keys_of_other_types(&mut sink, reader, &kind);
        if kind == "file" {
            if std::mem::replace(&mut has_file, true) {
                reader.problem(sink.at, "only one `sink` can have `type = \"file\"`", None);
            }
            audit.is_enforced = is_enforced.unwrap_or(audit.is_enforced);
            audit.file = file(&mut sink, reader);
        } else {
            if is_enforced == Some(true) {
                let hint = Some("set it in a sink with `type = \"file\"`".to_owned());
                reader.problem(guarantee_at, "delivery can be enforced only for the file", hint);
            }
            if audit.exports.len() == EXPORTS_MAX {
                reader.problem(sink.at, format!("at most {EXPORTS_MAX} sinks can be of type syslog or otlp"), None);
            }
            audit.exports.extend(export(&mut sink, reader, &kind).map(|export| (name, export)));
        }
        reader.finish(sink, &[]);
    }
}

fn reject_keys_of_other_types(sink: &mut Section, reader: &mut Reader<'_>, kind: &str) {
    let groups: [(&[&'static str], bool); 4] = [
        (&FILE_KEYS, kind == "file"),
        (&EXPORT_KEYS, kind != "file"),
        (&OTLP_KEYS, kind == "otlp"),
        (&["facility"], kind == "syslog"),
    ];
    for key in groups.into_iter().filter(|(_, applies)| !applies).flat_map(|(keys, _)| keys) {
        if let Some(entry) = sink.take(key).first() {
            reader.problem(entry.at, format!("`{key}` does not apply to a sink of type {kind}"), None);
        }
    }
}

fn file(sink: &mut Section, reader: &mut Reader<'_>) -> AuditFile {
    let defaults = AuditFile::default();
    let bytes_at = sink.position_of("rotate_bytes");
    let rotate_bytes = reader.number(sink, "rotate_bytes", 0, u64::MAX).filter(|bytes| *bytes > 0);
    if rotate_bytes.is_some_and(|bytes| bytes < ROTATE_BYTES_MIN) {
        reader.problem(bytes_at, format!("`rotate_bytes` must be at least {ROTATE_BYTES_MIN}"), None);
    }
    let rotated_max = match reader.number(sink, "rotate_max_files", 0, 100_000u64) {
        None => defaults.rotated_max,
        Some(0) => None,
        Some(count) => Some(count),
    };
    AuditFile {
        path: reader.parsed(sink, "path", "the absolute path of a file", None, file_path),
        mode: reader.parsed(sink, "mode", "octal permissions such as \"0640\"", None, mode).unwrap_or(defaults.mode),
        rotate_bytes: rotate_bytes.unwrap_or(defaults.rotate_bytes),
        rotate_after: reader.duration(sink, "rotate_duration").filter(|time| !time.is_zero()),
        rotated_max,
    }
}

fn file_path(text: &str) -> Option<PathBuf> {
    let path = PathBuf::from(text);
    let is_file = path.is_absolute() && path.file_name().is_some() && !text.ends_with('/');
    is_file.then_some(path)
}

/// Octal permissions that let the owner read and write.
fn mode(text: &str) -> Option<u32> {
    let mode = u32::from_str_radix(text, 8).ok()?;
    (mode <= 0o777 && mode & 0o600 == 0o600).then_some(mode)
}

fn export(sink: &mut Section, reader: &mut Reader<'_>, kind: &str) -> Option<LogSink> {
    if kind == "syslog" {
        return log_sinks::syslog(sink, reader);
    }
    otlp::require_endpoint(sink, reader);
    otlp::collector(sink, reader).map(LogSink::Otlp)
}

fn filter(block: &mut Section, reader: &mut Reader<'_>) -> AuditFilter {
    reader.one_of(block, "type", &["HTTPEvent"]);
    let filter = AuditFilter {
        endpoints: reader.parsed_list(block, "endpoints", endpoint_pattern).unwrap_or_default(),
        stages: reader.parsed_list(block, "stages", |text| known(&STAGES, text)).unwrap_or_default(),
        operations: reader.parsed_list(block, "operations", |text| known(&METHODS, text)).unwrap_or_default(),
    };
    if filter.endpoints.is_empty() || filter.stages.is_empty() || filter.operations.is_empty() {
        reader.warn(block.at, "this `filter` has no effect: it needs `endpoints`, `stages` and `operations`");
    }
    filter
}

fn endpoint_pattern(text: &str) -> Result<String, String> {
    if !text.starts_with(['/', '*']) {
        return Err(format!("`{text}` must begin with `/` or `*`"));
    }
    Ok(text.to_owned())
}

fn known(names: &[&str], text: &str) -> Result<String, String> {
    let found = names.iter().find(|name| name.eq_ignore_ascii_case(text));
    found.map(|name| (*name).to_owned()).ok_or_else(|| format!("`{text}` is not one of {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Audit, String> {
        let settings = crate::read(&[("a.hcl".to_owned(), text.to_owned())]);
        settings.map(|settings| settings.audit).map_err(|error| error.to_string())
    }

    #[test]
    fn nomads_block_is_read() {
        let audit = read(
            r#"audit {
              enabled = true
              sink "audit" {
                type               = "file"
                delivery_guarantee = "enforced"
                format             = "json"
                path               = "/var/log/audit.log"
                mode               = "0640"
                rotate_duration    = "24h"
                rotate_max_files   = 0
              }
              sink "siem" {
                type     = "syslog"
                endpoint = "tls://logs.example"
              }
              filter "keys" {
                type       = "HTTPEvent"
                endpoints  = ["/v1/kv/*"]
                stages     = ["*"]
                operations = ["put"]
              }
            }"#,
        );
        let Audit { is_enforced, file, exports, filters, .. } = audit.unwrap();
        assert!(is_enforced && exports.contains_key("siem"));
        assert_eq!((file.mode, file.rotated_max, file.rotate_bytes), (0o640, None, 32 << 20));
        assert_eq!(filters[0].operations, ["PUT"]);
        assert!(!read("audit { enabled = true }").unwrap().is_enforced);
        assert!(read("compatibility_mode = true\naudit { enabled = true }").unwrap().is_enforced);
        assert!(read("").unwrap().enabled);
    }

    #[test]
    fn mistakes_are_named() {
        for (sink, message) in [
            ("path = \"audit.log\"", "absolute path"),
            ("mode = \"0400\"", "octal"),
            ("rotate_bytes = 100", "at least 4096"),
            ("endpoint = \"udp://a\"", "does not apply to a sink of type file"),
            ("type = \"syslog\"", "`sink` requires `endpoint`"),
            ("type = \"otlp\"\nendpoint = \"http://a\"\ndelivery_guarantee = \"enforced\"", "only for the file"),
            ("}\nsink \"b\" {", "only one"),
        ] {
            let error = read(&format!("audit {{\nsink \"a\" {{\n{sink}\n}}\n}}")).unwrap_err();
            assert!(error.contains(message), "{sink}: {error}");
        }
    }
}
