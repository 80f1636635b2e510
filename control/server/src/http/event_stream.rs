//! Streams of events. `GET /v1/event/stream` sends one line of JSON with the changes of each command, and a line without
//! any after a quiet period; [`super::event_rpc`] sends the same as gRPC. A reader that cannot keep up gets an error, and
//! the stream ends.
//!
//! Nomad's clients resume with `?index=N`, which begins at the oldest events left if those at N are gone. With
//! `?after=N` a stream misses nothing, or it is refused, and its idle lines say how far the client has read.

use super::answer::HttpError;
use super::consul::sessions::ForwardedBy;
use super::events::{Event, Filter, select, topic};
use crate::NodeApi;
use crate::auth::acl::Caller;
use crate::raft::replica::ServerState;
use crate::state::events::Reader;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use catalog::{Catalog, Lagged};
use futures::{Stream, StreamExt, stream};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Maximum time between two parts of a stream. Clients take one that is silent for longer for a broken one.
const IDLE_MAX: Duration = Duration::from_secs(10);

pub(super) async fn open(
    State(member): State<Arc<ServerState>>,
    Extension(caller): Extension<Arc<Caller>>,
    through: Option<Extension<ForwardedBy>>,
    Query(pairs): Query<Vec<(String, String)>>,
) -> Result<Response, HttpError> {
    let request = Request::read(&pairs)?;
    let wants_places = request.wants_places;
    let reading = request.begin(&member, &caller, through.is_some()).await?;
    let head = [("Content-Type", "application/x-ndjson".to_owned()), ("X-Nomad-Index", reading.seen().to_string())];
    let lines = follow(member, reading).map(move |told| Ok::<_, Infallible>(line(told, wants_places)));
    Ok((head, Body::from_stream(lines)).into_response())
}

#[derive(Default)]
pub(super) struct Request {
    /// Where to begin, or at the oldest events that are left. 0: only new ones.
    index: u64,
    /// Begin right after this index, or not at all.
    pub after: Option<u64>,
    /// Whether idle lines say how far the client has read. Nomad's clients expect `{}`.
    wants_places: bool,
    pub filter: Filter,
}

impl Request {
    fn read(pairs: &[(String, String)]) -> Result<Self, HttpError> {
        let mut request = Self::default();
        for (name, value) in pairs {
            match (name.as_str(), value.as_str()) {
                ("topic", value) => request.filter.topics.push(topic(value)?),
                // Go clients may add the last four to every request. They have no effect on a stream.
                ("index" | "namespace", "") | ("region" | "wait" | "stale" | "pretty", _) => {}
                ("namespace", name) => request.filter.namespace = name.to_owned(),
                ("index", value) => request.index = index(value)?,
                ("after", "") => request.wants_places = true,
                ("after", value) => (request.after, request.wants_places) = (Some(index(value)?), true),
                (name, value) => {
                    return Err(HttpError::bad_request(format!(
                        "`{name}={value}` is not known here; give topic=TOPIC or topic=TOPIC:KEY, namespace, and after or \
                         index"
                    )));
                }
            }
        }
        match request.wants_places && request.index > 0 {
            true => Err(HttpError::bad_request("give `after` or `index`, not both")),
            false => Ok(request),
        }
    }

    /// Begins to read what the caller may know. `is_through_node`: a node has passed the request on.
    pub async fn begin(
        mut self,
        member: &ServerState,
        caller: &Arc<Caller>,
        is_through_node: bool,
    ) -> Result<Reading, HttpError> {
        // A task gets through its node what its identity allows, as with other requests.
        let is_of_node = is_through_node && member.node_api != NodeApi::Everything && caller.task().is_none();
        self.filter.keep_to(caller, is_of_node)?;
        let gone = |overtaken: Lagged| HttpError::new(StatusCode::GONE, overtaken.to_string());
        let seen = self.after.unwrap_or(self.index.saturating_sub(1));
        if seen > member.snapshot().index().0 {
            // The position may come from another server, or from before the cluster was recovered to an older state.
            member.read_barrier().await?;
            if seen > member.snapshot().index().0 {
                return Err(gone(Lagged { seen }));
            }
        }
        let reader = match self.after {
            Some(seen) => member.events.read_after(seen).map_err(gone)?,
            None => member.events.read_from(self.index),
        };
        Ok(Reading { reader, filter: self.filter, due: Instant::now() + IDLE_MAX })
    }
}

fn index(text: &str) -> Result<u64, HttpError> {
    text.parse().map_err(|_| HttpError::bad_request(format!("Invalid index `{text}`")))
}

