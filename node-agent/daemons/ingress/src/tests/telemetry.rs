//! What is counted, tapped and traced for each way in which a request can end.

use super::harness::*;
use super::http2::{collect, connect, grpc, grpc_instance};
use crate::options::{Options, Tracing};
use crate::telemetry::tap::{TAPS_MAX, TapBatch, TapEvent, TapFilter};
use crate::telemetry::traffic::Caller;
use crate::worker::Protocol;
use otlp::mock::{MockCollector, attribute};
use otlp::{Collector, Exporter};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::time::{Duration, Instant};
use traffic::Counters;
use wait::{Limit, wait_for};

const TRACE: &str = "5d1f0c7a9be2483d8c16f0a47e3b92c5";
const PARENT: &str = "00-5d1f0c7a9be2483d8c16f0a47e3b92c5-71c4e09a3f6b28d5-01";
const DEADLINE: Duration = Duration::from_secs(20);

/// A proxy with a tap on all requests, which tells when they have been counted.
fn tapped(proxy: Proxy) -> Proxy {
    read_tap(&proxy, 0, &TapFilter::default());
    proxy
}

fn read_tap(proxy: &Proxy, id: u64, filter: &TapFilter) -> TapBatch {
    proxy.stats.lock().taps.read(id, filter, 100, Instant::now()).unwrap()
}

/// Waits for the next requests to end. A client may have its response before that.
fn finished(proxy: &Proxy, count: usize) -> Vec<TapEvent> {
    let mut events = Vec::new();
    wait_for(&format!("{count} events"), Limit::of(DEADLINE).without_pause(), || {
        events.extend(read_tap(proxy, 0, &TapFilter::default()).events);
        std::thread::yield_now();
        if events.len() >= count { Ok(()) } else { Err(format!("{events:?}")) }
    });
    events
}

/// The counters that are not zero, by route and instance; without bytes, which depend on ports and texts.
fn counted(proxy: &Proxy) -> BTreeMap<(String, Option<SocketAddr>), String> {
    let mut sums = BTreeMap::<_, Counters>::new();
    for entry in proxy.stats.take_traffic() {
        assert_eq!(
            (&entry.service[..entry.route.len()], entry.stats.latency.count()),
            (&*entry.route, entry.stats.counters.requests)
        );
        sums.entry((entry.route, entry.instance)).or_default().add(&entry.stats.counters);
    }
    let describe = |counters: Counters| {
        let fields: BTreeMap<String, u64> = serde_json::from_value(serde_json::to_value(counters).unwrap()).unwrap();
        let fields = fields.into_iter().filter(|(name, count)| *count > 0 && !name.starts_with("Bytes"));
        fields.map(|(name, count)| format!("{name}={count}")).collect::<Vec<_>>().join(" ")
    };
    sums.into_iter().map(|(key, counters)| (key, describe(counters))).collect()
}

fn expect<const N: usize>(
    rows: [(&str, Option<SocketAddr>, &str); N],
) -> BTreeMap<(String, Option<SocketAddr>), String> {
    rows.map(|(route, instance, text)| ((route.to_owned(), instance), text.to_owned())).into()
}

