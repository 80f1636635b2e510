//! CSI client for one plugin, over its Unix socket.

use super::CsiError;
use model::{CsiController, CsiNode, CsiPlugin, CsiRole, VolumeAccess, VolumeKind};
use nomad_api::storage::{ControllerRequest, ControllerResponse, Created, Usage, VolumeCreateRequest};
use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use wire::csi::controller_client::ControllerClient;
use wire::csi::identity_client::IdentityClient;
use wire::csi::node_client::NodeClient;
use wire::csi::volume_capability::access_mode::Mode;
use wire::csi::volume_capability::{AccessMode, AccessType, MountVolume};
use wire::csi::*;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call; attaching a disk in a cloud takes time.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

type Pairs = BTreeMap<String, String>;

pub struct Client {
    channel: Channel,
}

/// What to mount and where. Paths are as the plugin sees them.
pub struct Mount {
    pub volume: String,
    pub staged: String,
    pub target: String,
    pub usage: Usage,
    pub read_only: bool,
    pub context: Pairs,
    pub publish_context: Pairs,
    pub secrets: Pairs,
}

/// Asks the plugin to describe itself; fails if it is not ready.
pub async fn describe(socket: &Path, role: CsiRole) -> Result<CsiPlugin, CsiError> {
    let probe = async { Client::connect(socket).await?.describe(role).await };
    timeout(PROBE_TIMEOUT, probe).await.unwrap_or(Err(CsiError::Timeout { call: "Probe", timeout: PROBE_TIMEOUT }))
}

impl Client {
    pub async fn connect(socket: &Path) -> Result<Self, CsiError> {
        let failed = |source| CsiError::Connect { socket: socket.to_owned(), source };
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(failed)?;
        let path = socket.to_owned();
        let connector = pki::Connector::new(move || tokio::net::UnixStream::connect(path.clone()));
        Ok(Self { channel: connector.connect(endpoint).await.map_err(failed)? })
    }

