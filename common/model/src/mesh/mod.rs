//! The service mesh's cluster-wide state: what operators ask for, how far it has been rolled out, and config entries.
//!
//! ```text
//! settings, entries, jobs ──> modes ──(one stage at a time)──> rollout ──> routing ──> agents
//!                                              ▲                                         │
//!                                              └─────────────── heartbeats ──────────────┘
//! ```

pub mod entry;
pub mod identity;
pub mod rollout;
pub mod routed;
pub mod scope;
pub mod settings;

use crate::ids::Index;
use entry::StoredEntries;
use rollout::Rollout;
use settings::MeshSettings;
use std::sync::Arc;

/// Everything that the catalog stores of it. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshState {
    pub settings: Arc<MeshSettings>,
    pub rollout: Arc<Rollout>,
    pub entries: StoredEntries,
    /// When an entry or an intention last changed.
    pub config_index: Index,
}
