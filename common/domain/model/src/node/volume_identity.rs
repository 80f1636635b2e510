//! The node attributes that tell which data a host volume's directory has.

use crate::Node;

/// Followed by a volume's name. Nodes with equal values see the same files, and the same locks.
pub const IDENTITY_PREFIX: &str = "unique.volumes.identity.";
/// The value for a directory that is not the one that had the data.
pub const MISMATCH: &str = "mismatch";
/// The value for a socket or a device, in place of which that of any other node will do.
pub const NO_DATA: &str = "none";
/// The node has `VOLUME`s of images that no allocation uses, and wants to hear which of them are still claimed.
pub const IDLE_IMAGE_VOLUMES: &str = "unique.volumes.idle_image_volumes";

impl Node {
    /// What identifies the volume's data to other nodes, if they may have it too.
    pub fn share_of(&self, volume: &str) -> Option<&str> {
        self.identity_of(volume).filter(|identity| *identity != MISMATCH)
    }

    /// Whether another directory has taken the place of the volume's, as when its disk is not mounted.
    pub fn has_wrong_directory(&self, volume: &str) -> bool {
        self.identity_of(volume) == Some(MISMATCH)
    }

    /// Whether the cloud may take the machine away, with its disks, whatever anybody asks.
    pub fn is_spot(&self) -> bool {
        self.attributes.get(LIFE_CYCLE).is_some_and(|kind| kind == "spot")
    }

    fn identity_of(&self, volume: &str) -> Option<&str> {
        self.attributes.get(&format!("{IDENTITY_PREFIX}{volume}")).map(String::as_str)
    }
}

/// The attribute that is `spot` or `on-demand`.
pub const LIFE_CYCLE: &str = "platform.aws.instance-life-cycle";
