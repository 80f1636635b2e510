//! Reports the requests that this agent serves itself to a server, which writes them to its audit log. Forwarded requests
//! are recorded by the server that gets them.
//!
//! Reports wait in memory, and are sent in batches. Only with enforced delivery does a request wait for one.

use super::ApiState;
use audit::route::{self, BodyNames};
use audit::{AuditOutcome, Entry, Kind, LocalCaller, NodeReport, NodeRequest, RateLimit};
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use http_util::{BodyCopy, HttpError, RefusalReason, Source};
use model::acl::Api;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const QUEUE_MAX: usize = 8192;
const BATCH_MAX: usize = 512;
/// Anything longer is no token, and no filter needs more of a path.
const TOKEN_BYTES_MAX: usize = 4096;
const PATH_BYTES_MAX: usize = 512;
const LINGER: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const SEND_TIMEOUT: Duration = Duration::from_secs(15);
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// Shorter delays are not worth mentioning in a line.
const DELAY_MIN: Duration = Duration::from_secs(1);

pub(crate) struct AuditQueue {
    started: Instant,
    state: Mutex<Pending>,
    on_queued: Notify,
}

#[derive(Default)]
struct Pending {
    requests: VecDeque<(Instant, NodeRequest)>,
    dropped: u64,
    /// For refusals, and for other requests without effect.
    limits: [RateLimit; 2],
}

/// A request whose handler runs. If it is dropped meanwhile, because the client has gone away, it reports that.
struct Running<'a> {
    queue: &'a AuditQueue,
    request: Option<NodeRequest>,
    body: Option<BodyCopy>,
}

impl Default for AuditQueue {
    fn default() -> Self {
        Self { started: Instant::now(), state: Mutex::default(), on_queued: Notify::new() }
    }
}

/// Middleware around authorization and the handler.
pub(super) async fn record(State((agent, api)): State<(ApiState, Api)>, request: Request, next: Next) -> Response {
    let settings = &agent.config.audit;
    let Some(pattern) = request.extensions().get::<MatchedPath>().cloned().filter(|_| settings.enabled) else {
        return next.run(request).await;
    };
    let (mut request, described) = describe(&agent, api, pattern.as_str(), request);
    let is_wanted = described.entry.kind != Kind::Read || settings.all_requests;
    // Consul's API has to work without servers: programs register and keep their services there.
    if is_wanted && settings.is_enforced && api == Api::Nomad && !agent.audit.is_flooded_by(&described.entry) {
        let entry = Entry { result: AuditOutcome::Received, ..described.entry.clone() };
        let report = NodeReport { requests: vec![NodeRequest { entry, ..described.clone() }], dropped: 0 };
        if let Err(error) = send(&agent, &report).await {
            let text = format!("the request was not run: delivery to the audit log is enforced: {}", error.text());
            return HttpError::internal(text).into_response();
        }
    }
    let body = route::has_object_in_body(pattern.as_str()).then(|| BodyCopy::attach(&mut request));
    let mut running = Running { queue: &agent.audit, request: Some(described), body };
    let response = next.run(request).await;
    if let Some(mut request) = running.take() {
        let entry = &mut request.entry;
        entry.status = response.status().as_u16();
        entry.result = AuditOutcome::of(entry.kind, entry.status);
        entry.reason = response.extensions().get::<RefusalReason>().map(|reason| reason.0.clone()).unwrap_or_default();
        if is_wanted || entry.result == AuditOutcome::Refused {
            agent.audit.push(request);
        }
    }
    response
}

/// Sends the queue to the servers, for as long as the agent runs.
pub fn send_reports(agent: ApiState) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let queue = &agent.audit;
        let sending = async {
            loop {
                queue.on_queued.notified().await;
                sleep(LINGER).await;
                while let Some((report, count)) = queue.next_report() {
                    match send(&agent, &report).await {
                        Err(error) if error.status().is_server_error() || error.status().as_u16() == 429 => {
                            sleep(RETRY_DELAY).await;
                        }
                        // A report that the server rejects would be rejected again.
                        _ => queue.remove(count, report.dropped),
                    }
                }
            }
        };
        let summarizing = async {
            loop {
                sleep(SUMMARY_INTERVAL).await;
                queue.push_summaries();
            }
        };
        tokio::join!(sending, summarizing);
    })
}

