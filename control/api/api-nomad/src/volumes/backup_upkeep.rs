//! Verifies, cancels and deletes backups of host volumes.

use super::backups::{START_TIMEOUT, current, find_one, listing, source_id, started};
use super::status::{call, check_agent, check_node};
use acl::{Capability, Permission};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use http_util::read_body;
use nomad_api::volume_calls::VolumeCall;
use nomad_api::{VolumeBackupRequest, VolumeOperation, VolumeVerifyRequest};
use serde::de::IgnoredAny;

/// As many characters of an ID as tables show.
const ID_PREFIX_MIN: usize = 8;

/// Verifying repairs the repository, and only the volume's node may write there.
pub(crate) async fn verify(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: VolumeVerifyRequest = read_body(&body)?;
    let catalog = current(&state, &options).await?;
    let volume = find_one(&catalog, &options, &request.volume, &request.node)?;
    let node = super::status::node_name(&catalog, volume.node_id());
    let store = options.get("store").unwrap_or_default();
    let mut listing = listing(&state, &catalog, &options, &request.volume, &node, store).await?;
    listing.backups.retain(|listed| listed.backup.source_id == source_id(volume));
    let chosen = if request.backup.is_empty() { listing.newest(None)? } else { listing.find(&request.backup)? };

    let backup = (!request.all).then(|| chosen.backup.clone());
    let id = backup.as_ref().map(|backup| backup.id.clone());
    let verify = VolumeCall::Verify { volume: volume.to_ref(), store: chosen.backup.store.clone(), backup: id };
    let operation = VolumeOperation { backup, ..call(&state, volume.node_id(), &verify, START_TIMEOUT).await? };
    Ok(started(&state, &options, volume.name(), volume.node_id(), operation))
}

pub(crate) async fn cancel(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: VolumeBackupRequest = read_body(&body)?;
    let catalog = current(&state, &options).await?;
    let volume = find_one(&catalog, &options, &request.volume, &request.node)?;
    let operation = call(&state, volume.node_id(), &VolumeCall::Cancel(volume.to_ref()), START_TIMEOUT).await?;
    Ok(started(&state, &options, volume.name(), volume.node_id(), operation))
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = current(&state, &options).await?;
    options
        .require(Permission::Namespace { namespace: options.namespace(), capability: Capability::DeleteHostVolume })?;
    if id.len() < ID_PREFIX_MIN {
        return Err(HttpError::bad_request(format!("give at least {ID_PREFIX_MIN} characters of the backup's ID")));
    }
    let parameter = |name| options.get(name).unwrap_or_default();
    let listing =
        listing(&state, &catalog, &options, parameter("volume"), parameter("node"), parameter("store")).await?;
    let backup = &listing.find(&id)?.backup;

    // The volume's own node knows whether a backup is running.
    let of_dynamic =
        backup.source_id.parse().ok().and_then(|id| catalog.volumes().host_volume(id)).map(|volume| volume.node_id);
    let own_node = of_dynamic.or_else(|| Some(catalog.nodes().get(backup.source_id.parse().ok()?)?.id));
    let node = own_node.filter(|node| check_node(&catalog, *node).is_ok()).unwrap_or(listing.reader);
    let delete = VolumeCall::DeleteBackup { backup: backup.clone(), is_volume_gone: own_node.is_none() };
    call::<IgnoredAny>(&state, node, &delete, START_TIMEOUT).await?;
    Ok(json_response(&state, &options, catalog.index(), backup))
}

/// Takes a volume's directory as it is, after another has had the data.
pub(crate) async fn accept(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: VolumeBackupRequest = read_body(&body)?;
    let catalog = current(&state, &options).await?;
    options
        .require(Permission::Namespace { namespace: options.namespace(), capability: Capability::DeleteHostVolume })?;
    let volume = find_one(&catalog, &options, &request.volume, &request.node)?;
    check_agent(check_node(&catalog, volume.node_id())?)?;
    call::<IgnoredAny>(&state, volume.node_id(), &VolumeCall::Accept(volume.to_ref()), START_TIMEOUT).await?;
    Ok(started(&state, &options, volume.name(), volume.node_id(), VolumeOperation::default()))
}
