//! Dynamic host volumes. The record comes first and goes last, so that a node never has a volume that the API does not
//! show.
//!
//! ```text
//!  create:  choose a node ──> record (pending) ──> the node's plugin ──> path and size ──> the node reports it (ready)
//!  delete:  record (no new claims) ──> the node's plugin ──> no record
//! ```

use crate::allocations::to_alloc_stub;
use acl::{Capability, Permission};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::id_prefix::find;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{ApiResult, HttpError, blocking_query, json_response, run_detached};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, DynamicVolume, HostVolumeChange, HostVolumeRequest, HostVolumeSpec, MovePolicy, Table};
use http_util::read_body;
use model::node::dynamic_volume::{MKDIR_PLUGIN, plugin_attribute};
use model::node::volume_backup::store_attribute;
use model::{BackupPolicy, Constraint, HostVolumeId, Index, Node, NodeId, NodeStatus, Operator};
use nomad_api::{HostVolume, HostVolumeMessage, HostVolumeStub, NodeVolume};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use server::ServerState;
use server::clock;
use server::volume_moves::VolumeMoves;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A failed creation takes two calls of the plugin, of at most a minute each.
const NODE_TIMEOUT: Duration = Duration::from_secs(130);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Create,
    Register,
}

pub(super) async fn list(state: &ServerState, options: &QueryOptions) -> ApiResult {
    blocking_query(state, options, &[Table::Volumes], |catalog| {
        let scope = options.namespace_scope(catalog, Capability::ReadHostVolume)?;
        let is_listed = |volume: &HostVolumeStub| {
            scope.contains(&volume.namespace)
                && (options.matches_prefix(&volume.id) || options.matches_prefix(&volume.name))
                && options.get("node_id").is_none_or(|node| volume.node_id == node)
                && options.get("node_pool").is_none_or(|pool| volume.node_pool == pool)
        };
        Ok(catalog
            .volumes()
            .host_volumes()
            .map(|volume| HostVolumeStub::from(&**volume))
            .filter(is_listed)
            .collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Volumes, Table::Allocs], |catalog| {
        let volume = find_volume(catalog, &options, &id, Capability::ReadHostVolume)?;
        let claims = catalog.host_volume_claims(volume).map(|alloc| to_alloc_stub(catalog, alloc));
        Ok(HostVolume { allocations: Some(claims.collect()), ..HostVolume::from(&**volume) })
    })
    .await
}

pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    run_detached(put(state, options, body, Operation::Create)).await
}

pub(crate) async fn register(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    run_detached(put(state, options, body, Operation::Register)).await
}

pub(crate) async fn delete(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    run_detached(delete_volume(state, id, options)).await
}

async fn put(state: Arc<ServerState>, options: QueryOptions, body: RequestBody, operation: Operation) -> ApiResult {
    let HostVolumeMessage { volume, .. } = read_body(&body)?;
    let volume = volume.ok_or_else(|| HttpError::bad_request("missing volume definition: Volume is required"))?;
    let request = HostVolumeRequest::try_from(volume).map_err(|error| HttpError::bad_request(error.to_string()))?;

    // The body may name the namespace, so the route could not check the capability in it.
    let namespace = request.namespace.clone().unwrap_or_else(|| options.namespace().to_owned());
    options.require(Permission::Namespace { namespace: &namespace, capability: operation.capability() })?;

    // A request with an ID updates that volume. One without gets a new volume, and a node for it.
    state.read_barrier().await?;
    let is_new = request.id.is_none();
    let existing = request.id.and_then(|id| state.snapshot().volumes().host_volume(id).cloned());
    let policy_before = existing.as_ref().and_then(|volume| volume.spec.backup.as_ref());
    check_backup_policy(&options, &namespace, policy_before, request.spec.backup.as_ref())?;
    let volume = match request.id {
        None => new_volume(&state.snapshot(), namespace, request, operation)?,
        Some(id) => updated_volume(&state.snapshot(), id, &namespace, request, operation)?,
    };

    // Record a new volume before its node creates it, and undo both if that fails.
    if is_new {
        propose(&state, HostVolumeChange::Add(Box::new(volume.clone()))).await?;
    }
    let provisioned = provision(&state, &volume).await;
    if provisioned.is_err() && is_new {
        // The node may have succeeded without being able to say so. If it cannot be asked, the record stays.
        let _ = remove(&state, &volume).await;
    }
    let index = provisioned?;

    let catalog = state.snapshot();
    let stored = catalog.volumes().host_volume(volume.id).ok_or_else(not_found)?;
    let mut reply = HostVolumeMessage::from(HostVolume::from(&**stored));
    if is_new && operation == Operation::Create {
        reply.warnings = namesake_warning(&catalog, stored).or(reply.warnings);
    }
    Ok(json_response(&state, &options, index, &reply))
}

