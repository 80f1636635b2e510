//! Lists and finds host volumes of both kinds, with what their nodes say about them.

use acl::{Capability, Kind, Permission, Verb};
use api_core::request::AppState;
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use catalog::Catalog;
use cluster_state::{DynamicVolume, Table};
use futures::{StreamExt, stream};
use model::node::volume_backup::VOLUME_DATA_ATTRIBUTE;
use model::{Node, NodeId, NodeStatus};
use nomad_api::volume_calls::{self, VolumeCall, VolumeRef};
use nomad_api::{VolumeClaim, VolumeCondition, VolumeMoveStatus, VolumeOldCopy, VolumeStatus};
use serde::de::DeserializeOwned;
use server::ServerState;
use server::volume_moves::why_drain_waits;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A listing does not wait longer for its nodes, however many they are.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const PARALLEL_CALLS: usize = 32;
/// Shorter prefixes of IDs could be taken for names.
const ID_PREFIX_MIN: usize = 8;

/// A host volume of either kind.
#[derive(Clone, Copy)]
pub(super) enum Volume<'a> {
    Dynamic(&'a DynamicVolume),
    Static { node: &'a Node, name: &'a str },
}

impl<'a> Volume<'a> {
    pub fn name(self) -> &'a str {
        match self {
            Self::Dynamic(volume) => &volume.spec.name,
            Self::Static { name, .. } => name,
        }
    }

    pub fn node_id(self) -> NodeId {
        match self {
            Self::Dynamic(volume) => volume.node_id,
            Self::Static { node, .. } => node.id,
        }
    }

    pub fn record(self) -> Option<&'a DynamicVolume> {
        match self {
            Self::Dynamic(volume) => Some(volume),
            Self::Static { .. } => None,
        }
    }

    pub fn to_ref(self) -> VolumeRef {
        VolumeRef {
            name: self.name().to_owned(),
            id: self.record().map(|volume| volume.id.to_string()).unwrap_or_default(),
        }
    }

    fn is_called(self, text: &str) -> bool {
        let has_id = |volume: &DynamicVolume| text.len() >= ID_PREFIX_MIN && volume.id.to_string().starts_with(text);
        self.name() == text || self.record().is_some_and(has_id)
    }
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Volumes]).await?;
    // This call only rejects an unknown namespace. `visible` selects the volumes.
    options.namespace_scope(&catalog, Capability::ReadHostVolume)?;
    let is_listed = |volume: &Volume<'_>| {
        options.get("volume").is_none_or(|text| volume.is_called(text))
            && options.get("node_id").is_none_or(|node| volume.node_id().to_string().starts_with(node))
    };
    let volumes: Vec<Volume<'_>> = visible(&catalog, &options).filter(is_listed).collect();

    // Ask each node once about all of its volumes.
    let asked = volumes.iter().map(|volume| volume.node_id()).filter(|_| options.get("ask_nodes") != Some("false"));
    let answers = ask_nodes(&state, &catalog, asked.collect()).await;

    // Claims name a volume by its node and its name, which works for static volumes too.
    let mut claims: BTreeMap<(NodeId, &str), Vec<VolumeClaim>> = BTreeMap::new();
    for claim in catalog.volumes().sticky_claims().filter(|claim| may_read(&options, claim.job_id.namespace())) {
        claims.entry((claim.node_id, &claim.volume)).or_default().push(super::claims::describe(&catalog, claim));
    }

    // A node that does not answer leaves its error in the rows of its volumes, and does not fail the list.
    let mut statuses = Vec::new();
    for volume in volumes {
        let mut status = status_of(&catalog, volume);
        status.claims = claims.remove(&(volume.node_id(), volume.name())).unwrap_or_default();
        match answers.get(&volume.node_id()) {
            Some(Ok(conditions)) => status.condition = conditions.iter().find(|one| one.name == status.name).cloned(),
            Some(Err(error)) => status.node_error.clone_from(error),
            None => {}
        }
        statuses.push(status);
    }
    Ok(json_response(&state, &options, catalog.index(), &statuses))
}

/// The volumes that have this name or ID, on the node that `node` names unless it is empty.
pub(super) fn matching<'a>(
    catalog: &'a Catalog,
    options: &'a QueryOptions,
    text: &str,
    node: &str,
) -> Result<Vec<Volume<'a>>, HttpError> {
    let node = if node.is_empty() { None } else { Some(find_node(catalog, node)?.id) };
    let is_meant = |volume: &Volume<'_>| volume.is_called(text) && node.is_none_or(|node| node == volume.node_id());
    Ok(visible(catalog, options).filter(is_meant).collect())
}

/// The only one of the volumes. `remedy` says how to choose among several.
pub(super) fn at_most_one<'a>(
    catalog: &Catalog,
    volumes: &[Volume<'a>],
    remedy: &str,
) -> Result<Option<Volume<'a>>, HttpError> {
    let [first, _, ..] = volumes else { return Ok(volumes.first().copied()) };
    let nodes: Vec<String> = volumes.iter().take(10).map(|volume| node_name(catalog, volume.node_id())).collect();
    Err(HttpError::bad_request(format!(
        "there are volumes named {:?} on the nodes {}; {remedy}",
        first.name(),
        nodes.join(", ")
    )))
}

/// By its name, its ID or a prefix of that. Of several nodes with one name, the one that is up counts.
pub(super) fn find_node<'a>(catalog: &'a Catalog, text: &str) -> Result<&'a Arc<Node>, HttpError> {
    let named =
        catalog.nodes().iter().filter(|node| node.name == text).min_by_key(|node| node.status == NodeStatus::Down);
    let unknown =
        |_| HttpError::bad_request(format!("no single node has the name or ID {text:?}; see `meshctl node status`"));
    named.map_or_else(|| api_core::lookup::find_node(catalog, text).map_err(unknown), Ok)
}

