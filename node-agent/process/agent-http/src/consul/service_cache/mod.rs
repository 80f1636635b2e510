//! Answers `?stale` and `?cached` reads of a service's instances on the node, also while no server is reachable.
//!
//! ```text
//! request ─► query ─► subscription (service, token) ─► answer ─► variant for these parameters ─► response
//!              │            ▲ one blocking query
//!              └─────────► server
//! ```
//!
//! The routing that every node has lacks the checks, and nodes know no policies. So the node keeps the server's own
//! list for each service and token that its clients use, and applies the parameters to that. Only
//! [`fallback`] uses the routing.

mod answer;
mod budget;
mod fallback;
mod query;
mod subscription;
#[cfg(test)]
mod tests;

pub(super) use query::{Format, Nodes};

use agent_core::cluster::SessionStatus;
use agent_registry::RecentChanges;
use answer::{Answer, Encoded, RENDERING, RenderError};
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use budget::Budget;
use fallback::LastSession;
use futures::future::BoxFuture;
use http_util::HttpError;
use parking_lot::Mutex;
use query::Read;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use subscription::{Cached, Freshness, OFFLINE_MAX, Refresher, State, Subscription};
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

/// Each subscription holds one of the 4,096 requests that a server accepts from a node.
const SUBSCRIPTIONS_MAX: usize = 512;
/// At that limit, only a subscription that has been unread for this long makes room. Further reads are forwarded, so
/// that a client with more services does not replace one subscription after the other.
const EVICTABLE_AFTER: Duration = Duration::from_secs(60);
const TOKEN_BYTES_MAX: usize = 4096;
/// Memory for the servers' answers, and as much again for the responses derived from them.
const BUDGET_BYTES: usize = 32 << 20;
/// How many answers are received at the same time. They count towards the budget only when they are complete.
const DOWNLOADS_MAX: usize = 4;
/// How long a read waits for a server to confirm the node's copy before it is forwarded.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a read without a session waits for a server that has no leader, before it gets the fallback.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);
/// Marks a response of the fallback.
const SOURCE: HeaderName = HeaderName::from_static("x-meshctl-source");
const CACHE: HeaderName = HeaderName::from_static("x-cache");

/// Sends a request to a server.
pub(super) type Forward = Box<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

pub(super) struct ServiceCache {
    source: Source,
    nodes: Nodes,
    recent: Arc<RecentChanges>,
    last_session: LastSession,
    variants: Budget,
    subscriptions: Mutex<HashMap<Key, (Arc<Subscription>, AbortHandle)>>,
}

/// What all subscriptions share.
struct Source {
    forward: Forward,
    session: watch::Receiver<SessionStatus>,
    answers: Budget,
    downloads: Semaphore,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    /// As it is written in the path.
    service: String,
    token: Option<HeaderValue>,
}

/// Why the node has no response from its copy.
enum Miss {
    /// The request goes to a server with these further parameters, which replace earlier ones.
    Forward(&'static str),
    Error(HttpError),
}

impl ServiceCache {
    pub fn new(
        forward: Forward,
        session: watch::Receiver<SessionStatus>,
        nodes: Nodes,
        recent: Arc<RecentChanges>,
    ) -> Arc<Self> {
        let answers = Budget::new(BUDGET_BYTES);
        let downloads = Semaphore::new(DOWNLOADS_MAX);
        let source = Source { forward, session, answers, downloads };
        let variants = Budget::new(BUDGET_BYTES);
        let last_session = Default::default();
        let subscriptions = Mutex::default();
        Arc::new(Self { source, nodes, recent, last_session, variants, subscriptions })
    }

    /// Runs for as long as the agent does. `is_acl_disabled` asks a server, once in each session.
    pub async fn follow_sessions<F: Future<Output = bool>>(self: Arc<Self>, is_acl_disabled: impl Fn() -> F) {
        self.last_session.follow(self.source.session.clone(), is_acl_disabled).await;
    }

    /// Responds to any request for one of the two routes.
    pub async fn serve(self: &Arc<Self>, format: Format, request: Request) -> Response {
        let (mut parts, body) = request.into_parts();
        match self.answer(format, &mut parts).await {
            Ok(response) => response,
            Err(Miss::Error(error)) => error.into_response(),
            Err(Miss::Forward(parameters)) => {
                if !parameters.is_empty()
                    && let Ok(uri) = format!("{}{parameters}", parts.uri).parse()
                {
                    parts.uri = uri;
                }
                let is_cached = query::is_cached(&parts.uri);
                let mut response = (self.source.forward)(Request::from_parts(parts, body)).await;
                if is_cached && response.status().is_success() {
                    response.headers_mut().insert(CACHE, HeaderValue::from_static("MISS"));
                }
                response
            }
        }
    }

