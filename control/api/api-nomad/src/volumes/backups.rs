//! Makes, lists and restores backups of host volumes. Only nodes can reach the stores, so they do the work.
//!
//! A request names a volume, never a path or a repository. The node derives the repository from the volume's namespace and
//! name, so a namespace cannot reach the backups of another.

use super::host;
use super::status::{Volume, at_most_one, call, check_node, find_node, matching, node_name};
use acl::{Capability, Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{ApiResult, HttpError, json_response, run_detached};
use axum::extract::State;
use catalog::Catalog;
use cluster_state::{Command, EvalTrigger, HostVolumeChange, HostVolumeSpec};
use http_util::read_body;
use model::node::volume_backup::{DEFAULT_STORE, store_attribute};
use model::{AllocId, DesiredStatus, NodeId, validation};
use nomad_api::volume_calls::{ListedBackup, RestoreStarted, VolumeCall, VolumeRef};
use nomad_api::{
    Consistency, NodeVolume, StoreState, VolumeBackup, VolumeBackupRequest, VolumeCondition, VolumeOperation,
    VolumeOperationStarted, VolumeRestoreRequest,
};
use server::ServerState;
use server::state::evals;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(130);
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
const FURTHER_READERS_MAX: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const CHOOSE_NODE: &str = "choose one with -node";

/// The backups of the volumes that have one name.
pub(super) struct Listing {
    name: String,
    pub backups: Vec<ListedBackup>,
    /// The node that has read them.
    pub reader: NodeId,
    /// The volumes that still exist, by the `source_id` of their backups.
    existing: BTreeSet<String>,
}

pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: VolumeBackupRequest = read_body(&body)?;
    let catalog = current(&state, &options).await?;
    let volume = find_one(&catalog, &options, &request.volume, &request.node)?;
    let operation = call(&state, volume.node_id(), &VolumeCall::Backup(volume.to_ref()), START_TIMEOUT).await?;
    Ok(started(&state, &options, volume.name(), volume.node_id(), operation))
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = current(&state, &options).await?;
    let parameter = |name| options.get(name).unwrap_or_default();
    let listing =
        listing(&state, &catalog, &options, parameter("volume"), parameter("node"), parameter("store")).await?;
    let backups: Vec<VolumeBackup> = listing.backups.into_iter().map(|listed| listed.backup).collect();
    Ok(json_response(&state, &options, catalog.index(), &backups))
}

pub(crate) async fn restore(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    run_detached(start_restore(state, options, read_body(&body)?)).await
}

