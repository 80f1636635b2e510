//! The service mesh's cluster-wide state: what operators ask for, how far it has been rolled out, and config entries.
//!
//! ```text
//! settings, entries, jobs ──> modes ──(one stage at a time)──> rollout ──> routing ──> agents
//!                                              ▲                                         │
//!                                              └─────────────── heartbeats ──────────────┘
//! ```

pub mod intention;
pub mod rollout;
pub mod settings;

use crate::mesh::intention::IntentionChange;
use crate::mesh::rollout::Rollout;
use crate::mesh::settings::MeshSettings;
use model::{ConfigEntry, Index, Slots, StoredEntries};
use std::sync::Arc;

/// Everything that the catalog stores of the service mesh. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshState {
    pub settings: Arc<MeshSettings>,
    pub rollout: Arc<Rollout>,
    pub entries: StoredEntries,
    /// When an entry or an intention last changed.
    pub config_index: Index,
    pub slots: Arc<Slots>,
}

/// Applied as a whole or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ConfigChange {
    /// When entries or intentions had last changed in the state against which the change was validated. It is refused
    /// if they have changed since: entries refer to each other, so two valid changes may be invalid together.
    pub since: Index,
    pub set: Vec<ConfigEntry>,
    /// Kinds and names.
    pub delete: Vec<(String, String)>,
    pub intentions: Vec<IntentionChange>,
}
