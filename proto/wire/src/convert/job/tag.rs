//! Conversions of the tags of job versions.

use crate::convert::{Result, ToModel, ToPb, message};
use crate::pb;
use cluster_state::{TagChange, VersionTag};

message! { VersionTag = pb::VersionTag { name, description, tagged_at } }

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
