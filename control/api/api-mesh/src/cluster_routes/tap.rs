//! `/v1/mesh/cluster/tap`: follows the taps of many nodes, and merges them into one stream.
//!
//! Each node has a task, which ends with the response. A slow reader holds these tasks up, so that the nodes drop
//! events and count them; this server keeps no more than [`QUEUE_MAX`] lines.

use super::{NodeError, ask_node, permitted_namespaces, with_query};
use acl::Capability;
use api_core::lookup::find_node;
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError};
use axum::body::{Body, to_bytes};
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use futures::{Stream, StreamExt, stream};
use model::{Node, NodeStatus};
use nomad_api::routes::tap::{TICK, TapLine, TapQuery, TapSelection, Throttle};
use ordered::SharedSort;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

/// Concurrent taps at one server.
const TAPS_MAX: usize = 4;
const NODES_MAX: usize = 64;
/// Events per second that the nodes of one tap may send together.
const INBOUND_RATE_MAX: u32 = 5000;
const QUEUE_MAX: usize = 256;
const LINE_BYTES_MAX: usize = 64 << 10;
/// A node sends a line in every [`TICK`].
const SILENCE_MAX: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

static TAPS: Semaphore = Semaphore::const_new(TAPS_MAX);

/// Why a node's stream has ended.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error(transparent)]
    Open(#[from] NodeError),
    #[error("{0}")]
    Refused(String),
    #[error("its agent has sent nothing for {} s", SILENCE_MAX.as_secs())]
    Silent,
    #[error("the connection to its agent was closed")]
    Closed,
    #[error("its agent has sent an invalid line")]
    Invalid,
}

/// Passes the events of one node on.
struct Follower {
    node: String,
    selection: Arc<TapSelection>,
    lines: mpsc::Sender<TapLine>,
    is_interrupted: bool,
}