/// As in Nomad, a file without an ID makes another volume each time.
fn namesake_warning(catalog: &Catalog, new: &DynamicVolume) -> Option<String> {
    let mut others =
        catalog.volumes().host_volumes().filter(|other| other.id != new.id && other.namespace == new.namespace);
    let other = others.find(|other| other.spec.name == new.spec.name)?;
    Some(format!(
        "node {:?} already has a volume named {:?}, and this is another, empty one on which its jobs may start. If you meant to \
         update that volume, run `meshctl volume delete -type host {}`, and submit the file with `-id {}`",
        super::status::node_name(catalog, other.node_id),
        new.spec.name,
        new.id.short(),
        other.id.short()
    ))
}

async fn delete_volume(state: Arc<ServerState>, id: String, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let volume = find_volume(&catalog, &options, &id, Capability::DeleteHostVolume)?;
    let index = match (is_node_up(&catalog, volume), options.is_true("force")) {
        (true, _) => remove(&state, volume).await?,
        (false, true) => propose(&state, HostVolumeChange::Remove { id: volume.id }).await?,
        (false, false) => {
            return Err(HttpError::bad_request(format!(
                "cannot delete host volume {:?}: its node is down; wait for it, or use `force` to leave the data there",
                volume.spec.name
            )));
        }
    };
    Ok(json_response(&state, &options, index, &json!({ "Index": index.0 })))
}

async fn provision(state: &ServerState, volume: &DynamicVolume) -> Result<Index, HttpError> {
    let NodeVolume { path, capacity, .. } = call_node(state, volume, "put").await?;
    let spec = Box::new(HostVolumeSpec { path, capacity, ..volume.spec.clone() });
    propose(state, HostVolumeChange::Update { id: volume.id, spec }).await
}

pub(super) async fn remove(state: &ServerState, volume: &DynamicVolume) -> Result<Index, HttpError> {
    propose(state, HostVolumeChange::BeginDelete { id: volume.id }).await?;
    call_node::<IgnoredAny>(state, volume, "delete").await?;

    // Delete the copies that moves have left on other nodes. One that cannot be deleted does not keep the volume's
    // record.
    for copy in &volume.relocation.old_copies {
        if let Err(error) = VolumeMoves::delete_copy(state.tunnels(), volume.id, copy).await {
            let node = copy.node_id;
            tracing::warn!(volume = volume.spec.name, %node, error = error.text(), "leaving an old copy of a deleted volume");
        }
    }
    propose(state, HostVolumeChange::Remove { id: volume.id }).await
}

pub(super) async fn propose(state: &ServerState, change: HostVolumeChange) -> Result<Index, HttpError> {
    Ok(state.propose(Command::ChangeHostVolume(change)).await?.index)
}

async fn call_node<T: DeserializeOwned>(
    state: &ServerState,
    volume: &DynamicVolume,
    verb: &str,
) -> Result<T, HttpError> {
    let path = format!("/v1/client/host-volume/{}/{verb}", volume.id);
    state.tunnels().call(volume.node_id, &path, &NodeVolume::from(volume), NODE_TIMEOUT).await
}

/// Checks the right to set, change or remove a `backup` block.
pub(super) fn check_backup_policy(
    options: &QueryOptions,
    namespace: &str,
    before: Option<&BackupPolicy>,
    after: Option<&BackupPolicy>,
) -> Result<(), HttpError> {
    if before == after {
        return Ok(());
    }
    options.require(Permission::Namespace { namespace, capability: Capability::BackUpHostVolume })?;
    // The policy's commands run in the tasks that use the volume.
    if after.is_some_and(BackupPolicy::has_commands) {
        options.require(Permission::Namespace { namespace, capability: Capability::AllocExec })?;
    }
    Ok(())
}

/// A volume to be created for a backup in `store`.
pub(super) fn volume_for_restore(
    catalog: &Catalog,
    namespace: &str,
    node_id: Option<NodeId>,
    mut spec: HostVolumeSpec,
    store: &str,
) -> Result<DynamicVolume, HttpError> {
    // Only a node that has the store will do.
    let own_constraints = spec.constraints.len();
    let attribute = format!("${{attr.{}}}", store_attribute(store));
    spec.constraints.push(Constraint { attribute, operator: Operator::IsSet, value: String::new() });

    // A node on which the jobs that wait for this name can run comes first.
    let mut nodes: Vec<_> = catalog
        .nodes()
        .iter()
        .filter(|node| {
            node.is_schedulable() && spec.may_be_placed_on(node) && unsuitable(catalog, node, &spec).is_none()
        })
        .collect();
    nodes.sort_by_key(|node| node.inventory.dynamic_volumes.len());
    let suits_jobs = |node: &NodeId| {
        let draft = DynamicVolume::new(HostVolumeId::from_random(0), namespace.to_owned(), *node, spec.clone());
        server::volume_moves::suits_dependents(catalog, &draft)
    };
    let node_id = node_id.or_else(|| nodes.iter().map(|node| node.id).find(suits_jobs));
    let request = HostVolumeRequest { node_id, spec, ..HostVolumeRequest::default() };
    let mut volume = new_volume(catalog, namespace.to_owned(), request, Operation::Create)?;
    volume.spec.constraints.truncate(own_constraints);
    Ok(volume)
}

