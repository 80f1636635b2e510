//! Verifies and deletes backups on request.

use crate::local::LocalVolume;
use crate::operations::Operation;
use crate::{Result, VolumeData, VolumeError};
use nomad_api::{VolumeBackup, VolumeOperation};
use std::sync::Arc;
use tracing::Instrument;
use usertext::one_line;
use volume_backup::Selection;
use volume_backup::worker::Request;

impl VolumeData {
    pub(crate) fn start_verification(
        self: Arc<Self>,
        volume: LocalVolume,
        store: String,
        backup: Option<String>,
    ) -> Result<VolumeOperation> {
        let lock = self.host_volumes.lock(&volume.name)?;
        let operation = self.operations.begin(&volume.key(), "verification", None);
        let started = operation.state();
        let run = async move {
            let result = operation.unless_canceled(self.verify(&volume, &store, backup, &operation)).await;
            if let Err(error) = &result {
                tracing::warn!(
                    volume = volume.name,
                    error = one_line(error),
                    "failed to verify a host volume's backups"
                );
            }
            drop(lock);
            operation.end(&result);
        };
        tokio::spawn(run.in_current_span());
        Ok(started)
    }

    async fn verify(
        &self,
        volume: &LocalVolume,
        store: &str,
        backup: Option<String>,
        operation: &Operation,
    ) -> Result<()> {
        let selection = backup.clone().map_or(Selection::Percent(100), Selection::Backup);
        let request = Request::Verify { repository: self.repository_of(volume)?, selection };
        let all = self.open_own_store(store, Some(volume), Some(operation.clone())).await?.snapshots(&request).await?;
        self.record_health(volume, &all);

        let selected = all.iter().filter(|one| backup.as_ref().is_none_or(|id| one.id == *id));
        let broken: Vec<String> =
            selected.filter(|one| !one.problem.is_empty()).map(|one| format!("{:.8}", one.id)).collect();
        if broken.is_empty() {
            return Ok(());
        }
        Err(VolumeError::Failed(format!(
            "these backups are broken: {}; run `meshctl volume backup`, which stores again what the volume still has",
            broken.join(", ")
        )))
    }

    pub(crate) async fn delete_backup(&self, backup: VolumeBackup, is_volume_gone: bool) -> Result<()> {
        let VolumeBackup { id, store, repository, .. } = backup;
        let own = self
            .local_volumes()
            .into_iter()
            .find(|volume| self.repository_of(volume).is_ok_and(|own| own == repository));
        let _lock = own.as_ref().map(|volume| self.host_volumes.lock(&volume.name)).transpose()?;
        let mut worker = self.open_own_store(&store, own.as_ref(), None).await?;
        worker.request(&Request::Delete { repository: repository.clone(), id: id.clone() }).await?;
        tracing::info!(repository, backup = id, "deleted a backup");

        if let Some(volume) = own {
            let mut state = self.schedule.state_of(&volume);
            state.broken = state.broken.saturating_sub(u64::from(!backup.problem.is_empty()));
            if let Some(last) = state.last.as_mut().filter(|last| last.id == id) {
                last.problem = "it was deleted".to_owned();
            }
            self.set_backup_state(&volume.key(), state);
        } else if is_volume_gone {
            worker.request(&Request::ClearIfUnused { repository }).await?;
        }
        Ok(())
    }
}