pub(crate) async fn follow(State(state): AppState, options: QueryOptions, Query(query): Query<TapQuery>) -> ApiResult {
    if query.namespaces.is_some() {
        return Err(HttpError::bad_request("`namespaces` is for an agent's tap; use `namespace` here"));
    }
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let query = TapQuery { namespaces: permitted_namespaces(&catalog, &options, Capability::ReadLogs)?, ..query };
    let selection = Arc::new(query.parse().map_err(|error| HttpError::bad_request(error.to_string()))?);
    let (nodes, mut coverage) = match options.get("node_id") {
        Some(id) => find_node(&catalog, id).map(|node| (vec![&**node], format!("following node {}", node.name)))?,
        None => choose_nodes(&catalog),
    };
    // It is no error, because the service may be about to start.
    let is_known = |key: &str| selection.covers(key) && catalog.services().instances_of(key).next().is_some();
    if let Some(key) = query.service.as_deref().filter(|key| !is_known(key)) {
        coverage += &format!("; the service `{key}` is unknown or has no instance, so check its name and namespace");
    }

    let permit = TAPS.try_acquire().map_err(|_| {
        let message = format!("too many taps at this server (limit {TAPS_MAX}); end one and try again");
        HttpError::new(StatusCode::TOO_MANY_REQUESTS, message)
    })?;

    // The nodes share the inbound limit equally. Each of them gets a task that follows its tap.
    let rate = selection.rate.min(INBOUND_RATE_MAX / nodes.len().max(1) as u32);
    let target: Arc<str> = with_query("/v1/client/tap", TapQuery { rate: Some(rate), ..query }.parameters()).into();
    let (lines, received) = mpsc::channel(QUEUE_MAX);
    let mut tasks = JoinSet::new();
    for node in nodes {
        let state = Arc::clone(&state);
        let target = Arc::clone(&target);
        let id = node.id;
        let follower = Follower::new(&node.name, Arc::clone(&selection), lines.clone());
        tasks.spawn(async move { follower.run(|| ask_node(&state, id, &target)).await });
    }

    // The stream begins with a notice of which nodes it covers. It owns the permit and the tasks, so the permit is
    // released and the tasks are aborted when the response is dropped.
    let first = stream::iter([TapLine::Notice { node: String::new(), message: coverage }]);
    let lines = first.chain(throttled(received, selection.rate)).take_until(state.stopped()).map(move |line| {
        let _held = (&permit, &tasks);
        serde_json::to_string(&line).map(|line| line + "\n")
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response())
}

/// The nodes to follow, and a sentence that says which are left out.
fn choose_nodes(catalog: &Catalog) -> (Vec<&Node>, String) {
    let nodes =
        catalog.nodes().iter().map(|node| &**node).filter(|node| node.runs_tasks() && node.status != NodeStatus::Down);
    let (mut ready, absent): (Vec<&Node>, Vec<&Node>) = nodes.partition(|node| node.status == NodeStatus::Ready);
    let text = coverage(ready.len(), absent.len());
    ready.shared_sort_by_key(|node| &node.name);
    ready.truncate(NODES_MAX);
    (ready, text)
}

fn coverage(ready: usize, absent: usize) -> String {
    let followed = match ready {
        1 => "following 1 node".to_owned(),
        0..=NODES_MAX => format!("following {ready} nodes"),
        _ => format!("following the first {NODES_MAX} of {ready} nodes by name; select another with -node"),
    };
    if absent == 0 { followed } else { format!("{followed}; left out {absent} whose agent is not connected") }
}

/// Limits the rate of the lines, and ends when no node is left.
fn throttled(lines: mpsc::Receiver<TapLine>, rate: u32) -> impl Stream<Item = TapLine> {
    let mut ticks = interval_at(Instant::now() + TICK, TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    stream::unfold((lines, ticks, Throttle::new(rate)), async |(mut lines, mut ticks, mut throttle)| {
        loop {
            let admitted = tokio::select! {
                line = lines.recv() => throttle.admit(line?),
                _ = ticks.tick() => Some(throttle.tick()),
            };
            if let Some(line) = admitted {
                return Some((line, (lines, ticks, throttle)));
            }
        }
    })
}

impl Follower {
    fn new(node: &str, selection: Arc<TapSelection>, lines: mpsc::Sender<TapLine>) -> Self {
        Self { node: node.to_owned(), selection, lines, is_interrupted: false }
    }

    /// Says once that the node is lost, and tries again until it is back.
    async fn run<F: Future<Output = Result<Response, NodeError>>>(mut self, open: impl Fn() -> F) {
        loop {
            let Err(interruption) = self.relay(open()).await;
            if !std::mem::replace(&mut self.is_interrupted, true) {
                self.notify(format!("left out: {interruption}")).await;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn relay(
        &mut self,
        opening: impl Future<Output = Result<Response, NodeError>>,
    ) -> Result<std::convert::Infallible, Interruption> {
        let response = opening.await?;
        if !response.status().is_success() {
            let text = timeout(SILENCE_MAX, to_bytes(response.into_body(), LINE_BYTES_MAX)).await;
            let text = text.map_err(|_| Interruption::Silent)?.map_err(|_| Interruption::Invalid)?;
            return Err(Interruption::Refused(String::from_utf8_lossy(&text).into_owned()));
        }

        // A chunk may end within a line, whose beginning then waits in `pending` for the rest.
        let mut chunks = response.into_body().into_data_stream();
        let mut pending = Vec::new();
        loop {
            let chunk = timeout(SILENCE_MAX, chunks.next()).await.map_err(|_| Interruption::Silent)?;
            pending.extend_from_slice(&chunk.and_then(Result::ok).ok_or(Interruption::Closed)?);
            let complete = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            for line in pending[..complete].split_inclusive(|byte| *byte == b'\n') {
                self.pass_on(serde_json::from_slice(line).map_err(|_| Interruption::Invalid)?).await;
            }
            pending.drain(..complete);
            if pending.len() > LINE_BYTES_MAX {
                return Err(Interruption::Invalid);
            }
        }
    }

    /// A node speaks only for itself, and only of what it was asked for.
    async fn pass_on(&mut self, mut line: TapLine) {
        if std::mem::take(&mut self.is_interrupted) {
            self.notify("following again".to_owned()).await;
        }
        match &mut line {
            TapLine::Request(request) if !self.selection.covers(&request.service) => return,
            TapLine::Flow(flow) if !self.selection.covers(&flow.service) => return,
            TapLine::Request(request) => request.node.clone_from(&self.node),
            TapLine::Flow(flow) => flow.node.clone_from(&self.node),
            TapLine::Notice { node, .. } => node.clone_from(&self.node),
            TapLine::Skipped { .. } | TapLine::Heartbeat => {}
        }
        // The task ends with the receiver.
        let _ = self.lines.send(line).await;
    }

    async fn notify(&self, message: String) {
        let _ = self.lines.send(TapLine::Notice { node: self.node.clone(), message }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use serde_json::json;
    use std::collections::VecDeque;
    use std::convert::Infallible;

    type Opened = Result<Response, NodeError>;

    fn flow(service: &str) -> String {
        let flow = json!({ "Type": "flow", "TimeMs": 1, "Node": "forged", "Protocol": "tcp", "Client": "10.0.0.1:1",
            "Caller": "", "Destination": "10.0.0.2:80", "Service": service, "Instance": null, "Reason": "" });
        format!("{flow}\n")
    }

    /// A stream that falls silent after these chunks.
    fn open(chunks: Vec<String>) -> Opened {
        Ok(Body::from_stream(stream::iter(chunks).chain(stream::pending()).map(Ok::<_, Infallible>)).into_response())
    }

    /// What a reader gets of a node that answers like this and then stays away, without heartbeats.
    async fn read(answers: Vec<Opened>, rate: u32) -> Vec<String> {
        let query = TapQuery { namespaces: Some("default".to_owned()), ..TapQuery::default() };
        let (lines, received) = mpsc::channel(QUEUE_MAX);
        let answers = Mutex::new(VecDeque::from(answers));
        let follower = Follower::new("n1", Arc::new(query.parse().unwrap()), lines);
        let away = || Err(NodeError::Request(HttpError::internal("unreachable")));
        let next = || std::future::ready(answers.lock().pop_front().unwrap_or_else(away));
        let following = tokio::time::timeout(Duration::from_secs(60), follower.run(next));
        let (_, lines) = tokio::join!(following, throttled(received, rate).collect::<Vec<_>>());
        let text = |line| match line {
            TapLine::Flow(flow) => Some(format!("{}: {}", flow.node, flow.service)),
            TapLine::Notice { node, message } => Some(format!("{node}: {message}")),
            TapLine::Skipped { count } => Some(format!("skipped {count}")),
            TapLine::Request(_) | TapLine::Heartbeat => None,
        };
        lines.into_iter().filter_map(text).collect()
    }

    const SILENT: &str = "n1: left out: its agent has sent nothing for 10 s";

    #[tokio::test(start_paused = true)]
    async fn a_lost_node_is_reported_once_and_followed_again() {
        let gone = || Err(NodeError::Request(HttpError::internal("unreachable")));
        let answers = vec![Ok(flow("a").into_response()), gone(), gone(), open(vec![flow("b")])];
        let closed = "n1: left out: the connection to its agent was closed";
        assert_eq!(read(answers, 9).await, ["n1: a", closed, "n1: following again", "n1: b", SILENT]);
    }

    #[tokio::test(start_paused = true)]
    async fn lines_are_reassembled_filtered_and_limited() {
        let text = [flow("secret@team"), flow(""), flow("web").repeat(1000)].concat();
        let chunks = text.as_bytes().chunks(70).map(|chunk| String::from_utf8_lossy(chunk).into_owned()).collect();
        assert_eq!(read(vec![open(chunks)], 2).await, ["n1: web", "n1: web", "skipped 998", SILENT]);
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_and_endless_lines_interrupt_a_node() {
        let refusal = Ok((StatusCode::TOO_MANY_REQUESTS, "too many taps").into_response());
        assert_eq!(read(vec![refusal], 1).await, ["n1: left out: too many taps"]);
        let endless = open(vec!["x".repeat(LINE_BYTES_MAX + 1)]);
        assert_eq!(read(vec![endless], 1).await, ["n1: left out: its agent has sent an invalid line"]);
    }

    #[test]
    fn the_first_line_says_which_nodes_are_left_out() {
        assert_eq!(coverage(1, 0), "following 1 node");
        assert_eq!(
            coverage(5000, 2),
            "following the first 64 of 5000 nodes by name; select another with -node; left out 2 whose agent is not \
             connected"
        );
    }
}
