//! The last routing on disk, for an agent that starts while no server answers.
//!
//! The file is a cache: a CRC-32 followed by one protobuf message. It is replaced by renaming and never synced, and a
//! damaged one is ignored. It feeds the ingress and names what `meshctl route` finds in the kernel. It is written
//! to the kernel's maps only if those were compiled from the same generation.
//! After the loss of all servers, it tells what their snapshot lacks.

use super::state::{IngressState, OwnNode, RouteOverrides};
use agent_core::cluster::AllocReports;
use agent_core::cluster::client::Entries;
use atomic_file::{AtomicFile, Durability, PRIVATE};
use model::node::topology::is_remote_endpoint;
use model::{ClientStatus, Instance, InstanceNetwork, NodeId, RoutedService, RoutingSnapshot};
use prost::Message;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use wire::session::ServerMessage;
use wire::{RpcMessage, pb};

/// The pause after a write grows with the file, so that a large cluster's changes do not keep the disk busy.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const BYTES_PER_MS: usize = 100;

#[derive(Clone, PartialEq, Message)]
struct Record {
    /// An encoded [`pb::ServerMessage`].
    #[prost(bytes, tag = "1")]
    routing: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = "2")]
    overrides: Entries,
    #[prost(bool, tag = "3")]
    is_drained: bool,
}

pub fn path(data: &Path) -> PathBuf {
    data.join("routing.cache")
}

/// Saves what the servers send, for as long as the agent runs. `routing` is the state's, with the instances that this
/// node avoids still active.
pub async fn save_on_change(
    path: PathBuf,
    mut state: watch::Receiver<Option<IngressState>>,
    mut routing: watch::Receiver<Option<RoutingSnapshot>>,
) {
    let mut has_failed = false;
    let mut saved = None;
    loop {
        tokio::select! {
            Ok(()) = state.changed() => {}
            Ok(()) = routing.changed() => {}
            else => return,
        }
        let Some(latest) = state.borrow_and_update().clone().filter(|state| !state.is_restored) else { continue };
        let Some(routing) = routing.borrow_and_update().clone() else { continue };
        let content = Some((routing.generation, Arc::clone(&latest.overrides), latest.is_drained));
        if std::mem::replace(&mut saved, content) == saved && !has_failed {
            continue;
        }
        let latest = IngressState { routing, ..latest };
        let file = path.clone();
        let cached = latest.clone();
        let written =
            tokio::task::spawn_blocking(move || save(&file, &cached)).await.map_err(io::Error::other).flatten();
        if let Some(error) = written.as_ref().err().filter(|_| !has_failed) {
            tracing::warn!(
                %error,
                path = %path.display(),
                "failed to save the routes; after a restart, this node needs a server to serve HTTP"
            );
        }
        has_failed = written.is_err();
        let pause = written.map_or(PAUSE_MAX, |bytes| PAUSE_MIN + Duration::from_millis((bytes / BYTES_PER_MS) as u64));
        // Drains and overrides are rare, and are saved at once.
        let is_urgent = |state: &Option<IngressState>| {
            state
                .as_ref()
                .is_some_and(|state| state.is_drained != latest.is_drained || state.overrides != latest.overrides)
        };
        drop(timeout(pause.min(PAUSE_MAX), state.clone().wait_for(is_urgent)).await);
    }
}

/// Returns the size of the file. After a failure there is no file: it would get older without limit.
pub fn save(path: &Path, state: &IngressState) -> io::Result<usize> {
    let routing = pb::ServerMessage::from(ServerMessage::Routing(state.routing.clone())).to_bytes();
    let record =
        Record { routing, overrides: state.overrides.entries.clone(), is_drained: state.is_drained }.encode_to_vec();
    let write = || {
        let new = AtomicFile::create(path, PRIVATE)?;
        new.file().write_all(&crc32fast::hash(&record).to_le_bytes())?;
        new.commit_with(&record, Durability::Unsynced)
    };
    write().map(|()| record.len()).inspect_err(|_| drop(fs::remove_file(path)))
}

pub fn load(path: &Path, own: OwnNode) -> io::Result<IngressState> {
    let bytes = fs::read(path)?;
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt");
    let checked =
        bytes.split_first_chunk().filter(|(crc, record)| u32::from_le_bytes(**crc) == crc32fast::hash(record));
    let Record { routing, overrides, is_drained } = Record::decode(checked.ok_or_else(damaged)?.1)?;
    let message = pb::ServerMessage::from_bytes(&routing)?;
    let Ok(ServerMessage::Routing(routing)) = ServerMessage::try_from(message) else { return Err(damaged()) };
    let overrides = Arc::new(RouteOverrides::parse(overrides));
    Ok(IngressState {
        own,
        routing,
        overrides,
        is_drained,
        is_restored: true,
        has_saved_routing: true,
        is_disconnected: true,
        lacks_kernel_routes: false,
        open_ports: None,
        tcp_ports: Arc::default(),
        has_tls: false,
    })
}

/// The routing that the agent with this data directory has saved last, if any.
pub fn load_routing(data: &Path, own: NodeId) -> Option<RoutingSnapshot> {
    match load(&path(data), OwnNode { id: own, is_loopback_only: false }) {
        Ok(state) => Some(state.routing),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, "failed to read the saved routes; addresses that are newer than the snapshot may change");
            None
        }
    }
}

/// The saved state, with the instances marked as draining that this node knows to be gone or out of its reach. They get
/// no requests, but keep their routes from falling to less specific ones.
pub fn drain_stale_instances(cached: &IngressState, allocs: &AllocReports) -> IngressState {
    let is_stale = |instance: &Instance| {
        // Without the overlay, packets to an allocation would follow the default route.
        let needs_kernel = instance.network == InstanceNetwork::Bridge || is_remote_endpoint(instance);
        let is_unreachable = cached.lacks_kernel_routes && needs_kernel;
        is_unreachable || !is_instance_running(instance, cached.own.id, allocs)
    };
    let mut state = cached.clone();
    for service in cached.routing.services.values().filter(|service| service.instances.iter().any(|one| is_stale(one)))
    {
        let mut service = RoutedService::clone(service);
        for instance in service.instances.iter_mut().filter(|one| is_stale(one)) {
            Arc::make_mut(instance).draining = true;
        }
        state.routing.services.insert(service.name.clone(), Arc::new(service));
    }
    state
}

/// Whether the instance's address still belongs to it, as far as this node can tell.
fn is_instance_running(instance: &Instance, own: NodeId, allocs: &AllocReports) -> bool {
    // Programs register services without a job, and without an allocation.
    if instance.node_id != own || instance.job_id.name().is_empty() {
        return true;
    }
    allocs.get(&instance.alloc_id).is_some_and(|alloc| {
        let has_address = match instance.network {
            InstanceNetwork::Host => true,
            InstanceNetwork::Bridge => {
                let of_containers = alloc.task_states.values().filter_map(|state| state.address.map(Into::into));
                of_containers.chain(alloc.address).any(|address| address == instance.address)
            }
            // The address of a CNI network, or of one of the node's other networks.
            InstanceNetwork::External => alloc.address.is_none_or(|address| address == instance.address),
        };
        alloc.client == ClientStatus::Running && has_address
    })
}
