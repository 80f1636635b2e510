//! Follows which data each volume's directory has, and tells the servers in the node's attributes.

use crate::local::LocalVolume;
use crate::{Result, VolumeData, blocking};
use agent_allocs::AllocSnapshot;
use agent_allocs::host_volumes::Records;
use agent_allocs::host_volumes::identity::{IdentityError, VolumeRoot};
use agent_core::util::clock::every;
use drivers::WriterLock;
use model::node::volume_identity::{IDENTITY_PREFIX, MISMATCH};
use model::{AllocId, Allocation, TaskPhase};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout_at};

const TICK: Duration = Duration::from_secs(1);

/// What the last look at a volume has found.
#[derive(Default)]
struct Look {
    identity: Option<String>,
    /// For the writers whose supervisors have no lock on a new file yet, or are of 0.5.0.
    locks: BTreeMap<AllocId, File>,
    last_error: String,
}

impl VolumeData {
    pub(crate) async fn follow_identities(self: Arc<Self>) {
        // A look at a share that hangs keeps its thread, and the volume its last identity.
        let mut running: BTreeMap<String, JoinHandle<Look>> = BTreeMap::new();
        let mut finished: BTreeMap<String, Look> = BTreeMap::new();
        let mut published = BTreeMap::new();
        let mut ticks = every(TICK);
        loop {
            ticks.tick().await;
            let volumes = self.local_volumes();
            let mut writers = if volumes.is_empty() { BTreeMap::new() } else { self.running_writers().await };
            finished.retain(|name, _| volumes.iter().any(|volume| volume.name == *name));
            for LocalVolume { name, root, .. } in volumes {
                let writers = writers.remove(&name).unwrap_or_default();
                let last = finished.remove(&name).unwrap_or_default();
                let records = self.records.clone();
                running.entry(name).or_insert_with(|| spawn_blocking(move || last.next(&root, &records, &writers)));
            }

            let mut identities = BTreeMap::new();
            let deadline = Instant::now() + TICK / 2;
            for (name, mut look) in std::mem::take(&mut running) {
                let Ok(ended) = timeout_at(deadline, &mut look).await else {
                    identities.extend(published.get(&name).cloned().map(|identity| (name.clone(), identity)));
                    running.insert(name, look);
                    continue;
                };
                let look = ended.unwrap_or_default();
                identities.extend(look.identity.clone().map(|identity| (name.clone(), identity)));
                finished.insert(name, look);
            }
            if identities != published {
                published.clone_from(&identities);
                self.description.set_attributes(IDENTITY_PREFIX, identities);
            }
        }
    }

    pub(crate) async fn accept(&self, volume: LocalVolume) -> Result<()> {
        let records = self.records.clone();
        tracing::info!(volume = volume.name, "taking a host volume's directory as it is");
        blocking(move || Ok(volume.root.accept(&records)?)).await
    }

    /// By the names of the host volumes.
    async fn running_writers(&self) -> BTreeMap<String, Vec<Allocation>> {
        let mut writers: BTreeMap<String, Vec<Allocation>> = BTreeMap::new();
        for AllocSnapshot { alloc, report } in self.allocs.list().await {
            let runs = |task: &&model::Task| {
                report.task_states.get(&task.name).is_some_and(|state| state.phase == TaskPhase::Running)
            };
            for task in alloc.task_group().into_iter().flat_map(|group| &group.tasks).filter(runs) {
                for name in alloc.host_volumes_written_by(task) {
                    writers.entry(name).or_default().push(Allocation::clone(&alloc));
                }
            }
        }
        writers
    }
}

impl Look {
    /// Blocks.
    fn next(mut self, root: &VolumeRoot, records: &Records, writers: &[Allocation]) -> Self {
        self.locks.retain(|id, _| writers.iter().any(|alloc| alloc.id == *id));
        // An instance may fail over to this node just after the share was unmounted here.
        let may_have_writers = !writers.is_empty() || root.is_on_network();
        let checked = if may_have_writers { root.check_and_record(records) } else { root.check(records) };
        let (identity, error) = match checked {
            Err(error @ IdentityError::Mismatch(_)) => (Some(MISMATCH.to_owned()), error.to_string()),
            // A missing directory is reported elsewhere.
            Err(IdentityError::File(_)) => (None, String::new()),
            Ok(()) => match self.share(root, writers) {
                Ok(identity) => (identity, String::new()),
                Err(error) => (None, format!("its jobs cannot fail over to other nodes that share it: {error}")),
            },
        };
        if !error.is_empty() && error != self.last_error {
            tracing::warn!(volume = root.key, error, "failed to identify the data of a host volume");
        }
        Self { identity, last_error: error, ..self }
    }

    /// The share's ID, once every writer on this node has a lock there.
    fn share(&mut self, root: &VolumeRoot, writers: &[Allocation]) -> io::Result<Option<String>> {
        let Some(share) = root.share()? else { return Ok(None) };
        for (path, alloc) in share.lock_path.iter().flat_map(|path| writers.iter().map(move |alloc| (path, alloc))) {
            let lock = WriterLock::new(path.clone(), alloc);
            if !alloc.written_data().is_empty() && !lock.is_held()? {
                self.locks.insert(alloc.id, lock.hold()?);
            }
        }
        Ok(Some(share.id))
    }
}