pub(super) fn node_name(catalog: &Catalog, id: NodeId) -> String {
    catalog.nodes().get(id).map_or_else(|| id.short(), |node| node.name.clone())
}

/// Why the node cannot take a [`VolumeCall`].
pub(super) fn check_node(catalog: &Catalog, id: NodeId) -> Result<&Arc<Node>, HttpError> {
    let refuse = |reason: String| Err(HttpError::bad_request(reason));
    match catalog.nodes().get(id) {
        None => refuse(format!("node {} has left the cluster", id.short())),
        Some(node) if node.status != NodeStatus::Ready => {
            refuse(format!("node {:?} is {}", node.name, node.status.as_str()))
        }
        Some(node) if !node.attributes.contains_key(VOLUME_DATA_ATTRIBUTE) => {
            refuse(format!("node {:?} runs no tasks, and so has no volumes", node.name))
        }
        Some(node) => Ok(node),
    }
}

/// For the calls that an agent of 0.5.0 does not know.
pub(super) fn check_agent(node: &Node) -> Result<(), HttpError> {
    if node.knows_store_owners() {
        return Ok(());
    }
    Err(HttpError::bad_request(format!("the agent of node {:?} is too old for this; upgrade it", node.name)))
}

pub(super) async fn call<T: DeserializeOwned>(
    state: &ServerState,
    node: NodeId,
    call: &VolumeCall,
    limit: Duration,
) -> Result<T, HttpError> {
    check_node(&state.snapshot(), node)?;
    state.tunnels().call(node, volume_calls::PATH, call, limit).await
}

/// Static volumes belong to no namespace. The rule for mounting them applies, and whoever reads nodes sees them anyway.
fn visible<'a>(catalog: &'a Catalog, options: &'a QueryOptions) -> impl Iterator<Item = Volume<'a>> {
    let dynamic = catalog.volumes().host_volumes().filter(|volume| {
        [ALL_NAMESPACES, &volume.namespace].contains(&options.namespace()) && may_read(options, &volume.namespace)
    });
    let configured = catalog.nodes().iter().flat_map(move |node| {
        let may_see = move |name: &&String| {
            options.may(Permission::Resource { kind: Kind::HostVolume, name, verb: Verb::Read })
                || options.may(Permission::Resource { kind: Kind::Node, name: &node.name, verb: Verb::Read })
        };
        node.inventory.volumes.keys().filter(may_see).map(move |name| Volume::Static { node, name })
    });
    dynamic.map(|volume| Volume::Dynamic(volume)).chain(configured)
}

fn may_read(options: &QueryOptions, namespace: &str) -> bool {
    options.may(Permission::Namespace { namespace, capability: Capability::ReadHostVolume })
}

async fn ask_nodes(
    state: &ServerState,
    catalog: &Catalog,
    nodes: BTreeSet<NodeId>,
) -> BTreeMap<NodeId, Result<Vec<VolumeCondition>, String>> {
    // All calls share one deadline, so a call that has waited for its turn gets only the time that is left.
    let deadline = tokio::time::Instant::now() + LIST_TIMEOUT;
    let ask = |node| async move {
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        let answer = match check_node(catalog, node) {
            Ok(_) => state.tunnels().call(node, volume_calls::PATH, &VolumeCall::Conditions, left).await,
            Err(error) => Err(error),
        };
        (node, answer.map_err(|error| error.text().to_owned()))
    };
    stream::iter(nodes).map(ask).buffer_unordered(PARALLEL_CALLS).collect().await
}

fn status_of(catalog: &Catalog, volume: Volume<'_>) -> VolumeStatus {
    let node = catalog.nodes().get(volume.node_id());
    let common = VolumeStatus {
        name: volume.name().to_owned(),
        node_id: volume.node_id().to_string(),
        node_name: node_name(catalog, volume.node_id()),
        drain_wait: node.and_then(|node| why_drain_waits(catalog, node, volume.name())).unwrap_or_default(),
        ..VolumeStatus::default()
    };
    let volume = match volume {
        Volume::Dynamic(volume) => volume,
        Volume::Static { node, name } => {
            let state = if node.status == NodeStatus::Down { "unavailable" } else { "ready" };
            let host_path = node.inventory.volume_path(name).unwrap_or_default().to_owned();
            return VolumeStatus { state: state.to_owned(), host_path, ..common };
        }
    };

    let relocation = &volume.relocation;
    // The copy of a failed move has no path, and is not shown.
    let old_copies = relocation.old_copies.iter().filter(|copy| !copy.path.is_empty()).map(|copy| VolumeOldCopy {
        node_name: node_name(catalog, copy.node_id),
        host_path: copy.path.clone(),
        remove_at: copy.remove_at.0,
        is_kept: copy.remove_at == cluster_state::OldCopy::KEPT,
    });
    VolumeStatus {
        id: volume.id.to_string(),
        namespace: volume.namespace.clone(),
        state: volume.state.as_str().to_owned(),
        host_path: volume.spec.path.clone(),
        current_move: relocation.current.as_ref().map(|current| VolumeMoveStatus {
            to_node_id: current.to.to_string(),
            to_node_name: node_name(catalog, current.to),
            stage: if current.backup.is_some() { "recovering" } else { current.stage.as_str() }.to_owned(),
            cancel_reason: current.cancel_reason.clone().unwrap_or_default(),
        }),
        move_failure: relocation.failure.as_ref().map(|failure| failure.reason.clone()).unwrap_or_default(),
        old_copies: old_copies.collect(),
        ..common
    }
}
