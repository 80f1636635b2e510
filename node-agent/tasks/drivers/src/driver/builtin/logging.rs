//! Reads a container's `logging` block. The scheduler has already excluded the drivers and options that need an engine.

use crate::driver::PrepareError;
use crate::driver::docker::config::ConfigReader;
use crate::task::image::{LogForward, SyslogReceiver};
use crate::task::spec::LogLimits;
use docker_client::ContainerSpec;
use std::collections::BTreeMap;

/// By number, from 0. RFC 5424, section 6.2.1.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "ntp",
    "audit", "alert", "clock", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const SYSLOG_PORT: u16 = 514;

/// Returns where the output goes besides the task's log files. An engine's log file is not kept a second time: the
/// task's own files are made at least as large.
pub(super) fn apply(
    reader: &ConfigReader<'_>,
    container: &ContainerSpec,
    files: &mut LogLimits,
) -> Result<Option<LogForward>, PrepareError> {
    let Some(logging) = container.logging.as_ref().filter(|_| reader.config.config.contains_key("logging")) else {
        return Ok(None);
    };
    let option = |key: &str| logging.options.get(key).map(String::as_str);
    let invalid = |key: &str, expected: &str| {
        reader.invalid("logging", &format!("invalid {key} `{}`: expected {expected}", option(key).unwrap_or_default()))
    };
    let tag = option("tag").unwrap_or(&container.name).to_owned();
    match logging.driver.as_str() {
        "none" => Ok(None),
        "journald" => {
            Ok(Some(LogForward::Journald(journal_fields(container, tag, option("labels").unwrap_or_default()))))
        }
        "syslog" => {
            let name = option("syslog-facility").unwrap_or("daemon");
            let facility = (0..).zip(FACILITIES).find(|(number, known)| *known == name || name.parse() == Ok(*number));
            let (facility, _) = facility.ok_or_else(|| invalid("syslog-facility", "a name such as local0"))?;
            let receiver = option("syslog-address").map(|address| {
                receiver(address).ok_or_else(|| invalid("syslog-address", "udp://host:port or tcp://host:port"))
            });
            Ok(Some(LogForward::Syslog { tag, facility, receiver: receiver.transpose()? }))
        }
        _ => {
            let size =
                option("max-size").map_or(Some(0), bytes).ok_or_else(|| invalid("max-size", "a size such as 10m"))?;
            let count = option("max-file").unwrap_or("1").parse().map_err(|_| invalid("max-file", "a number"))?;
            files.file_bytes_max = files.file_bytes_max.max(size);
            files.files_max = files.files_max.max(count);
            Ok(None)
        }
    }
}

/// The fields that Docker writes. `labels` names the container's labels to add, separated by commas.
fn journal_fields(container: &ContainerSpec, tag: String, labels: &str) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    for (name, value) in labels.split(',').filter_map(|name| container.labels.get_key_value(name.trim())) {
        let field = name.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        // Fields with a leading underscore are the journal's own.
        fields.insert(field.trim_start_matches('_').to_owned(), value.clone());
    }
    fields.insert("CONTAINER_NAME".to_owned(), container.name.clone());
    fields.insert("IMAGE_NAME".to_owned(), container.image.clone());
    fields.insert("CONTAINER_TAG".to_owned(), tag.clone());
    fields.insert("SYSLOG_IDENTIFIER".to_owned(), tag);
    fields
}

fn receiver(address: &str) -> Option<SyslogReceiver> {
    let (scheme, authority) = address.split_once("://")?;
    let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, SYSLOG_PORT),
    };
    let host = host.trim_matches(['[', ']']).to_owned();
    (!host.is_empty()).then_some(SyslogReceiver { host, port, is_tcp: scheme == "tcp" })
}

/// Parses a size such as `10m`.
fn bytes(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let text = text.trim_end_matches(['b', 'i']);
    let mut units = [('k', 10), ('m', 20), ('g', 30)].into_iter();
    let (number, shift) = units.find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift))).unwrap_or((text, 0));
    number.parse::<u32>().ok().map(|number| u64::from(number) << shift)
}
