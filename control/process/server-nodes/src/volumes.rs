//! CSI volumes: coordination between the catalog, the nodes that mount volumes, and the nodes that
//! run the controllers of their plugins.
//!
//! ```text
//!  agent ──Claim──> attached? recorded, then requested from a controller ──> what mounting takes
//!  leader: nobody there uses it any more ──> detaching ──> controller ──> detached, and jobs waiting for it are evaluated
//! ```

use super::tunnels::Tunnels;
use axum::body::Body;
use axum::http::{Request, header};
use catalog::Catalog;
use cluster_state::scheduling::claims::Volumes;
use cluster_state::{Command, CsiVolume, EvalStatus, EvalTrigger, Evaluation, VolumeChange};
use futures::future::BoxFuture;
use http_util::HttpError;
use model::{CsiController, MountOptions, Node, NodeId, NodeStatus, TaskGroup, VolumeRequest};
use nomad_api::storage::{ControllerRequest, ControllerResponse, Usage};
use pki::SealKey;
use server_core::auth::node_scope::alloc_of;
use server_core::raft::Replica;
use server_core::state::evals;
use server_core::util::KeyedTasks;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tonic::Status;
use wire::pb;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const DETACH_RETRY_DELAY: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub type Secrets = BTreeMap<String, String>;

/// Attaches and detaches CSI volumes through their plugins' controllers.
pub struct VolumeManager {
    replica: Arc<Replica>,
    tunnels: Arc<Tunnels>,
    seal: SealKey,
}

#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    #[error("failed to decrypt the secrets of volume {volume}: {reason}")]
    Decrypt { volume: String, reason: pki::SealError },
    #[error("the secrets of volume {volume} are corrupt; register it again")]
    Corrupt { volume: String },
    #[error(transparent)]
    Encrypt(#[from] pki::SealError),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
}

impl VolumeManager {
    pub fn new(replica: Arc<Replica>, tunnels: Arc<Tunnels>, seal: SealKey) -> Self {
        Self { replica, tunnels, seal }
    }

