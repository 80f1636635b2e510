//! Requests that the client library cannot make: those that hijack the connection (attach, exec), and those whose
//! responses it fails to parse.

use crate::error::EngineError;
use crate::frames::Frames;
use bollard::ClientVersion;
use futures::FutureExt;
use futures::future::{Either, poll_fn, select};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::http::request::Builder;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::error::Error;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::time::timeout;

type Connection = http1::Connection<TokioIo<UnixStream>, String>;

/// Timeout for any response; a busy engine may take seconds to create a container.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of the first request, which even a busy engine answers quickly.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

const ERROR_BYTES_MAX: usize = 64 << 10;
/// The description of a container includes its whole environment.
const BODY_BYTES_MAX: usize = 16 << 20;

/// Podman's name in version responses.
pub(crate) const PODMAN: &str = "Podman Engine";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub name: String,
    pub version: String,
}

/// Sends a POST request and takes over the connection. `path` is built by us and needs no escaping.
pub(crate) async fn upgrade(
    socket: &Path,
    action: &'static str,
    path: &str,
    body: &str,
    tty: bool,
) -> Result<(Frames, OwnedWriteHalf), EngineError> {
    let on_error = EngineError::connection(action);
    let request = Request::post(path)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "tcp")
        .header(CONTENT_TYPE, "application/json");
    with_timeout(socket, REQUEST_TIMEOUT, async {
        let (mut response, connection) = send(connect(socket).await?, request, body).await.map_err(&on_error)?;
        // Behind a proxy that drops the `Upgrade` header, the engine answers 200, and hijacks the connection all the same.
        if !matches!(response.status(), StatusCode::SWITCHING_PROTOCOLS | StatusCode::OK) {
            return Err(refusal(action, response, connection).await);
        }

        // Take the socket back, with the output that hyper has read ahead.
        let parts = connection.into_parts();
        let mut received = Vec::new();
        while let Some(Ok(frame)) = response.frame().await {
            received.extend(frame.into_data().unwrap_or_default());
        }
        received.extend(parts.read_buf);
        let (from, to) = parts.io.into_inner().into_split();
        Ok((Frames::new(from, &received, tty), to))
    })
    .await
}

pub(crate) async fn get(socket: &Path, action: &'static str, path: &str) -> Result<Value, EngineError> {
    let on_error = EngineError::connection(action);
    with_timeout(socket, REQUEST_TIMEOUT, async {
        let stream = UnixStream::connect(socket).await.map_err(&on_error)?;
        let (response, connection) = send(stream, Request::get(path), "").await.map_err(&on_error)?;
        if response.status() != StatusCode::OK {
            return Err(refusal(action, response, connection).await);
        }
        let body = read_body(response, connection, BODY_BYTES_MAX).await.map_err(&on_error)?;
        serde_json::from_slice(&body).map_err(io::Error::other).map_err(&on_error)
    })
    .await
}

/// Reads the API version and the engine's name from the headers of a ping. Podman needs a second for a
/// version request, because it queries other programs and packages.
pub(crate) async fn ping(socket: &Path) -> Result<(Version, ClientVersion), EngineError> {
    with_timeout(socket, PING_TIMEOUT, async {
        let response = send(connect(socket).await?, Request::get("/_ping"), "").await;
        let (response, _) = response.map_err(EngineError::connection("negotiate the API version"))?;
        parse_ping(response.headers()).ok_or_else(|| {
            EngineError::Other(format!("invalid response from {}: no Api-Version header", socket.display()))
        })
    })
    .await
}

fn parse_ping(headers: &HeaderMap) -> Option<(Version, ClientVersion)> {
    let field = |name: &str| headers.get(name)?.to_str().ok();
    let (major, minor) = field("api-version")?.split_once('.')?;
    let api = ClientVersion { major_version: major.parse().ok()?, minor_version: minor.parse().ok()? };
    let server = field("server").and_then(|server| server.split(' ').next()?.split_once('/'));
    let (name, version) = server.unwrap_or_default();
    let name = if name == "Libpod" { PODMAN } else { "Docker Engine" };
    Some((Version { name: name.to_owned(), version: version.to_owned() }, api))
}

/// Adds a timeout to a request, because an engine may accept connections and never answer.
async fn with_timeout<T>(
    socket: &Path,
    limit: Duration,
    request: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    timeout(limit, request).await.unwrap_or_else(|_| Err(EngineError::Timeout { socket: socket.to_owned() }))
}

async fn connect(socket: &Path) -> Result<UnixStream, EngineError> {
    UnixStream::connect(socket).await.map_err(|source| EngineError::Unreachable { socket: socket.to_owned(), source })
}

/// Drives the connection until the head of the response has arrived.
async fn send(stream: UnixStream, request: Builder, body: &str) -> io::Result<(Response<Incoming>, Connection)> {
    let request = request.header(HOST, "engine").body(body.to_owned()).map_err(io::Error::other)?;
    let (mut sender, mut connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io_error)?;
    let pending = pin!(sender.send_request(request));
    let response = match select(pending, poll_fn(|context| connection.poll_without_shutdown(context))).await {
        Either::Left((response, _)) => response,
        Either::Right((_, pending)) => {
            tokio::task::unconstrained(pending).now_or_never().ok_or(io::ErrorKind::UnexpectedEof)?
        }
    };
    Ok((response.map_err(io_error)?, connection))
}

