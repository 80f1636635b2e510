//! One type for all handlers.
//!
//! Given an `async fn`, axum compiles its extractors and a stack of tower services around it, once for each of several
//! hundred routes. Here axum sees only [`Handler`], the extractors are compiled once for each list of argument types,
//! and all that a function adds is the call that boxes its future.

use crate::response::ApiResult;
use axum::extract::{FromRequest, Request};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use futures::future::{BoxFuture, Flatten, Map};
use server::ServerState;
use std::sync::Arc;

/// Makes a [`Handler`] of an `async fn` whose arguments are axum's extractors, and which returns an
/// [`ApiResult`].
#[macro_export]
macro_rules! handler {
    ($function:path) => {
        $crate::routes::Handler(|request, state| $crate::routes::extract_arguments(&$function, request, state))
    };
}

/// A handler function without its type. [`handler!`](crate::handler) makes one.
#[derive(Clone, Copy)]
pub struct Handler(pub fn(Request, Arc<ServerState>) -> Extraction);

/// Extracts the arguments of a handler function, and yields its call. The two are separate futures, so that a blocking
/// query does not keep the memory of the extractors while it waits.
type Extraction = BoxFuture<'static, Call>;

/// The future of a handler function.
type Call = BoxFuture<'static, ApiResult>;

impl axum::handler::Handler<(), Arc<ServerState>> for Handler {
    type Future = Map<Flatten<Extraction>, fn(ApiResult) -> Response>;

    fn call(self, request: Request, state: Arc<ServerState>) -> Self::Future {
        let extraction = (self.0)(request, state);
        extraction.flatten().map(IntoResponse::into_response)
    }
}

/// Runs the extractors from left to right, and then calls the function. The first rejection becomes the response.
///
/// `Marker` is axum's way to tell whether the last extractor takes the body.
#[expect(clippy::async_yields_async, reason = "the call is awaited by code that is compiled only once")]
pub fn extract_arguments<Arguments, Marker>(
    function: &'static dyn HandlerFn<Arguments>,
    request: Request,
    state: Arc<ServerState>,
) -> Extraction
where
    Arguments: FromRequest<Arc<ServerState>, Marker> + 'static,
    Marker: 'static,
{
    Box::pin(async move {
        match Arguments::from_request(request, &state).await {
            Ok(arguments) => function.start(arguments),
            Err(rejection) => reject(rejection.into_response()),
        }
    })
}

fn reject(response: Response) -> Call {
    Box::pin(std::future::ready(Ok(response)))
}

/// An `async fn` that takes the items of the tuple `Arguments`.
pub trait HandlerFn<Arguments>: Sync {
    fn start(&self, arguments: Arguments) -> Call;
}

macro_rules! impl_handler_fn {
    ($($argument:ident: $Argument:ident),*) => {
        impl<Function, Running, $($Argument),*> HandlerFn<($($Argument,)*)> for Function
        where
            Function: Fn($($Argument),*) -> Running + Sync,
            Running: Future<Output = ApiResult> + Send + 'static,
        {
            fn start(&self, ($($argument,)*): ($($Argument,)*)) -> Call {
                Box::pin(self($($argument),*))
            }
        }
    };
}

impl_handler_fn!();
impl_handler_fn!(a: A);
impl_handler_fn!(a: A, b: B);
impl_handler_fn!(a: A, b: B, c: C);
impl_handler_fn!(a: A, b: B, c: C, d: D);
impl_handler_fn!(a: A, b: B, c: C, d: D, e: E);
impl_handler_fn!(a: A, b: B, c: C, d: D, e: E, f: F);