fn describe(agent: &ApiState, api: Api, pattern: &str, request: Request) -> (Request, NodeRequest) {
    let (parts, body) = request.into_parts();
    let method = parts.method.as_str();
    let path = parts.uri.path();
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let mut entry = route::describe(route::kind(method, pattern, path), method, pattern, target);
    entry.api = if api == Api::Consul { "consul" } else { "nomad" }.to_owned();
    entry.source = Source::of(&parts.extensions).map(|source| source.to_string()).unwrap_or_default();
    let tokens = agent.authorizer.tokens();
    let token =
        http_util::take_token(&mut parts.clone()).or_else(|| tokens.default_token().filter(|_| api == Api::Consul));
    let local_caller = match token.as_deref() {
        Some(secret) if agent.authorizer.is_root(secret) => Some(LocalCaller::Root),
        Some(secret) if tokens.is_recovery(secret) => Some(LocalCaller::RecoveryToken),
        _ => None,
    };
    let prefix = |text: &str, bytes_max: usize| text[..text.floor_char_boundary(bytes_max)].to_owned();
    let token = token.filter(|_| local_caller.is_none()).map(|token| prefix(&token, TOKEN_BYTES_MAX));
    let described = NodeRequest { token, local_caller, path: prefix(path, PATH_BYTES_MAX), entry };
    (Request::from_parts(parts, body), described)
}

async fn send(agent: &ApiState, report: &NodeReport) -> Result<(), HttpError> {
    let request = Request::post(audit::REPORT_PATH).body(Body::from(http_util::encode_json(report, false)?));
    let request = request.map_err(|error| HttpError::internal(error.to_string()))?;
    let sent = async { http_util::forward(agent.servers.open_http_stream().await?, request).await };
    let status = timeout(SEND_TIMEOUT, sent).await.map_err(|_| HttpError::internal("no server answered"))??.status();
    if status.is_success() { Ok(()) } else { Err(HttpError::new(status, format!("a server answered {status}"))) }
}

impl Running<'_> {
    fn take(&mut self) -> Option<NodeRequest> {
        let mut request = self.request.take()?;
        if let Some(names) = self.body.as_ref().and_then(BodyCopy::parse::<BodyNames>) {
            request.entry.object = names.object();
        }
        Some(request)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(mut request) = self.take().filter(|request| matches!(request.entry.kind, Kind::Write | Kind::Exec))
        {
            request.entry.result = AuditOutcome::Unknown;
            request.entry.reason = "the connection ended before the response".to_owned();
            self.queue.push(request);
        }
    }
}

impl AuditQueue {
    fn push(&self, mut request: NodeRequest) {
        let entry = &mut request.entry;
        let mut state = self.state.lock();
        // The agent cannot tell whether an aborted request had a valid token.
        let is_limited = (400..500).contains(&entry.status) || entry.result == AuditOutcome::Unknown;
        if is_limited
            && !state.limits[usize::from(entry.result != AuditOutcome::Refused)].admit(self.started.elapsed(), entry)
        {
            return;
        }
        entry.clip();
        if state.requests.len() < QUEUE_MAX {
            state.requests.push_back((Instant::now(), request));
        } else {
            state.dropped += 1;
        }
        self.on_queued.notify_one();
    }

    fn is_flooded_by(&self, entry: &Entry) -> bool {
        self.state.lock().limits[0].is_suppressing(entry)
    }

    fn push_summaries(&self) {
        for (limit, result) in [AuditOutcome::Refused, AuditOutcome::Failed].into_iter().enumerate() {
            let entries = self.state.lock().limits[limit].take_summaries(self.started.elapsed(), result);
            entries.into_iter().for_each(|entry| self.push(NodeRequest { entry, ..NodeRequest::default() }));
        }
    }

    /// The oldest requests, and how many they are. They stay in the queue until [`Self::remove`].
    fn next_report(&self) -> Option<(NodeReport, usize)> {
        let state = self.state.lock();
        let with_delay = |(at, request): &(Instant, NodeRequest)| {
            let mut request = request.clone();
            let delay = Some(at.elapsed()).filter(|delay| *delay >= DELAY_MIN).unwrap_or_default();
            request.entry.delay_ms = delay.as_millis().try_into().unwrap_or(u64::MAX);
            request
        };
        let requests: Vec<_> = state.requests.iter().take(BATCH_MAX).map(with_delay).collect();
        let count = requests.len();
        (count > 0 || state.dropped > 0).then_some((NodeReport { requests, dropped: state.dropped }, count))
    }

    fn remove(&self, count: usize, dropped: u64) {
        let mut state = self.state.lock();
        state.requests.drain(..count);
        state.dropped -= dropped;
        if state.requests.is_empty() {
            state.requests.shrink_to(BATCH_MAX);
        }
    }
}
