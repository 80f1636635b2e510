//! Exports to a collector that decodes with OpenTelemetry's definitions.

use crate::exporter::Limits;
use crate::mock::proto::collector::trace::v1::{ExportTracePartialSuccess, ExportTraceServiceResponse};
use crate::mock::proto::trace::v1::{span, status};
use crate::mock::{MockCollector, attribute, text};
use crate::*;
use bytes::Bytes;
use http_client::Response;
use prost::Message;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const DEADLINE: Duration = Duration::from_secs(30);

fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

fn span(name: &str) -> Span {
    Span {
        trace_id: [1; 16],
        span_id: [2; 8],
        parent_span_id: None,
        trace_state: String::new(),
        name: name.to_owned(),
        kind: SpanKind::Server,
        start: at(1),
        end: at(2),
        attributes: Vec::new(),
        error: None,
    }
}

/// Sends only full or flushed batches, and retries at once.
fn limits() -> Limits {
    Limits { linger: DEADLINE * 2, backoff: backoff::Backoff::new(Duration::ZERO), ..Limits::default() }
}

fn exporter(collector: Collector, limits: Limits) -> Exporter<Span> {
    Exporter::with_limits(collector, vec![("service.name", "ingress".into())], limits).unwrap()
}

fn export(exporter: &Exporter<Span>, names: &[&str]) -> Counters {
    names.iter().for_each(|name| exporter.send(span(name)));
    assert!(exporter.flush(DEADLINE));
    exporter.counters()
}

fn status(code: u16, body: impl Into<Bytes>) -> Response<Bytes> {
    Response::builder().status(code).body(body.into()).unwrap()
}

fn batch() -> Batch<Span> {
    Batch::new([(Vec::new(), vec![span("a")])])
}

#[test]
fn every_field_of_a_span_arrives() {
    let collector = MockCollector::start();
    let exporter = exporter(Collector::new(collector.url()), limits());
    exporter.send(Span {
        parent_span_id: Some([3; 8]),
        trace_state: "vendor=x".to_owned(),
        kind: SpanKind::Client,
        attributes: vec![("text", "".into()), ("number", 0_u16.into()), ("flag", false.into())],
        error: Some("refused".to_owned()),
        ..span("GET /")
    });
    export(&exporter, &["plain"]);

    let [full, plain] = &collector.spans()[..] else { panic!("expected two spans") };
    assert_eq!((&*full.trace_id, &*full.span_id, &*full.parent_span_id), (&[1; 16][..], &[2; 8][..], &[3; 8][..]));
    assert_eq!((&*full.name, &*full.trace_state, full.kind()), ("GET /", "vendor=x", span::SpanKind::Client));
    assert_eq!((full.start_time_unix_nano, full.end_time_unix_nano), (1_000_000_000, 2_000_000_000));
    let values = ["text", "number", "flag"].map(|key| attribute(&full.attributes, key).unwrap());
    assert_eq!(values, ["", "0", "false"]);
    let status = full.status.as_ref().unwrap();
    assert_eq!((status.code(), &*status.message), (status::StatusCode::Error, "refused"));
    assert_eq!((plain.kind(), plain.parent_span_id.len(), &plain.status), (span::SpanKind::Server, 0, &None));
    let resource = collector.resource_spans().remove(0).resource.unwrap();
    assert_eq!(attribute(&resource.attributes, "service.name").unwrap(), "ingress");
    assert_eq!(collector.requests()[0].headers["content-type"], "application/x-protobuf");
}

