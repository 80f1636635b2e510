//! The backups and restores that run, and the latest that have ended, for clients that follow them.

use crate::{Result, VolumeError};
use agent_core::util::clock::now;
use nomad_api::{VolumeBackup, VolumeOperation};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::watch;
use usertext::one_line;

const KEPT_PER_VOLUME: usize = 4;

/// By the volumes' keys, the oldest first.
#[derive(Default)]
pub(crate) struct Operations(Mutex<BTreeMap<String, VecDeque<Operation>>>);

/// Its state, and whether it was canceled.
#[derive(Clone)]
pub(crate) struct Operation(Arc<Mutex<VolumeOperation>>, watch::Sender<bool>);

impl Operations {
    pub fn begin(&self, key: &str, kind: &str, backup: Option<VolumeBackup>) -> Operation {
        // A volume has one operation at a time, so the time identifies it, also across restarts of the agent.
        let state = VolumeOperation { id: now().0.to_string(), kind: kind.to_owned(), backup, ..Default::default() };
        let operation = Operation(Arc::new(Mutex::new(state)), watch::Sender::new(false));
        let mut all = self.0.lock();
        let of_volume = all.entry(key.to_owned()).or_default();
        if of_volume.len() == KEPT_PER_VOLUME {
            of_volume.pop_front();
        }
        of_volume.push_back(operation.clone());
        operation
    }

    pub fn of(&self, key: &str) -> Vec<VolumeOperation> {
        self.0.lock().get(key).into_iter().flatten().map(Operation::state).collect()
    }

    pub fn cancel(&self, key: &str) -> Result<VolumeOperation> {
        let running = self.0.lock().get(key).and_then(VecDeque::back).filter(|last| !last.state().is_done).cloned();
        let running = running.ok_or_else(|| {
            VolumeError::Refused("no backup, restore or verification of the volume is running".to_owned())
        })?;
        running.cancel();
        Ok(running.state())
    }

    pub fn forget(&self, key: &str) {
        self.0.lock().remove(key);
    }
}

impl Operation {
    pub fn state(&self) -> VolumeOperation {
        self.0.lock().clone()
    }

    pub fn update(&self, change: impl FnOnce(&mut VolumeOperation)) {
        change(&mut self.0.lock());
    }

    pub fn cancel(&self) {
        self.1.send_replace(true);
    }

    /// Dropping `work` ends its worker.
    pub async fn unless_canceled<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_canceled = self.1.subscribe();
        tokio::select! {
            result = work => result,
            _ = is_canceled.wait_for(|is_canceled| *is_canceled) => Err(VolumeError::Failed("it was canceled".to_owned())),
        }
    }

    pub fn end(&self, result: &Result<()>) {
        self.update(|state| {
            state.is_done = true;
            state.error = result.as_ref().err().map(|error| one_line(error)).unwrap_or_default();
        });
    }
}