fn new_volume(
    catalog: &Catalog,
    namespace: String,
    HostVolumeRequest { node_id, spec, .. }: HostVolumeRequest,
    operation: Operation,
) -> Result<DynamicVolume, HttpError> {
    let spec = operation.applicable(spec)?;
    let node = match node_id {
        Some(id) => {
            let node =
                catalog.nodes().get(id).ok_or_else(|| HttpError::bad_request(format!("node {id} does not exist")))?;
            let refuse = |reason| HttpError::bad_request(format!("cannot use node {:?}: {reason}", node.name));
            unsuitable(catalog, node, &spec).map_or(Ok(node), |reason| Err(refuse(reason)))?
        }
        None if operation == Operation::Register => {
            return Err(HttpError::bad_request("cannot register volume: node ID is required"));
        }
        None => choose_node(catalog, &spec)?,
    };

    // The record has the pool of the chosen node, even if the request has named none or `all`.
    let spec = HostVolumeSpec { node_pool: node.pool.clone(), ..spec };
    Ok(DynamicVolume::new(HostVolumeId::from_random(clock::random_bits()), namespace, node.id, spec))
}

fn updated_volume(
    catalog: &Catalog,
    id: HostVolumeId,
    namespace: &str,
    HostVolumeRequest { node_id, spec, .. }: HostVolumeRequest,
    operation: Operation,
) -> Result<DynamicVolume, HttpError> {
    let refuse = |reason: &str| HttpError::bad_request(format!("cannot update volume {id}: {reason}"));
    let existing = catalog.volumes().host_volume(id).filter(|volume| volume.namespace == namespace);
    let existing = existing.ok_or_else(|| refuse("it does not exist; remove the ID to create a volume"))?;
    let before = &existing.spec;
    let changes_node = node_id.is_some_and(|node| node != existing.node_id);
    let changes_pool = !spec.node_pool.is_empty() && spec.node_pool != before.node_pool;
    if changes_node || changes_pool {
        return Err(refuse("its node and node pool cannot be changed"));
    }

    // A request without a plugin keeps the volume's. For a created volume, the plugin decides the path and the
    // capacity, so they stay until the node reports new ones.
    let plugin = if spec.plugin.is_empty() { before.plugin.clone() } else { spec.plugin.clone() };
    let mut spec = operation.applicable(HostVolumeSpec { plugin, node_pool: before.node_pool.clone(), ..spec })?;
    if operation == Operation::Create {
        spec.path = before.path.clone();
        spec.capacity = before.capacity;
    }
    if spec.capacity_max > 0 && spec.capacity_max < spec.capacity {
        return Err(refuse(&format!("capacity_max is less than its capacity of {} bytes", spec.capacity)));
    }

    // Check the update before the node's plugin acts on it, because the record is changed only afterwards.
    catalog.check_host_volume_update(existing, &spec).map_err(|refusal| refuse(&refusal.to_string()))?;
    if !is_node_up(catalog, existing) {
        return Err(refuse("its node is down"));
    }
    if let Some(reason) = catalog.nodes().get(existing.node_id).and_then(|node| missing_store(node, &spec)) {
        return Err(refuse(&reason));
    }
    Ok(DynamicVolume { spec, ..DynamicVolume::clone(existing) })
}

const SPOT: &str = "a spot instance loses its disks; to accept that, set `node_id`, or a constraint on \
                    ${attr.platform.aws.instance-life-cycle}";

