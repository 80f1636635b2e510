//! Keeps one service's instances up to date for one token, by repeating a blocking query to a server.
//!
//! The server ends that query when the token is deleted, expires or gets other permissions. So the subscription learns
//! of it at once, and the node needs no policies.

use super::answer::Answer;
use super::{Key, Source};
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use backoff::Backoff;
use consul_api::{READS_ALL_HEADER, TOKEN_TTL_HEADER};
use http_util::gunzip;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// For how long after a server last confirmed an answer, and with it the token, the node responds without servers.
pub const OFFLINE_MAX: Duration = Duration::from_secs(3600);
/// A subscription that nobody has read for this long holds no query open at the server, and is refreshed this often.
pub const STANDBY_AFTER: Duration = Duration::from_secs(120);
/// It ends when nobody has read it for this long.
pub const UNREAD_MAX: Duration = Duration::from_secs(3600);
/// Duration of each blocking query.
const WAIT: &str = "2m";
/// Larger answers are not kept.
pub const ANSWER_BYTES_MAX: usize = 8 << 20;
/// For how long the reads of such a service are forwarded before its size is tried again.
const BYPASS_FOR: Duration = Duration::from_secs(60);
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after an answer, and in addition for each KiB of it. The next one covers everything that changed meanwhile.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_PER_KIB: Duration = Duration::from_micros(50);
/// The first retry is immediate, because a change of the token's permissions is reported as a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Consecutive failures that end a subscription although the node has a session.
const FAILURES_MAX: u32 = 4;

pub struct Subscription {
    pub state: watch::Sender<State>,
    last_read: Mutex<Instant>,
    /// Ends the standby.
    wanted: Notify,
}

#[derive(Clone)]
pub enum State {
    Starting,
    Ready(Cached),
    /// The answer is too large to be kept or no longer followed, so reads are forwarded.
    Bypassed,
    /// The subscription has ended with this response of a server, or for lack of one.
    Failed(StatusCode, Arc<str>),
}

#[derive(Clone)]
pub struct Cached {
    pub answer: Arc<Answer>,
    pub freshness: Freshness,
    /// When the copy was last known to be what a server would answer.
    confirmed_at: Instant,
    /// How far the server itself was behind the leader.
    server_lag: Duration,
    pub has_leader: bool,
    token_expires_at: Option<Instant>,
    /// The token may read every service and every node.
    reads_all: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// A query is open that reports any change.
    Current,
    /// Servers are reachable, so the copy is not used until one has confirmed it.
    Unconfirmed,
    /// The node has no session.
    Offline,
}

enum FetchError {
    Status(StatusCode, Arc<str>),
    TooLarge,
}

impl Subscription {
    pub fn new() -> Self {
        Self {
            state: watch::Sender::new(State::Starting),
            last_read: Mutex::new(Instant::now()),
            wanted: Notify::new(),
        }
    }

    pub fn on_read(&self) {
        *self.last_read.lock() = Instant::now();
    }

    pub fn request_refresh(&self) {
        self.wanted.notify_one();
    }

    /// When a server last confirmed the token, and whether that may still read everything.
    pub fn verdict(&self) -> Option<(Instant, bool)> {
        let State::Ready(cached) = &*self.state.borrow() else { return None };
        Some((cached.confirmed_at, cached.reads_all && !cached.has_expired()))
    }

    /// Zero while a reader waits for a change.
    pub fn unread_for(&self) -> Duration {
        if self.state.receiver_count() > 0 { Duration::ZERO } else { self.last_read.lock().elapsed() }
    }
}

impl Cached {
    /// An answer that the node has built from what it knew at this time.
    pub fn offline(answer: Answer, confirmed_at: Instant) -> Self {
        Self {
            answer: Arc::new(answer),
            freshness: Freshness::Offline,
            confirmed_at,
            server_lag: Duration::ZERO,
            has_leader: false,
            token_expires_at: None,
            reads_all: false,
        }
    }

    pub fn age(&self) -> Duration {
        if self.freshness == Freshness::Current { Duration::ZERO } else { self.confirmed_at.elapsed() }
    }

    /// Time since the data were known to be the leader's.
    pub fn last_contact(&self) -> Duration {
        self.server_lag + self.age()
    }

    pub fn has_expired(&self) -> bool {
        self.age() >= OFFLINE_MAX || self.token_expires_at.is_some_and(|at| at <= Instant::now())
    }
}

/// The task behind a subscription.
pub struct Refresher<'a> {
    source: &'a Source,
    key: &'a Key,
    subscription: &'a Subscription,
    /// What the next query waits to be exceeded; 0 makes it return at once.
    index: u64,
    failures: u32,
    backoff: Backoff,
}

impl<'a> Refresher<'a> {
    pub fn new(source: &'a Source, key: &'a Key, subscription: &'a Subscription) -> Self {
        Self { source, key, subscription, index: 0, failures: 0, backoff: Backoff::new(RETRY_DELAY) }
    }

    /// Returns the subscription's last state when it has ended.
    pub async fn run(mut self) -> State {
        let mut session = self.source.session.clone();
        loop {
            let server = session.borrow().connected_to;
            tokio::select! {
                last = self.follow() => return last,
                is_running = async { session.wait_for(|now| now.connected_to != server).await.is_ok() } => {
                    if !is_running {
                        return State::Bypassed;
                    }
                }
            }
            self.failures = 0;
            self.backoff.reset();
            self.doubt();
        }
    }