    /// Returns what a node's agent needs to mount a volume for one of its allocations.
    pub fn claim(&self, node_id: NodeId, claim: pb::ClaimRequest) -> BoxFuture<'_, Result<pb::ClaimReply, Status>> {
        Box::pin(async move {
            self.replica.read_barrier().await?;
            let catalog = self.replica.snapshot();
            let alloc = alloc_of(&catalog, node_id, &claim.alloc_id)?;
            let mut requests = alloc.task_group().into_iter().flat_map(TaskGroup::csi_volumes);
            let Some(request) = requests.find(|request| request.name == claim.volume) else {
                return Err(Status::not_found(format!("the group has no volume `{}`", claim.volume)));
            };
            let id = request.volume_of(alloc.job_id().namespace(), alloc.slot);
            let Some(volume) = catalog.volumes().volume(&id) else {
                return Err(Status::not_found(format!("CSI volume {id} not found; register it again")));
            };

            let secrets = open_secrets(&self.seal, volume).map_err(|error| Status::internal(error.to_string()))?;
            let attached = self.attach(&catalog, node_id, volume, request, &secrets).await;
            let publish_context = attached.map_err(|error| Status::unavailable(error.text()))?;
            Ok(pb::ClaimReply {
                plugin: volume.plugin.clone(),
                external_id: volume.external_id.clone(),
                mount: Some(pb::MountOptions {
                    fs_type: volume.mount.fs_type.clone(),
                    flags: volume.mount.flags.clone(),
                }),
                context: volume.context.clone(),
                publish_context,
                secrets,
            })
        })
    }

    /// Attaches the volume to the node through the plugin's controller, if the plugin needs that.
    /// Repeating it for an attached volume has no effect.
    async fn attach(
        &self,
        catalog: &Catalog,
        node_id: NodeId,
        volume: &CsiVolume,
        request: &VolumeRequest,
        secrets: &Secrets,
    ) -> Result<BTreeMap<String, String>, HttpError> {
        let plugin = &volume.plugin;
        let here = catalog.nodes().get(node_id).and_then(|node| node.inventory.plugins.get(plugin)?.node.as_ref());
        let here =
            here.ok_or_else(|| HttpError::internal(format!("CSI plugin {plugin} is not running on the node")))?;
        let controller = match controllers(catalog, plugin).next() {
            Some((_, controller)) if controller.attaches => controller,
            None if here.has_controller => return Err(no_controller(plugin)),
            _ => return Ok(BTreeMap::new()),
        };

        // Record the attachment first, so that the catalog knows of it even if the controller's answer is lost.
        if !volume.attached.contains_key(&node_id) {
            let change = VolumeChange::Attach { id: volume.id.clone(), node_id, node_name: here.name.clone() };
            self.replica.propose(Command::ChangeVolume { change, evals: Vec::new() }).await?;
        }
        let call = ControllerRequest::Attach {
            volume: volume.external_id.clone(),
            node: here.name.clone(),
            usage: usage(request.access, &volume.mount),
            read_only: controller.attaches_read_only && !request.writes(),
            secrets: secrets.clone(),
            context: volume.context.clone(),
        };
        match self.call_controller(plugin, &call).await? {
            ControllerResponse::Attached(context) => Ok(context),
            _ => Err(HttpError::internal(format!("unexpected response from the controller of CSI plugin {plugin}"))),
        }
    }

    /// Sends a call to the plugin's controllers, one after another, until one succeeds.
    pub async fn call_controller(
        &self,
        plugin: &str,
        call: &ControllerRequest,
    ) -> Result<ControllerResponse, HttpError> {
        let nodes: Vec<NodeId> = controllers(&self.replica.snapshot(), plugin).map(|(node, _)| node.id).collect();
        let mut last = no_controller(plugin);
        for node in nodes {
            match self.call_node(node, plugin, call).await {
                Ok(answer) => return Ok(answer),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn call_node(
        &self,
        node: NodeId,
        plugin: &str,
        call: &ControllerRequest,
    ) -> Result<ControllerResponse, HttpError> {
        let failed =
            |error: String| HttpError::internal(format!("call to a controller of CSI plugin {plugin} failed: {error}"));
        let body = serde_json::to_vec(call).map_err(|error| failed(error.to_string()))?;
        let request = Request::post(format!("/v1/client/csi/{plugin}")).header(header::HOST, "agent");
        let request = request.body(Body::from(body)).map_err(|error| failed(error.to_string()))?;
        let response = http_util::forward(self.tunnels.open_tunnel(node).await?, request).await?;
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| failed(error.to_string()))?;
        if status.is_success() {
            serde_json::from_slice(&body).map_err(|error| failed(error.to_string()))
        } else {
            Err(failed(String::from_utf8_lossy(&body).into_owned()))
        }
    }

    /// Detaches volumes from nodes where nothing uses them any more. Runs while this server leads.
    pub fn detach_unused(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticks = interval(CHECK_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut tasks = KeyedTasks::default();
            loop {
                ticks.tick().await;
                for attachment in unused(&self.replica.snapshot()) {
                    let manager = Arc::clone(&self);
                    let (id, node_id) = attachment.clone();
                    tasks.run(attachment, async move {
                        let mut logged = String::new();
                        while is_unused(&manager.replica.snapshot(), &id, node_id)
                            && let Err(error) = manager.detach(&id, node_id).await
                        {
                            // It may stay so for as long as the plugin does not run.
                            if error.text() != logged {
                                error.text().clone_into(&mut logged);
                                tracing::warn!(volume = id, node = %node_id, reason = logged, "failed to detach a volume; will retry");
                            }
                            sleep(DETACH_RETRY_DELAY).await;
                        }
                    });
                }
            }
        })
    }

    /// Detaches a volume from a node. It is first marked as detaching, so that no allocation gets it there meanwhile.
    pub fn detach<'a>(&'a self, id: &'a str, node_id: NodeId) -> BoxFuture<'a, Result<(), HttpError>> {
        Box::pin(async move {
            let catalog = self.replica.snapshot();
            let volume = catalog.volumes().volume(id).ok_or_else(|| HttpError::not_found("volume not found"))?;
            let attachment = volume.attached.get(&node_id);
            let attachment =
                attachment.ok_or_else(|| HttpError::bad_request(format!("{id} is not attached to the node")))?;
            let change = VolumeChange::BeginDetach { id: id.to_owned(), node_id };
            self.replica.propose(Command::ChangeVolume { change, evals: Vec::new() }).await?;
            let secrets = open_secrets(&self.seal, volume).map_err(|error| HttpError::internal(error.to_string()))?;
            let call = ControllerRequest::Detach {
                volume: volume.external_id.clone(),
                node: attachment.node_name.clone(),
                secrets,
            };
            self.call_controller(&volume.plugin, &call).await?;
            let change = VolumeChange::Detached { id: id.to_owned(), node_id };
            let evals = evals_of_blocked(&self.replica.snapshot(), id);
            self.replica.propose(Command::ChangeVolume { change, evals }).await?;
            Ok(())
        })
    }
}