async fn start_restore(state: Arc<ServerState>, options: QueryOptions, request: VolumeRestoreRequest) -> ApiResult {
    let catalog = current(&state, &options).await?;
    let listing = listing(&state, &catalog, &options, &request.volume, &request.from_node, &request.store).await?;

    // Listing has taken a while.
    let catalog = state.snapshot();
    let to = if request.to.is_empty() { &listing.name } else { &request.to };
    let mut found = matching(&catalog, &options, to, &request.node)?;

    // Choose the backup: the one that the request names, or else the newest of the volume that is meant.
    let chosen = if !request.backup.is_empty() {
        listing.find(&request.backup)?
    } else if !request.from_node.is_empty() || request.volume != listing.name {
        // The node or the volume's ID has already narrowed the listing.
        listing.newest(None)?
    } else if request.to.is_empty() {
        // A restore in place prefers the target's own backups.
        listing.newest(only(found.iter().map(|volume| source_id(*volume))).as_deref())?
    } else {
        // A restore under another name prefers the backups of the source volume that still exists.
        listing.newest(only(listing.existing.iter()).map(String::as_str))?
    };

    // An older backup is never taken in silence.
    if request.backup.is_empty() && !chosen.backup.problem.is_empty() {
        return Err(HttpError::bad_request(format!(
            "the newest backup is broken: {}; choose one from `meshctl volume backups {}` with -backup",
            chosen.backup.problem, listing.name
        )));
    }

    let is_torn = |listed: &ListedBackup| listed.backup.consistency == Consistency::None;
    let is_whole = |listed: &&ListedBackup| {
        listed.backup.source_id == chosen.backup.source_id && listed.backup.problem.is_empty() && !is_torn(listed)
    };
    if request.backup.is_empty()
        && is_torn(chosen)
        && chosen.volume.as_ref().and_then(|volume| volume.backup.as_ref()).is_none_or(|policy| !policy.never_pause)
        && let Some(whole) = listing.backups.iter().rfind(is_whole)
    {
        return Err(HttpError::bad_request(format!(
            "the newest backup, {:.8}, is not of one moment, unlike the older {:.8}; choose one with -backup",
            chosen.backup.id, whole.backup.id
        )));
    }

    if request.backup.is_empty()
        && chosen.backup.bytes == 0
        && let Some(with_data) = listing.backups.iter().rfind(|listed| is_whole(listed) && listed.backup.bytes > 0)
    {
        return Err(HttpError::bad_request(format!(
            "the newest backup, {:.8}, is empty, unlike the older {:.8}; choose one with -backup",
            chosen.backup.id, with_data.backup.id
        )));
    }

    let mut notice = String::new();
    if request.backup.is_empty()
        && let Some(unreadable) = listing.backups.iter().find(|listed| listed.backup.time == 0)
    {
        notice = format!("backup {:.8} cannot be read, and may be newer than this one", unreadable.backup.id);
    }

    // Choose the target. Among several volumes of that name, a restore in place goes to the one that the backup is
    // from.
    if request.to.is_empty() && request.node.is_empty() && found.len() > 1 {
        found.retain(|volume| source_id(*volume) == chosen.backup.source_id);
        // That only one of them has backups is no reason to overwrite it.
        let is_guess = request.backup.is_empty() && request.from_node.is_empty() && request.volume == listing.name;
        if found.is_empty() || (request.force && is_guess) {
            return Err(HttpError::bad_request(format!("several volumes are named {to:?}; {CHOOSE_NODE}")));
        }
    }
    let (node, mut operation) = match at_most_one(&catalog, &found, CHOOSE_NODE)? {
        Some(volume) => (volume.node_id(), restore_existing(&state, &options, volume, chosen, request.force).await?),
        None => restore_new(&state, &options, to, &request.node, chosen).await?,
    };
    let notices = [notice, operation.notice];
    operation.notice = notices.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("; ");
    let name = found.first().map_or(to.as_str(), |volume| volume.name());
    Ok(started(&state, &options, name, node, operation))
}

async fn restore_existing(
    state: &Arc<ServerState>,
    options: &QueryOptions,
    volume: Volume<'_>,
    chosen: &ListedBackup,
    overwrite: bool,
) -> Result<VolumeOperation, HttpError> {
    require_data_access(options, volume)?;
    // Overwriting destroys the volume's data, so it needs the same capability as deleting the volume.
    if overwrite {
        options.require(Permission::Namespace {
            namespace: options.namespace(),
            capability: Capability::DeleteHostVolume,
        })?;
    }
    check_node(&state.snapshot(), volume.node_id()).map_err(|error| {
        let recovery = if volume.record().is_some() { "use `meshctl volume recover`, or " } else { "" };
        HttpError::bad_request(format!(
            "cannot restore into volume {:?}: {}; if that is gone for good, {recovery}choose another node with -node",
            volume.name(),
            error.text()
        ))
    })?;
    if volume.record().is_some_and(|volume| volume.relocation.current.is_some()) {
        return Err(HttpError::bad_request(format!(
            "volume {:?} is being moved; wait, or cancel the move",
            volume.name()
        )));
    }

    if overwrite {
        check_successors(&state.snapshot(), volume.node_id(), volume.name())?;
    }

    let request = VolumeCall::Restore { volume: volume.to_ref(), backup: chosen.backup.clone(), overwrite };
    let RestoreStarted { operation, .. } = call(state, volume.node_id(), &request, START_TIMEOUT).await?;

    if overwrite {
        tokio::spawn(stop_users_when_asked(Arc::clone(state), volume.node_id(), volume.to_ref(), operation.id.clone()));
    }
    Ok(operation)
}

