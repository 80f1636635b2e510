//! The engine as the service mesh uses it, with a router and a dialer of the test's own.

use super::harness::{answer, dies, echo, head, instance, ok, refusing};
use super::http2::{collect, grpc, grpc_instance};
use crate::embed::*;
use bytes::Bytes;
use http::Response;
use http_codec::RequestHead;
use route_tags::{Ejection, Filters, Instance, RouteNode, Rules, Target, Upstream};
use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::oneshot;

/// The dialer refuses this port as intentions would.
const DENIED_PORT: u16 = 1;

/// Sends every request along one route, first to its first instance.
#[derive(Clone)]
struct OneRoute {
    route: Arc<RouteNode>,
    policy: fn() -> Policy,
}

struct Tcp;

enum Side {
    Client,
    Instance,
}

/// An engine in a thread, which stops when this is dropped.
struct Embedded {
    address: SocketAddr,
    engines: Arc<Engines>,
    _stop: oneshot::Sender<()>,
}

impl Router for OneRoute {
    fn route(&self, request: &mut RequestHead, _: u64) -> Result<Decision, Rejection> {
        if request.path() == "/admin" && !request.headers.contains("x-admin") {
            return Err(Rejection { status: 403, text: "no\n" });
        }
        Ok(Decision { route: Arc::clone(&self.route), policy: Policy { preferred: Some(0), ..(self.policy)() } })
    }
}

impl Dialer for Tcp {
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a> {
        Box::pin(async move {
            if target.address.port() == DENIED_PORT {
                return Err(ErrorKind::PermissionDenied.into());
            }
            tokio::net::TcpStream::connect(target.address).await.map(Stream::from)
        })
    }
}

impl Embedded {
    fn client(instances: &[SocketAddr], policy: fn() -> Policy) -> Self {
        Self::start(Side::Client, Rules::default(), instances, policy)
    }

    fn start(side: Side, rules: Rules, instances: &[SocketAddr], policy: fn() -> Policy) -> Self {
        let instances = instances.iter().map(|address| Instance { address: *address, weight: 1 }).collect();
        let router = OneRoute { route: Arc::new(RouteNode::to_service("route", "api", rules, instances)), policy };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let engines = Arc::new(Engines::default());
        let (stop, stopped) = oneshot::channel();
        let shared = Arc::clone(&engines);
        let is_client = matches!(side, Side::Client);
        let serve = async move || {
            let engine = shared.start();
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let pool = engine.pool("web", Box::new(Tcp));
            while let Ok((stream, peer)) = listener.accept().await {
                let accepted = Accepted { stream: stream.into(), peer, router: Box::new(router.clone()) };
                let engine = engine.clone();
                let pool = pool.clone();
                tokio::task::spawn_local(async move {
                    if is_client {
                        engine.serve_client(accepted, pool).await;
                    } else {
                        engine.serve_instance(accepted, Box::new(Tcp)).await;
                    }
                });
            }
        };
        std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
            runtime.spawn_local(serve());
            let _ = runtime.block_on(stopped);
        });
        Self { address, engines, _stop: stop }
    }

    fn send(&self, request: &str) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        BufReader::new(stream)
    }

    fn ask(&self, request: &str) -> (u16, String) {
        answer(&mut self.send(request))
    }

    async fn http2(&self) -> h2::client::SendRequest<Bytes> {
        let stream = tokio::net::TcpStream::connect(self.address).await.unwrap();
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        sender.ready().await.unwrap()
    }
}

const GET: &str = "GET / HTTP/1.1\r\nHost: h\r\n\r\n";

