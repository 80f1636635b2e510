//! A client for synchronous code. Each request runs on a single-threaded runtime of its own, which its response body
//! then owns, so no thread outlives a call and receives the process's signals.

use crate::error::within;
use crate::request::next_chunk;
use crate::url::{authority, host_and_port};
use crate::{Error, Io, Proxies, Tls, USER_AGENT, basic_authorization, connect, exchange, handshake};
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Uri};
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Instant, timeout_at};
use url::Url;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REDIRECTS_MAX: usize = 10;
const HEAD_BYTES_MAX: usize = 64 << 10;
const TEXT_BYTES_MAX: usize = 10 << 20;
const UPLOAD_CHUNK_BYTES: usize = 128 << 10;

#[derive(Clone, Debug, Default)]
pub struct Client {
    /// Connect to this socket, whichever host a URL names.
    pub unix_socket: Option<PathBuf>,
    /// Required for `https://` URLs.
    pub tls: Option<Tls>,
    /// Time limit for a whole request, including the body of its response.
    pub timeout: Option<Duration>,
    /// Tunnel through the proxy of [`Proxies::from_env_for_any_scheme`].
    pub use_proxy: bool,
}

impl Client {
    /// Sends a request with an absolute URL and follows redirects. A response with any status is a success.
    pub fn send(&self, request: Request<Body>) -> Result<Response<ResponseBody>, Error> {
        let executor = Executor::new(self.timeout)?;
        let response = executor.run("waiting for a response", self.follow_redirects(request))?;
        Ok(response.map(|body| ResponseBody { body, unread: Bytes::new(), executor }))
    }

    async fn follow_redirects(&self, request: Request<Body>) -> Result<Response<Incoming>, Error> {
        let (mut head, mut body) = request.into_parts();
        for _ in 0..=REDIRECTS_MAX {
            let stream = self.open(&head.uri).await?;
            let request = origin_form(head.clone(), std::mem::take(&mut body)).map_err(Error::InvalidRequest)?;
            let response = exchange(stream, request, Some(HEAD_BYTES_MAX)).await?;
            if !response.status().is_redirection() || response.status() == StatusCode::NOT_MODIFIED {
                return Ok(response);
            }
            redirect(&mut head, &response)?;
        }
        Err(Error::Redirect("too many redirects"))
    }

    async fn open(&self, uri: &Uri) -> Result<Box<dyn Io>, Error> {
        if let Some(path) = &self.unix_socket {
            return Ok(Box::new(UnixStream::connect(path).await.map_err(Error::Connect)?));
        }
        if self.tls.is_none() && uri.scheme_str() == Some("https") {
            return Err(Error::InvalidUrl("https:// needs a TLS configuration"));
        }
        let (host, port) = host_and_port(uri)?;
        let proxies = if self.use_proxy { Proxies::from_env_for_any_scheme() } else { Proxies::default() };
        let stream = within(CONNECT_TIMEOUT, "connecting", connect(&proxies, self.tls.is_some(), &host, port)).await?;
        stream.set_nodelay(true).map_err(Error::Connect)?;
        match &self.tls {
            Some(tls) => handshake(stream, tls, &host).await,
            None => Ok(Box::new(stream)),
        }
    }
}

/// Moves the URL's authority into headers, and adds the headers that the caller has not set.
fn origin_form(mut head: Parts, body: Body) -> Result<Request<Body>, hyper::http::Error> {
    let uri = std::mem::take(&mut head.uri);
    let userinfo = uri.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
    // hyper sends no length for an empty body, which some proxies require with these methods.
    let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(&head.method);
    let defaults = [
        (header::HOST, Some(authority(&uri).to_owned())),
        (header::USER_AGENT, Some(USER_AGENT.to_owned())),
        (header::ACCEPT, Some("*/*".to_owned())),
        (header::AUTHORIZATION, userinfo.map(|(userinfo, _)| basic_authorization(userinfo))),
        (header::CONTENT_LENGTH, body.length.filter(|_| expects_body).map(|length| length.to_string())),
    ];
    for (name, value) in defaults {
        if let Some(value) = value {
            head.headers.entry(name).or_insert(HeaderValue::try_from(value)?);
        }
    }
    head.uri = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    Ok(Request::from_parts(head, body))
}

