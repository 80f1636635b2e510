//! Which of a cluster's volumes a project may use and delete.

use crate::load::Project;
use crate::plan::Volume;
use crate::problem::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The names of the volumes that `up` has created, by ID. A name proves nothing, because another volume may take it.
pub type CreatedVolumes = BTreeMap<String, String>;

/// What `down` has to leave alone. Volumes are given by name.
#[derive(Debug, Default)]
pub struct DownScope {
    pub external_volumes: BTreeSet<String>,
    pub inactive_services: BTreeSet<String>,
    /// Those that the file gives to inactive services only.
    pub inactive_volumes: BTreeSet<String>,
    /// Those that the jobs of inactive services have in the cluster, each with one such service.
    pub volumes_in_use: BTreeMap<String, String>,
}

/// Why `down -v` keeps a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeepReason {
    External,
    NotOwned,
    InactiveProfile,
    InUse { service: String },
}

impl Project {
    /// As far as the file tells. As with Docker, `down` covers only the active profiles.
    pub fn down_scope(&self) -> Result<DownScope> {
        let of_active = self.volume_names(self.root["services"].entries())?;
        let of_inactive = self.volume_names(&self.inactive_services)?;
        Ok(DownScope {
            external_volumes: self.external_volumes()?,
            inactive_services: self.inactive.clone(),
            inactive_volumes: &of_inactive - &of_active,
            volumes_in_use: BTreeMap::new(),
        })
    }
}

impl DownScope {
    /// `None` if `down -v` deletes the volume.
    pub fn keep_reason(&self, created: &CreatedVolumes, id: &str, name: &str) -> Option<KeepReason> {
        if self.external_volumes.contains(name) {
            return Some(KeepReason::External);
        }
        if !created.contains_key(id) {
            return Some(KeepReason::NotOwned);
        }
        if self.inactive_volumes.contains(name) {
            return Some(KeepReason::InactiveProfile);
        }
        self.volumes_in_use.get(name).map(|service| KeepReason::InUse { service: service.clone() })
    }
}

impl Volume {
    /// Checks that `up` may create this volume, which the project's namespace lacks. `other_namespace` has one of its name.
    pub fn check_creation(&self, other_namespace: Option<&str>) -> Result<()> {
        let name = &self.name;
        let message = match other_namespace {
            // Docker would share the data. An empty volume on another node would hide that it is not shared here.
            Some(other) => format!(
                "volume {name} belongs to namespace `{other}`, and projects cannot share a volume; \
                 give this one another `name`, or put the services into one project"
            ),
            None if self.file.is_some() => return Ok(()),
            None => format!(
                "volume {name} is external, but the project's namespace does not have it; \
                 use `meshctl volume create`, or remove `external` to get an empty one"
            ),
        };
        Err(self.at.problem(message))
    }
}

impl fmt::Display for KeepReason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::External => out.write_str("it is external"),
            Self::InactiveProfile => out.write_str("its profile is not active"),
            Self::InUse { service } => write!(out, "`{service}` still uses it"),
            Self::NotOwned => out
                .write_str("`up` did not create it, or it was once external; only `meshctl volume delete` deletes it"),
        }
    }
}
