//! `GET /v1/event/stream` sends one line of JSON with the events of each command, and a heartbeat after a quiet period.
//! [`super::grpc`] sends the same over gRPC. A client that cannot keep up gets an error, and the stream ends.
//!
//! Nomad's clients resume with `?index=N`, which starts at the oldest retained events if those at N are gone. With
//! `?after=N` the stream either misses nothing or is rejected, and its heartbeats carry the current index.

use super::Event;
use super::filter::{Filter, check_topic_syntax, parse_topic, select};
use api_core::request::AppState;
use api_core::request::origin::ForwardedBy;
use api_core::response::HttpError;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use catalog::{Catalog, Lagged};
use futures::{Stream, StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};
use server::NodeApi;
use server::ServerState;
use server::auth::acl::Caller;
use server::state::events::Reader;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Clients treat a stream that is silent for longer as broken.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn open(
    State(state): AppState,
    Extension(caller): Extension<Arc<Caller>>,
    forwarded_by: Option<Extension<ForwardedBy>>,
    Query(pairs): Query<Vec<(String, String)>>,
) -> Result<Response, HttpError> {
    let is_compatible = state.compatibility_mode();
    if is_compatible {
        for (_, topic) in pairs.iter().filter(|(name, _)| name == "topic") {
            check_topic_syntax(topic)?;
        }
    }
    let mut request = StreamRequest::parse(&pairs)?;
    if is_compatible {
        // A stream whose index is beyond the newest starts with the next events. Catch up before deciding that, because
        // this server may only be lagging.
        if request.index > state.snapshot().index().0 + 1 {
            state.read_barrier().await?;
        }
        request.follow_nomad(state.snapshot().index().0);
    }

    let content_type = if is_compatible { "application/json" } else { "application/x-ndjson" };
    let reports_index = request.reports_index;
    let subscription = request.start(&state, &caller, forwarded_by.is_some()).await?;
    let head = [("Content-Type", content_type.to_owned()), ("X-Nomad-Index", subscription.index().to_string())];
    let lines = subscribe(state, subscription).map(move |batch| Ok::<_, Infallible>(to_line(batch, reports_index)));
    Ok((head, Body::from_stream(lines)).into_response())
}

#[derive(Default)]
pub(crate) struct StreamRequest {
    /// Start at this index, or at the oldest retained events. 0 means only new events.
    index: u64,
    /// Start right after this index, or fail.
    pub after: Option<u64>,
    /// Whether heartbeats carry the index. Nomad's clients expect `{}`.
    reports_index: bool,
    pub filter: Filter,
}

impl StreamRequest {
    fn parse(pairs: &[(String, String)]) -> Result<Self, HttpError> {
        let mut request = Self::default();
        for (name, value) in pairs {
            match (name.as_str(), value.as_str()) {
                ("topic", value) => request.filter.topics.push(parse_topic(value)?),
                // Go clients may add the last four to every request. They have no effect on a stream.
                ("index" | "namespace", "") | ("region" | "wait" | "stale" | "pretty", _) => {}
                ("namespace", name) => request.filter.namespace = name.to_owned(),
                ("index", value) => request.index = index(value)?,
                ("after", "") => request.reports_index = true,
                ("after", value) => {
                    request.after = Some(index(value)?);
                    request.reports_index = true;
                }
                (name, value) => {
                    return Err(HttpError::bad_request(format!(
                        "unknown parameter `{name}={value}`: expected topic=TOPIC or topic=TOPIC:KEY, \
                         namespace, and after or index"
                    )));
                }
            }
        }
        if request.reports_index && request.index > 0 {
            Err(HttpError::bad_request("set either `after` or `index`, not both"))
        } else {
            Ok(request)
        }
    }

    /// In Nomad, a stream without an index starts at the oldest retained events, and one with an index beyond `newest`
    /// with the next ones.
    fn follow_nomad(&mut self, newest: u64) {
        self.filter.is_compatible = true;
        if !self.reports_index {
            self.index = self.index.clamp(1, newest + 1);
        }
    }