    async fn follow(&mut self) -> State {
        while self.subscription.unread_for() < UNREAD_MAX {
            match self.fetch().await {
                Ok(copy) => self.on_answer(copy).await,
                Err(FetchError::Status(status, text)) if self.is_final(status) => return State::Failed(status, text),
                Err(FetchError::Status(..)) => self.on_failure().await,
                Err(FetchError::TooLarge) => {
                    self.subscription.state.send_replace(State::Bypassed);
                    sleep(BYPASS_FOR).await;
                    break;
                }
            }
        }
        State::Bypassed
    }

    async fn on_answer(&mut self, copy: Cached) {
        let pause = PAUSE + PAUSE_PER_KIB * (copy.answer.body.len() >> 10) as u32;
        (self.index, self.failures) = (copy.answer.index, 0);
        self.backoff.reset();
        self.subscription.state.send_replace(State::Ready(copy));
        if self.subscription.unread_for() < STANDBY_AFTER {
            sleep(pause).await;
        } else {
            self.doubt();
            let _ = timeout(STANDBY_AFTER, self.subscription.wanted.notified()).await;
        }
    }

    async fn on_failure(&mut self) {
        self.doubt();
        self.failures += 1;
        if self.failures > 1 {
            sleep(self.backoff.next_delay()).await;
        }
    }

    /// Whether a failure ends the subscription: the server refuses the token, or there is no copy worth keeping.
    fn is_final(&self, status: StatusCode) -> bool {
        let has_copy = matches!(&*self.subscription.state.borrow(), State::Ready(copy) if !copy.has_expired());
        !status.is_server_error() || !has_copy || self.source.has_session() && self.failures + 1 >= FAILURES_MAX
    }

    /// Notes that changes are no longer reported. The next server may have an older index, so it is not waited for.
    fn doubt(&mut self) {
        self.index = 0;
        let freshness = if self.source.has_session() { Freshness::Unconfirmed } else { Freshness::Offline };
        self.subscription.state.send_if_modified(|state| {
            let State::Ready(copy) = state else { return false };
            if copy.freshness == Freshness::Current {
                copy.confirmed_at = Instant::now();
            }
            std::mem::replace(&mut copy.freshness, freshness) != freshness
        });
    }

    async fn fetch(&self) -> Result<Cached, FetchError> {
        let (parts, body) = (self.source.forward)(self.request()?).await.into_parts();
        let _permit = self.source.downloads.acquire().await;
        let body = read_body(&parts.headers, body).await?;
        let number = |name: &str| parts.headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let Some(index) = number("x-consul-index").filter(|_| parts.status == StatusCode::OK) else {
            let status = if parts.status.is_success() { StatusCode::INTERNAL_SERVER_ERROR } else { parts.status };
            return Err(FetchError::Status(status, String::from_utf8_lossy(&body).into()));
        };
        let now = Instant::now();
        Ok(Cached {
            answer: self.answer(index, body)?,
            freshness: if self.source.has_session() { Freshness::Current } else { Freshness::Offline },
            confirmed_at: now,
            server_lag: Duration::from_millis(number("x-consul-lastcontact").unwrap_or(0)),
            has_leader: parts.headers.get("x-consul-knownleader").is_some_and(|value| value == "true"),
            reads_all: parts.headers.contains_key(READS_ALL_HEADER),
            token_expires_at: number(TOKEN_TTL_HEADER).and_then(|ms| now.checked_add(Duration::from_millis(ms))),
        })
    }

    fn request(&self) -> Result<Request, FetchError> {
        let Key { service, token } = self.key;
        let mut request = Request::get(format!("/v1/health/service/{service}?stale&index={}&wait={WAIT}", self.index));
        if let Some(token) = token {
            request = request.header("x-consul-token", token);
        }
        let request = request.header(header::ACCEPT_ENCODING, "gzip").body(Body::empty());
        request.map_err(|error| FetchError::Status(StatusCode::BAD_REQUEST, error.to_string().into()))
    }

    /// An unchanged answer stays the same object, with its variants.
    fn answer(&self, index: u64, body: Vec<u8>) -> Result<Arc<Answer>, FetchError> {
        if let State::Ready(Cached { answer, .. }) = &*self.subscription.state.borrow()
            && (answer.index, &answer.body[..]) == (index, &body[..])
        {
            return Ok(Arc::clone(answer));
        }
        Ok(Arc::new(Answer::new(index, self.source.answers.keep(body, 0).ok_or(FetchError::TooLarge)?)))
    }
}

async fn read_body(headers: &HeaderMap, body: Body) -> Result<Vec<u8>, FetchError> {
    let length = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    if length.is_some_and(|length| length > ANSWER_BYTES_MAX) {
        return Err(FetchError::TooLarge);
    }
    let Ok(Ok(body)) = timeout(BODY_TIMEOUT, to_bytes(body, ANSWER_BYTES_MAX)).await else {
        let text = "failed to read the server's response; try again";
        return Err(FetchError::Status(StatusCode::INTERNAL_SERVER_ERROR, text.into()));
    };
    if !headers.contains_key(header::CONTENT_ENCODING) {
        return Ok(body.into());
    }
    let unpacked = tokio::task::spawn_blocking(move || gunzip(&body, ANSWER_BYTES_MAX)).await;
    unpacked.ok().flatten().ok_or(FetchError::TooLarge)
}