#[tokio::test]
async fn log_records_arrive_with_their_resources() {
    let collector = MockCollector::start();
    let record = |body: &str| LogRecord { time: at(3), body: body.to_owned(), attributes: vec![("k", "v".into())] };
    let batch = Batch::new(["a", "b"].map(|job| (vec![("job", job.into())], vec![record(&format!("from {job}"))])));
    Client::new(Collector::new(collector.url())).unwrap().export(&batch).await.unwrap();
    let logs = collector.logs();
    assert_eq!(logs.len(), 2);
    for ((resource, record), job) in logs.iter().zip(["a", "b"]) {
        assert_eq!(attribute(resource, "job").unwrap(), job);
        assert_eq!(text(record.body.as_ref().unwrap()).unwrap(), format!("from {job}"));
        assert_eq!(attribute(&record.attributes, "k").unwrap(), "v");
        assert_eq!((record.time_unix_nano, record.observed_time_unix_nano), (3_000_000_000, 3_000_000_000));
    }
}

#[test]
fn a_batch_leaves_when_it_is_full_or_has_waited() {
    for (limits, count) in
        [(Limits { batch_records: 2, ..limits() }, 2), (Limits { linger: Duration::from_millis(1), ..limits() }, 1)]
    {
        let collector = MockCollector::start();
        let exporter = exporter(Collector::new(collector.url()), limits);
        (0..count).for_each(|_| exporter.send(span("a")));
        assert!(collector.wait_for_requests(1, DEADLINE));
        assert_eq!(collector.spans().len(), count);
    }
}

#[test]
fn only_the_specified_statuses_are_retried() {
    let collector = MockCollector::start();
    let exporter = exporter(Collector::new(collector.url()), limits());
    [429, 502, 503, 504].into_iter().for_each(|code| collector.answer_next(status(code, "")));
    assert_eq!(export(&exporter, &["a"]), Counters { exported: 1, failed_requests: 4, ..Counters::default() });
    assert_eq!(exporter.last_error(), None);
    for (code, dropped) in [400, 401, 500].into_iter().zip(1..) {
        collector.answer_next(status(code, "no\nway"));
        assert_eq!(export(&exporter, &["b"]).dropped_failed, dropped);
    }
    assert_eq!(exporter.last_error().unwrap(), "the collector answered 500 Internal Server Error: no way");
    assert_eq!(collector.requests().len(), 8);
}

#[test]
fn a_partial_success_is_counted_and_not_retried() {
    let collector = MockCollector::start();
    let exporter = exporter(Collector::new(collector.url()), limits());
    for (rejected_spans, exported) in [(1, 2), (i64::MAX, 2), (-1, 5)] {
        let partial_success = Some(ExportTracePartialSuccess { rejected_spans, error_message: "too old".to_owned() });
        collector.answer_next(status(200, ExportTraceServiceResponse { partial_success }.encode_to_vec()));
        assert_eq!(export(&exporter, &["a", "b", "c"]).exported, exported);
    }
    assert_eq!((exporter.counters().dropped_failed, collector.requests().len()), (4, 3));
}

#[test]
fn a_collector_that_hangs_costs_records_and_no_time() {
    let collector = MockCollector::start();
    collector.hang_next();
    let patient = Collector { timeout: DEADLINE * 2, ..Collector::new(collector.url()) };
    let exporter = exporter(patient, Limits { queue_records: 10, batch_records: 1, ..limits() });
    exporter.send(span("stuck"));
    assert!(collector.wait_for_requests(1, DEADLINE));
    (0..100).for_each(|_| exporter.send(span("more")));
    assert_eq!(exporter.counters(), Counters { dropped_queue_full: 90, ..Counters::default() });
    assert!(!exporter.flush(Duration::ZERO));
}

#[test]
fn a_batch_is_given_up_in_the_end() {
    let collector = MockCollector::start();
    collector.hang_next();
    let hasty = Collector { timeout: Duration::from_millis(10), ..Collector::new(collector.url()) };
    let exporter = exporter(hasty, Limits { retry_for: Duration::ZERO, ..limits() });
    assert_eq!(export(&exporter, &["a"]), Counters { dropped_failed: 1, failed_requests: 1, ..Counters::default() });
    assert_eq!(exporter.last_error().unwrap(), "timed out waiting for the collector after 0.01 s");
}

