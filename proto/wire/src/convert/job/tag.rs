//! Conversions of the tags of job versions.

use crate::convert::{Result, ToModel, ToPb};
use crate::pb;
use cluster_state::{TagChange, VersionTag};
use model::Timestamp;

impl ToPb<pb::VersionTag> for VersionTag {
    fn to_pb(&self) -> pb::VersionTag {
        pb::VersionTag { name: self.name.clone(), description: self.description.clone(), tagged_at: self.tagged_at.0 }
    }
}

impl ToModel<VersionTag> for pb::VersionTag {
    fn to_model(self) -> Result<VersionTag> {
        Ok(VersionTag { name: self.name, description: self.description, tagged_at: Timestamp(self.tagged_at) })
    }
}

impl ToPb<pb::TagChange> for TagChange {
    fn to_pb(&self) -> pb::TagChange {
        match self.clone() {
            TagChange::Apply { version, name, description } => {
                pb::TagChange { name, unset: false, version, description }
            }
            TagChange::Unset { name } => pb::TagChange { name, unset: true, ..pb::TagChange::default() },
        }
    }
}

impl ToModel<TagChange> for pb::TagChange {
    fn to_model(self) -> Result<TagChange> {
        let pb::TagChange { name, unset, version, description } = self;
        Ok(if unset { TagChange::Unset { name } } else { TagChange::Apply { version, name, description } })
    }
}
