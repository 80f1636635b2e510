//! Shows and changes which cluster owns the stores for backups and snapshots.

use super::status::call;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use futures::{StreamExt, stream};
use http_util::read_body;
use model::Node;
use model::node::volume_backup::store_attribute;
use nomad_api::volume_calls::VolumeCall;
use nomad_api::{SNAPSHOT_STORE, StoreStatus, StoresRequest};
use server::ServerState;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(40);
const PARALLEL_CALLS: usize = 32;

/// Every node is asked, because a directory may be another one on each.
pub(crate) async fn review(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: StoresRequest = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let mut all = Vec::new();
    if let Some(saver) = state.snapshot_saver().filter(|_| request.covers(SNAPSHOT_STORE)) {
        let reviewed = match tokio::time::timeout(TIMEOUT, saver.review_store(&request)).await {
            Ok(reviewed) => reviewed.map_err(|error| error.to_string()),
            Err(_) => Err("the store does not answer".to_owned()),
        };
        all.push(StoreStatus::new(SNAPSHOT_STORE, saver.destination(), &state.config().name, reviewed));
    }
    let calls: Vec<_> = catalog.nodes().iter().map(|node| review_on(&state, Arc::clone(node), &request)).collect();
    all.extend(stream::iter(calls).buffered(PARALLEL_CALLS).concat().await);
    if all.is_empty() && !request.name.is_empty() {
        return Err(HttpError::not_found(format!("no store {:?} found; see `meshctl operator stores`", request.name)));
    }
    Ok(json_response(&state, &options, catalog.index(), &all))
}

async fn review_on(state: &ServerState, node: Arc<Node>, request: &StoresRequest) -> Vec<StoreStatus> {
    let prefix = store_attribute("");
    let stores = node.attributes.iter().filter_map(|(key, place)| Some((key.strip_prefix(&prefix)?, place)));
    let stores: Vec<_> = stores.filter(|(name, _)| request.covers(name)).collect();
    if stores.is_empty() || node.status == model::NodeStatus::Down {
        return Vec::new();
    }
    let reviewed = match super::status::check_agent(&node) {
        Ok(()) => call(state, node.id, &VolumeCall::Stores(request.clone()), TIMEOUT).await,
        Err(error) => Err(error),
    };
    reviewed.unwrap_or_else(|error| {
        let failed = stores
            .into_iter()
            .map(|(name, place)| StoreStatus::new(name, place.clone(), &node.name, Err(error.text().to_owned())));
        failed.collect()
    })
}