/// A restore stops the volume's users, so the node must take their successors.
fn check_successors(catalog: &Catalog, node: NodeId, volume: &str) -> Result<(), HttpError> {
    let Some(node) = catalog.nodes().get(node).filter(|node| !node.is_in_service()) else { return Ok(()) };
    let mut running =
        catalog.allocs().of_node(node.id).filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run);
    let Some(user) = running.find(|alloc| alloc.host_volume_names().any(|name| name == volume)) else { return Ok(()) };
    Err(HttpError::bad_request(format!(
        "cannot restore into volume {volume:?}: job {:?} could not start again, because node {:?} takes no allocations; run \
         `meshctl node eligibility -enable` or end its drain, or stop the job first",
        user.job_id().name(),
        node.name
    )))
}

/// The node names the volume's users once it has the backup. If this server ends first, the restore fails and changes nothing.
async fn stop_users_when_asked(state: Arc<ServerState>, node: NodeId, volume: VolumeRef, operation: String) {
    let mut answered_at = Instant::now();
    while answered_at.elapsed() < START_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(conditions) = call::<Vec<VolumeCondition>>(&state, node, &VolumeCall::Conditions, START_TIMEOUT).await
        else {
            continue;
        };
        answered_at = Instant::now();
        let mut operations = conditions.into_iter().flat_map(|condition| condition.operations);
        let Some(running) = operations.find(|one| one.id == operation && !one.is_done) else { return };
        // The node may have become ineligible during the download.
        if let Err(error) = check_successors(&state.snapshot(), node, &volume.name) {
            tracing::warn!(error = error.text(), "canceling the restore of a volume");
            if call::<VolumeOperation>(&state, node, &VolumeCall::Cancel(volume.clone()), START_TIMEOUT).await.is_ok() {
                return;
            }
        } else if let Err(error) = stop_allocs(&state, node, &running.awaited_allocs).await {
            tracing::info!(error = error.text(), "failed to stop the users of a volume for its restore; will retry");
        }
    }
    tracing::warn!(%node, "lost track of a volume's restore: its node does not answer");
}

/// Their successors wait on the node until the restore has ended.
async fn stop_allocs(state: &ServerState, node: NodeId, ids: &[String]) -> Result<(), HttpError> {
    let catalog = state.snapshot();
    let users = ids.iter().filter_map(|id| catalog.allocs().get(id.parse::<AllocId>().ok()?));
    let users: Vec<_> = users.filter(|alloc| alloc.node_id == node && alloc.desired == DesiredStatus::Run).collect();
    if !users.is_empty() {
        let jobs: BTreeSet<_> = users.iter().map(|alloc| alloc.job_id()).collect();
        let jobs = jobs.into_iter().filter_map(|id| catalog.jobs().get(id));
        let evals = jobs.map(|job| evals::for_job(job, EvalTrigger::AllocStop)).collect();
        state.propose(Command::StopAllocs { alloc_ids: users.iter().map(|alloc| alloc.id).collect(), evals }).await?;
    }
    Ok(())
}

