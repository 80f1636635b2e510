//! A node's part in dynamic host volumes: directories that are created or registered through the API.

use crate::ids::HostVolumeId;
use crate::job::files::VolumeAccess;
use std::collections::BTreeSet;

/// The plugin that every agent has. It creates a directory.
pub const MKDIR_PLUGIN: &str = "mkdir";

/// A volume that a node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfferedVolume {
    pub id: HostVolumeId,
    pub path: String,
    /// The catalog replaces this field and the next by those of its record, or empties them unless that is ready.
    pub namespace: String,
    pub access: BTreeSet<VolumeAccess>,
    /// Lets a recovered cluster restore a record that its snapshot lacks. The catalog does not store it here.
    pub plugin: String,
    /// Which copy of the volume this is. It is 0 until the volume moves, and higher after each move.
    pub generation: u64,
}

/// Where the data of a deleted volume of the plugin `mkdir` stays for a while.
pub fn path_after_deletion(path: &str) -> String {
    format!("{path}.deleted")
}

/// The node attribute that has the version of a host volume plugin.
pub fn plugin_attribute(plugin: &str) -> String {
    format!("plugins.host_volume.{plugin}.version")
}
