//! The lines of each format.

use super::*;
use crate::telemetry::record::Edge;
use http_codec::RequestHead;
use route_tags::{Rules, Target, Upstream};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const REQUEST: &[u8] = b"GET /api/a?q=1 HTTP/1.1\r\nHost: shop\r\nReferer: https://b/\r\nUser-Agent: curl/8\r\n\r\n";

/// The line for a request, or without one for a passthrough connection, without its line feed.
fn line(format: &str, peer: &str, request: Option<&[u8]>) -> String {
    let request = request.map(|bytes| {
        let mut head = RequestHead::default();
        head.parse(bytes).unwrap().unwrap();
        head
    });
    let rules = Arc::new(Rules { strip: "/api".to_owned(), upstream: Upstream::Https, ..Rules::default() });
    let target = Target {
        service: "web".into(),
        address: ([10, 0, 0, 7], 8443).into(),
        rules,
        share: 1.0,
        local_share: 1.0,
        sticky_id: 0,
    };
    let peer: SocketAddr = peer.parse().unwrap();
    let route = "shop/api".into();
    let record = Record {
        peer,
        client: peer.ip(),
        is_secure: false,
        request: request.as_ref(),
        host: "shop",
        edge: Edge::to(&route, &target, peer.ip()),
        target: Some(&target),
        status: 200,
        grpc_status: None,
        cause: None,
        retries: 0,
        request_bytes: 0,
        response_bytes: 1234,
        span: None,
        took: Duration::new(1, 2_003_004),
    };
    let now = humantime::parse_rfc3339("2025-12-03T04:05:06.007008009Z").unwrap();
    let mut line = Vec::new();
    write_line(&format.parse().unwrap(), &record, now, &mut line).unwrap();
    String::from_utf8(line).unwrap().strip_suffix('\n').unwrap().to_owned()
}

#[test]
fn the_named_formats_are_stable() {
    let common = r#"192.0.2.1 - - [03/Dec/2025:04:05:06 +0000] "GET /api/a?q=1 HTTP/1.1" 200 1234"#;
    let json = concat!(
        r#"{"time":"2025-12-03T04:05:05.005Z","client":"192.0.2.1","method":"GET","host":"shop","path":"/api/a?q=1","#,
        r#""route":"shop/api","status":200,"ms":1002.003}"#
    );
    let lines = ["common", "combined", "json"].map(|format| line(format, "[::ffff:192.0.2.1]:4711", Some(REQUEST)));
    assert_eq!(lines, [common, &format!(r#"{common} "https://b/" "curl/8""#), json]);
}

#[test]
fn each_of_fabios_fields_has_its_value() {
    for (format, expected) in [
        ("$remote_addr $remote_host $remote_port", "[2001:db8::1]:4711 [2001:db8::1] 4711"),
        ("$request_args $request_host $request_method $request_proto", "q=1 shop GET HTTP/1.1"),
        ("$request_scheme $request_uri $request_url", "http /api/a?q=1 http://shop/api/a?q=1"),
        ("$response_time_ms $response_time_us $response_time_ns", "1.002 1.002003 1.002003004"),
        ("$time_rfc3339 $time_rfc3339_ms", "2025-12-03T04:05:06Z 2025-12-03T04:05:06.007Z"),
        ("$time_rfc3339_us $time_rfc3339_ns", "2025-12-03T04:05:06.007008Z 2025-12-03T04:05:06.007008009Z"),
        ("$time_unix_ms $time_unix_us $time_unix_ns", "1764734706007 1764734706007008 1764734706007008009"),
        ("$upstream_addr $upstream_host $upstream_port $upstream_service", "10.0.0.7:8443 10.0.0.7 8443 web"),
        ("$upstream_request_scheme $upstream_request_uri", "https /a?q=1"),
        ("$upstream_request_url", "https://10.0.0.7:8443/a?q=1"),
        ("$header.user-agent <$header.X-None>", "curl/8 <>"),
    ] {
        assert_eq!(line(format, "[2001:db8::1]:4711", Some(REQUEST)), expected);
    }
}

#[test]
fn a_passthrough_connection_has_no_request() {
    let format = "$request_host <$request$header.Host$upstream_request_url> $upstream_addr";
    assert_eq!(line(format, "192.0.2.1:1", None), "shop <> 10.0.0.7:8443");
}

#[test]
fn a_client_cannot_end_a_field_or_line() {
    let request = b"GET /\"\\\xe2\x80\xa8 HTTP/1.1\r\nHost: h\r\nUser-Agent: a\" 200\t\x85\r\n b\r\n\r\n";
    let written = line(r#""$request_uri" "$header.User-Agent""#, "192.0.2.1:1", Some(request));
    assert_eq!(written, r#""/\x22\x5C\xE2\x80\xA8" "a\x22 200\x09\x85 b""#);
}

#[test]
fn the_id_of_a_valid_trace_is_logged() {
    let id = "5d1f0c7a9be2483d8c16f0a47e3b92c5";
    let request = format!("GET / HTTP/1.1\r\nHost: h\r\ntraceparent: 00-{id}-71c4e09a3f6b28d5-01\r\n\r\n");
    assert_eq!(line("<$trace_id>", "192.0.2.1:1", Some(request.as_bytes())), format!("<{id}>"));
    assert!(line("json", "192.0.2.1:1", Some(request.as_bytes())).ends_with(&format!(r#","trace_id":"{id}"}}"#)));
    assert_eq!(line("<$trace_id>", "192.0.2.1:1", Some(REQUEST)), "<>");
}
