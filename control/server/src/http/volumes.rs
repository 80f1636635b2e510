//! CSI volumes and their plugins under Nomad's routes.

use super::answer::{Answer, HttpError, json, show, to_the_end};
use super::body::Whole;
use super::identifiers::Name;
use super::nodes::find_node;
use super::options::Options;
use crate::nodes::volumes::{self, evals_of_blocked};
use crate::raft::replica::ServerState;
use acl::Capability;
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::csi::Volumes;
use model::{
    AllocId, Command, CsiController, CsiNode, CsiPlugin, CsiVolume, Index, Node, Table, VolumeChange, VolumeSpec,
    namespace,
};
use nomad_api::storage::{ControllerAnswer, ControllerCall, Wish};
use nomad_api::{VolumeCapability, VolumeTopology};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeMap;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Claims are derived from allocations, and availability from nodes.
const VOLUME_TABLES: [Table; 3] = [Table::Volumes, Table::Allocs, Table::Nodes];

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    if options.get("type").is_some_and(|kind| kind != "csi") {
        return Err(HttpError::not_implemented("type: only `csi` is built; `node status` shows a node's host volumes"));
    }
    show(&member, &options, &VOLUME_TABLES, |catalog| {
        let reach = options.reach(catalog, Capability::ListVolumes)?;
        let wanted = |volume: &&Arc<CsiVolume>| {
            let (namespace, id) = namespace::split(&volume.id);
            reach.has(namespace)
                && options.admits(id)
                && options.get("plugin_id").is_none_or(|plugin| volume.plugin == plugin)
        };
        let volumes = catalog.volumes().filter(wanted);
        Ok(volumes.map(|volume| shown(catalog, volume)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let id = options.key(&id);
    show(&member, &options, &VOLUME_TABLES, |catalog| {
        let volume = known(catalog, &id)?;
        let mut answer = shown(catalog, volume);
        let holders = catalog.claims(&id).into_iter().flat_map(|claims| claims.holders());
        let allocs = holders.filter_map(|(id, _)| catalog.alloc(id));
        answer["Allocations"] =
            allocs.map(|alloc| json_value!(nomad_api::AllocationListStub::from(alloc.as_ref()))).collect();
        Ok(answer)
    })
    .await
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeBody {
    volumes: Vec<nomad_api::Volume>,
}

pub(super) async fn register(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    let spec = described(&options, &id, &body)?;
    if spec.volume.external_id.is_empty() {
        let text =
            "ExternalID: say what the plugin calls the volume; one that is not there yet is made by `volume create`";
        return Err(HttpError::bad_request(text));
    }
    let index = put(&member, spec).await?;
    Ok(json(&member, &options, index, &Value::Null))
}

/// Creates a volume through the plugin's controller. The controller returns the same volume if the
/// request is repeated. If it ended with its client, the plugin might keep a disk of which nobody here knows.
pub(super) async fn create(State(member): Shared, Path(id): Path<Name>, options: Options, body: Whole) -> Answer {
    to_the_end(make(member, id, options, body)).await
}

async fn make(member: Arc<ServerState>, id: Name, options: Options, body: Whole) -> Answer {
    let mut spec = described(&options, &id, &body)?;
    let volume = &spec.volume;
    let wish = Wish {
        name: volume.name.clone(),
        capacity_min: spec.capacity_min,
        capacity_max: spec.capacity_max,
        usages: volume.access.iter().map(|access| volumes::usage(*access, &volume.mount)).collect(),
        parameters: volume.parameters.clone(),
        secrets: spec.secrets.clone(),
        required: volume.topologies.clone(),
        preferred: spec.preferred.clone(),
    };
    let plugin = volume.plugin.clone();
    match volumes::call_controller(&member, &plugin, &ControllerCall::Create(Box::new(wish))).await? {
        ControllerAnswer::Created(made) => {
            spec.volume.external_id = made.volume;
            spec.volume.capacity_bytes = made.capacity_bytes;
            spec.volume.topologies = made.topologies;
            spec.volume.context.extend(made.context);
        }
        other => return Err(HttpError::internal(format!("the controller of CSI plugin {plugin} answered {other:?}"))),
    }
    let id = spec.volume.id.clone();
    let index = put(&member, spec).await?;
    let catalog = member.snapshot();
    Ok(json(&member, &options, index, &json_value!({ "Volumes": [shown(&catalog, known(&catalog, &id)?)] })))
}

pub(super) async fn deregister(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let id = options.key(&id);
    member.read_barrier().await?;
    known(&member.snapshot(), &id)?;
    let change = VolumeChange::Deregister { id, force: options.is_true("force") };
    let index = member.propose(Command::ChangeVolume { change, evals: Vec::new() }).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

pub(super) async fn delete(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    to_the_end(unmake(member, id, options)).await
}

/// Deletes a volume. It is deregistered first, so that no allocation can claim it meanwhile.
async fn unmake(member: Arc<ServerState>, id: Name, options: Options) -> Answer {
    let id = options.key(&id);
    member.read_barrier().await?;
    let volume = known(&member.snapshot(), &id)?.clone();
    let secrets = volumes::open_secrets(&member.seal, &volume).map_err(HttpError::internal)?;
    let change = VolumeChange::Deregister { id: id.clone(), force: false };
    let index = member.propose(Command::ChangeVolume { change, evals: Vec::new() }).await?.index;
    let call = ControllerCall::Delete { volume: volume.external_id.clone(), secrets };
    if let Err(error) = volumes::call_controller(&member, &volume.plugin, &call).await {
        let change = VolumeChange::Register(Box::new(volume));
        member.propose(Command::ChangeVolume { change, evals: evals_of_blocked(&member.snapshot(), &id) }).await?;
        return Err(error);
    }
    Ok(json(&member, &options, index, &Value::Null))
}

pub(super) async fn detach(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let id = options.key(&id);
    let node = options.get("node").ok_or_else(|| HttpError::bad_request("node: say from which node"))?;
    member.read_barrier().await?;
    let catalog = member.snapshot();
    known(&catalog, &id)?;
    volumes::detach(&member, &id, find_node(&catalog, node)?.id).await?;
    Ok(json(&member, &options, member.snapshot().index(), &Value::Null))
}

fn described(options: &Options, id: &Name, body: &[u8]) -> Result<VolumeSpec, HttpError> {
    let VolumeBody { mut volumes } = read_body(body)?;
    let (Some(volume), true) = (volumes.pop(), volumes.is_empty()) else {
        return Err(HttpError::bad_request("Volumes: describe one volume"));
    };
    if volume.namespace.as_deref().is_some_and(|named| !named.is_empty() && named != options.namespace()) {
        let text = "Volume.Namespace: it is not the namespace of the request; ask with ?namespace=";
        return Err(HttpError::bad_request(text));
    }
    let mut spec = VolumeSpec::try_from(volume).map_err(|refusal| HttpError::bad_request(refusal.to_string()))?;
    if spec.volume.id != **id {
        return Err(HttpError::bad_request("Volume.ID: it is not the id of the request"));
    }
    spec.volume.id = options.key(id);
    Ok(spec)
}

async fn put(member: &ServerState, spec: VolumeSpec) -> Result<Index, HttpError> {
    let VolumeSpec { mut volume, secrets, .. } = spec;
    volume.secrets = volumes::seal_secrets(&member.seal, &volume.id, &secrets).map_err(HttpError::internal)?;
    let evals = evals_of_blocked(&member.snapshot(), &volume.id);
    let change = VolumeChange::Register(Box::new(volume));
    Ok(member.propose(Command::ChangeVolume { change, evals }).await?.index)
}

fn known<'a>(catalog: &'a Catalog, id: &str) -> Result<&'a CsiVolume, HttpError> {
    catalog.volume(id).ok_or_else(|| HttpError::not_found("volume not found"))
}

fn shown(catalog: &Catalog, volume: &CsiVolume) -> Value {
    let claims = catalog.claims(&volume.id);
    let having = |writes: bool| -> serde_json::Map<String, Value> {
        let holders = claims.into_iter().flat_map(|claims| claims.holders());
        let holders = holders.filter(|(_, claim)| claim.writes == writes);
        holders.map(|(id, _): (AllocId, _)| (id.to_string(), Value::Null)).collect()
    };
    let access = claims.and_then(|claims| claims.holders().next()).map_or("", |(_, claim)| claim.access.as_str());
    let plugin = Plugin::of(catalog, &volume.plugin);
    let attached = volume.attached.iter().map(|(id, here)| {
        let name = catalog.node(*id).map(|node| node.name.as_str()).unwrap_or_default();
        json_value!({ "NodeID": id.to_string(), "NodeName": name, "ExternalNodeID": here.node_name, "Leaving": here.detaching })
    });
    let mut shown = row(volume);
    let followed = json_value!({
        "Provider": plugin.provider,
        "ProviderVersion": plugin.version,
        "ControllerRequired": plugin.needs_controller(),
        "ControllersHealthy": plugin.healthy_controllers(),
        "ControllersExpected": plugin.controllers.len(),
        "NodesHealthy": plugin.healthy_nodes(),
        "NodesExpected": plugin.nodes.len(),
        "Schedulable": plugin.healthy_nodes() > 0 && (plugin.healthy_controllers() > 0 || !plugin.needs_controller()),
        "AccessMode": access,
        "AttachmentMode": if access.is_empty() { "" } else { "file-system" },
        "ReadAllocs": having(false),
        "WriteAllocs": having(true),
        "Attached": attached.collect::<Vec<_>>(),
    });
    if let (Value::Object(shown), Value::Object(followed)) = (&mut shown, followed) {
        shown.extend(followed);
    }
    shown
}

/// The fields that do not depend on allocations and nodes.
pub(super) fn row(volume: &CsiVolume) -> Value {
    let (namespace, id) = namespace::split(&volume.id);
    json_value!({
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

/// A plugin with all nodes that run it.
#[derive(Default)]
struct Plugin<'a> {
    provider: &'a str,
    version: &'a str,
    nodes: Vec<(&'a Node, &'a CsiNode)>,
    controllers: Vec<(&'a Node, CsiController)>,
}

impl<'a> Plugin<'a> {
    fn all(catalog: &'a Catalog) -> BTreeMap<&'a str, Plugin<'a>> {
        let mut plugins: BTreeMap<&str, Plugin<'_>> = BTreeMap::new();
        for node in catalog.nodes().filter(|node| node.status.is_reachable()) {
            for (id, here) in &node.inventory.plugins {
                plugins.entry(id.as_str()).or_default().add(node, here);
            }
        }
        plugins
    }

    fn of(catalog: &'a Catalog, id: &str) -> Plugin<'a> {
        let mut plugin = Plugin::default();
        let nodes = catalog.nodes().filter(|node| node.status.is_reachable());
        let here = nodes.filter_map(|node| Some((node, node.inventory.plugins.get(id)?)));
        here.for_each(|(node, here)| plugin.add(node, here));
        plugin
    }

    fn add(&mut self, node: &'a Node, here: &'a CsiPlugin) {
        (self.provider, self.version) = (&here.provider, &here.version);
        self.nodes.extend(here.node.as_ref().map(|part| (node, part)));
        self.controllers.extend(here.controller.map(|part| (node, part)));
    }

    fn needs_controller(&self) -> bool {
        self.nodes.iter().any(|(_, node)| node.has_controller)
    }

    fn healthy_nodes(&self) -> usize {
        self.nodes.iter().filter(|(_, node)| node.healthy).count()
    }

    fn healthy_controllers(&self) -> usize {
        self.controllers.iter().filter(|(_, controller)| controller.healthy).count()
    }

    fn shown(&self, id: &str) -> Value {
        json_value!({
            "ID": id,
            "Provider": self.provider,
            "Version": self.version,
            "ControllerRequired": self.needs_controller(),
            "ControllersHealthy": self.healthy_controllers(),
            "ControllersExpected": self.controllers.len(),
            "NodesHealthy": self.healthy_nodes(),
            "NodesExpected": self.nodes.len(),
        })
    }
}

/// A plugin as shown in lists.
pub(super) fn shown_plugin(catalog: &Catalog, id: &str) -> Value {
    Plugin::of(catalog, id).shown(id)
}

pub(super) async fn plugins(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Nodes], |catalog| {
        let plugins = Plugin::all(catalog);
        let wanted = plugins.iter().filter(|(id, _)| options.admits(id));
        Ok(wanted.map(|(id, plugin)| plugin.shown(id)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn plugin(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Nodes], |catalog| {
        let plugin = Plugin::of(catalog, &id);
        if plugin.nodes.is_empty() && plugin.controllers.is_empty() {
            return Err(HttpError::not_found("plugin not found"));
        }
        let node = |(node, part): &(&Node, &CsiNode)| {
            let info = json_value!({
                "ID": part.name,
                "MaxVolumes": part.volumes_max,
                "AccessibleTopology": VolumeTopology::of(&part.topology),
            });
            let shown =
                json_value!({ "PluginID": id, "NodeName": node.name, "Healthy": part.healthy, "NodeInfo": info });
            (node.id.to_string(), shown)
        };
        let controller = |(node, part): &(&Node, CsiController)| {
            let info = json_value!({ "SupportsAttachDetach": part.attaches, "SupportsCreateDelete": part.creates });
            let shown =
                json_value!({ "PluginID": id, "NodeName": node.name, "Healthy": part.healthy, "ControllerInfo": info });
            (node.id.to_string(), shown)
        };
        let mut answer = plugin.shown(&id);
        answer["Nodes"] = Value::Object(plugin.nodes.iter().map(node).collect());
        answer["Controllers"] = Value::Object(plugin.controllers.iter().map(controller).collect());
        Ok(answer)
    })
    .await
}
