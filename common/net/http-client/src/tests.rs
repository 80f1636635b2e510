//! Requests to scripted servers on loopback.

use crate::blocking::{Body, Client};
use crate::url::host_and_port;
use crate::{Error, Proxies, Request, connect, exchange, read_body};
use std::io::{BufRead, BufReader, Read, Write};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Serves one connection per response, and yields the requests. Each connection stays open until the client closes it.
fn serve(responses: &'static [&'static str]) -> (String, JoinHandle<Vec<String>>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let respond = move |response: &&str| {
        let mut request = String::new();
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        stream.get_ref().set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).unwrap() > 0 {}
        let length = request.split("content-length: ").nth(1).and_then(|rest| rest.lines().next()?.parse().ok());
        stream.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request).unwrap();
        stream.get_mut().write_all(response.as_bytes()).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the client closes the connection");
        request
    };
    (url, std::thread::spawn(move || responses.iter().map(respond).collect()))
}

#[test]
fn a_blocking_request_follows_redirects_without_its_body_and_credentials() {
    let (url, server) = serve(&[
        "HTTP/1.1 303 See Other\r\nlocation: ../b?c=1\r\ncontent-length: 0\r\n\r\n",
        "HTTP/1.1 404 Not Found\r\ncontent-length: 4\r\n\r\ngone",
    ]);
    let request = Request::put(format!("{url}/v1/a")).header("authorization", "secret").body(Body::from("value"));
    let response = Client::default().send(request.unwrap()).unwrap();
    assert_eq!(response.status(), 404);
    assert_eq!(response.into_body().text().unwrap(), "gone");
    let requests = server.join().unwrap();
    assert!(requests[0].starts_with("PUT /v1/a HTTP/1.1\r\n") && requests[0].ends_with("\r\n\r\nvalue"));
    assert!(requests[0].contains(&format!("host: {}\r\n", url.trim_start_matches("http://"))));
    assert!(requests[1].starts_with("GET /b?c=1 HTTP/1.1\r\n") && !requests[1].contains("secret"));
}

#[tokio::test]
async fn the_timeout_of_a_blocking_request_covers_the_body_even_inside_a_runtime() {
    let (url, server) = serve(&["HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf"]);
    let client = Client { timeout: Some(Duration::from_secs(1)), ..Client::default() };
    let response = client.send(Request::get(url).body(Body::default()).unwrap()).unwrap();
    assert_eq!(response.into_body().text().unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    server.join().unwrap();
}

#[tokio::test]
async fn dropping_an_unfinished_request_or_response_closes_the_connection() {
    for response in ["", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf"] {
        let (client, mut server) = tokio::io::duplex(1024);
        let server = tokio::spawn(async move {
            server.read_u8().await?;
            server.write_all(response.as_bytes()).await?;
            server.read_to_end(&mut Vec::new()).await
        });
        let pending = exchange(client, Request::new(String::new()), None);
        drop(tokio::time::timeout(Duration::from_millis(100), pending).await);
        tokio::time::timeout(Duration::from_secs(10), server).await.expect(response).unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_body_may_not_exceed_its_limit() {
    let read = async |bytes_max| {
        let (url, _server) = serve(&["HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfour"]);
        let request = Request::new(String::new());
        let response = crate::send(&url.parse().unwrap(), false, &Proxies::default(), request).await.unwrap();
        read_body(response.into_body(), bytes_max).await
    };
    assert_eq!(read(4).await.unwrap(), "four");
    assert!(matches!(read(3).await, Err(Error::BodyTooLarge(3))));
}

#[tokio::test]
async fn a_tunnel_is_requested_from_the_proxy() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxies = Proxies { https: format!("http://me:pw@{}", listener.local_addr().unwrap()), ..Proxies::default() };
    let proxy = async |response: &str| {
        let mut head = String::new();
        let mut stream = tokio::io::BufReader::new(listener.accept().await.unwrap().0);
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
        stream.write_all(response.as_bytes()).await.unwrap();
        head
    };
    let open = || connect(&proxies, true, "target.invalid", 443);
    let (stream, head) = tokio::join!(open(), proxy("HTTP/1.1 200 OK\r\n\r\nfrom the target"));
    assert!(head.starts_with("CONNECT target.invalid:443 ") && head.contains(": Basic bWU6cHc=\r\n"), "{head}");
    let mut text = String::new();
    stream.unwrap().read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "from the target");
    let (refused, _) = tokio::join!(open(), proxy("HTTP/1.1 407 No\r\n\r\n"));
    assert!(refused.unwrap_err().to_string().contains("status 407"));
}

#[test]
fn an_invalid_port_or_scheme_is_not_replaced_by_a_default() {
    let target = |url: &str| host_and_port(&url.parse().unwrap()).ok();
    assert_eq!(target("https://me:pw@[::1]/x"), Some(("::1".to_owned(), 443)));
    assert_eq!(target("http://h:81"), Some(("h".to_owned(), 81)));
    assert_eq!((target("http://h:99999/"), target("ftp://h/")), (None, None));
}

#[tokio::test]
async fn a_pooled_request_outlasts_a_keep_alive_connection_that_closes_under_it() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        // Each connection answers one request, and closes when the next one has arrived.
        while let Ok((stream, _)) = listener.accept().await {
            let mut lines = tokio::io::BufReader::new(stream).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            lines.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
            lines.next_line().await.unwrap();
        }
    });
    let pool = crate::Pool::new(Proxies::default());
    for _ in 0..3 {
        assert_eq!(pool.fetch(&uri, Request::new(String::new()), 2).await.unwrap().1, "ok");
    }
    let post = Request::post("/").body(String::new()).unwrap();
    assert!(matches!(pool.fetch(&uri, post, 2).await, Err(Error::Http(_))), "the server may have acted on it");
}
