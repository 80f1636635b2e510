//! Ends long-lived responses, such as streams, when the client's permission is revoked.

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use futures::FutureExt;
use futures::future::{BoxFuture, FusedFuture, Shared, select};
use hyper::body::Frame;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A future that resolves when the response must end. As an extension of a request, it also ends a terminal
/// that the request opens.
#[derive(Clone)]
pub struct Revocation(Shared<BoxFuture<'static, ()>>);

impl Revocation {
    pub fn new(end: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(end.boxed().shared())
    }

    pub fn never() -> Self {
        Self::new(std::future::pending())
    }

    /// Runs the request, and cuts off the body of its response when this future resolves. Returns `None` if it resolves
    /// before the response.
    pub async fn run(self, mut request: Request, next: Next) -> Option<Response> {
        let first = match request.extensions_mut().remove::<Self>() {
            // An outer layer has its own revocation: the earlier one applies.
            Some(outer) => Self::new(select(self.clone(), outer).map(drop)),
            None => self.clone(),
        };
        request.extensions_mut().insert(first);
        tokio::select! {
            biased;
            response = next.run(request) => Some(self.limit_response(response)),
            () = self.clone() => None,
        }
    }

    /// Cuts off a streamed body on revocation. A body of known length is complete already and stays as it is.
    fn limit_response(self, response: Response) -> Response {
        let is_complete = response.body().size_hint().exact().is_some();
        if is_complete || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            response
        } else {
            response.map(|body| Body::new(RevocableBody { body, revocation: self }))
        }
    }
}

/// A body that ends on revocation. Until then it is passed on with its trailers, which carry the status of a gRPC call.
struct RevocableBody {
    body: Body,
    revocation: Revocation,
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // A shared future panics if it is polled after its end, as readers may do with a body.
        if self.revocation.0.is_terminated() || self.revocation.poll_unpin(context).is_ready() {
            Poll::Ready(None)
        } else {
            Pin::new(&mut self.body).poll_frame(context)
        }
    }
}

impl Future for Revocation {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.poll_unpin(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::middleware::from_fn;
    use axum::routing::get;
    use axum::{Extension, Router};

    #[tokio::test]
    async fn the_earliest_revocation_of_all_layers_applies() {
        let layer = |revocation: Revocation| {
            from_fn(move |request: Request, next: Next| {
                let revocation = revocation.clone();
                async move { revocation.run(request, next).await.ok_or(StatusCode::GONE) }
            })
        };
        let terminal = get(|Extension(revocation): Extension<Revocation>| revocation);
        let router = Router::new()
            .route("/", terminal)
            .layer(layer(Revocation::never()))
            .layer(layer(Revocation::new(async {})));
        let (client, server) = tokio::io::duplex(1024);
        tokio::spawn(crate::serve_connection(server, router));
        let request = Request::builder().uri("/").header("Host", "n1").body(Body::empty()).expect("a request");
        assert_eq!(crate::forward(client, request).await.expect("a response").status(), StatusCode::OK);
    }
}
