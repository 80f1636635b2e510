//! The new node's part in the recovery of a lost volume, and the old node's part if it ever returns.

use crate::operations::Operation;
use crate::{Result, VolumeData, VolumeError};
use agent_allocs::host_volumes::Successor;
use agent_core::node::repairs::Incident;
use model::HostVolumeId;
use nomad_api::volume_calls::MoveState;
use nomad_api::{NodeVolume, VolumeBackup};
use std::path::PathBuf;
use std::sync::Arc;
use tracing::Instrument;
use usertext::one_line;
use volume_backup::worker::Request;

impl VolumeData {
    /// Begins the download unless it has begun, and says how far it is. A backup without an ID leaves the volume empty. Blocks.
    pub(super) fn recover(
        self: &Arc<Self>,
        id: HostVolumeId,
        volume: NodeVolume,
        backup: VolumeBackup,
    ) -> Result<MoveState> {
        let _setup = self.transfers.setup.lock();
        let generation = volume.generation;
        let known = self.transfers.recoveries.lock().get(&(id, generation)).map(Operation::state);
        if self.host_volumes.has_complete_copy(id, generation)? {
            return Ok(MoveState::Copied);
        }
        if let Some(known) = known {
            return Ok(if known.is_done {
                MoveState::Failed { reason: known.error, may_retry: false }
            } else {
                MoveState::Copying
            });
        }

        // An earlier agent may have left a part.
        self.host_volumes.discard_copy(id, generation)?;
        let into = self.host_volumes.begin_copy(id, volume.clone())?;
        if backup.id.is_empty() {
            self.host_volumes.leave_copy_empty(&into, &volume)?;
            self.host_volumes.complete_copy(id, generation)?;
            return Ok(MoveState::Copied);
        }
        let operation = self.operations.begin(&id.to_string(), "restore", None);
        self.transfers.recoveries.lock().insert((id, generation), operation.clone());
        let data = Arc::clone(self);
        let run = async move {
            let downloaded = operation.unless_canceled(data.download(backup, into, &operation)).await;
            let result = downloaded.and_then(|()| Ok(data.host_volumes.complete_copy(id, generation)?));
            if let Err(error) = &result {
                tracing::warn!(volume = %id, error = one_line(error), "failed to recover a host volume");
            }
            operation.end(&result);
        };
        tokio::spawn(run.in_current_span());
        Ok(MoveState::Copying)
    }

    async fn download(&self, backup: VolumeBackup, into: PathBuf, operation: &Operation) -> Result<()> {
        let mut worker = self.open_store(&backup.store, Some(operation.clone())).await?;
        worker.request(&Request::Restore { repository: backup.repository, id: backup.id, into }).await.map(drop)
    }

    pub(super) fn end_recovery(&self, id: HostVolumeId, generation: u64) {
        if let Some(operation) = self.transfers.recoveries.lock().remove(&(id, generation)) {
            operation.cancel();
        }
    }

    /// Tells the volume's store that this copy is the volume now. Its first backup does so, too.
    pub(super) async fn claim_repository(self: Arc<Self>, id: HostVolumeId, generation: u64) {
        let Some(volume) = self.local_volumes().into_iter().find(|volume| volume.id == Some(id)) else { return };
        let Some(policy) = &volume.policy else { return };
        let claimed = async {
            let claim = Request::Claim { repository: self.repository_of(&volume)?, generation };
            self.open_own_store(&policy.store, Some(&volume), None).await?.request(&claim).await
        };
        if let Err(error) = claimed.await {
            tracing::warn!(volume = volume.name, error = one_line(&error), "failed to claim a volume's backups");
        }
    }

    /// Gives up a copy that the cluster has given up. Its data stays. Blocks.
    pub(super) fn retire(&self, id: HostVolumeId, generation: u64, to: &str) -> Result<()> {
        let node = to.parse().map_err(|_| VolumeError::Refused("the leader has sent an invalid node".to_owned()))?;
        let Some(volume) = self.host_volumes.record(id).filter(|volume| volume.generation <= generation) else {
            return Ok(());
        };
        self.end_outgoing(id);
        // Usually none is running.
        let _ = self.operations.cancel(&id.to_string());
        self.host_volumes.release(id, Successor { node, generation })?;
        let NodeVolume { name, path, .. } = volume;
        tracing::warn!(volume = name, path, "gave up a stale copy of a host volume");
        self.events.send(Incident::BackupProblem(format!(
            "The copy of volume {name:?} in {path} is stale, and is neither used nor backed up"
        )));
        Ok(())
    }
}