    async fn answer(self: &Arc<Self>, format: Format, parts: &mut Parts) -> Result<Response, Miss> {
        let key = Key::take(parts).filter(|_| parts.method == Method::GET).ok_or(Miss::Forward(""))?;
        let read = Read::parse(format, &parts.uri, &parts.headers, &self.nodes).ok_or(Miss::Forward(""))?;
        if read.is_cached {
            query::check_cache_control(&parts.headers).map_err(Miss::Error)?;
        }
        let has_session = self.source.has_session();
        if !has_session && let Some(cached) = Box::pin(self.fallback(&key, &read)).await {
            let mut response = self.respond(&cached, &read, false).await?;
            response.headers_mut().insert(SOURCE, HeaderValue::from_static("routing"));
            return Ok(response);
        }
        let is_own_change = has_session && read.index == 0 && self.recent.affect(&key.service);
        let subscription = self.subscribe(key).filter(|_| !is_own_change).ok_or(Miss::Forward(""))?;
        let (cached, is_hit) = match usable_now(&subscription, &read) {
            Some(cached) => (cached, true),
            None => Box::pin(wait(&subscription, &read)).await?,
        };
        subscription.on_read();
        self.respond(&cached, &read, is_hit).await
    }

    /// The read has done its waiting, so it does not block again if it is forwarded.
    async fn respond(&self, cached: &Cached, read: &Read, is_hit: bool) -> Result<Response, Miss> {
        if cached.has_expired() {
            return Err(Miss::Forward("&index=0"));
        }
        if read.max_stale.is_some_and(|limit| cached.last_contact() > limit) {
            return Err(Miss::Forward("&index=0&stale=false"));
        }
        match cached.answer.select(&read.selection, &self.variants).await {
            Ok(encoded) => Ok(response(cached, encoded, read.is_cached.then_some(is_hit))),
            Err(RenderError::Request(error)) => Err(Miss::Error(error)),
            Err(RenderError::Unavailable) => Err(Miss::Forward("&index=0")),
        }
    }

    /// The answer from the routing, if the caller may have it and there is no better one.
    async fn fallback(self: &Arc<Self>, key: &Key, read: &Read) -> Option<Cached> {
        let name = Some(key.service.replace("%40", "@")).filter(|name| !name.contains('%'))?;
        self.fallback_since(key)?;
        if let Some(subscription) = self.subscribe(key.clone()) {
            let mut states = subscription.state.subscribe();
            let _ = timeout(FALLBACK_DELAY, states.wait_for(|state| !matches!(state, State::Starting))).await;
            if matches!(&*states.borrow(), State::Failed(status, _) if !status.is_server_error()) {
                return None;
            }
        }
        if read.index >= fallback::INDEX && self.fallback_since(key).is_some() {
            // The routing changes only in a session.
            let mut session = self.source.session.clone();
            let _ = timeout(read.wait, session.wait_for(|session| session.connected_to.is_some())).await;
        }
        let since = self.fallback_since(key)?;
        let routing = self.nodes.routing.borrow().clone()?;
        let body = RENDERING.run(move || serde_json::to_vec(&fallback::entries(&routing, &name))).await.ok()?.ok()?;
        Some(Cached::offline(Answer::new(fallback::INDEX, self.variants.keep(body, 0)?), since))
    }

    /// When the session ended, if the fallback applies: the node has no copy for this key, and the token needs no
    /// filtering, as the newest word of a server on it says.
    fn fallback_since(&self, key: &Key) -> Option<Instant> {
        let ended = self.last_session.ended().filter(|ended| ended.at.elapsed() < OFFLINE_MAX)?;
        let subscriptions = self.subscriptions.lock();
        if self.source.has_session() || subscriptions.get(key).is_some_and(|(own, _)| own.verdict().is_some()) {
            return None;
        }
        let of_token = subscriptions.iter().filter(|(other, _)| other.token == key.token);
        let newest = || of_token.filter_map(|(_, (subscription, _))| subscription.verdict()).max_by_key(|(at, _)| *at);
        (ended.is_acl_disabled || newest().is_some_and(|(_, reads_all)| reads_all)).then_some(ended.at)
    }

    /// `None` if there is no room for another subscription.
    fn subscribe(self: &Arc<Self>, key: Key) -> Option<Arc<Subscription>> {
        let mut subscriptions = self.subscriptions.lock();
        if let Some((subscription, _)) = subscriptions.get(&key) {
            subscription.on_read();
            return Some(Arc::clone(subscription));
        }
        if subscriptions.len() >= SUBSCRIPTIONS_MAX {
            // Without servers, what is there cannot be replaced.
            if !self.source.has_session() {
                return None;
            }
            let unread = subscriptions.iter().map(|(key, (subscription, _))| (subscription.unread_for(), key));
            let (_, oldest) = unread.filter(|(time, _)| *time >= EVICTABLE_AFTER).max_by_key(|(time, _)| *time)?;
            let oldest = oldest.clone();
            subscriptions.remove(&oldest).into_iter().for_each(|(_, task)| task.abort());
        }
        let subscription = Arc::new(Subscription::new());
        let task = tokio::spawn(Arc::clone(self).refresh(key.clone(), Arc::clone(&subscription)));
        subscriptions.insert(key, (Arc::clone(&subscription), task.abort_handle()));
        Some(subscription)
    }

