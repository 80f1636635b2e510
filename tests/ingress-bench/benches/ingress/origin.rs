//! The servers behind every proxy: nginx for HTTP/1.1 and TLS, and a gRPC echo service in this process.

use crate::peers;
use crate::testbed::{LOAD_CORE, Process, Testbed};
use anyhow::Result;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Response};
use tokio::net::{TcpListener, TcpStream};

pub const HTTP_PORT: u16 = 8000;
pub const TLS_PORT: u16 = 8001;
pub const GRPC_PORT: u16 = 8002;

/// What a request asks for.
#[derive(Clone, Copy)]
pub struct Body {
    pub path: &'static str,
    pub bytes: usize,
}

pub const SMALL: Body = Body { path: "/small", bytes: 1 << 10 };
pub const LARGE: Body = Body { path: "/large", bytes: 1 << 20 };
pub const ECHO: Body = Body { path: "/bench.Echo/Unary", bytes: 1 << 10 };

pub fn start(testbed: &Testbed) -> Result<Process> {
    let listener = testbed.runtime.block_on(TcpListener::bind(("0.0.0.0", GRPC_PORT)))?;
    testbed.runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_grpc(stream));
        }
    });
    let small = "x".repeat(SMALL.bytes);
    let large = testbed.write("large", vec![b'x'; LARGE.bytes])?;
    let http = format!(
        "sendfile on; tcp_nopush on; open_file_cache max=8;
        server {{
            listen {HTTP_PORT} backlog=4096;
            listen {TLS_PORT} backlog=4096 ssl;
            location = {} {{ return 200 {small}; }}
            location = {} {{ alias {}; }}
            location = /v1/traces {{ return 200; }}
        }}",
        SMALL.path,
        LARGE.path,
        large.display(),
    );
    peers::start_nginx(testbed, LOAD_CORE, &http, None, HTTP_PORT)
}

/// A length-prefixed gRPC message of [`ECHO`]'s size.
pub fn grpc_message() -> Vec<u8> {
    let payload = vec![b'x'; ECHO.bytes - 5];
    [&[0][..], &(payload.len() as u32).to_be_bytes(), &payload].concat()
}

async fn serve_grpc(stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut connection = h2::server::Builder::new().initial_connection_window_size(1 << 24).handshake(stream).await?;
    while let Some((request, response)) = connection.accept().await.transpose()? {
        tokio::spawn(echo(request.into_body(), response));
    }
    Ok(())
}

/// Reads the whole request before it answers, as a unary call does.
async fn echo(mut request: RecvStream, mut response: SendResponse<Bytes>) -> Result<()> {
    let mut message = Vec::with_capacity(ECHO.bytes);
    while let Some(chunk) = request.data().await.transpose()? {
        request.flow_control().release_capacity(chunk.len())?;
        message.extend_from_slice(&chunk);
    }
    let head = Response::builder().header("content-type", "application/grpc").body(())?;
    let mut body = response.send_response(head, false)?;
    body.send_data(message.into(), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(body.send_trailers(trailers)?)
}
