//! Log sinks and tracing.

use crate::{ClientTls, LogSink, Settings, SyslogEndpoint};
use std::time::Duration;

fn read(text: &str) -> Result<Settings, String> {
    crate::read(&[("a.hcl".to_owned(), text.to_owned())]).map_err(|error| error.to_string())
}

/// `keys` are separated by semicolons.
fn sink(keys: &str) -> Result<LogSink, String> {
    let settings = read(&format!("client {{\nlog_sink \"a\" {{\n{}\n}}\n}}", keys.replace("; ", "\n")))?;
    Ok(settings.client.unwrap().log_sinks.remove("a").unwrap())
}

#[test]
fn sinks_have_their_protocols_defaults() {
    let timeout = Duration::from_secs(10);
    let journal = LogSink::Journald { socket: "/run/systemd/journal/socket".into(), timeout };
    assert_eq!(sink(r#"type = "journald""#), Ok(journal));
    let tls = Some(ClientTls { ca_file: Some("/ca.pem".into()), ..ClientTls::default() });
    for (keys, endpoint, facility) in [
        (r#""udp://[::1]""#, SyslogEndpoint::Udp { host: "::1".to_owned(), port: 514 }, 1),
        (
            r#""tcp://a:601"; facility = "local7""#,
            SyslogEndpoint::Tcp { host: "a".to_owned(), port: 601, tls: None },
            23,
        ),
        (r#""tls://a"; ca_file = "/ca.pem""#, SyslogEndpoint::Tcp { host: "a".to_owned(), port: 6514, tls }, 1),
        (r#""unix:///run/log""#, SyslogEndpoint::Unix("/run/log".into()), 1),
    ] {
        let expected = LogSink::Syslog { endpoint, facility, timeout };
        assert_eq!(sink(&format!(r#"type = "syslog"; endpoint = {keys}"#)), Ok(expected));
    }
}

#[test]
fn a_collectors_headers_are_read_but_not_shown() {
    let keys = r#"type = "otlp"; endpoint = "https://c"; headers = { X-Org = "s3cret" }; header_files { Authorization = "/t" }"#;
    let Ok(LogSink::Otlp(collector)) = sink(keys) else { panic!("{:?}", sink(keys)) };
    assert_eq!(collector.headers["X-Org"], "s3cret");
    assert_eq!(collector.header_files["Authorization"].to_str(), Some("/t"));
    assert!(!format!("{collector:?}").contains("s3cret"));
}

#[test]
fn each_mistake_in_a_sink_is_one_problem() {
    let otlp = |keys: &str| format!(r#"type = "otlp"; endpoint = "http://c"; {keys}"#);
    for (keys, expected) in [
        (r#"endpoint = "http://c"; facility = "user""#.to_owned(), "`log_sink` requires `type`"),
        (r#"type = "syslog""#.to_owned(), "`log_sink` requires `endpoint`"),
        (r#"type = "syslog"; endpoint = "logs:514""#.to_owned(), "expected udp://"),
        (r#"type = "syslog"; endpoint = "tcp://a"; facility = "kern""#.to_owned(), "local0 to local7"),
        (r#"type = "syslog"; endpoint = "tcp://a"; ca_file = "/ca""#.to_owned(), "requires an endpoint with TLS"),
        (r#"type = "syslog"; endpoint = "tls://a"; key_file = "/k""#.to_owned(), "both `cert_file` and `key_file`"),
        (r#"type = "journald"; endpoint = "tcp://a""#.to_owned(), "expected a unix socket"),
        (r#"type = "otlp"; endpoint = "c:4317""#.to_owned(), "OTLP/HTTP"),
        (r#"type = "otlp"; endpoint = "http://u:s3cret@c""#.to_owned(), "remove the name and password"),
        (otlp(r#"facility = "user""#), "`facility` requires `type = \"syslog\"`"),
        (otlp(r#"timeout = "0s""#), "from 1s to 5m"),
        (otlp(r#"headers { Content-Type = "s3cret" }"#), "invalid header `Content-Type`"),
        (otlp(r#"headers { A = "s3cret\nB: c" }"#), "expected one line"),
        (otlp(r#"headers { a = "s3cret" }; header_files { A = "/t" }"#), "duplicate header `A`"),
        (otlp(r#"header_files { A = "s3cret" }"#), "expected an absolute path"),
    ] {
        let error = sink(&keys).unwrap_err();
        assert!(error.contains(expected) && error.matches("a.hcl:").count() == 1, "{keys}: {error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
    let error = read("client {\nlog_sink \"../x\" { type = \"journald\" }\n}").unwrap_err();
    assert!(error.contains("invalid name \"../x\""), "{error}");
}

#[test]
fn tracing_takes_an_optional_collector_and_a_ratio_from_0_to_1() {
    let tracing = |keys: &str| read(&format!("ingress {{\ntracing {{\n{keys}\n}}\n}}")).map(|all| all.ingress.tracing);
    let valid = tracing("endpoint = \"http://c:4318\"\nsample_ratio = 0.25\nparent_based = false").unwrap().unwrap();
    assert_eq!((valid.sample_ratio, valid.parent_based), (Some(0.25), Some(false)));
    assert_eq!(tracing("").unwrap().unwrap().collector, None);
    assert!(tracing("timeout = \"5s\"").unwrap_err().contains("`tracing` requires `endpoint`"));
    for ratio in ["1.5", "-1", "\"NaN\""] {
        let error = tracing(&format!("endpoint = \"http://c\"\nsample_ratio = {ratio}")).unwrap_err();
        assert!(error.contains("a number from 0 to 1"), "{error}");
    }
}