    async fn refresh(self: Arc<Self>, key: Key, subscription: Arc<Subscription>) {
        let last = Refresher::new(&self.source, &key, &subscription).run().await;
        let mut subscriptions = self.subscriptions.lock();
        if subscriptions.get(&key).is_some_and(|(current, _)| Arc::ptr_eq(current, &subscription)) {
            subscriptions.remove(&key);
        }
        if matches!(last, State::Failed(StatusCode::FORBIDDEN, _)) {
            // Those in standby have not heard of it, and would be used in an outage.
            for (_, (other, task)) in subscriptions.extract_if(|other, _| other.token == key.token) {
                task.abort();
                other.state.send_replace(last.clone());
            }
        }
        // Only now, so that a client that retries at once starts anew.
        subscription.state.send_replace(last);
    }
}

impl Source {
    fn has_session(&self) -> bool {
        self.session.borrow().connected_to.is_some()
    }
}

impl Key {
    /// Leaves the token in the request, for the case that it is forwarded.
    fn take(parts: &mut Parts) -> Option<Self> {
        let token = http_util::take_token(parts);
        token.iter().for_each(|token| http_util::set_token(parts, token));
        let token = match token {
            Some(token) => Some(HeaderValue::try_from(token).ok().filter(|token| token.len() <= TOKEN_BYTES_MAX)?),
            None => None,
        };
        Some(Self { service: parts.uri.path().rsplit_once('/')?.1.to_owned(), token })
    }
}

fn usable_now(subscription: &Subscription, read: &Read) -> Option<Cached> {
    match &*subscription.state.borrow() {
        State::Ready(cached) if cached.freshness != Freshness::Unconfirmed && cached.answer.index > read.index => {
            Some(cached.clone())
        }
        _ => None,
    }
}

/// Waits for a copy that may be used and, as long as the read allows, for a newer index than its own. Also returns
/// whether the node had that answer already.
async fn wait(subscription: &Subscription, read: &Read) -> Result<(Cached, bool), Miss> {
    let deadline = Instant::now() + read.wait;
    let mut states = subscription.state.subscribe();
    let first = weak_answer(&states.borrow());
    let mut previous = None;
    loop {
        let state = states.borrow_and_update().clone();
        match &state {
            State::Starting => drop(states.changed().await),
            State::Bypassed => return Err(Miss::Forward("")),
            State::Failed(status, text) => return Err(Miss::Error(HttpError::new(*status, &**text))),
            State::Ready(cached) if cached.freshness == Freshness::Unconfirmed => {
                subscription.request_refresh();
                let parameters = if Instant::now() < deadline { "" } else { "&index=0" };
                let _ = timeout(CONFIRM_TIMEOUT, states.changed()).await.map_err(|_| Miss::Forward(parameters))?;
            }
            State::Ready(cached) => {
                let answer = &cached.answer;
                // The token's permissions have changed, or the cluster was recovered from an older state.
                let is_replaced = |older: Arc<Answer>| answer.index <= older.index && answer.body != older.body;
                let is_new = answer.index > read.index || previous.replace(Arc::clone(answer)).is_some_and(is_replaced);
                if is_new || Instant::now() >= deadline {
                    return Ok((cached.clone(), first.ptr_eq(&Arc::downgrade(answer))));
                }
                let _ = timeout_at(deadline, states.changed()).await;
            }
        }
    }
}

/// Identifies the answer without keeping it in memory.
fn weak_answer(state: &State) -> Weak<Answer> {
    if let State::Ready(cached) = state { Arc::downgrade(&cached.answer) } else { Weak::new() }
}

/// `is_hit` is set if the client has asked for the cache's status.
fn response(cached: &Cached, Encoded { body, is_gzip }: Encoded, is_hit: Option<bool>) -> Response {
    const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
    const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
    const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
    const CONSISTENCY: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
    let text = HeaderValue::from_static;
    let has_leader = cached.has_leader && cached.freshness == Freshness::Current;
    let mut response = Response::new(Body::from(body));
    let headers = response.headers_mut();
    headers.reserve(10);
    headers.insert(header::CONTENT_TYPE, text("application/json"));
    headers.insert(INDEX, cached.answer.index.into());
    headers.insert(KNOWN_LEADER, text(if has_leader { "true" } else { "false" }));
    headers.insert(LAST_CONTACT, (cached.last_contact().as_millis() as u64).into());
    headers.insert(CONSISTENCY, text("stale"));
    if is_gzip {
        headers.insert(header::CONTENT_ENCODING, text("gzip"));
        headers.insert(header::VARY, text("accept-encoding"));
    }
    if let Some(is_hit) = is_hit {
        headers.insert(CACHE, text(if is_hit { "HIT" } else { "MISS" }));
        headers.extend(is_hit.then(|| (header::AGE, HeaderValue::from(cached.age().as_secs()))));
    }
    response
}