pub fn usage(access: model::VolumeAccess, mount: &MountOptions) -> Usage {
    Usage { access: access.as_str().to_owned(), fs_type: mount.fs_type.clone(), mount_flags: mount.flags.clone() }
}

fn no_controller(plugin: &str) -> HttpError {
    HttpError::internal(format!(
        "no controller of CSI plugin {plugin} is healthy; run a job whose `csi_plugin` has the type \"controller\" or \
         \"monolith\""
    ))
}

/// The healthy controllers of a plugin. They receive secrets, so a node's report alone is not
/// trusted: a job must run a controller there.
fn controllers<'a>(catalog: &'a Catalog, plugin: &'a str) -> impl Iterator<Item = (&'a Arc<Node>, CsiController)> {
    catalog.nodes().iter().filter_map(move |node| {
        if node.status != NodeStatus::Ready || !runs_controller(catalog, node, plugin) {
            return None;
        }
        let controller = node.inventory.plugins.get(plugin)?.controller?;
        controller.healthy.then_some((node, controller))
    })
}

fn runs_controller(catalog: &Catalog, node: &Node, plugin: &str) -> bool {
    for alloc in catalog.allocs().of_node(node.id).filter(|alloc| alloc.is_live()) {
        let Some(group) = alloc.task_group() else { continue };
        for task in &group.tasks {
            if let Some(csi) = &task.csi
                && csi.plugin == plugin
                && csi.role.controls()
            {
                return true;
            }
        }
    }
    false
}

fn unused(catalog: &Catalog) -> Vec<(String, NodeId)> {
    let mut unused = Vec::new();
    for volume in catalog.volumes().csi_volumes() {
        for node in volume.attached.keys() {
            if is_unused(catalog, &volume.id, *node) {
                unused.push((volume.id.clone(), *node));
            }
        }
    }
    unused
}

/// Whether the volume is attached to the node, where nothing uses it.
fn is_unused(catalog: &Catalog, id: &str, node: NodeId) -> bool {
    catalog.volumes().volume(id).is_some_and(|volume| volume.attached.contains_key(&node))
        && !catalog.volumes().claims(id).is_some_and(|claims| claims.are_on(node))
}

/// One evaluation for each blocked job that requests the volume.
pub fn evals_of_blocked(catalog: &Catalog, id: &str) -> Vec<Evaluation> {
    let (namespace, id) = model::namespace::split(id);
    let mut evals = Vec::new();
    for job in catalog.jobs().iter() {
        if job.id.namespace() == namespace
            && job.groups.iter().flat_map(TaskGroup::csi_volumes).any(|request| is_request_for(request, id))
            && catalog.evals().of_job(&job.id).any(|eval| eval.status == EvalStatus::Blocked)
        {
            evals.push(evals::for_job(job, EvalTrigger::NodeUpdate));
        }
    }
    evals
}

