//! Ties each call of another region to its link: authenticates it before its message is read, counts its bytes, and
//! ends it when the link is removed or the server stops.

use super::services::Service;
use crate::cluster::regions::{ByteCounters, ENDED, when_removed};
use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use model::LinkId;
use server_core::stats::rejections::Rejection;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{Body as _, http};
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::{Request, Status};

/// The calls inside a reverse connection are counted and ended one by one.
const REVERSE_PATH: &str = "/meshctl.v1.RegionGossip/Reverse";
/// These calls still have something to say once the link is removed: that they have removed it, or an HTTP error.
const SELF_ENDING_PATHS: [&str; 2] = ["/meshctl.v1.Regions/Part", "/meshctl.v1.Regions/Api"];

#[derive(Clone)]
pub(super) struct LinkScope<S> {
    pub inner: S,
    pub service: Service,
}

impl<S: NamedService> NamedService for LinkScope<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> tonic::codegen::Service<http::Request<Body>> for LinkScope<S>
where
    S: tonic::codegen::Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    /// Generated services are always ready.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let mut inner = self.inner.clone();
        let service = self.service.clone();
        let caller = Request::from_parts(MetadataMap::new(), request.extensions().clone(), ());
        Box::pin(async move {
            // Authenticate the caller, and leave its link where `calling_link` finds it.
            let link = match service.require_link(&caller).await {
                Ok(link) => link,
                Err(status) => {
                    // Rejections for the certificate or its role are counted already.
                    if status.message() == ENDED {
                        service.state.rejections().count(Rejection::Denied);
                    }
                    return Ok(status.into_http());
                }
            };
            request.extensions_mut().insert(Arc::clone(&link));

            if request.uri().path() == REVERSE_PATH {
                return inner.call(request).await;
            }

            // The link may end before the handler has responded, or while the response's body is still being sent.
            let is_self_ending = SELF_ENDING_PATHS.contains(&request.uri().path());
            let ended = if is_self_ending { std::future::pending().boxed() } else { when_ended(&service, link.id) };
            let bytes = service.state.regions().byte_counters(link.id);
            let response = inner.call(request.map(|body| counted(body, Arc::clone(&bytes), |all| &all.received)));
            Ok(match select(ended, Box::pin(response)).await {
                Either::Left((status, _)) => status.into_http(),
                Either::Right((response, ended)) => {
                    response?.map(|body| cut_off(counted(body, bytes, |all| &all.sent), ended))
                }
            })
        })
    }
}

fn when_ended(service: &Service, link: LinkId) -> BoxFuture<'static, Status> {
    let removed = when_removed(Arc::clone(service.state.replica()), link);
    let stopped = service.state.stopped();
    Box::pin(async move {
        tokio::select! {
            () = removed => Status::permission_denied(ENDED),
            () = stopped => Status::unavailable("the server is stopping"),
        }
    })
}

fn counted(body: Body, counters: Arc<ByteCounters>, counter: fn(&ByteCounters) -> &AtomicU64) -> Body {
    Body::new(body.map_frame(move |frame| {
        counter(&counters).fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
        frame
    }))
}

/// Fails the body, which resets its stream, once `ended` resolves.
fn cut_off(body: Body, ended: BoxFuture<'static, Status>) -> Body {
    // A response that consists of headers must stay recognizable as such.
    if body.is_end_stream() {
        return body;
    }
    let mut frames = BodyStream::new(body);
    let mut ended = ended.fuse();
    Body::new(StreamBody::new(futures::stream::poll_fn(move |context| match ended.poll_unpin(context) {
        Poll::Ready(status) => Poll::Ready(Some(Err(status))),
        Poll::Pending => frames.poll_next_unpin(context),
    })))
}
