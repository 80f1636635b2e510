//! Bodies, and what becomes of connections, with HTTP/1.

use super::harness::*;
use crate::daemon::pages::Pages;
use crate::options::Options;
use crate::telemetry::stats::StatsByRoute;
use std::io::{BufReader, Read, Write, copy};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// Bytes in which a lost, repeated or moved part shows.
pub fn pattern(length: usize) -> Vec<u8> {
    (0..=250).collect::<Vec<u8>>().repeat(length / 251 + 1)[..length].to_vec()
}

/// Sends the request's body back while it arrives.
pub fn echo_stream(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut back = stream.get_ref().try_clone().ok()?;
    write!(back, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", length(head)).ok()?;
    copy(&mut stream.take(length(head) as u64), &mut back).ok()?;
    Some(String::new())
}

fn send(client: &mut BufReader<TcpStream>, text: &str) {
    client.get_mut().write_all(text.as_bytes()).unwrap();
}

/// Writes in the background, because the answer has to be read meanwhile.
fn send_all(client: &BufReader<TcpStream>, bytes: Vec<u8>) -> thread::JoinHandle<TcpStream> {
    let mut stream = client.get_ref().try_clone().unwrap();
    thread::spawn(move || {
        stream.write_all(&bytes).unwrap();
        stream
    })
}

#[test]
fn large_bodies_flow_in_both_directions_at_once_and_end_where_they_should() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(echo_stream)]);
    let mut client = proxy.open();
    let bodies = [20_000_000, 1, 70_000, 0, 300_001].map(pattern);
    let request = |body: &Vec<u8>| {
        [format!("PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
    };
    let sender = send_all(&client, bodies.each_ref().map(request).concat());
    for body in bodies {
        let mut received = vec![0; length(&head(&mut client).unwrap())];
        client.read_exact(&mut received).unwrap();
        assert!(received == body, "{} of {} bytes", received.len(), body.len());
    }
    sender.join().unwrap();
}

#[test]
fn a_tunnel_carries_early_and_bulk_data_and_a_half_close() {
    let proxy = Proxy::start(Options::default());
    let mirror = instance(|_, stream| {
        let mut back = stream.get_ref().try_clone().ok()?;
        back.write_all(b"HTTP/1.1 101 \r\nUpgrade: websocket\r\n\r\nfirst").ok()?;
        copy(stream, &mut back).ok()?;
        back.write_all(b"last").ok()?;
        None
    });
    proxy.route("/", &[mirror]);
    let mut client = proxy.open();
    let data = pattern(5_000_000);
    let mut received = Vec::new();
    let sender = send_all(&client, [b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\n\r\n", &data[..]].concat());
    let closer = thread::spawn(|| sender.join().unwrap().shutdown(Shutdown::Write).unwrap());
    assert!(head(&mut client).unwrap().starts_with("HTTP/1.1 101 Switching Protocols\r\n"));
    client.read_to_end(&mut received).unwrap();
    assert!(received == [b"first", &data[..], b"last"].concat(), "{} bytes", received.len());
    closer.join().unwrap();
}

#[test]
fn each_side_keeps_its_own_version() {
    let proxy = Proxy::start(Options::default());
    let old = instance(|_, stream| {
        stream.get_mut().write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nhi").ok()?;
        None
    });
    proxy.route("/old", &[old]);
    proxy.route(
        "/chunks",
        &[instance(|_, _| Some("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n".into()))],
    );
    let mut client = proxy.open();
    for (request, version) in [("HTTP/1.1\r\nHost: h", "HTTP/1.1"), ("HTTP/1.0\r\nConnection: keep-alive", "HTTP/1.0")]
    {
        send(&mut client, &format!("GET /old {request}\r\n\r\n"));
        let (_, response) = answer(&mut client);
        assert!(response.starts_with(version) && response.ends_with("hi") && !response.contains("close"), "{response}");
    }
    send(&mut client, "GET /chunks HTTP/1.0\r\nConnection: keep-alive\r\n\r\n");
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("connection: close\r\n\r\nhi"), "{response}");
}

#[test]
fn targets_reach_the_instance_as_they_were_sent() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(echo)]);
    for target in [r#"/x?q={"a":1}"#, "/<a>|`?<b>", "/é?ü", "/%zz"] {
        let (status, response) = proxy.get(target);
        assert!(status == 200 && response.contains(&format!("get {target} http/1.1")), "{response}");
    }
    assert_eq!(proxy.ask("OPTIONS * HTTP/1.1\r\nHost: h\r\n\r\n").0, 200);
}

#[test]
fn a_body_is_asked_for_only_if_it_is_wanted() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/in", &[instance(echo)]);
    let expecting =
        |path| format!("POST {path} HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n");
    let mut client = proxy.open();
    send(&mut client, &expecting("/in"));
    assert_eq!(answer(&mut client).0, 100);
    send(&mut client, "body");
    assert!(answer(&mut client).1.ends_with("body"));
    // A body that nobody reads is not taken for the next request.
    send(&mut client, "POST /out HTTP/1.1\r\nHost: h\r\nContent-Length: 29\r\n\r\nGET /in HTTP/1.1\r\nHost: h\r\n\r\n");
    assert_eq!(answer(&mut client).0, 404);
    send(&mut client, &expecting("/out"));
    let (status, response) = answer(&mut client);
    assert!(status == 404 && response.contains("connection: close"), "{response}");
}

