//! Makes an authorized request's caller the author of what its handler proposes.

use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use server::auth::acl::Caller;
use std::sync::Arc;

pub(super) fn run(request: Request, next: Next) -> impl Future<Output = Response> {
    let caller = request.extensions().get::<Arc<Caller>>().filter(|_| request.method() != Method::GET);
    let author = caller.map(|caller| Arc::new(caller.actor()));
    server::raft::with_author(author, next.run(request))
}