/// Of the suitable nodes, the one with the fewest volumes.
fn choose_node<'a>(catalog: &'a Catalog, spec: &HostVolumeSpec) -> Result<&'a Arc<Node>, HttpError> {
    // Count the reasons for excluding nodes, for the error if none is left.
    let mut excluded: BTreeMap<String, usize> = BTreeMap::new();
    let mut suitable = Vec::new();
    for node in catalog.nodes().iter() {
        match unsuitable(catalog, node, spec) {
            Some(reason) => *excluded.entry(reason).or_default() += 1,
            None if !node.is_schedulable() => *excluded.entry("not eligible".to_owned()).or_default() += 1,
            None if !spec.may_be_placed_on(node) => *excluded.entry(SPOT.to_owned()).or_default() += 1,
            None => suitable.push(node),
        }
    }

    let chosen = suitable.into_iter().min_by_key(|node| node.inventory.dynamic_volumes.len());
    chosen.ok_or_else(|| {
        let reasons: String =
            excluded.iter().map(|(reason, nodes)| format!("\n* {nodes} excluded: {reason}")).collect();
        HttpError::bad_request(format!("could not place volume {:?}: no node meets constraints{reasons}", spec.name))
    })
}

/// Why the node cannot get the volume, if so.
fn unsuitable(catalog: &Catalog, node: &Node, spec: &HostVolumeSpec) -> Option<String> {
    // Agents that have dynamic volumes at all have the built-in plugin.
    let plugin = if spec.plugin.is_empty() { MKDIR_PLUGIN } else { &spec.plugin };
    if node.status != NodeStatus::Ready || !node.runs_tasks() {
        Some("not ready to run tasks".to_owned())
    } else if !["", "all", &node.pool].contains(&spec.node_pool.as_str()) {
        Some(format!("not in node pool {:?}", spec.node_pool))
    } else if !node.attributes.contains_key(&plugin_attribute(plugin)) {
        Some(format!("host volume plugin {plugin:?} is missing"))
    } else if catalog.volumes().has_host_volume_named(node, &spec.name) {
        Some("a host volume of this name exists; set `id` to update it".to_owned())
    } else if let Some(reason) = missing_store(node, spec) {
        Some(reason)
    } else {
        let unmet = spec.constraints.iter().find(|constraint| !scheduler::satisfies(node, constraint))?;
        Some(format!("constraint {} {} {} is not met", unmet.attribute, unmet.operator.as_str(), unmet.value))
    }
}

fn missing_store(node: &Node, spec: &HostVolumeSpec) -> Option<String> {
    let store = &spec.backup.as_ref()?.store;
    let is_missing = !node.attributes.contains_key(&store_attribute(store));
    is_missing.then(|| format!("backup store {store:?} is missing; add `backup_store` to the node's configuration"))
}

fn is_node_up(catalog: &Catalog, volume: &DynamicVolume) -> bool {
    catalog.nodes().get(volume.node_id).is_some_and(|node| node.status == NodeStatus::Ready)
}

/// With `namespace=*`, finds the volume in any namespace where the caller has the capability.
pub(super) fn find_volume<'a>(
    catalog: &'a Catalog,
    options: &QueryOptions,
    id: &str,
    capability: Capability,
) -> Result<&'a Arc<DynamicVolume>, HttpError> {
    let is_visible = |volume: &&Arc<DynamicVolume>| {
        [ALL_NAMESPACES, &volume.namespace].contains(&options.namespace())
            && options.may(Permission::Namespace { namespace: &volume.namespace, capability })
    };
    let by_id = |id| catalog.volumes().host_volume(HostVolumeId(id)).filter(is_visible);
    find(id, "volume", by_id, catalog.volumes().host_volumes().filter(is_visible), |volume| volume.id.0)
}

fn not_found() -> HttpError {
    HttpError::not_found("volume not found")
}

impl Operation {
    fn capability(self) -> Capability {
        match self {
            Operation::Create => Capability::CreateHostVolume,
            Operation::Register => Capability::RegisterHostVolume,
        }
    }

    /// The specification without the fields that Nomad documents as ignored by this operation.
    fn applicable(self, spec: HostVolumeSpec) -> Result<HostVolumeSpec, HttpError> {
        match self {
            Operation::Create => {
                let plugin = if spec.plugin.is_empty() { MKDIR_PLUGIN.to_owned() } else { spec.plugin };
                Ok(HostVolumeSpec { plugin, path: String::new(), capacity: 0, ..spec })
            }
            Operation::Register if spec.path.is_empty() => {
                Err(HttpError::bad_request("cannot register volume: host path is required"))
            }
            Operation::Register if spec.moves != MovePolicy::default() => {
                Err(HttpError::bad_request("a registered directory cannot be moved; remove the `move` block"))
            }
            Operation::Register => {
                let max = if spec.capacity_max == 0 { u64::MAX } else { spec.capacity_max };
                if spec.capacity > 0 && !(spec.capacity_min..=max).contains(&spec.capacity) {
                    return Err(HttpError::bad_request("capacity must be between capacity_min and capacity_max"));
                }
                Ok(HostVolumeSpec { plugin: String::new(), constraints: Vec::new(), ..spec })
            }
        }
    }
}