async fn read_body(response: Response<Incoming>, connection: Connection, bytes_max: usize) -> io::Result<Vec<u8>> {
    // The task ends with the body, which also reports its errors.
    tokio::spawn(connection);
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame.map_err(io_error)?.into_data().unwrap_or_default());
        if bytes.len() > bytes_max {
            return Err(io::Error::other(format!("the response exceeds {bytes_max} bytes")));
        }
    }
    Ok(bytes)
}

/// Keeps the kind, by which [`EngineError::connection`] recognizes a lost connection.
fn io_error(error: hyper::Error) -> io::Error {
    let kind = match error.source().and_then(|source| source.downcast_ref::<io::Error>()) {
        Some(source) => source.kind(),
        None if error.is_incomplete_message() || error.is_canceled() || error.is_closed() => {
            io::ErrorKind::UnexpectedEof
        }
        None => io::ErrorKind::InvalidData,
    };
    io::Error::new(kind, error)
}

/// The engine's message is in `{"message": ".."}`, or is the whole body.
async fn refusal(action: &'static str, response: Response<Incoming>, connection: Connection) -> EngineError {
    let status = response.status().as_u16();
    let text = match read_body(response, connection, ERROR_BYTES_MAX).await {
        Ok(body) => String::from_utf8_lossy(&body).into_owned(),
        Err(error) => format!("failed to read the engine's message: {error}"),
    };
    let json: Value = serde_json::from_str(&text).unwrap_or_default();
    EngineError::Refused { action, status, message: json["message"].as_str().unwrap_or(text.trim()).to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    /// Makes one request to an engine that gives this response.
    async fn with_response<T>(response: &str, request: impl AsyncFnOnce(&Path) -> T) -> T {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let engine = async {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut client).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            client.write_all(response.as_bytes()).await.unwrap();
        };
        tokio::join!(request(&socket), engine).0
    }

    #[tokio::test]
    async fn ping_headers_identify_the_engine() {
        for (headers, expected) in [
            ("Api-Version: 1.41\r\nServer: Docker/20.10.24+dfsg1 (linux)", Some("Docker Engine 20.10.24+dfsg1 1.41")),
            ("api-version: 1.40\r\nserver: Libpod/4.3.1 (linux)", Some("Podman Engine 4.3.1 1.40")),
            ("Server: nginx/1.2", None),
        ] {
            let found = with_response(&format!("HTTP/1.0 200 OK\r\n{headers}\r\n\r\n"), ping).await.ok();
            assert_eq!(found.map(|(it, api)| format!("{} {} {api}", it.name, it.version)).as_deref(), expected);
        }
    }

    /// With a paused clock, time advances as soon as all tasks are idle.
    #[tokio::test(start_paused = true)]
    async fn unresponsive_engine_times_out() {
        let dir = tempfile::tempdir().expect("dir");
        let socket = dir.path().join("sock");
        let _listener = tokio::net::UnixListener::bind(&socket).expect("listens");
        let pinged = ping(&socket).await.map(drop);
        let fetched = get(&socket, "look", "/x").await.map(drop);
        let attached = upgrade(&socket, "attach", "/x", "", false).await.map(drop);
        for outcome in [pinged, fetched, attached] {
            assert!(matches!(outcome, Err(EngineError::Timeout { .. })), "{outcome:?}");
        }
    }

    #[tokio::test]
    async fn responses_are_read_whole_and_errors_are_not_results() {
        let fetch = async |status: u16, message: &str| {
            let response = format!("HTTP/1.0 {status} x\r\n\r\n{{\"message\":\"{message}\"}}");
            with_response(&response, async |socket| get(socket, "look", "/x").await).await
        };
        let long = "x".repeat(1 << 20);
        assert_eq!(fetch(200, &long).await.expect("is whole")["message"], long);
        let refused = fetch(500, "busy").await;
        assert!(matches!(&refused, Err(EngineError::Refused { status: 500, message, .. }) if message == "busy"));
    }

    #[tokio::test]
    async fn output_that_arrives_with_the_head_of_an_upgrade_is_kept() {
        for head in ["101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp", "200 OK"] {
            let response = format!("HTTP/1.1 {head}\r\n\r\nearly");
            let attached =
                with_response(&response, async |socket| upgrade(socket, "attach", "/x", "", true).await).await;
            assert_eq!(attached.unwrap().0.next().await.unwrap().unwrap().bytes, "early");
        }
    }

    #[tokio::test]
    async fn an_engine_that_closes_the_connection_is_unavailable() {
        for response in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{"] {
            let error = with_response(response, async |socket| get(socket, "look", "/x").await).await.unwrap_err();
            assert!(error.is_unavailable(), "{error:?}");
        }
    }
}
