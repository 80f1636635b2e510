//! Mounts volumes for an allocation and releases them. Both operations can be repeated safely: CSI
//! plugins answer a request that they have already fulfilled as successful.

use super::client::Mount;
use super::paths::{Record, is_mount};
use super::{Csi, CsiError};
use crate::EventMessage;
use drivers::IsLive;
use model::{AllocId, Allocation, CsiPlugin, TaskGroup, VolumeRequest, validation};
use nomad_api::storage::Usage;
use std::future::Future;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use usertext::one_line;

const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);

impl Csi {
    /// Mounts all volumes of the allocation's group. If that has not succeeded within `timeout`, returns the last
    /// error.
    pub async fn mount<T: Future<Output = ()>>(
        &self,
        alloc: &Allocation,
        timeout: Duration,
        emit: impl Fn(EventMessage) -> T,
    ) -> Result<(), CsiError> {
        for request in alloc.task_group().into_iter().flat_map(TaskGroup::csi_volumes) {
            let started = Instant::now();
            let mut attempts = Attempts::default();
            while let Err(error) = self.try_mount(alloc, request).await {
                let error = error.for_volume(&request.name);
                if started.elapsed() >= timeout {
                    return Err(error);
                }
                attempts.on_failure(&error, "will retry", &emit).await;
            }
        }
        Ok(())
    }

    async fn try_mount(&self, alloc: &Allocation, request: &VolumeRequest) -> Result<(), CsiError> {
        validation::storage_name(&request.source_of(alloc.slot))?;
        let volume = request.volume_of(alloc.job_id().namespace(), alloc.slot);
        let paths = &self.0.paths;
        let staged = paths.staged(&volume);
        let target = paths.published(alloc.id, &volume);
        if is_mount(&target)? {
            return Ok(());
        }
        let cluster = self.0.cluster.as_ref().ok_or(CsiError::NoServers)?;
        let claimed = cluster.claim_volume(alloc.id, &request.name).await?;
        let _lock = self.0.mounting.lock(&volume).await;
        let (client, base) = self.client(&claimed.plugin, has_healthy_node_service).await?;
        let external_id = claimed.external_id;
        let record = Record { volume: volume.clone(), plugin: claimed.plugin, external_id: external_id.clone() };
        paths.write_record(alloc.id, &record).and_then(|()| paths.create_volume_dirs(alloc.id, &volume))?;
        let mount = Mount {
            volume: external_id,
            staged: paths.path_for_plugin(&staged, &base),
            target: paths.path_for_plugin(&target, &base),
            usage: usage(request, claimed.mount),
            read_only: !request.writes(),
            context: claimed.context,
            publish_context: claimed.publish_context,
            secrets: claimed.secrets,
        };
        client.mount(mount).await
    }

    /// Unmounts all volumes of the allocation, retrying for as long as it takes.
    pub async fn release<T: Future<Output = ()>>(&self, alloc: AllocId, emit: impl Fn(EventMessage) -> T) {
        let mut attempts = Attempts::default();
        while let Err(error) = self.try_release(alloc).await {
            attempts.on_failure(&error, "the allocation terminates once its volumes are released", &emit).await;
        }
    }

    /// Releases the volumes of allocations that are not alive; returns log lines.
    pub async fn remove_leaks(&self, is_live: IsLive<'_>) -> Vec<String> {
        let mut lines = Vec::new();
        for alloc in self.0.paths.allocs_with_records().into_iter().filter(|alloc| !is_live(*alloc)) {
            lines.push(match self.try_release(alloc).await {
                Ok(()) => format!("released the CSI volumes of allocation {alloc}"),
                Err(error) => format!("failed to release the CSI volumes of allocation {alloc}: {}", one_line(&error)),
            });
        }
        lines
    }

    /// Tries to release all volumes of the allocation. A failure does not prevent the others from being
    /// released.
    async fn try_release(&self, alloc: AllocId) -> Result<(), CsiError> {
        let records = self.0.paths.records(alloc)?;
        let mut outcome = Ok(());
        for record in records {
            let released = self.release_one(alloc, &record).await;
            outcome = outcome.and(released.map_err(|error| error.for_volume(&record.volume)));
        }
        outcome
    }

    async fn release_one(&self, alloc: AllocId, record: &Record) -> Result<(), CsiError> {
        let paths = &self.0.paths;
        let _lock = self.0.mounting.lock(&record.volume).await;
        let staged = paths.staged(&record.volume);
        let target = paths.published(alloc, &record.volume);
        let others = paths.allocs_with_records().into_iter().filter(|other| *other != alloc);
        let has_it =
            |other| paths.records(other).is_ok_and(|records| records.iter().any(|it| it.volume == record.volume));
        let is_last = !others.into_iter().any(has_it);
        match self.client(&record.plugin, has_healthy_node_service).await {
            Ok((client, base)) => {
                let is_known = client.unpublish(&record.external_id, paths.path_for_plugin(&target, &base)).await?;
                check_unmounted(is_known, &target)?;
                if is_last {
                    let is_known = client.unstage(&record.external_id, paths.path_for_plugin(&staged, &base)).await?;
                    check_unmounted(is_known, &staged)?;
                }
            }
            Err(error) if is_mount(&target)? || (is_last && is_mount(&staged)?) => {
                return Err(error);
            }
            // The plugin cannot be reached, but the machine has rebooted since: nothing is mounted any more.
            Err(_) => {}
        }
        Ok(paths.remove_record(alloc, &record.volume)?)
    }
}

/// A plugin that does not know a volume any more may have left its mount.
fn check_unmounted(is_known: bool, path: &Path) -> Result<(), CsiError> {
    if !is_known && is_mount(path)? { Err(CsiError::StillMounted(path.to_owned())) } else { Ok(()) }
}

fn has_healthy_node_service(status: &CsiPlugin) -> bool {
    status.node.as_ref().is_some_and(|node| node.healthy)
}

/// Combines mount options; those of the job take precedence over those of the volume.
fn usage(request: &VolumeRequest, of_volume: model::MountOptions) -> Usage {
    let own = &request.mount;
    Usage {
        access: request.access.as_str().to_owned(),
        fs_type: if own.fs_type.is_empty() { of_volume.fs_type } else { own.fs_type.clone() },
        mount_flags: if own.flags.is_empty() { of_volume.flags } else { own.flags.clone() },
    }
}

/// Failed attempts: reports each reason once, and increases the delay between retries.
#[derive(Default)]
struct Attempts {
    last_reason: String,
    failures: u32,
}

impl Attempts {
    async fn on_failure<T: Future<Output = ()>>(
        &mut self,
        error: &CsiError,
        then: &str,
        emit: &impl Fn(EventMessage) -> T,
    ) {
        let reason = one_line(error);
        if self.last_reason != reason {
            emit(("Volume", format!("{reason}; {then}"))).await;
            self.last_reason = reason;
        }
        sleep(RETRY_FIRST.saturating_mul(1 << self.failures.min(8)).min(RETRY_MAX)).await;
        self.failures += 1;
    }
}