fn is_request_for(request: &VolumeRequest, id: &str) -> bool {
    if request.per_alloc {
        id.strip_prefix(&request.source).is_some_and(|slot| slot.starts_with('['))
    } else {
        request.source == id
    }
}

fn purpose(id: &str) -> Vec<u8> {
    format!("meshctl volume 1\0{id}").into_bytes()
}

/// Encrypts a volume's secrets; empty if there are none.
pub fn seal_secrets(key: &SealKey, id: &str, secrets: &Secrets) -> Result<Vec<u8>, SecretsError> {
    if secrets.is_empty() {
        return Ok(Vec::new());
    }
    let text = serde_json::to_vec(secrets)?;
    Ok(key.seal_as(&purpose(id), &text)?)
}

/// Decrypts a volume's secrets.
pub fn open_secrets(key: &SealKey, volume: &CsiVolume) -> Result<Secrets, SecretsError> {
    if volume.secrets.is_empty() {
        return Ok(Secrets::new());
    }
    let opened = key.open_as(&purpose(&volume.id), &volume.secrets);
    let opened = opened.map_err(|reason| SecretsError::Decrypt { volume: volume.id.clone(), reason })?;
    serde_json::from_slice(&opened).map_err(|_| SecretsError::Corrupt { volume: volume.id.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::{CsiPlugin, CsiRole, CsiService, ExecConfig, Job, Task, TaskDriver};
    use server_core::state::fixtures::alloc;
    use server_core::state::fixtures::node;

    #[test]
    fn a_node_that_only_claims_to_run_a_controller_gets_no_secrets() {
        let task = |role| {
            let csi = CsiService {
                plugin: "disks".to_owned(),
                role,
                mount_dir: String::new(),
                stage_publish_base_dir: String::new(),
                health_timeout: Duration::ZERO,
            };
            Task { csi: Some(csi), ..Task::named("t", TaskDriver::Exec(ExecConfig::default())) }
        };
        let plugin = CsiPlugin {
            controller: Some(CsiController { healthy: true, ..CsiController::default() }),
            ..CsiPlugin::default()
        };
        let mut claimant = node(1);
        claimant.inventory.plugins.insert("disks".to_owned(), plugin);
        let found = |role| {
            let group = TaskGroup { tasks: vec![task(role)], ..TaskGroup::named("g") };
            let job = Arc::new(Job { groups: vec![group], ..Job::named("plugin") });
            let catalog = Catalog::from_image(CatalogImage {
                nodes: vec![Arc::new(claimant.clone())],
                allocs: vec![Arc::new(alloc(1, &job, &claimant))],
                ..CatalogImage::default()
            });
            controllers(&catalog, "disks").count()
        };
        assert_eq!((found(CsiRole::Node), found(CsiRole::Controller), found(CsiRole::Monolith)), (0, 1, 1));
    }

    #[test]
    fn secrets_decrypt_only_for_their_own_volume() {
        let key = SealKey::generate().unwrap();
        let secrets = Secrets::from([("token".to_owned(), "s3cret".to_owned())]);
        let sealed = seal_secrets(&key, "db", &secrets).unwrap();
        assert!(!sealed.windows(6).any(|part| part == b"s3cret"));
        let volume = |id: &str| CsiVolume { id: id.to_owned(), secrets: sealed.clone(), ..CsiVolume::default() };
        assert_eq!(open_secrets(&key, &volume("db")).unwrap(), secrets);
        assert!(open_secrets(&key, &volume("other")).is_err());
        assert_eq!(seal_secrets(&key, "db", &Secrets::new()).unwrap(), Vec::<u8>::new());
    }
}
