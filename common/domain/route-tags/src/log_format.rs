//! The format of the access log: JSON, or a pattern with fabio's `$fields`.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

const COMMON: &str = r#"$remote_host - - [$time_common] "$request" $response_status $response_body_size"#;
const COMBINED_SUFFIX: &str = r#" "$header.Referer" "$header.User-Agent""#;
const PATTERN_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum LogFormat {
    #[default]
    Json,
    Text(LogPattern),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPattern {
    /// As it was configured.
    source: String,
    parts: Vec<LogPart>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogPart {
    Text(String),
    /// The value of this request header.
    Header(String),
    Field(LogField),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogField {
    RemoteAddr,
    RemoteHost,
    RemotePort,
    Request,
    RequestArgs,
    RequestHost,
    RequestMethod,
    RequestProto,
    RequestScheme,
    RequestUri,
    RequestUrl,
    ResponseBodySize,
    ResponseStatus,
    ResponseTimeMs,
    ResponseTimeUs,
    ResponseTimeNs,
    TimeCommon,
    TimeRfc3339,
    TimeRfc3339Ms,
    TimeRfc3339Us,
    TimeRfc3339Ns,
    TimeUnixMs,
    TimeUnixUs,
    TimeUnixNs,
    /// Not one of fabio's.
    TraceId,
    UpstreamAddr,
    UpstreamHost,
    UpstreamPort,
    UpstreamRequestScheme,
    UpstreamRequestUri,
    UpstreamRequestUrl,
    UpstreamService,
}

const FIELDS: [(&str, LogField); 32] = [
    ("remote_addr", LogField::RemoteAddr),
    ("remote_host", LogField::RemoteHost),
    ("remote_port", LogField::RemotePort),
    ("request", LogField::Request),
    ("request_args", LogField::RequestArgs),
    ("request_host", LogField::RequestHost),
    ("request_method", LogField::RequestMethod),
    ("request_proto", LogField::RequestProto),
    ("request_scheme", LogField::RequestScheme),
    ("request_uri", LogField::RequestUri),
    ("request_url", LogField::RequestUrl),
    ("response_body_size", LogField::ResponseBodySize),
    ("response_status", LogField::ResponseStatus),
    ("response_time_ms", LogField::ResponseTimeMs),
    ("response_time_us", LogField::ResponseTimeUs),
    ("response_time_ns", LogField::ResponseTimeNs),
    ("time_common", LogField::TimeCommon),
    ("time_rfc3339", LogField::TimeRfc3339),
    ("time_rfc3339_ms", LogField::TimeRfc3339Ms),
    ("time_rfc3339_us", LogField::TimeRfc3339Us),
    ("time_rfc3339_ns", LogField::TimeRfc3339Ns),
    ("time_unix_ms", LogField::TimeUnixMs),
    ("time_unix_us", LogField::TimeUnixUs),
    ("time_unix_ns", LogField::TimeUnixNs),
    ("trace_id", LogField::TraceId),
    ("upstream_addr", LogField::UpstreamAddr),
    ("upstream_host", LogField::UpstreamHost),
    ("upstream_port", LogField::UpstreamPort),
    ("upstream_request_scheme", LogField::UpstreamRequestScheme),
    ("upstream_request_uri", LogField::UpstreamRequestUri),
    ("upstream_request_url", LogField::UpstreamRequestUrl),
    ("upstream_service", LogField::UpstreamService),
];

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogFormatError {
    #[error("unknown field `${0}`; use fabio's fields, such as `$request` or `$header.User-Agent`")]
    UnknownField(String),
    #[error("expected json, common, combined, or a pattern with fields such as `$request`")]
    NoField,
    #[error("expected one line of at most {PATTERN_BYTES_MAX} bytes")]
    NotOneLine,
}

impl LogPattern {
    pub fn parts(&self) -> &[LogPart] {
        &self.parts
    }
}

impl FromStr for LogFormat {
    type Err = LogFormatError;

    fn from_str(source: &str) -> Result<Self, LogFormatError> {
        let parts = match source {
            "json" => return Ok(Self::Json),
            "common" => parts(COMMON),
            "combined" => parts(&[COMMON, COMBINED_SUFFIX].concat()),
            pattern => parts(pattern),
        };
        Ok(Self::Text(LogPattern { source: source.to_owned(), parts: parts? }))
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Json => "json",
            Self::Text(pattern) => &pattern.source,
        })
    }
}

impl TryFrom<String> for LogFormat {
    type Error = LogFormatError;

    fn try_from(source: String) -> Result<Self, LogFormatError> {
        source.parse()
    }
}

impl From<LogFormat> for String {
    fn from(format: LogFormat) -> Self {
        format.to_string()
    }
}

fn parts(pattern: &str) -> Result<Vec<LogPart>, LogFormatError> {
    if pattern.len() > PATTERN_BYTES_MAX || pattern.contains(|c: char| c.is_control() && c != '\t') {
        return Err(LogFormatError::NotOneLine);
    }
    let mut pieces = pattern.split('$');
    let mut parts = Vec::from_iter(pieces.next().map(|text| LogPart::Text(text.to_owned())));
    for piece in pieces {
        let (part, text) = field(piece)?;
        parts.extend([part, LogPart::Text(text.to_owned())]);
    }
    parts.retain(|part| !matches!(part, LogPart::Text(text) if text.is_empty()));
    let has_field = parts.iter().any(|part| !matches!(part, LogPart::Text(_)));
    if has_field { Ok(parts) } else { Err(LogFormatError::NoField) }
}

/// Reads what follows a `$`, and returns the text after it. Without a name, the `$` is text.
fn field(piece: &str) -> Result<(LogPart, &str), LogFormatError> {
    if let Some((name, rest)) = piece.strip_prefix("header.").map(split_name).filter(|(name, _)| !name.is_empty()) {
        return Ok((LogPart::Header(name.to_owned()), rest));
    }
    let (name, rest) = split_name(piece);
    match FIELDS.iter().find(|(known, _)| *known == name) {
        Some((_, field)) => Ok((LogPart::Field(*field), rest)),
        None if name.is_empty() => Ok((LogPart::Text("$".to_owned()), rest)),
        None => Err(LogFormatError::UnknownField(name.to_owned())),
    }
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-').unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_consists_of_fields_headers_and_text() {
        let text = |text: &str| LogPart::Text(text.to_owned());
        let header = LogPart::Header("X-Id".to_owned());
        let request = LogPart::Field(LogField::Request);
        let port = LogPart::Field(LogField::RemotePort);
        assert_eq!(
            parts("ü $request.$header.X-Id$remote_port $"),
            Ok(vec![text("ü "), request, text("."), header, port, text(" "), text("$")])
        );
    }

    #[test]
    fn mistakes_are_refused() {
        let unknown = |name: &str| LogFormatError::UnknownField(name.to_owned());
        for (format, error) in [
            ("$requests", unknown("requests")),
            ("$header.", unknown("header")),
            ("Combined", LogFormatError::NoField),
            ("", LogFormatError::NoField),
            ("$request\n", LogFormatError::NotOneLine),
        ] {
            assert_eq!(format.parse::<LogFormat>(), Err(error), "{format}");
        }
    }

    #[test]
    fn a_format_is_serialized_as_it_was_configured() {
        for source in ["json", "common", "combined", "$request $upstream_service"] {
            let format: LogFormat = source.parse().unwrap();
            let json = serde_json::to_string(&format).unwrap();
            assert_eq!((serde_json::from_str(&json).ok(), json), (Some(format), format!("\"{source}\"")));
        }
    }
}
