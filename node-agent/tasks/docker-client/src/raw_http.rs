//! Raw HTTP to the engine, for hijacked connections (attach, exec) and responses that the client library cannot parse.
//!
//! Without a terminal, output arrives in frames with a header of 8 bytes (stream, three zeros, 32-bit
//! big-endian length); with one, as plain bytes. The caller specifies which, because the data itself is
//! under the task's control. At most one buffer is held in memory, whatever length a frame claims.

use crate::engine::{REQUEST_TIMEOUT, Version};
use crate::error::EngineError;
use bollard::ClientVersion;
use bytes::{Buf, BytesMut};
use std::future::Future;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::timeout;

/// Limit for the head of a response and for an error message.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Limit for a JSON body. The description of a container includes its whole environment.
const BODY_BYTES_MAX: usize = 16 << 20;
const BUFFER: usize = 64 << 10;

/// Timeout of the first request, which even a busy engine answers quickly.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Podman's name in version responses.
pub(crate) const PODMAN: &str = "Podman Engine";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Stdout,
    Stderr,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub from: Output,
    pub bytes: bytes::Bytes,
}

/// The output streams of a container or of a command in it.
#[derive(Debug)]
pub struct Frames {
    from: OwnedReadHalf,
    buffer: BytesMut,
    decoder: Decoder,
}

