//! The event stream as gRPC, for programs that want typed messages; see `events.proto`.

use super::Event;
use super::filter::parse_topic;
use crate::events::stream::{EventBatch, StreamRequest, subscribe};
use api_core::request::AppState;
use api_core::request::origin::ForwardedBy;
use api_core::response::{ApiResult, HttpError};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use futures::stream::{BoxStream, iter, once};
use futures::{StreamExt, future};
use server::ServerState;
use server::auth::acl::Caller;
use server::rpc::limits::MESSAGE_BYTES_MAX;
use std::sync::Arc;
use tonic::Status;
use tonic::codegen::Service;
use wire::pb::events_server::{Events, EventsServer};
use wire::pb::{ClusterEvent, ClusterEvents, FollowRequest};

/// The path of the only call.
pub const FOLLOW_PATH: &str = "/meshctl.v1.Events/Follow";
/// Payload bytes per message, unless a single event is larger. Most clients reject messages of more than 4 MiB.
const PAYLOADS_BYTES_MAX: usize = 1 << 20;

pub(crate) async fn follow(State(state): AppState, request: Request) -> ApiResult {
    let mut service = EventsServer::new(EventsService(state)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let Ok(response) = service.call(request).await;
    Ok(response.map(Body::new))
}

struct EventsService(Arc<ServerState>);

#[tonic::async_trait]
impl Events for EventsService {
    type FollowStream = BoxStream<'static, Result<ClusterEvents, Status>>;

    async fn follow(
        &self,
        request: tonic::Request<FollowRequest>,
    ) -> Result<tonic::Response<Self::FollowStream>, Status> {
        let extensions = request.extensions();
        let caller = extensions.get::<Arc<Caller>>().cloned().unwrap_or_else(|| Arc::new(Caller::anonymous()));
        let is_forwarded = extensions.get::<ForwardedBy>().is_some();
        let stream_request = to_stream_request(request.into_inner()).map_err(to_status)?;
        let subscription = stream_request.start(&self.0, &caller, is_forwarded).await.map_err(to_status)?;

        // The first message has no events. It tells the client the index at which the stream starts.
        let mut index = subscription.index();
        let initial = EventBatch { index, events: Vec::new() };
        let batch = once(future::ready(Ok(initial))).chain(subscribe(Arc::clone(&self.0), subscription));
        let chunks = batch.flat_map(move |batch| {
            let chunks: Vec<Result<ClusterEvents, Status>> = match batch {
                Ok(batch) => {
                    let before = std::mem::replace(&mut index, batch.index);
                    messages(before, batch).into_iter().map(Ok).collect()
                }
                Err(lagged) => vec![Err(Status::out_of_range(lagged.to_string()))],
            };
            iter(chunks)
        });
        Ok(tonic::Response::new(chunks.boxed()))
    }
}

fn to_stream_request(request: FollowRequest) -> Result<StreamRequest, HttpError> {
    let mut stream_request = StreamRequest::default();
    stream_request.after = request.after;
    stream_request.filter.topics = request.topics.iter().map(|text| parse_topic(text)).collect::<Result<_, _>>()?;
    if !request.namespace.is_empty() {
        stream_request.filter.namespace = request.namespace;
    }
    Ok(stream_request)
}

/// Splits the events of one command into messages. All but the last carry the index `before`, so a client that is
/// interrupted resumes with the whole batch.
fn messages(before: u64, EventBatch { index, events }: EventBatch) -> Vec<ClusterEvents> {
    let mut full = Vec::new();
    let mut last = Vec::new();
    let mut bytes = 0;
    for event in events.into_iter().map(to_proto) {
        if bytes > 0 && bytes + event.payload.len() > PAYLOADS_BYTES_MAX {
            full.push(ClusterEvents { index: before, events: std::mem::take(&mut last) });
            bytes = 0;
        }
        bytes += event.payload.len();
        last.push(event);
    }
    full.push(ClusterEvents { index, events: last });
    full
}

fn to_proto(event: Event) -> ClusterEvent {
    ClusterEvent {
        topic: event.topic.to_owned(),
        r#type: event.kind.to_owned(),
        key: event.key,
        namespace: event.namespace,
        filter_keys: event.filter_keys,
        payload: event.payload.to_string(),
    }
}

/// Converts an HTTP error to a gRPC status.
pub fn to_status(error: HttpError) -> Status {
    let text = error.text().to_owned();
    match error.status() {
        StatusCode::BAD_REQUEST => Status::invalid_argument(text),
        StatusCode::FORBIDDEN => Status::permission_denied(text),
        StatusCode::GONE => Status::out_of_range(text),
        _ => Status::unavailable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_batches_are_split_and_only_the_last_message_advances_the_index() {
        let event = |bytes: usize| Event {
            topic: "Job",
            namespace: "default".to_owned(),
            kind: "JobRegistered",
            key: "web".to_owned(),
            filter_keys: Vec::new(),
            payload: "x".repeat(bytes).into(),
        };
        let chunks = |sizes: &[usize]| -> Vec<(u64, usize)> {
            let events = sizes.iter().map(|bytes| event(*bytes)).collect();
            messages(7, EventBatch { index: 9, events })
                .iter()
                .map(|message| (message.index, message.events.len()))
                .collect()
        };
        assert_eq!(chunks(&[]), [(9, 0)]);
        assert_eq!(chunks(&[100, 100]), [(9, 2)]);
        assert_eq!(chunks(&[PAYLOADS_BYTES_MAX, PAYLOADS_BYTES_MAX / 2, 100]), [(7, 1), (9, 2)]);
    }
}