#[test]
fn retry_after_is_seconds_or_a_date() {
    for (value, expected) in [("7", Some(7)), ("Thu, 01 Jan 1970 00:01:00 GMT", Some(50)), ("-1", None), ("soon", None)]
    {
        let headers = [(http_client::header::RETRY_AFTER, value.parse().unwrap())].into_iter().collect();
        assert_eq!(client::retry_after(&headers, at(10)), expected.map(Duration::from_secs), "{value}");
    }
}

#[tokio::test]
async fn secrets_are_read_for_each_request_and_never_shown() {
    let mock = MockCollector::start();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let collector = Collector {
        headers: [("X-Scope-OrgID".to_owned(), "s3cret".to_owned())].into(),
        header_files: [("Authorization".to_owned(), file.clone())].into(),
        ..Collector::new(mock.url())
    };
    assert!(!format!("{collector:?}").contains("s3cret"));
    let mut client = Client::new(collector).unwrap();
    assert!(matches!(client.export(&batch()).await, Err(Error::HeaderFile { .. })));
    for token in ["Bearer one\n", "\u{feff}Bearer two\r\n"] {
        fs::write(&file, token).unwrap();
        client.export(&batch()).await.unwrap();
    }
    fs::write(&file, "s3cret\nX-Forged: 1").unwrap();
    assert!(!client.export(&batch()).await.unwrap_err().to_string().contains("s3cret"));
    let requests = mock.requests();
    let tokens: Vec<_> = requests.iter().map(|request| &request.headers["authorization"]).collect();
    assert_eq!(tokens, ["Bearer one", "Bearer two"]);
    assert_eq!(requests[0].headers["x-scope-orgid"], "s3cret");
}

#[tokio::test]
async fn the_path_of_the_signal_is_appended_once() {
    let mock = MockCollector::start();
    for base in ["", "/", "/otlp", "/otlp/v1/traces"] {
        Client::new(Collector::new(mock.url() + base)).unwrap().export(&batch()).await.unwrap();
    }
    let paths: Vec<_> = mock.requests().into_iter().map(|request| request.path).collect();
    assert_eq!(paths, ["/v1/traces", "/v1/traces", "/otlp/v1/traces", "/otlp/v1/traces"]);
    for endpoint in ["", "collector:4318", "grpc://collector:4317"] {
        assert!(matches!(Client::new(Collector::new(endpoint)), Err(Error::InvalidEndpoint(_))), "{endpoint}");
    }
}

#[tokio::test]
async fn both_sides_of_tls_are_verified() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: String| {
        fs::write(dir.path().join(name), pem).unwrap();
        dir.path().join(name)
    };
    let [server, node] =
        ["collector.test", "node.test"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap());
    let mut nodes = rustls::RootCertStore::empty();
    nodes.add(node.cert.der().clone()).unwrap();
    let provider = pki::external::provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(nodes), provider.clone()).build().unwrap();
    let key = PrivateKeyDer::Pkcs8(server.signing_key.serialize_der().into());
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_client_cert_verifier(verifier).with_single_cert(vec![server.cert.der().clone()], key);
    let mock = MockCollector::start_tls(config.unwrap());

    let node_certificate = write("node.pem", node.cert.pem());
    let valid = TlsFiles {
        ca_file: Some(write("ca.pem", server.cert.pem())),
        certificate: Some((node_certificate.clone(), write("node.key", node.signing_key.serialize_pem()))),
        server_name: Some("collector.test".to_owned()),
    };
    for (tls, is_accepted) in [
        (TlsFiles { ca_file: Some(node_certificate), ..valid.clone() }, false),
        (TlsFiles { server_name: None, ..valid.clone() }, false),
        (TlsFiles { certificate: None, ..valid.clone() }, false),
        (valid, true),
    ] {
        let collector = Collector { tls: tls.clone(), ..Collector::new(format!("https://{}", mock.address())) };
        assert_eq!(Client::new(collector).unwrap().export(&batch()).await.is_ok(), is_accepted, "{tls:?}");
    }
    assert_eq!(mock.spans().len(), 1);
}