impl Frames {
    /// The next chunk of output; `None` at the end.
    pub async fn next(&mut self) -> io::Result<Option<Chunk>> {
        loop {
            if let Some(chunk) = self.decoder.next(&mut self.buffer)? {
                return Ok(Some(chunk));
            }
            self.buffer.reserve(BUFFER);
            if self.from.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }
}

/// Adds a timeout to a request, because an engine may accept connections and never answer.
async fn with_timeout<T>(
    socket: &Path,
    limit: Duration,
    on_error: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    timeout(limit, on_error).await.unwrap_or_else(|_| Err(EngineError::Timeout { socket: socket.to_owned() }))
}

/// Sends a POST request and takes over the connection. `path` is built by us and needs no escaping.
pub(crate) async fn upgrade(
    socket: &Path,
    action: &'static str,
    path: &str,
    body: &str,
    tty: bool,
) -> Result<(Frames, OwnedWriteHalf), EngineError> {
    with_timeout(socket, REQUEST_TIMEOUT, try_upgrade(socket, action, path, body, tty)).await
}

async fn try_upgrade(
    socket: &Path,
    action: &'static str,
    path: &str,
    body: &str,
    tty: bool,
) -> Result<(Frames, OwnedWriteHalf), EngineError> {
    let stream = UnixStream::connect(socket).await;
    let mut stream = stream.map_err(|source| EngineError::Unreachable { socket: socket.to_owned(), source })?;
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: engine\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    let on_error = EngineError::connection(action);
    stream.write_all(request.as_bytes()).await.map_err(&on_error)?;
    let (status, rest) = read_status(&mut stream).await.map_err(&on_error)?;
    if !matches!(status, 101 | 200) {
        let message = read_error_message(&mut stream, rest).await;
        return Err(EngineError::Refused { action, status, message });
    }
    let (from, to) = stream.into_split();
    Ok((Frames { from, buffer: rest, decoder: Decoder::new(tty) }, to))
}

/// Returns a response as JSON, for cases that the client library does not understand.
pub(crate) async fn get(socket: &Path, action: &'static str, path: &str) -> Result<serde_json::Value, EngineError> {
    with_timeout(socket, REQUEST_TIMEOUT, try_get(socket, action, path)).await
}

async fn try_get(socket: &Path, action: &'static str, path: &str) -> Result<serde_json::Value, EngineError> {
    let on_error = EngineError::connection(action);
    let mut stream = UnixStream::connect(socket).await.map_err(&on_error)?;
    // With HTTP/1.0, the response is not chunked and ends with the connection.
    let request = format!("GET {path} HTTP/1.0\r\nHost: engine\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(&on_error)?;
    let (status, text) = read_status(&mut stream).await.map_err(&on_error)?;
    if status != 200 {
        return Err(EngineError::Refused { action, status, message: read_error_message(&mut stream, text).await });
    }
    let mut text = text.to_vec();
    stream.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut text).await.map_err(&on_error)?;
    if text.len() > BODY_BYTES_MAX {
        return Err(on_error(io::Error::other(format!("the response exceeds {BODY_BYTES_MAX} bytes"))));
    }
    serde_json::from_slice(&text).map_err(io::Error::other).map_err(&on_error)
}

/// Reads the API version and the engine's name from the headers of a ping. Podman needs a second for a
/// version request, because it queries other programs and packages.
pub(crate) async fn ping(socket: &Path) -> Result<(Version, ClientVersion), EngineError> {
    with_timeout(socket, PING_TIMEOUT, try_ping(socket)).await
}

async fn try_ping(socket: &Path) -> Result<(Version, ClientVersion), EngineError> {
    let unreachable = |source| EngineError::Unreachable { socket: socket.to_owned(), source };
    let mut stream = UnixStream::connect(socket).await.map_err(unreachable)?;
    let on_error = EngineError::connection("negotiate the API version");
    stream.write_all(b"GET /_ping HTTP/1.0\r\nHost: engine\r\n\r\n").await.map_err(&on_error)?;
    let (head, _) = head(&mut stream).await.map_err(&on_error)?;
    let no_version =
        || EngineError::Other(format!("invalid response from {}: no Api-Version header", socket.display()));
    parse_ping(&String::from_utf8_lossy(&head)).ok_or_else(no_version)
}

fn parse_ping(head: &str) -> Option<(Version, ClientVersion)> {
    let field = |wanted: &str| {
        let mut fields = head.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    let (major, minor) = field("api-version")?.split_once('.')?;
    let api = ClientVersion { major_version: major.parse().ok()?, minor_version: minor.parse().ok()? };
    let server = field("server").and_then(|server| server.split(' ').next()?.split_once('/'));
    let (name, version) = server.unwrap_or_default();
    let name = if name == "Libpod" { PODMAN } else { "Docker Engine" };
    Some((Version { name: name.to_owned(), version: version.to_owned() }, api))
}

/// Reads a response's status, with the data received after the header.
async fn read_status(stream: &mut UnixStream) -> io::Result<(u16, BytesMut)> {
    let (head, rest) = head(stream).await?;
    let status = head
        .as_ref()
        .split(|byte: &u8| *byte == b' ')
        .nth(1)
        .and_then(|word| std::str::from_utf8(word).ok()?.parse().ok());
    status
        .map(|status| (status, rest))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid HTTP response"))
}

/// Reads a response's header, with the data received after it.
async fn head(stream: &mut UnixStream) -> io::Result<(BytesMut, BytesMut)> {
    let mut text = BytesMut::with_capacity(4096);
    let end = loop {
        if let Some(at) = text.windows(4).position(|window| window == b"\r\n\r\n") {
            break at + 4;
        }
        if text.len() > HEAD_BYTES_MAX || stream.read_buf(&mut text).await? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "incomplete HTTP response"));
        }
    };
    Ok((text.split_to(end), text))
}

/// Extracts the engine's message from `{"message": ".."}`, whatever surrounds it.
async fn read_error_message(stream: &mut UnixStream, mut text: BytesMut) -> String {
    let _ = tokio::time::timeout(std::time::Duration::from_millis(200), async {
        while text.len() < HEAD_BYTES_MAX && stream.read_buf(&mut text).await.is_ok_and(|count| count > 0) {
            if text.contains(&b'}') {
                break;
            }
        }
    })
    .await;
    let text = String::from_utf8_lossy(&text);
    let json = text.find('{').and_then(|from| text.rfind('}').map(|to| &text[from..=to]));
    let value = json.and_then(|json| serde_json::from_str::<serde_json::Value>(json).ok());
    let message = value.as_ref().and_then(|value| value.get("message")?.as_str());
    message.unwrap_or(text.trim()).to_owned()
}

#[derive(Debug)]
enum Decoder {
    Plain,
    Framed { from: Output, left: usize },
}

impl Decoder {
    fn new(tty: bool) -> Self {
        if tty { Self::Plain } else { Self::Framed { from: Output::Stdout, left: 0 } }
    }

