//! The file in a store that names the cluster which may write to it.

use crate::Result;
use crate::repository::{Repositories, TOP_FOLDERS};
use serde::{Deserialize, Serialize};

const OWNER: &str = "meshctl/owner";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ownership {
    /// With the cluster's ID.
    Owned(String),
    /// It has backups from before stores had owners. `has_repository` is about the one that was asked for.
    Unmarked { has_repository: bool },
    /// It is new, or its share is not mounted.
    Empty,
}

impl Repositories {
    pub fn ownership(&self, repository: Option<&str>) -> Result<Ownership> {
        if !self.store.list(OWNER)?.is_empty() {
            return Ok(Ownership::Owned(String::from_utf8_lossy(&self.store.read(OWNER, None)?).trim().to_owned()));
        }
        let [dynamic, fixed] = TOP_FOLDERS;
        if self.store.folders(dynamic)?.is_empty() && self.store.folders(fixed)?.is_empty() {
            return Ok(Ownership::Empty);
        }
        let config = repository.map(|name| self.store.list(&format!("{name}/config"))).transpose()?;
        Ok(Ownership::Unmarked { has_repository: config.is_some_and(|found| !found.is_empty()) })
    }

    pub fn set_owner(&self, cluster: &str) -> Result<()> {
        let written = self.store.write(OWNER, &[format!("{cluster}\n").into()]);
        // All nodes may do this at once, and in a directory they use the same temporary file.
        if written.is_err() && self.ownership(None)? == Ownership::Owned(cluster.to_owned()) {
            return Ok(());
        }
        written
    }
}
