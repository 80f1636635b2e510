//! A copy on disk of the machine's original settings, which the firewall table records. If the ruleset is flushed while
//! no agent runs, only this copy says that it was the agent that enabled forwarding.
//!
//! The first line is the boot id: a reboot resets the settings, so an older copy means nothing.

use agent_core::node::data_dir::write_private;
use agent_core::util::system::boot_id;
use netlink::SavedState;
use std::path::{Path, PathBuf};
use std::{fs, io};

#[derive(Clone, Debug)]
pub struct SavedSettingsFile(PathBuf);

impl SavedSettingsFile {
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self(data_dir.join("host-settings"))
    }

    /// What was saved since the machine has booted.
    pub(crate) fn load(&self) -> SavedState {
        let read = || -> io::Result<SavedState> {
            let text = fs::read_to_string(&self.0)?;
            let (saved_in_boot, state) = text.split_once('\n').unwrap_or_default();
            Ok(if saved_in_boot == boot_id()?.trim() { SavedState::from_text(state) } else { SavedState::default() })
        };
        read().unwrap_or_else(|error| {
            self.log_failure("read", &error);
            SavedState::default()
        })
    }

    pub(crate) fn save(&self, state: &SavedState) {
        let text = boot_id().map(|boot_id| format!("{}\n{}", boot_id.trim(), state.to_text()));
        if let Err(error) = text.and_then(|text| write_private(&self.0, text.as_bytes())) {
            self.log_failure("write", &error);
        }
    }

    pub(crate) fn remove(&self) {
        if let Err(error) = fs::remove_file(&self.0) {
            self.log_failure("remove", &error);
        }
    }

    fn log_failure(&self, action: &str, error: &io::Error) {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, path = %self.0.display(), "failed to {action} the machine's original settings");
        }
    }
}