    /// Subscribes to the events that the caller may read. `is_forwarded` means that a node forwarded the request.
    pub async fn start(
        mut self,
        state: &ServerState,
        caller: &Arc<Caller>,
        is_forwarded: bool,
    ) -> Result<Subscription, HttpError> {
        // A task gets what its identity allows, as with other requests through its node.
        let is_restricted_node = is_forwarded && state.node_api() != NodeApi::Everything && caller.task().is_none();

        // Nomad's API must not be a way around Consul's ACLs.
        let is_consuls = |(topic, _): &&(String, String)| ["Key", "Session", "Intention"].contains(&topic.as_str());
        if let Some((topic, _)) = self.filter.topics.iter().find(is_consuls)
            && state.acl_enforcement().hides_consul_data_from(caller)
        {
            return Err(HttpError::forbidden(format!(
                "Permission denied: topic `{topic}` is subject to Consul's ACLs; use a blocking query of Consul's API"
            )));
        }
        self.filter.restrict_to(caller, is_restricted_node)?;

        // Find the position in the event log. With `after`, a position whose events are gone is an error.
        let gone = |lagged: Lagged| HttpError::new(StatusCode::GONE, lagged.to_string());
        let seen = self.after.unwrap_or(self.index.saturating_sub(1));
        if seen > state.snapshot().index().0 {
            // The position may come from another server, or from before the cluster was recovered to an older state.
            state.read_barrier().await?;
            if seen > state.snapshot().index().0 {
                return Err(gone(Lagged { seen }));
            }
        }
        let reader = match self.after {
            Some(seen) => state.events().read_after(seen).map_err(gone)?,
            None => state.events().read_from(self.index),
        };
        Ok(Subscription { reader, filter: self.filter, heartbeat_at: Instant::now() + HEARTBEAT_INTERVAL })
    }
}

fn index(text: &str) -> Result<u64, HttpError> {
    text.parse().map_err(|_| HttpError::bad_request(format!("Unable to parse index: Invalid index `{text}`")))
}

/// A client's filter and its position in the event log.
pub(crate) struct Subscription {
    reader: Reader,
    filter: Filter,
    /// When the next heartbeat is due, unless events come first.
    heartbeat_at: Instant,
}

/// The events of one command. Empty for a heartbeat.
#[derive(Debug, PartialEq)]
pub(crate) struct EventBatch {
    /// Everything up to this index has been read.
    pub index: u64,
    pub events: Vec<Event>,
}

impl Subscription {
    /// Everything up to this index has been read.
    pub fn index(&self) -> u64 {
        self.reader.seen()
    }

    /// `latest` returns the current catalog.
    async fn next(&mut self, latest: impl Fn() -> Catalog) -> Result<EventBatch, Lagged> {
        let events = loop {
            let batch = tokio::select! {
                // The heartbeat comes first, because events that the filter drops may arrive continuously.
                biased;
                () = sleep_until(self.heartbeat_at) => break Vec::new(),
                batch = self.reader.next() => batch?,
            };
            let events = select(&batch, &self.filter, &latest());
            if !events.is_empty() {
                break events;
            }
        };
        self.heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        Ok(EventBatch { index: self.index(), events })
    }
}

/// Yields batches until the client lags behind or this server stops.
pub(crate) fn subscribe(
    state: Arc<ServerState>,
    subscription: Subscription,
) -> impl Stream<Item = Result<EventBatch, Lagged>> + Send + 'static {
    stream::unfold(Some((state, subscription)), |open| async move {
        let (state, mut subscription) = open?;
        let next = tokio::select! {
            next = subscription.next(|| state.snapshot()) => next,
            () = state.stopped() => return None,
        };

        // After an error, the stream yields it and then ends.
        let is_over = next.is_err();
        Some((next, (!is_over).then_some((state, subscription))))
    })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct BatchJson<'a> {
    events: Vec<EventJson<'a>>,
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventJson<'a> {
    filter_keys: &'a [String],
    index: u64,
    key: &'a str,
    namespace: &'a str,
    payload: &'a Value,
    topic: &'a str,
    #[serde(rename = "Type")]
    kind: &'a str,
}

