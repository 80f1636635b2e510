//! Keeps the mesh proxy's keys in memory, so that a new process can serve strict services while no server signs
//! certificates. Until the agent has a routing, it keeps the rest of the proxy's state, too.

use connect::{Backup, TakeBackup, Update};
use daemon::DaemonClient;

#[derive(Default)]
pub(super) struct ProxyBackup {
    saved: Backup,
    /// Whether the process has no key that `saved` lacks.
    is_current: bool,
}

impl ProxyBackup {
    pub fn on_new_certificates(&mut self) {
        self.is_current = false;
    }

    pub async fn refresh(&mut self, daemon: &DaemonClient, has_routing: bool) {
        if has_routing {
            self.saved.state = None;
        }
        if self.is_current {
            return;
        }
        match daemon.query(&TakeBackup { keys_only: has_routing }).await {
            Some(saved) => *self = Self { saved, is_current: true },
            None => tracing::warn!("failed to copy the service mesh daemon's keys; will retry"),
        }
    }

    /// The state that an earlier agent has left, while this one knows no better.
    pub fn adopted_state(&self, authorities: String) -> Option<Update> {
        Some(self.with_keys(Update { authorities, ..self.saved.state.clone()? }))
    }

    pub fn has_adopted_state(&self) -> bool {
        self.saved.state.is_some()
    }

    pub fn with_keys(&self, update: Update) -> Update {
        Update { restored_keys: self.saved.keys.clone(), ..update }
    }
}
