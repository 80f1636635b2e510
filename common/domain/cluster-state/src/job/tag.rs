//! Tags of job versions. A tagged version is kept however old it is, and so is its job.

use model::validation::{NAME_BYTES_MAX, invalid};
use model::{Timestamp, ValidationError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionTag {
    /// Unique among the versions of a job.
    pub name: String,
    pub description: String,
    pub tagged_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TagChange {
    /// Tags a version, in place of the tag that it has. `None`: the newest version.
    Apply {
        version: Option<u64>,
        name: String,
        description: String,
    },
    Unset {
        name: String,
    },
}

impl VersionTag {
    pub const PER_JOB_MAX: usize = 256;
    const DESCRIPTION_BYTES_MAX: usize = 1000;

    pub fn validate(&self) -> Result<(), ValidationError> {
        if !(1..=NAME_BYTES_MAX).contains(&self.name.len()) || self.name.contains(char::is_control) {
            return invalid(format!("a tag's name must have 1 to {NAME_BYTES_MAX} bytes and no control characters"));
        }
        if self.description.len() > Self::DESCRIPTION_BYTES_MAX {
            return invalid(format!("a tag's description must have at most {} bytes", Self::DESCRIPTION_BYTES_MAX));
        }
        Ok(())
    }
}
