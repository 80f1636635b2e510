//! Writes fabio's `$fields`. A field without a value is empty, and times are those of the response's end, in UTC.
//!
//! Unlike fabio, it escapes text from clients and tags as nginx does, so that nobody can end a line or a quoted field.

use crate::options::{LogField, LogPart};
use crate::telemetry::record::Record;
use http_codec::RequestHead;
use humantime::{format_rfc3339_micros, format_rfc3339_millis, format_rfc3339_nanos, format_rfc3339_seconds};
use route_tags::Target;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

pub fn write(parts: &[LogPart], record: &Record<'_>, now: SystemTime, to: &mut Vec<u8>) -> io::Result<()> {
    parts.iter().try_for_each(|part| match part {
        LogPart::Text(text) => to.write_all(text.as_bytes()),
        LogPart::Header(name) => {
            Escaped(to).write_all(record.request.and_then(|request| request.headers.get(name)).unwrap_or_default())
        }
        LogPart::Field(field) => write_field(*field, record, now, &mut Escaped(to)),
    })
}

fn write_field(field: LogField, record: &Record<'_>, now: SystemTime, to: &mut Escaped<'_>) -> io::Result<()> {
    use LogField::*;
    let took = record.took;
    let unix = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let peer = SocketAddr::new(record.peer.ip().to_canonical(), record.peer.port());
    // A request without a method could not be parsed.
    match (field, record.request.filter(|head| !head.method.is_empty()), record.target) {
        (RemoteAddr, ..) => write!(to, "{peer}"),
        (RemoteHost, ..) => write_host(peer, to),
        (RemotePort, ..) => write!(to, "{}", peer.port()),
        (RequestHost, ..) => write!(to, "{}", record.host),
        (ResponseBodySize, ..) => write!(to, "{}", record.response_bytes),
        (ResponseStatus, ..) => write!(to, "{}", record.status),
        (ResponseTimeMs, ..) => write!(to, "{}.{:03}", took.as_secs(), took.subsec_millis()),
        (ResponseTimeUs, ..) => write!(to, "{}.{:06}", took.as_secs(), took.subsec_micros()),
        (ResponseTimeNs, ..) => write!(to, "{}.{:09}", took.as_secs(), took.subsec_nanos()),
        (TimeCommon, ..) => write_common_time(now, to),
        (TimeRfc3339, ..) => write!(to, "{}", format_rfc3339_seconds(now)),
        (TimeRfc3339Ms, ..) => write!(to, "{}", format_rfc3339_millis(now)),
        (TimeRfc3339Us, ..) => write!(to, "{}", format_rfc3339_micros(now)),
        (TimeRfc3339Ns, ..) => write!(to, "{}", format_rfc3339_nanos(now)),
        (TimeUnixMs, ..) => write!(to, "{}", unix.as_millis()),
        (TimeUnixUs, ..) => write!(to, "{}", unix.as_micros()),
        (TimeUnixNs, ..) => write!(to, "{}", unix.as_nanos()),
        (TraceId, ..) => record.trace_id().map_or(Ok(()), |id| write!(to, "{id}")),
        (Request, Some(head), _) => write!(to, "{} {} {}", head.method, head.target, head.version.as_str()),
        (RequestArgs, Some(head), _) => write!(to, "{}", head.query().unwrap_or_default()),
        (RequestMethod, Some(head), _) => write!(to, "{}", head.method),
        (RequestProto, Some(head), _) => write!(to, "{}", head.version.as_str()),
        (RequestScheme, Some(_), _) => write!(to, "{}", scheme(record.is_secure)),
        (RequestUri, Some(head), _) => write!(to, "{}", head.target),
        (RequestUrl, Some(head), _) => write!(to, "{}://{}{}", scheme(record.is_secure), record.host, head.target),
        (UpstreamAddr, _, Some(target)) => write!(to, "{}", target.address),
        (UpstreamHost, _, Some(target)) => write_host(target.address, to),
        (UpstreamPort, _, Some(target)) => write!(to, "{}", target.address.port()),
        (UpstreamService, _, Some(target)) => write!(to, "{}", target.service),
        (UpstreamRequestScheme, Some(_), Some(target)) => write!(to, "{}", scheme(target.rules.upstream.has_tls())),
        (UpstreamRequestUri, Some(head), Some(target)) => write_upstream_uri(head, target, to),
        (UpstreamRequestUrl, Some(head), Some(target)) => {
            write!(to, "{}://{}", scheme(target.rules.upstream.has_tls()), target.address)?;
            write_upstream_uri(head, target, to)
        }
        (_, None, _) | (_, _, None) => Ok(()),
    }
}

fn scheme(has_tls: bool) -> &'static str {
    if has_tls { "https" } else { "http" }
}

/// An IPv6 address keeps its brackets, as in fabio.
fn write_host(address: SocketAddr, to: &mut impl Write) -> io::Result<()> {
    match address.ip() {
        IpAddr::V4(address) => write!(to, "{address}"),
        IpAddr::V6(address) => write!(to, "[{address}]"),
    }
}

fn write_upstream_uri(request: &RequestHead, target: &Target, to: &mut impl Write) -> io::Result<()> {
    write!(to, "{}{}", target.rules.path(request.path()), &request.target[request.path().len()..])
}

/// As in `31/Dec/2025:23:59:59 +0000`.
fn write_common_time(now: SystemTime, to: &mut impl Write) -> io::Result<()> {
    let text = format_rfc3339_seconds(now).to_string();
    let year = &text[..4];
    let month = &text[5..7];
    let day = &text[8..10];
    let time = &text[11..19];
    let month = MONTHS[month.parse::<usize>().map_err(io::Error::other)? - 1];
    write!(to, "{day}/{month}/{year}:{time} +0000")
}

/// Writes quotes, backslashes and whatever is not printable ASCII as `\xHH`.
struct Escaped<'a>(&'a mut Vec<u8>);

impl Write for Escaped<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            match byte {
                b'"' | b'\\' | ..b' ' | 0x7f.. => write!(self.0, "\\x{byte:02X}")?,
                _ => self.0.push(*byte),
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