#[test]
fn an_early_refusal_reaches_a_client_that_is_still_sending() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/", &[instance(|_, _| Some("HTTP/1.1 413 \r\nContent-Length: 0\r\n\r\n".into()))]);
    let mut client = proxy.open();
    send(&mut client, "POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 9000000\r\n\r\nsome");
    let (status, response) = answer(&mut client);
    assert!(status == 413 && response.contains("connection: close"), "{response}");
}

#[test]
fn early_hints_and_trailers_pass_and_head_has_no_body() {
    let proxy = Proxy::start(Options::default());
    let hints = instance(|head, _| {
        Some(if head.starts_with("HEAD") {
            "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n".into()
        } else {
            "HTTP/1.1 100 \r\n\r\nHTTP/1.1 103 \r\nLink: </a>\r\n\r\n\
             HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX-Sum: 1\r\n\r\n"
                .into()
        })
    });
    proxy.route("/a", &[hints]);
    let mut client = proxy.open();
    send(
        &mut client,
        &["HEAD /a", "HEAD /b", "GET /a"].map(|line| format!("{line} HTTP/1.1\r\nHost: h\r\n\r\n")).concat(),
    );
    let [found, missing, hints, last, trailers] = [(); 5].map(|()| head(&mut client).unwrap());
    assert_eq!((length(&found), &missing[9..12], &last[9..12]), (9, "404", "200"));
    assert_eq!((&*hints, &*trailers), ("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n", "0\r\nX-Sum: 1\r\n\r\n"));
}

#[test]
fn a_client_that_leaves_frees_its_instance_and_counts_as_499() {
    let proxy = Proxy::start(Options::default());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/a", &[silent.local_addr().unwrap()]);
    for response in ["", "HTTP/1.1 200 OK\r\n\r\nevent"] {
        let mut client = proxy.open();
        send(&mut client, "GET /a HTTP/1.1\r\nHost: h\r\n\r\n");
        let mut instance = BufReader::new(silent.accept().unwrap().0);
        head(&mut instance).unwrap();
        send(&mut instance, response);
        assert!(response.is_empty() || head(&mut client).is_some());
        // Later than a client that only half-closes.
        thread::sleep(Duration::from_secs(1));
        drop(client);
        assert_eq!(instance.read(&mut [0]).unwrap(), 0);
    }
    proxy.get("/b");
    let mut counts = StatsByRoute::new();
    proxy.stats.add_to(&mut counts);
    assert_eq!(counts["/a"].requests, [(200, 1), (499, 1)].into());
}

#[test]
fn a_head_does_not_wait_for_a_body_that_is_late() {
    let proxy = Proxy::start(Options::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/", &[listener.local_addr().unwrap()]);
    let mut client = proxy.open();
    send(&mut client, "GET / HTTP/1.1\r\nHost: h\r\n\r\n");
    let mut instance = BufReader::new(listener.accept().unwrap().0);
    for _ in 0..2 {
        head(&mut instance).unwrap();
        send(&mut instance, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n");
        assert_eq!(length(&head(&mut client).unwrap()), 2);
        send(&mut instance, "hi");
        client.read_exact(&mut [0; 2]).unwrap();
        send(&mut client, "GET / HTTP/1.1\r\nHost: h\r\n\r\n");
    }
}

#[test]
fn a_client_that_half_closes_after_its_request_gets_the_whole_answer() {
    let proxy = Proxy::start(Options::default());
    let slow = instance(|head, stream| {
        stream.read_exact(&mut vec![0; length(head)]).ok()?;
        thread::sleep(Duration::from_millis(1200));
        ok(&"x".repeat(3_000_000))
    });
    proxy.route("/", &[slow]);
    for request in ["GET / HTTP/1.1\r\nHost: h\r\n\r\n", "POST / HTTP/1.0\r\nContent-Length: 2\r\n\r\nhi"] {
        let mut client = proxy.open();
        send(&mut client, request);
        client.get_ref().shutdown(Shutdown::Write).unwrap();
        assert_eq!(answer(&mut client).0, 200);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn a_client_that_leaves_at_once_frees_its_instance_when_the_response_begins() {
    let proxy = Proxy::start(Options::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/", &[listener.local_addr().unwrap()]);
    send(&mut proxy.open(), "GET / HTTP/1.1\r\nHost: h\r\n\r\n");
    let mut instance = BufReader::new(listener.accept().unwrap().0);
    head(&mut instance).unwrap();
    send(&mut instance, "HTTP/1.1 200 OK\r\n\r\nevent");
    instance.get_ref().set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    assert_eq!(instance.read(&mut [0]).unwrap(), 0);
}

#[test]
fn the_ingress_serves_its_own_pages() {
    let proxy = Proxy::start(Options { noroute_status: 421, ..Options::default() });
    let acme_challenges = [("token".to_owned(), "proof".to_owned())].into();
    proxy.pages.send_replace(Arc::new(Pages { acme_challenges, no_route: Some("<p>gone".to_owned()) }));
    proxy.route("/.well-known redirect=301,https://h/<x>$path", &[]);
    proxy.route("/closed redirect=301,https://h allow=ip:192.0.2.1", &[]);
    assert!(proxy.get("/.well-known/acme-challenge/token").1.ends_with("\r\n\r\nproof"));
    let (status, response) = proxy.get("/.well-known/acme-challenge/other");
    assert!(
        status == 301
            && response.ends_with("other\">Moved Permanently</a>.\n\n")
            && !response.contains("=\"https://h/<")
    );
    let (status, response) = proxy.get("/else");
    assert!(status == 421 && response.contains("text/html") && response.ends_with("<p>gone"), "{response}");
    assert_eq!(proxy.get("/closed").0, 403);
}
