//! Requests with HTTP/2 on one side or both.

use super::embed::failing_grpc_instance;
use super::harness::*;
use super::streaming::{echo_stream, pattern};
use crate::options::Options;
use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response};
use std::io::Write;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};

pub async fn connect(proxy: &Proxy) -> SendRequest<Bytes> {
    let (sender, connection) = h2::client::handshake(TcpStream::connect(proxy.address).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    sender.ready().await.unwrap()
}

async fn next(body: &mut RecvStream) -> Option<Result<Bytes, h2::Error>> {
    let data = body.data().await?;
    Some(data.inspect(|data| drop(body.flow_control().release_capacity(data.len()))))
}

pub async fn collect(body: &mut RecvStream) -> Result<Vec<u8>, h2::Error> {
    let mut all = Vec::new();
    while let Some(data) = next(body).await {
        all.extend(data?);
    }
    Ok(all)
}

pub fn grpc(path: &str) -> Request<()> {
    Request::post(format!("http://h{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .unwrap()
}

/// Sends each message back at once, and then trailers with the status in `x-status`, or 0. `/details`
/// gets only a long head, which repeats the target.
pub async fn grpc_instance() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((mut request, mut responder))) = connection.accept().await {
            if request.uri().path() == "/details" {
                let head = Response::builder()
                    .header("x-details", "x".repeat(10_000))
                    .header("x-uri", request.uri().to_string());
                responder.send_response(head.header("grpc-status", "3").body(()).unwrap(), true).unwrap();
                continue;
            }
            let head = Response::builder().header("x-te", &request.headers()["te"]).body(()).unwrap();
            let mut stream = responder.send_response(head, false).unwrap();
            tokio::spawn(async move {
                while let Some(Ok(data)) = next(request.body_mut()).await {
                    stream.send_data(data, false).unwrap();
                }
                let status = request.headers().get("x-status").cloned().unwrap_or(0.into());
                stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), status)])).unwrap();
            });
        }
    });
    address
}

#[tokio::test]
async fn a_grpc_stream_flows_in_both_directions_and_ends_with_its_trailers() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/ proto=grpc", &[grpc_instance().await]);
    let (response, mut stream) = connect(&proxy).await.send_request(grpc("/chat"), false).unwrap();
    let mut response = response.await.unwrap();
    assert_eq!(response.headers()["x-te"], "trailers");
    for message in ["one", "two"] {
        stream.send_data(message.into(), false).unwrap();
        assert_eq!(next(response.body_mut()).await.unwrap().unwrap(), message);
    }
    stream.send_data(pattern(3_000_000).into(), true).unwrap();
    assert!(collect(response.body_mut()).await.unwrap() == pattern(3_000_000));
    assert_eq!(response.body_mut().trailers().await.unwrap().unwrap()["grpc-status"], "0");
    proxy.detach();
}

#[tokio::test]
async fn a_refused_stream_is_sent_to_another_instance_with_its_body() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/ proto=grpc", &[failing_grpc_instance(true).await, grpc_instance().await]);
    let mut client = connect(&proxy).await;
    for _ in 0..8 {
        let (response, mut stream) = client.send_request(grpc("/chat"), false).unwrap();
        stream.send_data("one".into(), true).unwrap();
        let mut response = response.await.unwrap();
        assert_eq!(collect(response.body_mut()).await.unwrap(), b"one");
    }
    proxy.detach();
}

#[tokio::test]
async fn grpc_errors_are_a_head_alone() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/details proto=grpc", &[grpc_instance().await]);
    let mut client = connect(&proxy).await;
    for (path, status) in [("/details", "3"), ("/unknown", "5")] {
        let response = client.send_request(grpc(path), true).unwrap().0.await.unwrap();
        assert!(response.status() == 200 && response.body().is_end_stream(), "{response:?}");
        assert_eq!(response.headers()["grpc-status"], status);
    }
    let (proxy, (status, response)) = tokio::task::spawn_blocking(|| {
        let answer = proxy.get("/details?\"a\"");
        (proxy, answer)
    })
    .await
    .unwrap();
    assert!(status == 200 && response.len() > 10_000 && response.contains("http://h/details?%22a%22"), "{status}");
    proxy.detach();
}

#[tokio::test]
async fn http2_clients_reach_http1_instances() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(echo)]);
    proxy.route("/stream", &[instance(echo_stream)]);
    let short = instance(|_, stream| {
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n").ok()?;
        None
    });
    proxy.route("/short", &[short]);
    let mut client = connect(&proxy).await;
    let request = Request::get("http://h:81/a?b").header("cookie", "a=1").header("cookie", "b=2").body(()).unwrap();
    let mut response = client.send_request(request, true).unwrap().0.await.unwrap();
    let seen = String::from_utf8(collect(response.body_mut()).await.unwrap()).unwrap();
    assert!(seen.starts_with("get /a?b http/1.1\r\nhost: h:81\r\ncookie: a=1; b=2\r\n"), "{seen}");

    let request = Request::put("http://h/stream").header("content-length", 3_000_000).body(()).unwrap();
    let (response, mut stream) = client.send_request(request, false).unwrap();
    stream.send_data(pattern(3_000_000).into(), true).unwrap();
    assert!(collect(response.await.unwrap().body_mut()).await.unwrap() == pattern(3_000_000));

    let (response, _) = client.send_request(Request::get("http://h/short").body(()).unwrap(), true).unwrap();
    let truncated = async { collect(response.await?.body_mut()).await };
    assert_eq!(truncated.await.unwrap_err().reason(), Some(Reason::INTERNAL_ERROR));
    proxy.detach();
}