fn post(body: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn unavailable(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    echo(head, stream)?;
    Some("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 4\r\n\r\nbusy".to_owned())
}

/// Waits until the proxy gives up.
fn silent(_: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    head(stream)
}

fn retrying() -> Policy {
    let retry =
        Retry { retries: 2, on_reset: true, on_statuses: vec![503], on_grpc_statuses: vec![14], ..Retry::default() };
    Policy { retry: Some(Arc::new(retry)), ..Policy::default() }
}

fn rest(mut stream: BufReader<TcpStream>) -> String {
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    rest
}

#[test]
fn a_program_sees_its_request_unchanged() {
    let engine = Embedded::client(&[instance(echo)], Policy::default);
    let (_, seen) = engine.ask("GET /a%2fb/../c?d HTTP/1.1\r\nHost: api\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n");
    assert!(seen.ends_with("get /a%2fb/../c?d http/1.1\r\nhost: api\r\nx-forwarded-for: 192.0.2.1\r\n\r\n"), "{seen}");
}

#[test]
fn the_router_does_not_see_headers_that_the_instance_would_not_get() {
    let engine = Embedded::client(&[instance(echo)], Policy::default);
    let status = |more| engine.ask(&format!("GET /admin HTTP/1.1\r\nHost: h\r\nX-Admin: 1\r\n{more}\r\n")).0;
    assert_eq!([status(""), status("Connection: x-admin\r\n")], [200, 403]);
}

#[test]
fn a_request_with_a_body_is_retried_only_as_its_policy_says() {
    let body = "0123456789".repeat(6000);
    for (failing, without_policy) in [(instance(unavailable), 503), (instance(dies), 502)] {
        let instances = [failing, instance(echo)];
        let (status, seen) = Embedded::client(&instances, retrying).ask(&post(&body));
        assert!(status == 200 && seen.ends_with(&format!("\r\n\r\n{body}")), "{status}");
        assert_eq!(Embedded::client(&instances, Policy::default).ask(&post("a")).0, without_policy);
    }
    let too_large = post(&"0123456789".repeat(7000));
    assert_eq!(Embedded::client(&[instance(unavailable), instance(echo)], retrying).ask(&too_large).0, 503);
}

#[test]
fn the_last_attempt_and_those_beyond_the_budget_reach_the_client() {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    let counted = instance(|head, stream| {
        ATTEMPTS.fetch_add(1, Relaxed);
        unavailable(head, stream)
    });
    let filters = Some(Arc::new(Filters { retry_budget: Some(20), ..Filters::default() }));
    let engine = Embedded::start(Side::Client, Rules { filters, ..Rules::default() }, &[counted], retrying);
    assert!(engine.ask(GET).1.ends_with("busy"));
    assert_eq!(ATTEMPTS.load(Relaxed), 3);
    assert!((0..9).all(|_| engine.ask(GET).0 == 503));
    // A quiet route has 10 retries, and as many again if the test straddles the budget's window.
    assert!((20..30).contains(&ATTEMPTS.load(Relaxed)), "{ATTEMPTS:?}");
}

#[test]
fn a_failing_instance_is_ejected_and_each_request_is_counted_once() {
    let ejection = Some(Ejection { after: 2, duration: Duration::from_secs(600) });
    let rules = Rules { filters: Some(Arc::new(Filters { ejection, ..Filters::default() })), ..Rules::default() };
    let bad = instance(unavailable);
    let good = instance(echo);
    let engine = Embedded::start(Side::Client, rules, &[bad, good], Policy::default);
    let mut stream = engine.send(&[&GET.repeat(5), "GET /admin HTTP/1.1\r\nHost: h\r\n\r\n"].concat());
    assert_eq!([(); 6].map(|()| answer(&mut stream).0), [503, 503, 200, 200, 200, 403]);
    let counted = engine.engines.take_requests().into_iter().map(|entry| {
        assert_eq!((entry.caller.as_str(), entry.service.as_str()), ("web", "api"));
        (entry.instance, entry.stats.counters.requests, entry.stats.counters.status_5xx)
    });
    assert_eq!(counted.collect::<Vec<_>>(), [(Some(bad), 2, 2), (Some(good), 3, 0)]);
}

#[test]
fn a_refused_connection_is_retried_and_a_denied_one_is_not() {
    assert_eq!(Embedded::client(&[refusing(), instance(echo)], Policy::default).ask(&post("a")).0, 200);
    let denied = ([127, 0, 0, 1], DENIED_PORT).into();
    assert_eq!(Embedded::client(&[denied, instance(echo)], retrying).ask(GET).0, 403);
}

#[test]
fn a_denial_does_not_eject_the_instance() {
    let denied = ([127, 0, 0, 1], DENIED_PORT).into();
    let client = Embedded::client(&[denied, instance(echo)], Policy::default);
    // Every request prefers the first instance, which it would pass over if that were ejected.
    assert_eq!([GET; 4].map(|request| client.ask(request).0), [403; 4]);
}

#[test]
fn time_limits_end_a_request_before_and_after_its_response_has_begun() {
    const LIMIT: Option<Duration> = Some(Duration::from_millis(100));
    let stalls = instance(|head, stream| {
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf").ok()?;
        silent(head, stream)
    });
    let policies: [fn() -> Policy; 2] =
        [|| Policy { timeout: LIMIT, ..retrying() }, || Policy { idle_timeout: LIMIT, ..Policy::default() }];
    for policy in policies {
        assert_eq!(Embedded::client(&[instance(silent), instance(echo)], policy).ask(GET).0, 504);
        let engine = Embedded::client(&[stalls], policy);
        let response = rest(engine.send("GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"));
        // On a busy machine, the limit may pass before the head arrives.
        assert!(response.ends_with("\r\n\r\nhalf") || response.starts_with("HTTP/1.1 504"), "{response}");
    }
}

#[test]
fn an_upgraded_connection_carries_bytes_on_both_sides() {
    let websocket = instance(|head, stream| {
        assert!(head.contains("upgrade: websocket"), "{head}");
        stream.get_mut().write_all(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n").ok()?;
        std::io::copy(&mut stream.get_ref(), &mut stream.get_ref()).ok().and(None)
    });
    let inner = Embedded::start(Side::Instance, Rules::default(), &[websocket], Policy::default);
    let outer = Embedded::client(&[inner.address], retrying);
    let mut stream = outer.send("GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    assert!(head(&mut stream).unwrap().starts_with("HTTP/1.1 101"));
    stream.get_mut().write_all(b"frame\r\n\r\n").unwrap();
    assert_eq!(head(&mut stream).unwrap(), "frame\r\n\r\n");
}

#[test]
fn on_the_instances_side_a_connection_ends_with_the_instances() {
    let before = |address| Embedded::start(Side::Instance, Rules::default(), &[address], Policy::default);
    let closes = before(instance(|_, stream| stream.get_mut().write_all(ok("once")?.as_bytes()).ok().and(None)));
    assert!(rest(closes.send(GET)).ends_with("once"));
    let fails = before(instance(dies));
    assert_eq!(rest(fails.send(GET)), "");
    assert_eq!(Embedded::client(&[fails.address, instance(echo)], Policy::default).ask(GET).0, 200);
    assert!(closes.engines.take_requests().is_empty());
}

/// Answers every call with UNAVAILABLE, or refuses its stream.
pub async fn failing_grpc_instance(refuses: bool) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((_request, mut responder))) = connection.accept().await {
            if refuses {
                responder.send_reset(h2::Reason::REFUSED_STREAM);
            } else {
                let head = Response::builder().header("grpc-status", "14").body(()).unwrap();
                responder.send_response(head, true).unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn a_grpc_call_is_sent_again_with_its_messages_and_ends_with_its_trailers() {
    let rules = || Rules { upstream: Upstream::Grpc, ..Rules::default() };
    let cases: [(bool, fn() -> Policy); 2] = [(false, retrying), (true, Policy::default)];
    for (refuses, policy) in cases {
        let inner = [failing_grpc_instance(refuses).await, grpc_instance().await]
            .map(|instance| Embedded::start(Side::Instance, rules(), &[instance], Policy::default));
        let outer = Embedded::start(Side::Client, rules(), &[inner[0].address, inner[1].address], policy);
        let (response, mut stream) = outer.http2().await.send_request(grpc("/chat"), false).unwrap();
        stream.send_data("one".into(), false).unwrap();
        let mut response = response.await.unwrap();
        stream.send_data("two".into(), true).unwrap();
        assert_eq!(collect(response.body_mut()).await.unwrap(), b"onetwo");
        assert_eq!(response.body_mut().trailers().await.unwrap().unwrap()["grpc-status"], "0");
    }
}
