//! The host volumes that the node has now, dynamic and static, in one form.

use crate::{Result, VolumeData, VolumeError};
use agent_allocs::host_volumes::identity::VolumeRoot;
use model::{BackupPolicy, HostVolumeId};
use nomad_api::volume_calls::VolumeRef;
use nomad_api::{NodeVolume, VolumeBackupPolicy};
use std::path::PathBuf;

#[derive(Clone, Debug)]
pub(crate) struct LocalVolume {
    pub name: String,
    /// This field and the next are `None` or empty for a static volume.
    pub id: Option<HostVolumeId>,
    pub namespace: String,
    pub path: PathBuf,
    pub root: VolumeRoot,
    pub is_read_only: bool,
    pub policy: Option<BackupPolicy>,
    pub record: Option<NodeVolume>,
}

impl LocalVolume {
    /// Names the volume's records.
    pub fn key(&self) -> String {
        self.root.key.clone()
    }
}

impl VolumeData {
    pub(crate) fn local_volumes(&self) -> Vec<LocalVolume> {
        let node = self.description.node();
        let config = self.description.node_config();
        let configured = node.inventory.volumes.iter().filter_map(|(name, volume)| {
            Some(LocalVolume {
                name: name.clone(),
                root: VolumeRoot::of(&node, name)?,
                id: None,
                namespace: String::new(),
                path: PathBuf::from(&volume.path),
                is_read_only: volume.read_only,
                policy: config.volume_backups.get(name).cloned(),
                record: None,
            })
        });
        let dynamic = node.inventory.dynamic_volumes.iter().filter_map(|(name, offer)| {
            let record = self.host_volumes.record(offer.id)?;
            Some(LocalVolume {
                name: name.clone(),
                id: Some(offer.id),
                root: VolumeRoot::of_dynamic(offer),
                namespace: offer.namespace.clone(),
                path: PathBuf::from(&offer.path),
                is_read_only: false,
                policy: record.backup.as_ref().map(VolumeBackupPolicy::to_model),
                record: Some(record),
            })
        });
        configured.chain(dynamic).collect()
    }

    pub(crate) fn find(&self, wanted: &VolumeRef) -> Result<LocalVolume> {
        let is_wanted = |volume: &LocalVolume| {
            volume.name == wanted.name && volume.id.map(|id| id.to_string()).unwrap_or_default() == wanted.id
        };
        self.local_volumes().into_iter().find(is_wanted).ok_or_else(|| {
            VolumeError::Refused(format!("volume {:?} is unavailable on its node; see the agent's log", wanted.name))
        })
    }
}
