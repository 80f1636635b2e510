//! The event stream as gRPC, for programs that want typed messages; see `events.proto`.

use super::answer::HttpError;
use super::consul::sessions::ForwardedBy;
use super::event_stream::{Request as Wanted, Told, follow as read};
use super::events::{Event, topic};
use crate::auth::acl::Caller;
use crate::pb::events_server::{Events, EventsServer};
use crate::pb::{ClusterEvent, ClusterEvents, FollowRequest};
use crate::raft::replica::ServerState;
use crate::rpc::limits::MESSAGE_BYTES_MAX;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures::stream::{BoxStream, iter, once};
use futures::{StreamExt, future};
use std::sync::Arc;
use tonic::Status;
use tonic::codegen::Service;

/// The path of the only call.
pub(super) const FOLLOW: &str = "/meshctl.v1.Events/Follow";
/// How much is put into one message, unless a single event is larger. Most clients refuse messages of more than 4 MiB.
const PAYLOADS_BYTES_MAX: usize = 1 << 20;

pub(super) async fn follow(State(member): State<Arc<ServerState>>, request: Request) -> Response {
    let mut service = EventsServer::new(Follow(member)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let Ok(answer) = service.call(request).await;
    answer.map(Body::new)
}

struct Follow(Arc<ServerState>);

#[tonic::async_trait]
impl Events for Follow {
    type FollowStream = BoxStream<'static, Result<ClusterEvents, Status>>;

    async fn follow(
        &self,
        request: tonic::Request<FollowRequest>,
    ) -> Result<tonic::Response<Self::FollowStream>, Status> {
        let extensions = request.extensions();
        let caller = extensions.get::<Arc<Caller>>().cloned().unwrap_or_else(|| Arc::new(Caller::anonymous()));
        let is_through_node = extensions.get::<ForwardedBy>().is_some();
        let wanted = wanted(request.into_inner()).map_err(status)?;
        let reading = wanted.begin(&self.0, &caller, is_through_node).await.map_err(status)?;
        let mut seen = reading.seen();
        let begins = Told { index: seen, events: Vec::new() };
        let told = once(future::ready(Ok(begins))).chain(read(Arc::clone(&self.0), reading));
        let sent = told.flat_map(move |told| {
            let sent: Vec<Result<ClusterEvents, Status>> = match told {
                Ok(told) => {
                    let before = std::mem::replace(&mut seen, told.index);
                    messages(before, told).into_iter().map(Ok).collect()
                }
                Err(gone) => vec![Err(Status::out_of_range(gone.to_string()))],
            };
            iter(sent)
        });
        Ok(tonic::Response::new(sent.boxed()))
    }
}

fn wanted(request: FollowRequest) -> Result<Wanted, HttpError> {
    let mut wanted = Wanted::default();
    wanted.after = request.after;
    wanted.filter.topics = request.topics.iter().map(|text| topic(text)).collect::<Result<_, _>>()?;
    if !request.namespace.is_empty() {
        wanted.filter.namespace = request.namespace;
    }
    Ok(wanted)
}

/// What one command has changed. Whoever is interrupted before the last of the messages gets all of them again, because
/// the others lead back to the index `before`.
fn messages(before: u64, Told { index, events }: Told) -> Vec<ClusterEvents> {
    let (mut full, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
    for event in events.into_iter().map(shown) {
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

fn shown(event: Event) -> ClusterEvent {
    ClusterEvent {
        topic: event.topic.to_owned(),
        r#type: event.kind.to_owned(),
        key: event.key,
        namespace: event.namespace,
        filter_keys: event.filter_keys,
        payload: event.payload.to_string(),
    }
}

/// A refusal as clients of gRPC understand it.
pub(super) fn status(error: HttpError) -> Status {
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
    fn what_is_too_much_for_one_message_comes_in_several_of_which_the_last_leads_on() {
        let event = |bytes: usize| Event {
            topic: "Job",
            namespace: "default".to_owned(),
            kind: "JobRegistered",
            key: "web".to_owned(),
            filter_keys: Vec::new(),
            payload: "x".repeat(bytes).into(),
        };
        let sent = |sizes: &[usize]| -> Vec<(u64, usize)> {
            let events = sizes.iter().map(|bytes| event(*bytes)).collect();
            messages(7, Told { index: 9, events }).iter().map(|message| (message.index, message.events.len())).collect()
        };
        assert_eq!(sent(&[]), [(9, 0)]);
        assert_eq!(sent(&[100, 100]), [(9, 2)]);
        assert_eq!(sent(&[PAYLOADS_BYTES_MAX, PAYLOADS_BYTES_MAX / 2, 100]), [(7, 1), (9, 2)]);
    }
}