/// Answers with the status at the end of the path.
fn by_path() -> SocketAddr {
    instance(|head, _| {
        let status = head.split(' ').nth(1)?.split('?').next()?.rsplit('/').next()?;
        Some(format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n"))
    })
}

#[test]
fn a_request_is_counted_with_its_bytes_and_caller() {
    let proxy = tapped(Proxy::start(Options::default()));
    let web = instance(echo);
    proxy.route("/", &[web]);
    let post = "POST /a?key=secret HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: 192.0.2.7\r\nContent-Length: 5\r\n\r\nhello";
    let length = length(&proxy.ask(post).1) as u64;
    let event = finished(&proxy, 1).remove(0);
    assert_eq!([&event.protocol, &event.method, &event.host, &event.path], ["HTTP/1.1", "POST", "h", "/a"]);
    assert_eq!((event.client.to_string().as_str(), event.instance, event.cause), ("192.0.2.7", Some(web), None));
    proxy.stats.lock().traffic.allocation_ranges = ["127.0.0.0/24".parse().unwrap()].into();
    proxy.ask(post);
    finished(&proxy, 1);
    let entries = proxy.stats.take_traffic();
    let counters = Counters { requests: 1, bytes_in: 5, bytes_out: length, ..Counters::default() };
    let seen: Vec<_> = entries.iter().map(|entry| (entry.caller, entry.stats.counters)).collect();
    assert_eq!(seen, [(Caller::Outside, counters), (Caller::Allocation([127, 0, 0, 1].into()), counters)]);
}

#[test]
fn failures_count_against_the_instance_and_refusals_do_not() {
    let proxy = tapped(Proxy::start(Options::default()));
    let web = by_path();
    let closed = refusing();
    let dying = instance(dies);
    let silent = instance(|_, stream| stream.read(&mut [0]).ok().and(None));
    let short = instance(|_, stream| {
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nab").ok().and(None)
    });
    proxy.route("/web", &[web]);
    proxy.route("/closed", &[closed]);
    proxy.route("/dying retries=0", &[dying]);
    proxy.route("/silent response_timeout=1ms", &[silent]);
    proxy.route("/short", &[short]);
    proxy.route("/limited rate_limit=1/h", &[web]);
    proxy.route("/denied allow=ip:192.0.2.1", &[web]);
    proxy.route("/moved redirect=301,https://b.test/", &[]);
    proxy.route("/empty", &[]);
    for (path, status, cause) in [
        ("/web/200", 200, None),
        ("/web/404", 404, None),
        ("/web/503", 503, None),
        ("/closed", 502, Some("the instance refused the connection")),
        ("/dying", 502, Some("the instance closed the connection without a response")),
        ("/silent", 504, Some("timed out waiting for the instance")),
        ("/short", 200, Some("the instance's response broke off")),
        ("/limited/200", 200, None),
        ("/limited/200", 429, Some("rate limit exceeded")),
        ("/denied", 403, Some("the client's address is not allowed")),
        ("/moved", 301, None),
        ("/empty", 503, Some("no healthy instance")),
        ("/unknown", 404, Some("no route matches")),
    ] {
        let mut client = proxy.open();
        write!(client.get_mut(), "GET {path} HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
        let event = finished(&proxy, 1).remove(0);
        assert_eq!((event.status, event.cause.as_deref()), (status, cause), "{path}");
    }
    let expected = expect([
        ("/web", Some(web), "Requests=3 Status4xx=1 Status5xx=1"),
        ("/closed", Some(closed), "Requests=1 Unavailable=1"),
        ("/dying", Some(dying), "Requests=1 Resets=1 Unavailable=1"),
        ("/silent", Some(silent), "Requests=1 Timeouts=1"),
        ("/short", Some(short), "Requests=1 Resets=1 Unavailable=1"),
        ("/limited", Some(web), "Requests=1"),
        ("/limited", None, "Requests=1 Status4xx=1"),
        ("/denied", None, "Requests=1 Status4xx=1"),
        ("/moved", None, "Requests=1"),
        ("/empty", None, "Requests=1 Unavailable=1"),
        ("", None, "Requests=1 Status4xx=1"),
    ]);
    assert_eq!(counted(&proxy), expected);
}

#[test]
fn only_a_client_that_has_waited_long_counts_against_the_instance_when_it_leaves() {
    let proxy = tapped(Proxy::start(Options::default()));
    let hanging = instance(|_, _| {
        std::thread::sleep(Duration::from_secs(60));
        None
    });
    for name in ["/patient", "/upload"] {
        proxy.route(name, &[hanging]);
    }
    let send = |request: &str| {
        let mut client = proxy.open();
        client.get_mut().write_all(request.as_bytes()).unwrap();
        client
    };
    let patient = send("GET /patient HTTP/1.1\r\nHost: a\r\n\r\n");
    let uploading = send("POST /upload HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\npart");
    std::thread::sleep(Duration::from_secs(3));
    drop((patient, uploading));
    finished(&proxy, 2);

    let counts: Vec<String> = counted(&proxy).into_values().collect();
    assert_eq!(counts, ["Abandoned=1 Requests=1 Timeouts=1", "Requests=1 Status4xx=1"]);
}

#[test]
fn a_retried_attempt_counts_against_its_instance_but_not_as_a_request() {
    let proxy = tapped(Proxy::start(Options::default()));
    let good = by_path();
    let bad = instance(dies);
    proxy.route("/", &[good, bad]);
    assert!((0..40).all(|_| proxy.get("/200").0 == 200));
    let retries: u8 = finished(&proxy, 40).iter().map(|event| event.retries).sum();
    let failed = format!("Connections={retries} ConnectionsFailed={retries}");
    assert_eq!(counted(&proxy), expect([("/", Some(good), "Requests=40"), ("/", Some(bad), &failed)]));
}

#[tokio::test]
async fn a_grpc_call_is_counted_by_its_own_status() {
    let proxy = tapped(Proxy::start(Options::default()));
    let service = grpc_instance().await;
    proxy.route("/ proto=grpc", &[service]);
    let mut client = connect(&proxy).await;
    for (path, trailer) in [("/chat", "0"), ("/chat", "14"), ("/details", "")] {
        let mut request = grpc(path);
        request.headers_mut().insert("x-status", trailer.parse().unwrap());
        let mut response = client.send_request(request, true).unwrap().0.await.unwrap();
        collect(response.body_mut()).await.unwrap();
    }
    let seen: Vec<_> = finished(&proxy, 3).into_iter().map(|one| (one.protocol, one.status, one.grpc_status)).collect();
    assert_eq!(seen, [0, 14, 3].map(|code| ("gRPC".to_owned(), 200, Some(code))));
    assert_eq!(counted(&proxy), expect([("/", Some(service), "Requests=3 Status4xx=1 Status5xx=1")]));
    proxy.detach();
}

#[test]
fn a_tunnel_is_counted_when_it_opens_and_its_bytes_once() {
    let proxy = tapped(Proxy::start(Options::default()));
    let mirror = instance(|_, stream| {
        let mut back = stream.get_ref().try_clone().ok()?;
        back.write_all(b"HTTP/1.1 101 \r\nUpgrade: websocket\r\n\r\nhi").ok()?;
        std::io::copy(stream, &mut back).ok().and(None)
    });
    proxy.route("/", &[mirror]);
    let mut client = proxy.open();
    client.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\n\r\n").unwrap();
    head(&mut client).unwrap();
    client.read_exact(&mut [0; 2]).unwrap();
    let mut total = proxy.stats.take_traffic().remove(0).stats;
    assert_eq!((total.counters.requests, total.latency.count()), (1, 1));
    client.get_mut().write_all(b"hello").unwrap();
    client.get_mut().shutdown(Shutdown::Write).unwrap();
    assert_eq!(finished(&proxy, 1)[0].status, 101);
    for entry in proxy.stats.take_traffic().iter() {
        total.add(&entry.stats);
    }
    assert_eq!(total.counters, Counters { requests: 1, bytes_in: 5, bytes_out: 7, ..Counters::default() });
}

#[test]
fn passthrough_is_counted_in_connections() {
    let proxy = tapped(Proxy::with(Options::default(), Protocol::Passthrough(5432)));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = refusing();
    let database = listener.local_addr().unwrap();
    proxy.route(":5432 proto=tcp pxyproto=true", &[database]);
    let mut client = proxy.open();
    client.get_mut().write_all(b"query").unwrap();
    client.get_mut().shutdown(Shutdown::Write).unwrap();
    let mut accepted = listener.accept().unwrap().0;
    accepted.read_to_end(&mut Vec::new()).unwrap();
    accepted.write_all(b"row").unwrap();
    drop(accepted);
    assert_eq!(finished(&proxy, 1)[0].protocol, "TCP");
    proxy.route(":5432 proto=tcp pxyproto=true", &[closed]);
    let _refused = proxy.open();
    assert_eq!(finished(&proxy, 1)[0].cause.as_deref(), Some("the instance refused the connection"));
    let entries = proxy.stats.take_traffic();
    assert_eq!(
        entries.iter().map(|entry| (entry.instance, entry.stats.counters)).collect::<Vec<_>>(),
        [
            (Some(database), Counters { connections: 1, bytes_in: 5, bytes_out: 3, ..Counters::default() }),
            (Some(closed), Counters { connections: 1, connections_failed: 1, ..Counters::default() }),
        ]
    );
}

#[test]
fn each_filter_of_a_tap_selects_its_requests() {
    let proxy = tapped(Proxy::start(Options::default()));
    let all = TapFilter::default;
    proxy.route("/a", &[by_path()]);
    // The harness names a service after its tag.
    proxy.route("b.test/b strip=@team", &[by_path()]);
    let only = |namespace: &str| Some([namespace.to_owned()].into());
    let cases = [
        (TapFilter { service: Some("/a".to_owned()), ..all() }, "/a/200 /a/500"),
        (TapFilter { route: Some("b.test/b".to_owned()), ..all() }, "/b/201"),
        (TapFilter { status: vec![404..=404, 500..=599], ..all() }, "/a/500 /none"),
        (TapFilter { method: Some("put".to_owned()), ..all() }, "/b/201"),
        (TapFilter { path_prefix: Some("/a/2".to_owned()), ..all() }, "/a/200"),
        (TapFilter { path_prefix: Some("/a/200?k".to_owned()), ..all() }, ""),
        (TapFilter { client: Some("192.0.2.0/24".parse().unwrap()), ..all() }, "/b/201"),
        (TapFilter { duration_min: Some(Duration::from_secs(3600)), ..all() }, ""),
        (TapFilter { namespaces: only("default"), ..all() }, "/a/200 /a/500"),
        (TapFilter { namespaces: only("team"), ..all() }, "/b/201"),
    ];
    for (filter, expected) in cases {
        let filter = serde_json::from_value(serde_json::to_value(filter).unwrap()).unwrap();
        read_tap(&proxy, 1, &filter);
        for path in ["/a/200?key=secret", "/a/500", "/none"] {
            drop(proxy.get(path));
        }
        proxy.ask("PUT /b/201 HTTP/1.1\r\nHost: b.test\r\nX-Forwarded-For: 192.0.2.7\r\n\r\n");
        finished(&proxy, 4);
        let paths: Vec<_> = read_tap(&proxy, 1, &filter).events.into_iter().map(|event| event.path).collect();
        assert_eq!(paths.join(" "), expected, "{filter:?}");
        proxy.stats.lock().taps.close(1);
    }
}

#[test]
fn taps_are_bounded_in_number_size_and_time() {
    let proxy = tapped(Proxy::start(Options::default()));
    let now = Instant::now();
    let read = |id: usize, at| proxy.stats.lock().taps.read(id as u64, &TapFilter::default(), 2, at);
    assert!((1..TAPS_MAX).all(|id| read(id, now).is_some()) && read(TAPS_MAX, now).is_none());
    for _ in 0..5 {
        drop(proxy.get(&format!("/{}", "é".repeat(5000))));
    }
    finished(&proxy, 5);
    let later = now + Duration::from_secs(3600);
    let batch = read(1, later).unwrap();
    assert_eq!((batch.events.len(), batch.dropped, batch.events[0].path.len()), (2, 3, 511));
    proxy.stats.lock().taps.close_abandoned(later);
    assert_eq!(read(2, later), Some(TapBatch::default()), "it was closed, and is opened again");
    assert!(read(TAPS_MAX, later).is_some());
}

fn traced(collector: &str, sample_ratio: f64) -> (Proxy, Exporter<otlp::Span>) {
    let exporter = Exporter::start(Collector::new(collector), Vec::new()).unwrap();
    let options = Options { tracing: Some(Tracing { sample_ratio, ..Tracing::default() }), ..Options::default() };
    (tapped(Proxy::with_exporter(options, Protocol::Http, Some(exporter.clone()))), exporter)
}

/// The `traceparent` that an echoing instance has got.
fn echoed_parent(response: &str) -> &str {
    response.lines().find_map(|line| line.strip_prefix("traceparent: ")).unwrap()
}

#[test]
fn without_tracing_the_headers_pass_unchanged() {
    let proxy = tapped(Proxy::start(Options::default()));
    proxy.route("/", &[instance(echo)]);
    for (parent, trace_id) in [(PARENT, Some(TRACE)), ("junk", None)] {
        let headers = format!("traceparent: {parent}\r\ntracestate: =\r\n");
        assert!(proxy.ask(&format!("GET / HTTP/1.1\r\nHost: h\r\n{headers}\r\n")).1.contains(&headers));
        assert_eq!(finished(&proxy, 1)[0].trace_id.as_deref(), trace_id);
    }
    assert!(!proxy.get("/").1.contains("traceparent"));
}

#[test]
fn the_ingress_exports_the_span_between_the_client_and_the_instance() {
    let collector = MockCollector::start();
    let (proxy, exporter) = traced(&collector.url(), 0.0);
    proxy.route("h/api", &[instance(echo)]);
    proxy.route("/down", &[refusing()]);
    let headers = format!("Host: h:81\r\ntraceparent: {PARENT}\r\ntracestate: a=1\r\n");
    let response = proxy.ask(&format!("GET /api/1?key=secret HTTP/1.1\r\n{headers}\r\n")).1;
    proxy.ask(&format!("PURGE /down HTTP/1.1\r\n{headers}\r\n"));
    let unsampled = proxy.get("/api").1;
    assert_eq!(finished(&proxy, 3)[2].trace_id.as_deref(), Some(&echoed_parent(&unsampled)[3..35]));
    assert!(echoed_parent(&unsampled).ends_with("-00") && response.contains("tracestate: a=1"));

    assert!(exporter.flush(DEADLINE));
    let [good, bad] = &collector.spans()[..] else { panic!("{:?}", collector.spans()) };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(format!("00-{}-{}-01", hex(&good.trace_id), hex(&good.parent_span_id)), PARENT);
    assert_eq!(format!("00-{TRACE}-{}-01", hex(&good.span_id)), echoed_parent(&response));
    assert_eq!([&good.name, &good.trace_state, &bad.name], ["GET /api", "a=1", "HTTP /down"]);
    for (span, key, value) in [
        (good, "url.path", "/api/1"),
        (good, "http.route", "/api"),
        (good, "server.address", "h"),
        (good, "server.port", "81"),
        (good, "http.response.status_code", "200"),
        (bad, "http.request.method", "_OTHER"),
        (bad, "http.request.method_original", "PURGE"),
        (bad, "error.type", "502"),
    ] {
        assert_eq!(attribute(&span.attributes, key).as_deref(), Some(value), "{key}");
    }
    assert_eq!(bad.status.as_ref().unwrap().message, "the instance refused the connection");
    assert!(attribute(&good.attributes, "error.type").is_none() && !format!("{good:?}").contains("secret"));
}

#[test]
fn a_collector_that_never_answers_costs_spans_but_no_request() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy, exporter) = traced(&format!("http://{}", silent.local_addr().unwrap()), 1.0);
    let mut client = proxy.open();
    wait_for("the exporter's queue to overflow", Limit::of(DEADLINE).without_pause(), || {
        client.get_mut().write_all("GET / HTTP/1.1\r\nHost: h\r\n\r\n".repeat(100).as_bytes()).unwrap();
        assert!((0..100).all(|_| answer(&mut client).0 == 404));
        exporter.counters().dropped_queue_full != 0
    });
    assert_eq!(exporter.counters().exported, 0);
}