async fn restore_new(
    state: &ServerState,
    options: &QueryOptions,
    name: &str,
    node: &str,
    chosen: &ListedBackup,
) -> Result<(NodeId, VolumeOperation), HttpError> {
    let catalog = state.snapshot();
    let namespace = options.namespace();
    options.require(Permission::Namespace { namespace, capability: Capability::CreateHostVolume })?;

    // The new volume is like the one that was backed up.
    let original = chosen.backup.source_id.parse().ok().and_then(|id| catalog.volumes().host_volume(id));
    let original = original.filter(|volume| volume.namespace == namespace).map(|volume| volume.spec.clone());
    let mut spec = original.unwrap_or_else(|| chosen.volume.clone().unwrap_or_default().to_spec());
    spec.name = name.to_owned();
    if spec.plugin.is_empty() {
        spec.parameters.clear();
    }
    // A node that the caller has chosen overrides the original's node pool and constraints.
    let node = if node.is_empty() { None } else { Some(find_node(&catalog, node)?.id) };
    if node.is_some() {
        spec = HostVolumeSpec { node_pool: String::new(), constraints: Vec::new(), ..spec };
    }
    host::check_backup_policy(options, namespace, None, spec.backup.as_ref())?;
    let volume = host::volume_for_restore(&catalog, namespace, node, spec, &chosen.backup.store)?;

    // As for any new volume, the record comes first. The node then reports the path and the capacity.
    host::propose(state, HostVolumeChange::Add(Box::new(volume.clone()))).await?;
    let request = VolumeCall::RestoreNew {
        id: volume.id.to_string(),
        volume: Box::new(NodeVolume::from(&volume)),
        backup: chosen.backup.clone(),
    };
    let RestoreStarted { mut operation, created, .. } = match call(state, volume.node_id, &request, START_TIMEOUT).await
    {
        Ok(started) => started,
        Err(error) => {
            // If the node cannot be asked, the record stays.
            let _ = host::remove(state, &volume).await;
            return Err(error);
        }
    };
    let NodeVolume { path, capacity, .. } = created.unwrap_or_default();
    let spec = Box::new(HostVolumeSpec { path, capacity, ..volume.spec.clone() });
    host::propose(state, HostVolumeChange::Update { id: volume.id, spec }).await?;
    let mut others = catalog.volumes().host_volumes();
    if let Some(other) = others.find(|other| other.namespace == namespace && other.spec.name == name) {
        operation.notice = format!(
            "node {:?} still has a volume named {name:?}, and jobs may start on either; delete the one that is not needed",
            node_name(&catalog, other.node_id)
        );
    }
    Ok((volume.node_id, operation))
}

/// With `node`, or with an ID as `text`, it has only the backups of that one volume.
pub(super) async fn listing(
    state: &ServerState,
    catalog: &Catalog,
    options: &QueryOptions,
    text: &str,
    node: &str,
    store: &str,
) -> Result<Listing, HttpError> {
    // `text` is a name or an ID, but backups are stored by name. The store defaults to that of the volume's backup
    // policy.
    let volumes = matching(catalog, options, text, "")?;
    let name = volumes.first().map_or(text, |volume| volume.name());
    validation::storage_name(name)
        .map_err(|reason| HttpError::bad_request(format!("invalid volume name: {reason}")))?;
    let of_policy =
        volumes.iter().find_map(|volume| volume.record()?.spec.backup.as_ref()).map(|policy| policy.store.as_str());
    let store = if store.is_empty() { of_policy } else { Some(store) };

    // A store may be a directory that only one node has, so the volume's own node is asked if it can be.
    let on_node = |volume: &&Volume<'_>| node.is_empty() || node_name(catalog, volume.node_id()) == node;
    let own_nodes: Vec<NodeId> = volumes.iter().filter(on_node).map(|volume| volume.node_id()).collect();
    let (mut reader, others) = nodes_with_store(catalog, &own_nodes, store)?;

    // The backups of static volumes belong to no namespace, and need a permission of their own. If no volume of this
    // name exists any more, it may have been of either kind.
    let has_static = volumes.iter().any(|volume| volume.record().is_none());
    let may_be_static = (has_static || volumes.is_empty()) && options.may(static_permission(name));
    let may_be_dynamic = !has_static || volumes.iter().any(|volume| volume.record().is_some());
    if !may_be_dynamic {
        options.require(static_permission(name))?;
    }
    let namespaces = [may_be_dynamic.then(|| options.namespace()), may_be_static.then_some("")];
    let store = store.unwrap_or_default();
    let mut found = list_on(state, reader, store, &namespaces, name).await;

    // A node whose share is not mounted sees no backups, or says so.
    let is_unmounted =
        |error: &HttpError| StoreState::Missing.problem().is_some_and(|text| error.text().contains(text));
    for other in others.into_iter().take(FURTHER_READERS_MAX) {
        if !found.as_ref().map_or_else(is_unmounted, Vec::is_empty) || own_nodes.contains(&reader) {
            break;
        }
        match list_on(state, other, store, &namespaces, name).await {
            Ok(listed) if listed.is_empty() => {}
            Ok(listed) => (reader, found) = (other, Ok(listed)),
            Err(error) => tracing::warn!(node = %other, error = error.text(), "failed to list backups"),
        }
    }
    let mut backups = found?;

    // If `text` is an ID, keep only the backups of that volume.
    backups.retain(|listed| name == text || listed.backup.source_id.starts_with(text));
    let sources: BTreeSet<String> = volumes.iter().filter(on_node).map(|volume| source_id(*volume)).collect();
    if !node.is_empty() {
        // A volume that is there now may have moved, and one that is gone is known only by its backups.
        if sources.is_empty() {
            backups.retain(|listed| listed.backup.node_name == node);
        } else {
            backups.retain(|listed| sources.contains(&listed.backup.source_id));
        }
    }
    backups.sort_by_key(|listed| listed.backup.time);
    Ok(Listing { name: name.to_owned(), backups, reader, existing: sources })
}