    async fn describe(&self, role: CsiRole) -> Result<CsiPlugin, CsiError> {
        let mut identity = IdentityClient::new(self.channel.clone());
        let probed = call("Probe", identity.probe(ProbeRequest {})).await?;
        if probed.ready.is_some_and(|ready| !ready.value) {
            return Err(CsiError::NotReady);
        }
        let info = call("GetPluginInfo", identity.get_plugin_info(GetPluginInfoRequest {})).await?;
        let request = identity.get_plugin_capabilities(GetPluginCapabilitiesRequest {});
        let capabilities = call("GetPluginCapabilities", request).await?.capabilities;
        let controls = plugin_capability::service::Type::ControllerService;
        let has_controller = capabilities.iter().any(|capability| match &capability.r#type {
            Some(plugin_capability::Type::Service(service)) => service.r#type() == controls,
            None => false,
        });
        Ok(CsiPlugin {
            provider: info.name,
            version: info.vendor_version,
            node: if role.mounts() { Some(self.describe_node(has_controller).await?) } else { None },
            controller: if role.controls() { Some(self.describe_controller(has_controller).await?) } else { None },
        })
    }

    async fn describe_node(&self, has_controller: bool) -> Result<CsiNode, CsiError> {
        let info = call("NodeGetInfo", self.node().node_get_info(NodeGetInfoRequest {})).await?;
        Ok(CsiNode {
            healthy: true,
            name: info.node_id,
            volumes_max: u64::try_from(info.max_volumes_per_node).unwrap_or(0),
            topology: info.accessible_topology.unwrap_or_default().segments,
            has_controller,
        })
    }

    async fn describe_controller(&self, has_controller: bool) -> Result<CsiController, CsiError> {
        use controller_service_capability::{Type, rpc};
        if !has_controller {
            return Err(CsiError::NoControllerService);
        }
        let request = ControllerGetCapabilitiesRequest {};
        let response =
            call("ControllerGetCapabilities", self.controller().controller_get_capabilities(request)).await?;
        let can = |expected: rpc::Type| {
            response.capabilities.iter().any(|capability| match &capability.r#type {
                Some(Type::Rpc(rpc)) => rpc.r#type() == expected,
                None => false,
            })
        };
        Ok(CsiController {
            healthy: true,
            attaches: can(rpc::Type::PublishUnpublishVolume),
            attaches_read_only: can(rpc::Type::PublishReadonly),
            creates: can(rpc::Type::CreateDeleteVolume),
        })
    }

    /// Whether the plugin stages a volume once per node before publishing it to allocations.
    async fn stages(&self) -> Result<bool, CsiError> {
        use node_service_capability::{Type, rpc};
        let mut node = self.node();
        let response = node.node_get_capabilities(NodeGetCapabilitiesRequest {});
        let capabilities = call("NodeGetCapabilities", response).await?.capabilities;
        Ok(capabilities.iter().any(|capability| match &capability.r#type {
            Some(Type::Rpc(rpc)) => rpc.r#type() == rpc::Type::StageUnstageVolume,
            None => false,
        }))
    }

    pub async fn mount(&self, mount: Mount) -> Result<(), CsiError> {
        let stages = self.stages().await?;
        let volume_capability = Some(capability(&mount.usage)?);
        if stages {
            let request = NodeStageVolumeRequest {
                volume_id: mount.volume.clone(),
                publish_context: mount.publish_context.clone(),
                staging_target_path: mount.staged.clone(),
                volume_capability: volume_capability.clone(),
                secrets: mount.secrets.clone(),
                volume_context: mount.context.clone(),
            };
            call("NodeStageVolume", self.node().node_stage_volume(request)).await?;
        }
        let request = NodePublishVolumeRequest {
            volume_id: mount.volume,
            publish_context: mount.publish_context,
            staging_target_path: if stages { mount.staged } else { String::new() },
            target_path: mount.target,
            volume_capability,
            readonly: mount.read_only,
            secrets: mount.secrets,
            volume_context: mount.context,
        };
        call("NodePublishVolume", self.node().node_publish_volume(request)).await.map(drop)
    }

    /// Returns whether the plugin still knows the volume.
    pub async fn unpublish(&self, volume: &str, target_path: String) -> Result<bool, CsiError> {
        let request = NodeUnpublishVolumeRequest { volume_id: volume.to_owned(), target_path };
        call_ignoring_not_found("NodeUnpublishVolume", self.node().node_unpublish_volume(request)).await
    }

    /// Returns whether the plugin still knows the volume.
    pub async fn unstage(&self, volume: &str, staging_target_path: String) -> Result<bool, CsiError> {
        if !self.stages().await? {
            return Ok(true);
        }
        let request = NodeUnstageVolumeRequest { volume_id: volume.to_owned(), staging_target_path };
        call_ignoring_not_found("NodeUnstageVolume", self.node().node_unstage_volume(request)).await
    }

    pub async fn control(&self, operation: ControllerRequest) -> Result<ControllerResponse, CsiError> {
        let mut controller = self.controller();
        match operation {
            ControllerRequest::Attach { volume, node, usage, read_only, secrets, context } => {
                let request = ControllerPublishVolumeRequest {
                    volume_id: volume,
                    node_id: node,
                    volume_capability: Some(capability(&usage)?),
                    readonly: read_only,
                    secrets,
                    volume_context: context,
                };
                let response = call("ControllerPublishVolume", controller.controller_publish_volume(request)).await?;
                Ok(ControllerResponse::Attached(response.publish_context))
            }
            ControllerRequest::Detach { volume, node, secrets } => {
                let request = ControllerUnpublishVolumeRequest { volume_id: volume, node_id: node, secrets };
                detach(controller.controller_unpublish_volume(request)).await?;
                Ok(ControllerResponse::Done)
            }
            ControllerRequest::Create(spec) => {
                let response = call("CreateVolume", controller.create_volume(create_request(*spec)?)).await?;
                let volume = response.volume.ok_or(CsiError::NoVolumeCreated)?;
                Ok(ControllerResponse::Created(Created {
                    volume: volume.volume_id,
                    capacity_bytes: u64::try_from(volume.capacity_bytes).unwrap_or(0),
                    context: volume.volume_context,
                    topologies: volume.accessible_topology.into_iter().map(|topology| topology.segments).collect(),
                }))
            }
            ControllerRequest::Delete { volume, secrets } => {
                let request = DeleteVolumeRequest { volume_id: volume, secrets };
                call("DeleteVolume", controller.delete_volume(request)).await?;
                Ok(ControllerResponse::Done)
            }
        }
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone())
    }

    fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }
}

