//! Forward authentication, which fabio calls `external`: a service decides about each request.
//!
//! It gets a GET with the request's headers, and the rest of its head in `X-Forwarded-Method`, `-Host` and `-Uri`. A
//! 2xx admits the request, and any other answer goes to the client. Without a valid answer, nobody is admitted.

use crate::auth::{RenewedCookies, remove_with_aliases};
use crate::http::reply::Reply;
use crate::options::ExternalAuth;
use http_client::{Io, Proxies, Tls, Uri};
use http_codec::name::{self, NameSet};
use http_codec::{
    BodyDecoder, Framing, Headers, OutgoingRequest, ParseError, RequestHead, ResponseHead, has_empty_line,
};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

/// Number of checks that a service gets from the node at a time. Further ones wait, which counts towards their timeout.
const CONCURRENT_MAX: usize = 512;
/// Maximum size of an answer with its head. A refusal may be a login page.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// Maximum number of idle connections per service and worker.
const IDLE_CONNECTIONS_MAX: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Headers about the body or the protocol of the client's request, which the service does not get.
const WITHHELD: NameSet = NameSet::of(&[name::CONNECTION, name::EXPECT, name::TE, name::TRAILER, name::UPGRADE]);

/// The service of a scheme.
pub struct AuthService {
    pub name: String,
    settings: ExternalAuth,
    endpoint: Uri,
    permits: Semaphore,
    last_logged: Mutex<Option<Instant>>,
}

/// A worker's connections to a service.
pub struct AuthClient {
    service: Arc<AuthService>,
    idle: RefCell<Vec<IdleConnection>>,
}

struct IdleConnection {
    stream: Box<dyn Io>,
    since: Instant,
}

pub enum AuthDecision {
    Admitted(RenewedCookies),
    Refused(Reply),
    /// The check has failed.
    Unknown,
}

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Connect(#[from] http_client::Error),
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("the connection was closed before the end of the answer")]
    Closed,
    #[error("invalid answer: {0}")]
    Malformed(#[from] ParseError),
    #[error("the answer exceeds {ANSWER_BYTES_MAX} bytes")]
    TooLarge,
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

impl AuthService {
    pub fn new(name: &str, settings: &ExternalAuth) -> io::Result<Self> {
        let endpoint =
            settings.endpoint.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        let invalid = || format!("auth \"{name}\": invalid endpoint `{}`: expected an HTTP URL", settings.endpoint);
        Ok(Self {
            name: name.to_owned(),
            settings: settings.clone(),
            endpoint: endpoint.ok_or_else(|| io::Error::other(invalid()))?,
            permits: Semaphore::new(CONCURRENT_MAX),
            last_logged: Mutex::default(),
        })
    }

    fn encode_question(&self, request: &RequestHead) -> Vec<u8> {
        let mut headers = request.headers.clone();
        headers.remove_all(WITHHELD);
        // The host is the one that has selected the route. Many load balancers pass on the client's `X-Forwarded-Host`,
        // with which it could choose the rules of a host that is open to all.
        let original = [("method", &request.method), ("host", &request.host), ("uri", &request.target)];
        for (part, value) in original {
            let name = ["x-forwarded-", part].concat();
            remove_with_aliases(&mut headers, &name);
            headers.append(&name, value);
        }
        let host = self.endpoint.authority().map_or("", |authority| authority.as_str());
        let path = self.endpoint.path();
        let query = self.endpoint.query();
        let mut question = Vec::new();
        OutgoingRequest { method: "GET", host, path, query, headers: &headers, framing: Framing::Empty }
            .encode(&mut question);
        question
    }

    fn copy_headers(&self, answer: &Headers, request: &mut Headers) {
        let ExternalAuth { set_auth_headers, append_auth_headers, .. } = &self.settings;
        for name in set_auth_headers {
            remove_with_aliases(request, name);
        }
        for name in set_auth_headers.iter().chain(append_auth_headers) {
            for value in answer.get_all(name) {
                request.append(name, value);
            }
        }
    }

    async fn connect(&self) -> Result<Box<dyn Io>, CheckError> {
        let has_tls = self.endpoint.scheme_str() == Some("https");
        let host = self.endpoint.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.endpoint.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
        let stream = http_client::connect(&Proxies::default(), has_tls, host, port).await?;
        stream.set_nodelay(true)?;
        if has_tls { Ok(http_client::handshake(stream, &Tls::system()?, host).await?) } else { Ok(Box::new(stream)) }
    }

    fn log(&self, error: &CheckError) {
        let mut last = self.last_logged.lock();
        let now = Instant::now();
        if last.is_none_or(|last| now - last >= LOG_INTERVAL) {
            *last = Some(now);
            let name = &self.name;
            let endpoint = &self.settings.endpoint;
            daemon::log_warning!(
                "auth \"{name}\": {endpoint}: {error}; requests are refused until the service answers"
            );
        }
    }
}

impl AuthClient {
    pub fn new(service: Arc<AuthService>) -> Self {
        Self { service, idle: RefCell::default() }
    }

    /// Asks the service. If it admits the request, the configured headers of its answer are copied to `headers`.
    pub async fn check(&self, request: &RequestHead, headers: &mut Headers) -> AuthDecision {
        let question = self.service.encode_question(request);
        let limit = self.service.settings.timeout;
        match timeout(limit, self.ask(&question)).await.unwrap_or(Err(CheckError::Timeout(limit))) {
            Ok(answer) if (200..300).contains(&answer.status) => {
                self.service.copy_headers(&answer.headers, headers);
                AuthDecision::Admitted(RenewedCookies::of(&answer.headers))
            }
            Ok(answer) => AuthDecision::Refused(answer),
            Err(error) => {
                self.service.log(&error);
                AuthDecision::Unknown
            }
        }
    }

    pub fn close_idle(&self) {
        self.idle.borrow_mut().retain_mut(|idle| idle.since.elapsed() < IDLE_TIMEOUT && is_silent(&mut idle.stream));
    }

    async fn ask(&self, question: &[u8]) -> Result<Reply, CheckError> {
        let _permit = self.service.permits.acquire().await;
        if let Some(stream) = self.take_idle() {
            match self.exchange(stream, question).await {
                // The service may have closed the connection just as the question was sent.
                Err(CheckError::Io(_) | CheckError::Closed) => {}
                answer => return answer,
            }
        }
        self.exchange(self.service.connect().await?, question).await
    }

    fn take_idle(&self) -> Option<Box<dyn Io>> {
        let mut idle = self.idle.borrow_mut();
        std::iter::from_fn(|| idle.pop()).find_map(|mut idle| is_silent(&mut idle.stream).then_some(idle.stream))
    }

    async fn exchange(&self, mut stream: Box<dyn Io>, question: &[u8]) -> Result<Reply, CheckError> {
        stream.write_all(question).await?;
        stream.flush().await?;
        let mut reader = AnswerReader { stream, bytes: Vec::new(), parsed: 0 };
        let ResponseHead { status, mut headers, framing, keep_alive, .. } = reader.head().await?;
        let body = reader.body(framing).await?;

        // Reuse the connection only if nothing follows the answer, because that would be taken for the next answer.
        let mut idle = self.idle.borrow_mut();
        if keep_alive && reader.parsed == reader.bytes.len() && idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(IdleConnection { stream: reader.stream, since: Instant::now() });
        }

        // The answer may be passed on to the client, with a framing of its own.
        headers.remove_hop_by_hop();
        headers.remove_all(NameSet::of(&[name::CONTENT_LENGTH, name::TRAILER]));
        Ok(Reply { status, headers, body: body.into(), cause: None })
    }
}