async fn list_on(
    state: &ServerState,
    node: NodeId,
    store: &str,
    namespaces: &[Option<&str>],
    name: &str,
) -> Result<Vec<ListedBackup>, HttpError> {
    let mut backups = Vec::new();
    for &namespace in namespaces.iter().flatten() {
        let request =
            VolumeCall::ListBackups { store: store.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() };
        backups.extend(call::<Vec<ListedBackup>>(state, node, &request, LIST_TIMEOUT).await?);
    }
    Ok(backups)
}

/// The first ready node that has the backup store or, if none is named, any store; and the others that do.
fn nodes_with_store(
    catalog: &Catalog,
    preferred: &[NodeId],
    store: Option<&str>,
) -> Result<(NodeId, Vec<NodeId>), HttpError> {
    let has_store = |id: &NodeId| {
        check_node(catalog, *id).is_ok_and(|node| match store {
            Some(store) => node.attributes.contains_key(&store_attribute(store)),
            None => node.attributes.keys().any(|key| key.starts_with(&store_attribute(""))),
        })
    };
    let others = catalog.nodes().iter().map(|node| node.id).filter(|id| !preferred.contains(id));
    let mut nodes = preferred.iter().copied().chain(others).filter(has_store);
    let first = nodes.next().ok_or_else(|| {
        let store = store.unwrap_or(DEFAULT_STORE);
        HttpError::bad_request(format!(
            "no ready node has the backup store {store:?}; add `backup_store` to the nodes' configuration"
        ))
    })?;
    Ok((first, nodes.collect()))
}

impl Listing {
    pub(super) fn find(&self, id_prefix: &str) -> Result<&ListedBackup, HttpError> {
        let mut matching = self.backups.iter().filter(|listed| listed.backup.id.starts_with(id_prefix));
        let first = matching.next().ok_or_else(|| self.not_found())?;
        if matching.next().is_some() { Err(self.ambiguous()) } else { Ok(first) }
    }

    /// Volumes of one name may hold different data, such as the shards of a database. So time decides only among the
    /// backups of one volume. `meant` is the `source_id` of the existing volume that the request is about, if any.
    pub(super) fn newest(&self, meant: Option<&str>) -> Result<&ListedBackup, HttpError> {
        if let Some(own) = self.backups.iter().rfind(|listed| Some(listed.backup.source_id.as_str()) == meant) {
            return Ok(own);
        }

        // The volume has no backup of its own. Use another's only if all backups are from one volume, and that is not
        // another existing volume of the same name.
        let newest = self.backups.last().ok_or_else(|| self.not_found())?;
        let source = &newest.backup.source_id;
        let is_of_sibling = meant.is_some() && self.existing.contains(source);
        if is_of_sibling || self.backups.iter().any(|listed| listed.backup.source_id != *source) {
            return Err(self.ambiguous());
        }
        Ok(newest)
    }

