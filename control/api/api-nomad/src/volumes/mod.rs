//! CSI volumes.

pub(crate) mod backup_upkeep;
pub(crate) mod backups;
pub(crate) mod claims;
pub(crate) mod host;
pub(crate) mod moves;
pub(crate) mod plugins;
pub(crate) mod recovery;
pub(crate) mod status;
pub(crate) mod stores;

use crate::errors::{invalid, prefixed, rejected};
use crate::volumes::plugins::Plugin;
use acl::{Capability, Permission};
use api_core::lookup::find_node;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::identifiers::Name;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{
    ApiResult, HttpError, WithQueryMeta, blocking_query, empty_response, json_response, run_detached,
};
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use cluster_state::scheduling::claims::Volumes;
use cluster_state::{Command, CsiVolume, Table, VolumeChange, VolumeSpec};
use http_util::read_body;
use model::{AllocId, Index, namespace};
use nomad_api::replies;
use nomad_api::storage::{ControllerRequest, ControllerResponse, VolumeCreateRequest};
use nomad_api::{VolumeCapability, VolumeTopology};
use ordered::CollectMap;
use serde::Deserialize;
use serde_json::{Value, json};
use server::nodes::volumes::{self, evals_of_blocked};
use server::{ProposeError, ServerState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Claims are derived from allocations, and availability from nodes.
const VOLUME_TABLES: [Table; 3] = [Table::Volumes, Table::Allocs, Table::Nodes];

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let is_host = match options.get("type") {
        None | Some("csi") => false,
        Some("host") => true,
        Some(other) => return Err(HttpError::bad_request(format!("invalid type `{other}`: expected csi or host"))),
    };

    // The capability depends on `?type`, so the route cannot state it.
    let capability = if is_host { Capability::ReadHostVolume } else { Capability::ListVolumes };
    options.require(match options.namespace() {
        ALL_NAMESPACES => Permission::AnyNamespace { capability },
        namespace => Permission::Namespace { namespace, capability },
    })?;
    if is_host {
        return host::list(&state, &options).await;
    }

    blocking_query(&state, &options, &VOLUME_TABLES, |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ListVolumes)?;
        let is_listed = |volume: &&Arc<CsiVolume>| {
            let (namespace, id) = namespace::split(&volume.id);
            scope.contains(namespace)
                && options.matches_prefix(id)
                && options.get("plugin_id").is_none_or(|plugin| volume.plugin == plugin)
                && options.get("node_id").is_none_or(|node| is_claimed_on(catalog, volume, node))
        };
        let volumes = catalog.volumes().csi_volumes().filter(is_listed);
        Ok(volumes.map(|volume| to_volume(catalog, volume)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let id = options.key(&id);
    blocking_query(&state, &options, &VOLUME_TABLES, |catalog| {
        let volume = find_volume(catalog, &id)?;

        let holders = catalog.volumes().claims(&id).into_iter().flat_map(|claims| claims.holders());
        let allocs = holders.filter_map(|(id, _)| catalog.allocs().get(id));
        let allocations = Some(allocs.map(|alloc| nomad_api::AllocationListStub::from(alloc.as_ref())).collect());
        Ok(replies::CsiVolume { allocations, ..to_volume(catalog, volume) })
    })
    .await
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeBody {
    volumes: Vec<nomad_api::Volume>,
}

pub(crate) async fn register(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let spec = parse_spec(&options, &id, &body)?;
    if spec.volume.external_id.is_empty() {
        let text = "ExternalID is required; to create a new volume, use `meshctl volume create`";
        return Err(HttpError::bad_request(text));
    }
    if options.compatibility_mode {
        state.read_barrier().await?;
        let plugin = &spec.volume.plugin;
        if !Plugin::of(&state.snapshot(), plugin).exists() {
            return Err(invalid(&options, format!("no CSI plugin named: {plugin} could be found; run its job first")));
        }
    }
    let index = store(&state, spec).await?;
    Ok(without_result(&state, &options, index))
}

/// Creates a volume through the plugin's controller, which returns the same volume if the request is repeated. The
/// request runs detached: if it ended with its client, the plugin could keep a disk that is not registered.
pub(crate) async fn create(
    State(state): AppState,
    Path(id): Path<Name>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    run_detached(create_volume(state, id, options, body)).await
}

async fn create_volume(state: Arc<ServerState>, id: Name, options: QueryOptions, body: RequestBody) -> ApiResult {
    let mut spec = parse_spec(&options, &id, &body)?;
    let volume = &spec.volume;
    let request = VolumeCreateRequest {
        name: volume.name.clone(),
        capacity_min: spec.capacity_min,
        capacity_max: spec.capacity_max,
        usages: volume.access.iter().map(|access| volumes::usage(*access, &volume.mount)).collect(),
        parameters: volume.parameters.clone(),
        secrets: spec.secrets.clone(),
        required: volume.topologies.clone(),
        preferred: spec.preferred.clone(),
    };

    // The controller creates the storage, and reports the fields that only it knows.
    let plugin = volume.plugin.clone();
    match state.volumes().call_controller(&plugin, &ControllerRequest::Create(Box::new(request))).await? {
        ControllerResponse::Created(created) => {
            spec.volume.external_id = created.volume;
            spec.volume.capacity_bytes = created.capacity_bytes;
            spec.volume.topologies = created.topologies;
            spec.volume.context.extend(created.context);
        }
        _ => {
            return Err(HttpError::internal(format!(
                "failed to create volume: unexpected response from CSI plugin {plugin}"
            )));
        }
    }

    let id = spec.volume.id.clone();
    let index = store(&state, spec).await?;
    let catalog = state.snapshot();
    let volume =
        replies::CsiVolume { allocations: Some(Vec::new()), ..to_volume(&catalog, find_volume(&catalog, &id)?) };
    let reply = WithQueryMeta::new(&state, &options, index, replies::CsiVolumeCreateResponse { volumes: vec![volume] });
    Ok(json_response(&state, &options, index, &reply))
}

pub(crate) async fn deregister(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let id = options.key(&id);
    state.read_barrier().await?;
    find_volume(&state.snapshot(), &id).map_err(|error| rejected(&options, error))?;
    let index = remove(&state, &options, &id, options.is_true("force")).await?;
    Ok(without_result(&state, &options, index))
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    run_detached(delete_volume(state, id, options)).await
}

/// Deletes a volume. It is deregistered first, so that no allocation can claim it meanwhile.
async fn delete_volume(state: Arc<ServerState>, id: Name, options: QueryOptions) -> ApiResult {
    let id = options.key(&id);
    state.read_barrier().await?;
    let volume = find_volume(&state.snapshot(), &id).map_err(|error| rejected(&options, error))?.clone();
    let secrets =
        volumes::open_secrets(state.seal(), &volume).map_err(|error| HttpError::internal(error.to_string()))?;

    let index = remove(&state, &options, &id, false).await?;
    let call = ControllerRequest::Delete { volume: volume.external_id.clone(), secrets };
    if let Err(error) = state.volumes().call_controller(&volume.plugin, &call).await {
        // The storage may still exist, so register the volume again, and wake the jobs that were blocked meanwhile.
        let change = VolumeChange::Register(Box::new(volume));
        state.propose(Command::ChangeVolume { change, evals: evals_of_blocked(&state.snapshot(), &id) }).await?;
        return Err(error);
    }
    Ok(without_result(&state, &options, index))
}

pub(crate) async fn detach(State(state): AppState, Path(id): Path<Name>, options: QueryOptions) -> ApiResult {
    let id = options.key(&id);
    let node = options
        .get("node")
        .ok_or_else(|| HttpError::bad_request("detach requires node ID: set the parameter `node`"))?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    find_volume(&catalog, &id).map_err(|error| rejected(&options, prefixed("no such volume", &error)))?;
    let detached = state.volumes().detach(&id, find_node(&catalog, node)?.id).await;
    detached.map_err(|error| rejected(&options, error))?;
    Ok(empty_response(&state, &options, state.snapshot().index()))
}

fn parse_spec(options: &QueryOptions, id: &Name, body: &[u8]) -> Result<VolumeSpec, HttpError> {
    let VolumeBody { volumes } = read_body(body)?;
    let Ok([volume]) = <[_; 1]>::try_from(volumes) else {
        return Err(invalid(options, "missing volume definition: Volumes must contain exactly one volume"));
    };
    if volume.namespace.as_deref().is_some_and(|name| !name.is_empty() && name != options.namespace()) {
        let text = "Volume.Namespace does not match the namespace of the request; set ?namespace=";
        return Err(HttpError::bad_request(text));
    }
    let mut spec = VolumeSpec::try_from(volume).map_err(|error| invalid(options, error.to_string()))?;
    if spec.volume.id != **id {
        return Err(HttpError::bad_request("Volume.ID does not match the id in the URL"));
    }

    // The catalog's id of a volume includes its namespace.
    spec.volume.id = options.key(id);
    Ok(spec)
}

async fn store(state: &ServerState, spec: VolumeSpec) -> Result<Index, HttpError> {
    let VolumeSpec { mut volume, secrets, .. } = spec;
    volume.secrets = volumes::seal_secrets(state.seal(), &volume.id, &secrets)
        .map_err(|error| HttpError::internal(error.to_string()))?;
    // Jobs that wait for this volume are evaluated with the same command.
    let evals = evals_of_blocked(&state.snapshot(), &volume.id);
    let change = VolumeChange::Register(Box::new(volume));
    Ok(state.propose(Command::ChangeVolume { change, evals }).await?.index)
}

/// As [`empty_response`]. For these writes, Nomad also sends the headers of a read.
fn without_result(state: &ServerState, options: &QueryOptions, index: Index) -> Response {
    let headers = [("X-Nomad-KnownLeader", "true"), ("X-Nomad-LastContact", "0")];
    (headers, empty_response(state, options, index)).into_response()
}

fn is_claimed_on(catalog: &Catalog, volume: &CsiVolume, node: &str) -> bool {
    catalog.volumes().claims(&volume.id).zip(node.parse().ok()).is_some_and(|(claims, node)| claims.are_on(node))
}

/// Deregisters a volume. Returns the index.
async fn remove(state: &ServerState, options: &QueryOptions, id: &str, force: bool) -> Result<Index, HttpError> {
    let change = VolumeChange::Deregister { id: id.to_owned(), force };
    match state.propose(Command::ChangeVolume { change, evals: Vec::new() }).await {
        Ok(applied) => Ok(applied.index),
        Err(error @ ProposeError::Refused(_)) => Err(rejected(options, prefixed("volume in use", &error.into()))),
        Err(error) => Err(error.into()),
    }
}

fn find_volume<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a CsiVolume, HttpError> {
    catalog.volumes().volume(id).ok_or_else(|| HttpError::not_found("volume not found"))
}

fn to_volume(catalog: &Catalog, volume: &CsiVolume) -> replies::CsiVolume {
    let claims = catalog.volumes().claims(&volume.id);
    let claimants = |writes: bool| -> BTreeMap<String, Value> {
        let holders = claims.into_iter().flat_map(|claims| claims.holders());
        let holders = holders.filter(|(_, claim)| claim.writes == writes);
        holders.map(|(id, _): (AllocId, _)| (id.to_string(), Value::Null)).collect_map()
    };
    let access = claims.and_then(|claims| claims.holders().next()).map_or("", |(_, claim)| claim.access.as_str());
    let plugin = Plugin::of(catalog, &volume.plugin);
    let attached = volume.attached.iter().map(|(id, local)| {
        let name = catalog.nodes().get(*id).map(|node| node.name.as_str()).unwrap_or_default();
        replies::CsiAttachment {
            node_id: id.to_string(),
            node_name: name.to_owned(),
            external_node_id: local.node_name.clone(),
            leaving: local.detaching,
        }
    });
    let (namespace, id) = namespace::split(&volume.id);
    replies::CsiVolume {
        id: id.to_owned(),
        name: volume.name.clone(),
        namespace: namespace.to_owned(),
        external_id: volume.external_id.clone(),
        plugin_id: volume.plugin.clone(),
        requested_capabilities: volume.access.iter().copied().map(VolumeCapability::of).collect(),
        mount_options: (&volume.mount).into(),
        parameters: volume.parameters.clone(),
        context: volume.context.clone(),
        topologies: volume.topologies.iter().map(VolumeTopology::of).collect(),
        capacity: volume.capacity_bytes,
        create_index: volume.created_at_index.0,
        modify_index: volume.modified_at_index.0,
        provider: plugin.provider.to_owned(),
        provider_version: plugin.version.to_owned(),
        controller_required: plugin.needs_controller(),
        controllers_healthy: plugin.healthy_controllers(),
        controllers_expected: plugin.controllers.len(),
        nodes_healthy: plugin.healthy_nodes(),
        nodes_expected: plugin.nodes.len(),
        schedulable: plugin.healthy_nodes() > 0 && (plugin.healthy_controllers() > 0 || !plugin.needs_controller()),
        access_mode: access.to_owned(),
        attachment_mode: if access.is_empty() { "" } else { "file-system" }.to_owned(),
        current_readers: claimants(false).len(),
        current_writers: claimants(true).len(),
        read_allocs: claimants(false),
        write_allocs: claimants(true),
        attached: attached.collect(),
        ..replies::CsiVolume::default()
    }
}

/// The fields that do not depend on allocations and nodes, as events carry them.
pub(crate) fn stored_fields(volume: &CsiVolume) -> Value {
    let (namespace, id) = namespace::split(&volume.id);
    json!({
        "ID": id,
        "Name": volume.name,
        "Namespace": namespace,
        "ExternalID": volume.external_id,
        "PluginID": volume.plugin,
        "RequestedCapabilities": volume.access.iter().copied().map(VolumeCapability::of).collect::<Vec<_>>(),
        "MountOptions": nomad_api::MountOptions::from(&volume.mount),
        "Parameters": volume.parameters,
        "Context": volume.context,
        "Topologies": volume.topologies.iter().map(VolumeTopology::of).collect::<Vec<_>>(),
        "Capacity": volume.capacity_bytes,
        "CreateIndex": volume.created_at_index.0,
        "ModifyIndex": volume.modified_at_index.0,
    })
}