    fn next(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Chunk>> {
        match self {
            Self::Plain if buffer.is_empty() => Ok(None),
            Self::Plain => Ok(Some(Chunk { from: Output::Stdout, bytes: buffer.split().freeze() })),
            Self::Framed { from, left } => {
                while *left == 0 {
                    if buffer.len() < 8 {
                        return Ok(None);
                    }
                    *from = stream_of(buffer[0])?;
                    *left = u32::from_be_bytes([buffer[4], buffer[5], buffer[6], buffer[7]]) as usize;
                    buffer.advance(8);
                }
                if buffer.is_empty() {
                    return Ok(None);
                }
                let bytes = buffer.split_to(buffer.len().min(*left)).freeze();
                *left -= bytes.len();
                Ok(Some(Chunk { from: *from, bytes }))
            }
        }
    }
}

fn stream_of(number: u8) -> io::Result<Output> {
    match number {
        0 | 1 => Ok(Output::Stdout),
        2 => Ok(Output::Stderr),
        other => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("invalid stream type {other} in a frame from the engine"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(tty: bool, bytes: &[u8]) -> Vec<(Output, String)> {
        let mut buffer = BytesMut::from(bytes);
        let mut decoder = Decoder::new(tty);
        let next = || decoder.next(&mut buffer).ok().flatten();
        std::iter::from_fn(next).map(|chunk| (chunk.from, String::from_utf8_lossy(&chunk.bytes).into())).collect()
    }

    #[test]
    fn ping_headers_identify_the_engine() {
        let parsed = |head: &str| parse_ping(head).map(|(it, api)| format!("{} {} {api}", it.name, it.version));
        let docker = "HTTP/1.0 200 OK\r\nApi-Version: 1.41\r\nServer: Docker/20.10.24+dfsg1 (linux)\r\n\r\n";
        assert_eq!(parsed(docker).as_deref(), Some("Docker Engine 20.10.24+dfsg1 1.41"));
        assert_eq!(
            parsed("api-version: 1.40\r\nserver: Libpod/4.3.1 (linux)").as_deref(),
            Some("Podman Engine 4.3.1 1.40")
        );
        assert_eq!(parsed("HTTP/1.0 200 OK\r\nServer: nginx/1.2\r\n\r\n"), None);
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

    #[test]
    fn frames_are_demultiplexed() {
        let bytes = b"\x01\0\0\0\0\0\0\x03out\x02\0\0\0\0\0\0\x03err\x01\0\0\0\0\0\0\0";
        assert_eq!(decode(false, bytes), [(Output::Stdout, "out".into()), (Output::Stderr, "err".into())]);
    }

    #[test]
    fn partial_frame_is_returned() {
        assert_eq!(decode(false, b"\x02\0\0\0\xff\xff\xff\xffpart"), [(Output::Stderr, "part".into())]);
        assert_eq!(decode(false, b"\x02\0\0\0"), []);
    }

    #[test]
    fn a_terminals_bytes_are_never_taken_for_frames() {
        let bytes = b"\x01\0\0\0\xff\xff\xff\xff";
        assert_eq!(decode(true, bytes)[0].0, Output::Stdout);
        assert!(Decoder::new(false).next(&mut BytesMut::from(&b"\x09\0\0\0\0\0\0\x01x"[..])).is_err());
    }

    #[tokio::test]
    async fn responses_are_read_whole_and_errors_are_not_results() {
        let dir = tempfile::tempdir().expect("dir");
        let socket = dir.path().join("sock");
        let listener = tokio::net::UnixListener::bind(&socket).expect("listens");
        let fetch = async |status: u16, message: &str| {
            let engine = async {
                let (mut client, _) = listener.accept().await.expect("a client");
                head(&mut client).await.expect("a request");
                let response = format!("HTTP/1.0 {status} x\r\n\r\n{{\"message\":\"{message}\"}}");
                client.write_all(response.as_bytes()).await.expect("the response is read");
            };
            tokio::join!(get(&socket, "look", "/x"), engine).0
        };
        let long = "x".repeat(1 << 20);
        assert_eq!(fetch(200, &long).await.expect("is whole")["message"], long);
        let refused = fetch(500, "busy").await;
        assert!(matches!(&refused, Err(EngineError::Refused { status: 500, message, .. }) if message == "busy"));
    }
}