    pub(super) fn not_found(&self) -> HttpError {
        let name = &self.name;
        HttpError::not_found(format!("no such backup of {name:?}; see `meshctl volume backups {name}`"))
    }

    fn ambiguous(&self) -> HttpError {
        HttpError::bad_request(format!(
            "it is not clear which backup is meant; choose one from `meshctl volume backups {}` with -backup or -from-node",
            self.name
        ))
    }
}

/// The volume, if the caller may have its data.
pub(super) fn find_one<'a>(
    catalog: &'a Catalog,
    options: &'a QueryOptions,
    text: &str,
    node: &str,
) -> Result<Volume<'a>, HttpError> {
    let volume = at_most_one(catalog, &matching(catalog, options, text, node)?, CHOOSE_NODE)?;
    let volume = volume
        .ok_or_else(|| HttpError::not_found(format!("no host volume {text:?} found; see `meshctl volume status`")))?;
    require_data_access(options, volume)?;
    Ok(volume)
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

/// Checks the capability that all of these routes need, in one namespace.
pub(super) async fn current(state: &ServerState, options: &QueryOptions) -> Result<Catalog, HttpError> {
    if options.namespace() == ALL_NAMESPACES {
        return Err(HttpError::bad_request("backups belong to one namespace; name it"));
    }
    options
        .require(Permission::Namespace { namespace: options.namespace(), capability: Capability::BackUpHostVolume })?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    options.check_namespace(&catalog)?;
    Ok(catalog)
}

/// Whoever may mount a static volume for writing has its data anyway.
fn static_permission(name: &str) -> Permission<'_> {
    Permission::Resource { kind: Kind::HostVolume, name, verb: Verb::Write }
}

fn require_data_access(options: &QueryOptions, volume: Volume<'_>) -> Result<(), HttpError> {
    match volume {
        Volume::Dynamic(_) => Ok(()),
        Volume::Static { name, .. } => options.require(static_permission(name)),
    }
}

pub(super) fn source_id(volume: Volume<'_>) -> String {
    volume.record().map_or_else(|| volume.node_id().to_string(), |volume| volume.id.to_string())
}

pub(super) fn started(
    state: &ServerState,
    options: &QueryOptions,
    name: &str,
    node: NodeId,
    operation: VolumeOperation,
) -> axum::response::Response {
    let catalog = state.snapshot();
    let started = VolumeOperationStarted {
        name: name.to_owned(),
        node_id: node.to_string(),
        node_name: node_name(&catalog, node),
        operation,
    };
    json_response(state, options, catalog.index(), &started)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The position of the chosen backup, among backups of these sources.
    fn newest(sources: &[&str], existing: &[&str], meant: Option<&str>) -> Option<u64> {
        let listed = |(time, source): (u64, &&str)| ListedBackup {
            backup: VolumeBackup { time, source_id: (*source).to_owned(), ..VolumeBackup::default() },
            volume: None,
        };
        let backups = (0..).zip(sources).map(listed).collect();
        let existing = existing.iter().map(|source| (*source).to_owned()).collect();
        Listing { name: "db".to_owned(), backups, reader: NodeId::from_random(1), existing }
            .newest(meant)
            .ok()
            .map(|chosen| chosen.backup.time)
    }

    #[test]
    fn the_newest_backup_is_never_that_of_another_volume_of_the_name() {
        assert_eq!(newest(&["a", "a", "deleted"], &["a"], Some("a")), Some(1));
        assert_eq!(newest(&["lost", "a"], &["a"], None), None);
        assert_eq!(newest(&["a"], &["a", "b"], Some("b")), None);
        assert_eq!(newest(&["lost", "lost"], &["recreated"], Some("recreated")), Some(1));
        assert_eq!(newest(&["down"], &["down"], None), Some(0));
    }
}
