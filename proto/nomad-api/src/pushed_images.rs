//! Images that users push to the cluster: `/v1/mesh/images`, and the servers' calls to the nodes that store them.
//!
//! A *blob* is an image's configuration or one of its layers. Its ID is the SHA-256 of its content in hexadecimal, however
//! that is compressed. An image's ID is that of its configuration, as in Docker.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A node's route for [`BlobCall`]. Blobs are below it, at `NAMESPACE/ID`.
pub const NODE_PATH: &str = "/v1/client/image-blobs";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PushedImage {
    /// With its tag.
    pub name: String,
    #[serde(rename = "ID")]
    pub id: String,
    pub layers: Vec<String>,
    /// The stored bytes. The servers set this and the following.
    pub size: u64,
    /// In nanoseconds since 1970.
    pub pushed_at: u64,
    /// The names of the nodes that have all of it.
    pub nodes: Vec<String>,
    /// Whether a later push has taken the name. Only `NAME@sha256:ID` then means this image.
    pub replaced: bool,
}

/// The answer to a push.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PushReply {
    /// Blobs to upload before the push is repeated.
    pub missing: Vec<String>,
    /// Set once nothing is missing.
    pub image: Option<PushedImage>,
}

/// The node answers with [`BlobSizes`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BlobCall {
    pub namespace: String,
    /// These count as new again, because a push relies on them.
    pub touch: BTreeSet<String>,
    /// Removes all others, once they are `grace_s` old.
    pub keep: Option<BTreeSet<String>>,
    pub grace_s: u64,
}

pub type BlobSizes = BTreeMap<String, u64>;

impl PushedImage {
    pub fn blobs(&self) -> impl Iterator<Item = &String> {
        self.layers.iter().chain([&self.id])
    }
}

pub fn is_blob_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// An image's name in its shortest form, with a tag, and the ID that it has after `@sha256:`.
pub fn split_reference(reference: &str) -> (String, Option<&str>) {
    let (name, id) = reference.split_once("@sha256:").map_or((reference, None), |(name, id)| (name, Some(id)));
    let implied = ["docker://", "https://", "index.docker.io/", "docker.io/", "library/"];
    let name = implied.iter().fold(name, |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    (if has_tag { name.to_owned() } else { format!("{name}:latest") }, id)
}

/// Whether this is a name that [`split_reference`] returns, and that a node accepts.
pub fn is_valid_name(name: &str) -> bool {
    let Some((repository, tag)) = name.rsplit_once(':') else { return false };
    let is_word = |text: &str| {
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
    };
    name.len() <= 255 && is_word(tag) && repository.split('/').all(is_word) && repository == repository.to_lowercase()
}
