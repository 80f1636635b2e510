//! Who owns the stores for backups and snapshots.

use serde::{Deserialize, Serialize};

/// The name under which the store of scheduled snapshots is listed. No backup store can have it.
pub const SNAPSHOT_STORE: &str = "(snapshots)";

api_struct! {
    StoresRequest {
        /// Only the backup store of this name. Empty for all stores.
        name: String,
        /// Take the stores that another cluster owns.
        take_over: bool,
        /// Go on with the stores whose content is missing.
        start_anew: bool,
    }
}

api_struct! {
    /// A store as one node or server sees it.
    StoreStatus {
        name: String,
        destination: String,
        machine: String,
        /// `None` if there is an error.
        state: Option<StoreState>,
        error: String,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreState {
    Own,
    /// It has no owner, and gets one at the first write.
    New,
    Foreign,
    /// It lacks what it once had.
    Missing,
}

impl StoresRequest {
    pub fn covers(&self, store: &str) -> bool {
        self.name.is_empty() || self.name == store
    }

    /// Whether a store in this state becomes the cluster's own.
    pub fn takes(&self, state: StoreState) -> bool {
        match state {
            StoreState::Own => false,
            StoreState::New | StoreState::Foreign => self.take_over,
            StoreState::Missing => self.start_anew,
        }
    }
}

impl StoreStatus {
    pub fn new(name: &str, destination: String, machine: &str, state: Result<StoreState, String>) -> Self {
        let (state, error) = state.map_or_else(|error| (None, error), |state| (Some(state), String::new()));
        Self { name: name.to_owned(), destination, machine: machine.to_owned(), state, error }
    }
}

impl StoreState {
    /// Why nothing is written to the store, to follow its name.
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Self::Own | Self::New => None,
            Self::Foreign => Some(
                "belongs to another cluster, so this one only reads it; if that cluster is lost, run \
                 `meshctl operator stores -take-over`",
            ),
            Self::Missing => Some(
                "lacks what was written to it; mount it, or go on with an empty one by `meshctl operator stores -start-anew`",
            ),
        }
    }
}
