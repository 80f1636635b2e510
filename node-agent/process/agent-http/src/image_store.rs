//! Routes for the images of the built-in container runtime.

use super::params::{self, HttpResult, json};
use crate::ApiState;
use agent_core::node::driver_set;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use http_util::{HttpError, read_body};
use images::{Listed, Store};
use model::Plugin;
use nomad_api::replies::{NodeImage, PrunedImages};
use serde::Deserialize;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use usertext::one_line;

/// A pull also ends when its client disconnects.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PullBody {
    image: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ResolveBody {
    name: String,
    /// Asks for the node's own copy instead of the registry's image.
    local: bool,
    /// Prefers the copy that this allocation runs.
    #[serde(rename = "AllocID")]
    alloc_id: Option<String>,
}

/// Uses the node's credentials and mirrors, as a task of the built-in runtime would.
pub(super) async fn resolve(State(agent): State<ApiState>, body: Bytes) -> HttpResult {
    let ResolveBody { name, local, alloc_id } = read_body(&body)?;
    let unusable = |text: String| HttpError::new(StatusCode::UNPROCESSABLE_ENTITY, text);
    let driver = driver_set::builtin(&agent.config, Plugin::Docker);
    let request =
        driver.ok_or_else(|| unusable("the node has no built-in runtime".to_owned()))?.request(&name, RESOLVE_TIMEOUT);
    let store = driver_set::image_store(&agent.config);
    if !local {
        let digest = store.resolve(request).await.map_err(|error| {
            tracing::warn!(error = one_line(&error), "failed to resolve an image's tag");
            unusable(one_line(&error))
        })?;
        return json(&digest);
    }

    let task = match alloc_id {
        Some(id) => agent.allocs.task(params::alloc_id(&id)?, None).await.ok(),
        None => None,
    };
    let find = move || {
        let spec = task.and_then(|task| task.spec().ok().flatten());
        let running = spec.and_then(|spec| Store::read_image(&spec.image()?.fetched.as_ref()?.dir));
        running.map(|image| image.digest).or_else(|| store.last_digest(&request.name))
    };
    let found = tokio::task::spawn_blocking(find).await.map_err(|error| HttpError::internal(error.to_string()))?;
    json(&found.ok_or_else(|| unusable(format!("no node has a copy of {name}")))?)
}

pub(super) async fn list(State(agent): State<ApiState>) -> HttpResult {
    let mut images: Vec<NodeImage> = with_store(&agent, Store::list).await?.into_iter().map(describe).collect();
    images.sort_by(|a, b| (&a.name, &a.namespace).cmp(&(&b.name, &b.namespace)));
    json(&images)
}

/// Pulls with the node's credentials, so the image is for all namespaces.
pub(super) async fn pull(State(agent): State<ApiState>, body: Bytes) -> HttpResult {
    let PullBody { image } = read_body(&body)?;
    let drivers =
        [Plugin::Docker, Plugin::Podman].into_iter().filter_map(|plugin| driver_set::builtin(&agent.config, plugin));
    let Some(driver) = drivers.into_iter().find(|driver| !driver.uses_engine()) else {
        let text =
            "this node does not use the built-in runtime; pull with its engine, or see `client.containers.runtime`";
        return Err(HttpError::new(StatusCode::CONFLICT, text));
    };
    let request = images::Request { force: true, ..driver.request(&image, PULL_TIMEOUT) };
    let fetched = driver_set::image_store(&agent.config).fetch(request, Arc::default()).await.map_err(|error| {
        tracing::warn!(error = one_line(&error), "failed to pull an image");
        let status = match error.cause {
            images::Error::InvalidName(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        HttpError::new(status, format!("failed to pull {}", one_line(&error)))
    })?;

    let pulled = fetched.lease.image.clone();
    drop(fetched);
    let is_pulled = |listed: &Listed| {
        listed.image.name == pulled.name && listed.image.digest == pulled.digest && listed.image.namespace.is_none()
    };
    let listed = with_store(&agent, Store::list).await?.into_iter().find(is_pulled);
    json(&describe(listed.ok_or_else(|| HttpError::new(StatusCode::CONFLICT, "the image was pruned after the pull"))?))
}

pub(super) async fn prune(State(agent): State<ApiState>) -> HttpResult {
    let removed = with_store(&agent, |store| store.prune(Duration::ZERO)).await?;
    json(&PrunedImages { images: removed.images.into_iter().map(describe).collect(), freed_bytes: removed.bytes })
}

async fn with_store<T: Send + 'static>(
    agent: &ApiState,
    work: fn(&Store) -> Result<T, images::Error>,
) -> Result<T, HttpError> {
    let store = driver_set::image_store(&agent.config);
    let done = tokio::task::spawn_blocking(move || work(&store))
        .await
        .map_err(|error| HttpError::internal(error.to_string()))?;
    done.map_err(|error| HttpError::internal(one_line(&error)))
}

fn describe(Listed { image, bytes, last_used, is_in_use, .. }: Listed) -> NodeImage {
    let last_used = last_used.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    NodeImage {
        name: image.name,
        digest: image.digest,
        namespace: image.namespace.unwrap_or_default(),
        size: bytes,
        in_use: is_in_use,
        last_used: u64::try_from(last_used).unwrap_or(u64::MAX),
    }
}
