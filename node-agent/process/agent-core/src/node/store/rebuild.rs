//! Replaces a state file that is corrupt or missing. The node's id is in its certificate too, and the servers have its
//! allocations.

use super::{Store, StoreError};
use crate::node::data_dir::DataDir;

/// The key that is set while the node may run tasks of which the file has no record.
const LACKS_ALLOCS: &str = "lacks_allocs";

impl Store {
    /// Opens the node's state file. A corrupt one is set aside.
    pub fn open_or_rebuild(data_dir: &DataDir) -> Result<Self, StoreError> {
        let path = data_dir.state_file();
        let store = match Self::open(&path).and_then(Self::verified) {
            Err(StoreError::Damaged { problem, .. }) => {
                let aside = path.with_extension("damaged");
                tracing::error!(problem, kept_as = %aside.display(), "the state file is corrupt; replacing it");
                let renamed = std::fs::rename(&path, aside);
                renamed.map_err(|error| StoreError::Io { path: path.clone(), source: redb::Error::Io(error) })?;
                Self::open(&path)?
            }
            opened => opened?,
        };
        if store.known_node_id()?.is_none()
            && let Some(id) = data_dir.certified_node_id()
        {
            tracing::warn!(
                "rebuilding the node's state from the servers; services, tokens and node meta that were set through the \
                 agent's API are lost, and have to be set again"
            );
            store.set_lacks_allocs(true)?;
            store.node_id_or(id)?;
        }
        Ok(store)
    }

    /// Whether the servers have yet to say which allocations the node had.
    pub fn lacks_allocs(&self) -> Result<bool, StoreError> {
        Ok(self.meta(LACKS_ALLOCS)?.is_some_and(|value| value == [1]))
    }

    pub fn set_lacks_allocs(&self, lacks_allocs: bool) -> Result<(), StoreError> {
        self.set_meta(LACKS_ALLOCS, &[lacks_allocs.into()])
    }

    /// Reads the records, which have checksums of their own.
    fn verified(self) -> Result<Self, StoreError> {
        self.known_node_id()?;
        self.allocs()?;
        self.registrations()?;
        self.meta_changes()?;
        self.acl_tokens()?;
        self.servers()?;
        Ok(self)
    }
}
