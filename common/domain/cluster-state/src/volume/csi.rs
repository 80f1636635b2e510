//! Volumes of the Container Storage Interface (CSI), and their attachments to nodes.

use model::validation::{Rule, invalid, storage_name};
use model::{Index, MountOptions, NodeId, Topology, ValidationError, VolumeAccess};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of all maps and lists in a volume's description.
const VOLUME_BYTES_MAX: usize = 64 << 10;

/// A volume that jobs may ask for.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CsiVolume {
    /// The name by which jobs refer to the volume, unique across namespaces: see [`model::namespace::key()`].
    pub id: String,
    pub name: String,
    pub plugin: String,
    /// The plugin's id for the volume.
    pub external_id: String,
    /// Never empty.
    pub access: BTreeSet<VolumeAccess>,
    pub mount: MountOptions,
    /// Sealed under the servers' seal key; empty if there are none.
    pub secrets: Vec<u8>,
    pub parameters: BTreeMap<String, String>,
    /// Values that the plugin requires in every call for this volume.
    pub context: BTreeMap<String, String>,
    /// Where the volume can be reached. Empty: everywhere.
    pub topologies: Vec<Topology>,
    /// 0 if unknown.
    pub capacity_bytes: u64,
    /// Nodes to which the volume is attached, or is being attached.
    pub attached: BTreeMap<NodeId, Attachment>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Attachment {
    /// The plugin's id for the node.
    pub node_name: String,
    /// The volume is being detached, so new allocations must not rely on it.
    pub detaching: bool,
}

/// A volume as users describe it, with data that only its plugin gets.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct VolumeSpec {
    pub volume: CsiVolume,
    pub secrets: BTreeMap<String, String>,
    /// Minimum size in bytes of a volume to create; 0 leaves it to the plugin.
    pub capacity_min: u64,
    pub capacity_max: u64,
    pub preferred: Vec<Topology>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeChange {
    /// Adds or updates a volume. Its attachments stay. Refused if the change would turn it into another volume
    /// while it is in use.
    Register(Box<CsiVolume>),
    /// Refused while the volume is in use or attached, unless `force` is set.
    Deregister {
        id: String,
        force: bool,
    },
    /// Recorded before the controller is asked to attach the volume, so that no attachment goes unnoticed.
    Attach {
        id: String,
        node_id: NodeId,
        node_name: String,
    },
    /// Recorded before the controller is asked to detach the volume. Refused while an allocation on that node
    /// uses it.
    BeginDetach {
        id: String,
        node_id: NodeId,
    },
    Detached {
        id: String,
        node_id: NodeId,
    },
}

impl CsiVolume {
    /// Whether a node with this topology can reach the volume. All segments of one of the volume's topologies
    /// must match.
    pub fn is_reachable_from(&self, node: &Topology) -> bool {
        let within = |topology: &Topology| topology.iter().all(|(key, value)| node.get(key) == Some(value));
        self.topologies.is_empty() || self.topologies.iter().any(within)
    }
}

impl VolumeSpec {
    /// Validates a volume's registration.
    pub fn validate(&self) -> Rule {
        let volume = &self.volume;
        storage_name(&volume.id)?;
        storage_name(&volume.plugin).map_err(|reason| ValidationError::new(format!("plugin_id: {reason}")))?;
        if volume.access.is_empty() {
            return invalid("at least one `capability` block is required");
        }
        let maps = [&self.secrets, &volume.parameters, &volume.context];
        let places = volume.topologies.iter().chain(&self.preferred);
        let pairs = maps.into_iter().chain(places).flatten().map(|(key, value)| key.len() + value.len());
        let bytes = pairs.sum::<usize>() + volume.mount.flags.iter().map(String::len).sum::<usize>();
        if bytes + volume.name.len() + volume.external_id.len() > VOLUME_BYTES_MAX {
            return invalid(format!("the volume specification exceeds the limit of {VOLUME_BYTES_MAX} bytes"));
        }
        if self.capacity_max > 0 && self.capacity_min > self.capacity_max {
            return invalid("capacity_min must not exceed capacity_max");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_reachable_if_one_topology_matches() {
        let topology = |pairs: &[(&str, &str)]| -> Topology {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let check = |topologies: &[&[(&str, &str)]], node: &[(&str, &str)], expected| {
            let topologies = topologies.iter().map(|pairs| topology(pairs)).collect();
            let volume = CsiVolume { topologies, ..CsiVolume::default() };
            assert_eq!(volume.is_reachable_from(&topology(node)), expected);
        };
        check(&[], &[], true);
        check(&[&[("zone", "1")]], &[], false);
        check(&[&[("zone", "1")], &[("zone", "2")]], &[("zone", "2"), ("rack", "7")], true);
        check(&[&[("zone", "2"), ("rack", "1")]], &[("zone", "2"), ("rack", "7")], false);
    }
}
