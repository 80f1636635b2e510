//! Images that users push to the cluster.

use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, Request, State};
use serde::Serialize;
use server::ServerState;

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let mut images = state.pushed_images().list(namespace(&state, &options).await?).await;
    images.sort_by(|a, b| (&a.name, b.pushed_at).cmp(&(&b.name, a.pushed_at)));
    respond(&state, &options, &images)
}

pub(crate) async fn push(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let reply = state.pushed_images().push(namespace(&state, &options).await?, read_body(&body)?).await?;
    respond(&state, &options, &reply)
}

pub(crate) async fn upload(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    request: Request,
) -> ApiResult {
    let namespace = namespace(&state, &options).await?;
    state.pushed_images().upload(namespace, &id, request.into_body(), state.config().image_bytes_max).await?;
    respond(&state, &options, &true)
}

pub(crate) async fn remove(State(state): AppState, options: QueryOptions) -> ApiResult {
    let name = options.get("name").ok_or_else(|| HttpError::bad_request("`?name` is required"))?;
    state.pushed_images().remove(namespace(&state, &options).await?, name).await?;
    respond(&state, &options, &true)
}

async fn namespace<'a>(state: &ServerState, options: &'a QueryOptions) -> Result<&'a str, HttpError> {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    match catalog.namespaces().get(options.namespace()) {
        Some(_) => Ok(options.namespace()),
        None => Err(HttpError::bad_request(format!("namespace `{}` not found; create it", options.namespace()))),
    }
}

fn respond(state: &ServerState, options: &QueryOptions, value: &impl Serialize) -> ApiResult {
    Ok(json_response(state, options, state.snapshot().index(), value))
}