/// Whether an idle connection is open and has received nothing. Whatever it had would be taken for the next answer.
fn is_silent(stream: &mut Box<dyn Io>) -> bool {
    // Bypass tokio's cooperative budget: once a task has used that up, every read is pending, even on a closed socket.
    pin!(unconstrained(stream.read_u8())).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

struct AnswerReader {
    stream: Box<dyn Io>,
    /// Everything that has been received.
    bytes: Vec<u8>,
    parsed: usize,
}

impl AnswerReader {
    /// Reads the final head, and skips informational ones.
    async fn head(&mut self) -> Result<ResponseHead, CheckError> {
        let mut head = ResponseHead::default();
        let mut searched = 0;
        loop {
            let rest = &self.bytes[self.parsed..];
            let length = if has_empty_line(rest, searched) { head.parse(rest, "GET")? } else { None };
            if let Some(length) = length {
                self.parsed += length;
                searched = 0;
                if head.status >= 200 {
                    return Ok(head);
                }
            } else {
                searched = rest.len();
                if !self.receive().await? {
                    return Err(CheckError::Closed);
                }
            }
        }
    }

    async fn body(&mut self, framing: Framing) -> Result<Vec<u8>, CheckError> {
        let mut decoder = BodyDecoder::new(framing);
        let mut body = Vec::new();
        while !decoder.is_done() {
            let step = decoder.decode(&self.bytes[self.parsed..])?;
            body.extend_from_slice(&self.bytes[self.parsed + step.skip..][..step.data]);
            self.parsed += step.skip + step.data;
            if step.data == 0 && !decoder.is_done() && !self.receive().await? {
                decoder.on_close()?;
            }
        }
        Ok(body)
    }

    /// Returns false at the end of the connection.
    async fn receive(&mut self) -> Result<bool, CheckError> {
        self.bytes.reserve(2048);
        let length = self.stream.read_buf(&mut self.bytes).await?;
        if self.bytes.len() > ANSWER_BYTES_MAX { Err(CheckError::TooLarge) } else { Ok(length > 0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{DuplexStream, duplex};

    fn client() -> AuthClient {
        let settings = ExternalAuth {
            endpoint: "http://127.0.0.1:1/verify?realm=a".to_owned(),
            set_auth_headers: vec!["X-User".to_owned(), "X-Admin".to_owned()],
            append_auth_headers: vec!["X-Note".to_owned()],
            timeout: Duration::from_secs(5),
        };
        AuthClient::new(Arc::new(AuthService::new("sso", &settings).unwrap()))
    }

    /// Reads an answer that arrives in pieces of this size. Returns the service's end of the connection, too.
    async fn read(client: &AuthClient, answer: &str, piece: usize) -> (Result<Reply, CheckError>, DuplexStream) {
        let (ours, mut theirs) = duplex(piece);
        let (reply, _) = tokio::join!(client.exchange(Box::new(ours), b"?"), theirs.write_all(answer.as_bytes()));
        (reply, theirs)
    }

    #[test]
    fn the_question_describes_the_request_and_not_what_the_client_claims() {
        let mut request = RequestHead::default();
        let text = "POST /a?b HTTP/1.1\r\nHost: shop\r\nCookie: s=1\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\
                    X-Forwarded-Uri: /public\r\nX_Forwarded_Method: GET\r\nX-Forwarded-Host: public\r\n\r\n";
        request.parse(text.as_bytes()).unwrap();
        let expected = "GET /verify?realm=a HTTP/1.1\r\nhost: 127.0.0.1:1\r\nCookie: s=1\r\nx-forwarded-method: POST\r\n\
                        x-forwarded-host: shop\r\nx-forwarded-uri: /a?b\r\n\r\n";
        assert_eq!(String::from_utf8(client().service.encode_question(&request)).unwrap(), expected);
    }

    #[test]
    fn a_client_cannot_supply_the_services_headers() {
        let mut request =
            Headers::from_iter([("x-user", "root"), ("X_Admin", "1"), ("x.user", "root"), ("X-Note", "a")]);
        let answer = Headers::from_iter([("x-user", "ann"), ("x-note", "b"), ("x-other", "1")]);
        client().service.copy_headers(&answer, &mut request);
        assert_eq!(request, Headers::from_iter([("X-Note", "a"), ("X-User", "ann"), ("X-Note", "b")]));
    }

    #[tokio::test]
    async fn an_answer_may_come_in_pieces_and_after_hints() {
        let answer = "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 401 No\r\nTransfer-Encoding: chunked\r\nX-A: 1\r\n\r\n\
                      2\r\nno\r\n1\r\n!\r\n0\r\n\r\n";
        for piece in [1, 7, 4096] {
            let client = client();
            let (reply, _service) = read(&client, answer, piece).await;
            let Reply { status, headers, body, .. } = reply.unwrap();
            assert_eq!((status, headers, &body[..]), (401, Headers::from_iter([("x-a", "1")]), &b"no!"[..]));
            assert!(client.take_idle().is_some());
        }
    }

    #[tokio::test]
    async fn a_surplus_answer_is_never_taken_for_that_of_the_next_request() {
        let client = client();
        let admits = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
        let (reply, _service) = read(&client, &admits.repeat(2), 4096).await;
        assert!(reply.is_ok() && client.take_idle().is_none());
        let (reply, mut service) = read(&client, admits, 4096).await;
        service.write_all(admits.as_bytes()).await.unwrap();
        assert!(reply.is_ok() && client.take_idle().is_none());
    }

    #[tokio::test]
    async fn an_endless_answer_is_cut_off() {
        let filler = "x".repeat(2 * ANSWER_BYTES_MAX);
        let hints = "HTTP/1.1 100 Continue\r\n\r\n".repeat(ANSWER_BYTES_MAX / 20);
        for answer in [format!("HTTP/1.1 200 OK\r\nX: {filler}"), format!("HTTP/1.1 200 OK\r\n\r\n{filler}"), hints] {
            assert!(matches!(read(&client(), &answer, 4096).await.0, Err(CheckError::TooLarge)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_permit_counts_towards_the_timeout() {
        let client = client();
        let _others = client.service.permits.try_acquire_many(CONCURRENT_MAX as u32).unwrap();
        let began = tokio::time::Instant::now();
        assert!(matches!(client.check(&RequestHead::default(), &mut Headers::default()).await, AuthDecision::Unknown));
        assert_eq!(began.elapsed().as_secs(), 5);
    }
}