impl<'a> EventJson<'a> {
    fn new(event: &'a Event, index: u64) -> Self {
        let Event { topic, namespace, kind, key, filter_keys, payload } = event;
        Self { filter_keys, index, key, namespace, payload, topic, kind }
    }
}

fn to_line(batch: Result<EventBatch, Lagged>, reports_index: bool) -> Bytes {
    match batch {
        Err(lagged) => line_of(&json!({ "Error": lagged.to_string() })),
        Ok(EventBatch { events, .. }) if events.is_empty() && !reports_index => line_of(&json!({})),
        Ok(EventBatch { index, events }) => {
            line_of(&BatchJson { events: events.iter().map(|event| EventJson::new(event, index)).collect(), index })
        }
    }
}

fn line_of(value: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(value).expect("all keys are strings");
    line.push(b'\n');
    line.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Index;
    use server::state::events::Events;
    use server::state::fixtures::node;

    fn parse(pairs: &[(&str, &str)]) -> Result<StreamRequest, HttpError> {
        let pairs: Vec<_> = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        StreamRequest::parse(&pairs)
    }

    #[test]
    fn start_position_is_parsed_from_index_and_after() {
        let standard =
            [("index", "7"), ("namespace", "*"), ("region", "eu"), ("wait", "60000ms"), ("stale", ""), ("pretty", "")];
        let position = |pairs: &[(&str, &str)]| {
            let request = parse(pairs).unwrap();
            (request.index, request.after, request.reports_index)
        };
        assert_eq!(position(&standard), (7, None, false));
        // Go's client always sends an index.
        assert_eq!(position(&[("index", "0"), ("after", "7")]), (0, Some(7), true));
        assert_eq!(position(&[("after", "")]), (0, None, true));
        for invalid in
            [&[("topic", "Jobs")][..], &[("index", "-1")], &[("filter", "x")], &[("index", "7"), ("after", "7")]]
        {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn nomads_streams_start_at_the_closest_retained_index() {
        let start = |pairs: &[(&str, &str)]| {
            let mut request = parse(pairs).unwrap();
            request.follow_nomad(40);
            request.index
        };
        assert_eq!([start(&[]), start(&[("index", "0")]), start(&[("index", "7")])], [1, 1, 7]);
        assert_eq!(start(&[("index", "9223372036854775807")]), 41);
        assert_eq!(start(&[("after", "")]), 0, "meshctl's own clients get only new events");
        assert!(check_topic_syntax("Evaluation:::*").is_err() && check_topic_syntax("Key:a:b").is_ok());
    }

    /// The subscribed topic is quiet, while other events arrive continuously and evict old ones.
    #[tokio::test(start_paused = true)]
    async fn quiet_subscription_gets_heartbeats_with_its_index() {
        let at = |index| {
            let nodes = vec![Arc::new(model::Node { epoch: model::Epoch(index), ..node(1) })];
            Catalog::from_image(CatalogImage { index: Index(index), nodes, ..CatalogImage::default() })
        };
        let events = Events::new();
        let started = Instant::now();
        let filter = parse(&[("topic", "Job")]).unwrap().filter;
        let mut subscription =
            Subscription { reader: events.read_from(0), filter, heartbeat_at: Instant::now() + HEARTBEAT_INTERVAL };
        let writing = async {
            for index in 1..=u64::MAX {
                events.record(&at(index - 1), &at(index), 0);
                tokio::time::sleep(HEARTBEAT_INTERVAL / 4).await;
            }
        };
        let batch = tokio::select! {
            batch = subscription.next(Catalog::default) => batch.unwrap(),
            () = writing => unreachable!("the writer never stops"),
        };
        assert_eq!(batch, EventBatch { index: 4, events: Vec::new() });
        assert_eq!(to_line(Ok(EventBatch { index: 4, events: Vec::new() }), false), "{}\n");
        assert_eq!(to_line(Ok(batch), true), "{\"Events\":[],\"Index\":4}\n");
        assert!(started.elapsed() < HEARTBEAT_INTERVAL * 2);
    }
}
