//! The file in a store that names the cluster which may write to it.

use crate::Result;
use crate::repository::Repositories;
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
        if self.store.folders("namespaces")?.is_empty() && self.store.folders("static")?.is_empty() {
            return Ok(Ownership::Empty);
        }
        let config = repository.map(|name| self.store.list(&format!("{name}/config"))).transpose()?;
        Ok(Ownership::Unmarked { has_repository: config.is_some_and(|found| !found.is_empty()) })
    }

    pub fn set_owner(&self, cluster: &str) -> Result<()> {
        self.store.write(OWNER, &[format!("{cluster}\n").into()])
    }
}