/// Turns a request into the one that a redirect asks for, which has no body.
fn redirect(head: &mut Parts, response: &Response<Incoming>) -> Result<(), Error> {
    let location = response.headers().get(header::LOCATION).and_then(|location| location.to_str().ok());
    let target = location.and_then(|location| Url::parse(&head.uri.to_string()).ok()?.join(location).ok());
    let target = target.and_then(|target| target.as_str().parse().ok());
    head.uri = target.ok_or(Error::Redirect("missing or invalid Location header"))?;
    if !head.method.is_safe() {
        if matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
            return Err(Error::Redirect("the request cannot be repeated at another URL"));
        }
        head.method = Method::GET;
    }
    for name in [header::AUTHORIZATION, header::COOKIE, header::CONTENT_LENGTH] {
        head.headers.remove(name);
    }
    Ok(())
}

/// The body of a request. A file is read while it is sent.
pub struct Body {
    reader: Box<dyn Read + Send>,
    /// The bytes left to send. If unknown, the body is sent chunked.
    length: Option<u64>,
}

impl Default for Body {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Self {
        Self { length: Some(bytes.len() as u64), reader: Box::new(io::Cursor::new(bytes)) }
    }
}

impl From<File> for Body {
    fn from(file: File) -> Self {
        let length = file.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        Self { length, reader: Box::new(file) }
    }
}

impl From<()> for Body {
    fn from((): ()) -> Self {
        Self::default()
    }
}

impl From<String> for Body {
    fn from(text: String) -> Self {
        text.into_bytes().into()
    }
}

impl<T: AsRef<[u8]> + ?Sized> From<&T> for Body {
    fn from(bytes: &T) -> Self {
        bytes.as_ref().to_vec().into()
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    /// Blocks, which delays nothing but this request.
    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut chunk = Vec::new();
        let bytes_max = self.length.unwrap_or(u64::MAX).min(UPLOAD_CHUNK_BYTES as u64);
        let count = self.reader.by_ref().take(bytes_max).read_to_end(&mut chunk)?;
        self.length = self.length.map(|length| length - count as u64);
        Poll::Ready((count > 0).then(|| Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.length == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// The body of a response, read as it arrives. Dropping it closes the connection.
pub struct ResponseBody {
    body: Incoming,
    unread: Bytes,
    executor: Executor,
}

impl ResponseBody {
    /// Reads the whole body as text of at most 10 MiB.
    pub fn text(self) -> io::Result<String> {
        let mut bytes = Vec::new();
        if self.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > TEXT_BYTES_MAX {
            return Err(io::Error::other(Error::BodyTooLarge(TEXT_BYTES_MAX)));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl Read for ResponseBody {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.executor.run("reading the response", next_chunk(&mut self.body)) {
                Ok(Some(chunk)) => self.unread = chunk,
                Ok(None) => return Ok(0),
                Err(error) if error.is_timeout() => return Err(io::Error::new(io::ErrorKind::TimedOut, error)),
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        let chunk = self.unread.split_to(buffer.len().min(self.unread.len()));
        buffer[..chunk.len()].copy_from_slice(&chunk);
        Ok(chunk.len())
    }
}

/// The runtime and the deadline of one request.
struct Executor {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    started: Instant,
    timeout: Option<Duration>,
}

impl Executor {
    fn new(timeout: Option<Duration>) -> Result<Self, Error> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::Runtime)?;
        Ok(Self { runtime: Some(runtime), started: Instant::now(), timeout })
    }

    fn run<T: Send>(
        &self,
        operation: &'static str,
        future: impl Future<Output = Result<T, Error>> + Send,
    ) -> Result<T, Error> {
        let runtime = self.runtime.as_ref().expect("the runtime is only taken on drop");
        let limited = async move {
            let Some(limit) = self.timeout else { return future.await };
            timeout_at(self.started + limit, future).await.map_err(|_| Error::Timeout { operation, limit })?
        };
        if Handle::try_current().is_err() {
            return runtime.block_on(limited);
        }
        // Tokio panics if a thread of one runtime blocks on another.
        let joined = std::thread::scope(|scope| scope.spawn(|| runtime.block_on(limited)).join());
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Executor {
    /// Does not wait for a DNS lookup that has timed out.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