/// A client's stream: what it asked for and how far it has read.
pub(super) struct Reading {
    reader: Reader,
    filter: Filter,
    /// When the client has to hear something, if there are no events until then.
    due: Instant,
}

/// The events that one command has caused, or none after a quiet period.
#[derive(Debug, PartialEq)]
pub(super) struct Told {
    /// Everything up to this index has been read.
    pub index: u64,
    pub events: Vec<Event>,
}

impl Reading {
    /// Everything up to this index has been read.
    pub fn seen(&self) -> u64 {
        self.reader.seen()
    }

    /// `newest` is the catalog as of now.
    async fn next(&mut self, newest: impl Fn() -> Catalog) -> Result<Told, Lagged> {
        let events = loop {
            let batch = tokio::select! {
                // First, because others' events may come without a pause.
                biased;
                () = sleep_until(self.due) => break Vec::new(),
                batch = self.reader.next() => batch?,
            };
            let events = select(&batch, &self.filter, &newest());
            if !events.is_empty() {
                break events;
            }
        };
        self.due = Instant::now() + IDLE_MAX;
        Ok(Told { index: self.seen(), events })
    }
}

/// Reads until the reader was too slow, or this server stops.
pub(super) fn follow(
    member: Arc<ServerState>,
    reading: Reading,
) -> impl Stream<Item = Result<Told, Lagged>> + Send + 'static {
    stream::unfold(Some((member, reading)), |state| async move {
        let (member, mut reading) = state?;
        let next = tokio::select! {
            next = reading.next(|| member.snapshot()) => next,
            () = crate::rpc::until(member.stop.clone()) => return None,
        };
        let is_over = next.is_err();
        Some((next, (!is_over).then_some((member, reading))))
    })
}

fn line(told: Result<Told, Lagged>, wants_places: bool) -> Bytes {
    let value = match told {
        Err(overtaken) => json!({ "Error": overtaken.to_string() }),
        Ok(Told { events, .. }) if events.is_empty() && !wants_places => json!({}),
        Ok(Told { index, events }) => {
            let events: Vec<Value> = events.iter().map(|event| event.to_json(index)).collect();
            json!({ "Index": index, "Events": events })
        }
    };
    Bytes::from(format!("{value}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::events::Events;
    use crate::state::fixtures::node;
    use model::{CatalogImage, Index};

    fn read(pairs: &[(&str, &str)]) -> Result<Request, HttpError> {
        let pairs: Vec<_> = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Request::read(&pairs)
    }

    #[test]
    fn a_stream_begins_where_nomads_clients_and_ours_say() {
        let usual =
            [("index", "7"), ("namespace", "*"), ("region", "eu"), ("wait", "60000ms"), ("stale", ""), ("pretty", "")];
        let place = |pairs: &[(&str, &str)]| {
            let request = read(pairs).unwrap();
            (request.index, request.after, request.wants_places)
        };
        assert_eq!(place(&usual), (7, None, false));
        // Go's client always says an index.
        assert_eq!(place(&[("index", "0"), ("after", "7")]), (0, Some(7), true));
        assert_eq!(place(&[("after", "")]), (0, None, true));
        for wrong in
            [&[("topic", "Jobs")][..], &[("index", "-1")], &[("filter", "x")], &[("index", "7"), ("after", "7")]]
        {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
    }

    /// A reader whose topic is quiet, while others' events come without a pause and push old ones out.
    #[tokio::test(start_paused = true)]
    async fn who_follows_something_quiet_hears_how_far_it_has_read() {
        let at = |index| {
            let nodes = vec![Arc::new(model::Node { epoch: model::Epoch(index), ..node(1) })];
            Catalog::from_image(CatalogImage { index: Index(index), nodes, ..CatalogImage::default() })
        };
        let (events, began) = (Events::new(), Instant::now());
        let filter = read(&[("topic", "Job")]).unwrap().filter;
        let mut reading = Reading { reader: events.read_from(0), filter, due: Instant::now() + IDLE_MAX };
        let writing = async {
            for index in 1.. {
                events.record(&at(index - 1), &at(index), 0);
                tokio::time::sleep(IDLE_MAX / 4).await;
            }
        };
        let told = tokio::select! {
            told = reading.next(Catalog::default) => told.unwrap(),
            () = writing => unreachable!("it has no end"),
        };
        assert_eq!(told, Told { index: 4, events: Vec::new() });
        assert_eq!(line(Ok(Told { index: 4, events: Vec::new() }), false), "{}\n");
        assert_eq!(line(Ok(told), true), "{\"Events\":[],\"Index\":4}\n");
        assert!(began.elapsed() < IDLE_MAX * 2);
    }
}