async fn call<T>(
    name: &'static str,
    response: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CsiError> {
    match timeout(CALL_TIMEOUT, response).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(CsiError::Call { call: name, status }),
        Err(_) => Err(CsiError::Timeout { call: name, timeout: CALL_TIMEOUT }),
    }
}

/// As [`call`], for ControllerUnpublishVolume. By the CSI specification, NOT_FOUND means that the volume cannot be
/// assumed detached; a plugin that knows it to be detached answers OK. Attaching it elsewhere could give it two
/// writers.
async fn detach<T>(response: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, CsiError> {
    const ADVICE: &str = "if the volume is detached, run `volume deregister -force` and register it again";
    let advised = |status: Status| match status.code() {
        Code::NotFound => Status::not_found(format!("{}; {ADVICE}", status.message())),
        _ => status,
    };
    call("ControllerUnpublishVolume", async { response.await.map_err(advised) }).await
}

/// As [`call`], for unmounting on this node. Returns whether the plugin still knows the volume, which may have been
/// deleted.
async fn call_ignoring_not_found<T>(
    name: &'static str,
    response: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<bool, CsiError> {
    let is_known = async {
        match response.await {
            Err(status) if status.code() == Code::NotFound => Ok(Response::new(false)),
            response => response.map(|_| Response::new(true)),
        }
    };
    call(name, is_known).await
}

fn create_request(spec: VolumeCreateRequest) -> Result<CreateVolumeRequest, CsiError> {
    let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let topologies =
        |topologies: Vec<Pairs>| topologies.into_iter().map(|segments| Topology { segments }).collect::<Vec<_>>();
    let range = CapacityRange { required_bytes: bytes(spec.capacity_min), limit_bytes: bytes(spec.capacity_max) };
    let requirement =
        TopologyRequirement { requisite: topologies(spec.required), preferred: topologies(spec.preferred) };
    Ok(CreateVolumeRequest {
        name: spec.name,
        capacity_range: (range != CapacityRange::default()).then_some(range),
        volume_capabilities: spec.usages.iter().map(capability).collect::<Result<_, _>>()?,
        parameters: spec.parameters,
        secrets: spec.secrets,
        accessibility_requirements: (requirement != TopologyRequirement::default()).then_some(requirement),
    })
}

fn capability(usage: &Usage) -> Result<VolumeCapability, CsiError> {
    let access = VolumeKind::Csi.parse_access(&usage.access);
    let mode = match access.ok_or_else(|| CsiError::AccessMode(usage.access.clone()))? {
        VolumeAccess::Reader => Mode::SingleNodeReaderOnly,
        VolumeAccess::SharedReader => Mode::MultiNodeReaderOnly,
        VolumeAccess::SharedSingleWriter => Mode::MultiNodeSingleWriter,
        VolumeAccess::SharedWriter => Mode::MultiNodeMultiWriter,
        VolumeAccess::Writer | VolumeAccess::SingleWriter | VolumeAccess::MultiWriter => Mode::SingleNodeWriter,
    };
    let mount = MountVolume { fs_type: usage.fs_type.clone(), mount_flags: usage.mount_flags.clone() };
    Ok(VolumeCapability {
        access_type: Some(AccessType::Mount(mount)),
        access_mode: Some(AccessMode { mode: mode.into() }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    #[tokio::test]
    async fn not_found_counts_as_unmounted() {
        let check = async |response: Result<(), Status>, expected: Result<bool, &str>| {
            let undone = call_ignoring_not_found("Undo", ready(response.map(Response::new))).await;
            assert_eq!(undone.map_err(|error| error.to_string()), expected.map_err(str::to_owned));
        };
        check(Ok(()), Ok(true)).await;
        check(Err(Status::not_found("no such instance")), Ok(false)).await;
        check(Err(Status::internal("busy")), Err("Undo: Internal: busy")).await;
    }

    #[tokio::test]
    async fn not_found_does_not_count_as_detached() {
        detach(ready(Ok(Response::new(())))).await.unwrap();
        let error = detach::<()>(ready(Err(Status::not_found("no such instance")))).await.unwrap_err().to_string();
        assert!(error.starts_with("ControllerUnpublishVolume: NotFound: no such instance; if the volume"), "{error}");
    }
}
