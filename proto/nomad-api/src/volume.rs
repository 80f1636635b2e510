//! CSI volumes in the JSON form of Nomad's API.

use crate::job::{MountOptions, UnknownFields};
use crate::reader::{JobProblem, Reader, or_default};
use cluster_state::{CsiVolume, VolumeSpec};
use model::{VolumeAccess, VolumeKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use thiserror::Error;

nomad_struct!(Volume {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    namespace: String,
    #[serde(rename = "PluginID")]
    plugin_id: String,
    #[serde(rename = "ExternalID")]
    external_id: String,
    requested_capabilities: Vec<VolumeCapability>,
    mount_options: MountOptions,
    secrets: BTreeMap<String, String>,
    parameters: BTreeMap<String, String>,
    context: BTreeMap<String, String>,
    requested_capacity_min: i64,
    requested_capacity_max: i64,
    requested_topologies: VolumeTopologies,
    topologies: Vec<VolumeTopology>,
});

nomad_struct!(VolumeCapability { access_mode: String, attachment_mode: String });
nomad_struct!(VolumeTopologies { required: Vec<VolumeTopology>, preferred: Vec<VolumeTopology> });
nomad_struct!(VolumeTopology { segments: BTreeMap<String, String> });

/// All problems of an invalid volume.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub struct VolumeValidationError {
    pub problems: Vec<JobProblem>,
}

impl fmt::Display for VolumeValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid volume:")?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n* {problem}"))
    }
}

impl TryFrom<Volume> for VolumeSpec {
    type Error = VolumeValidationError;

    fn try_from(volume: Volume) -> Result<Self, VolumeValidationError> {
        let mut reader = Reader::default();
        let spec = reader.volume_spec(volume);
        if reader.problems.is_empty() { Ok(spec) } else { Err(VolumeValidationError { problems: reader.problems }) }
    }
}

impl Reader {
    fn volume_spec(&mut self, volume: Volume) -> VolumeSpec {
        self.reject_unsupported("Volume", &["CloneID", "SnapshotID"], &volume.others);
        let id = self.text(volume.id, "Volume.ID");
        let requested = volume.requested_topologies.unwrap_or_default();
        let required = volume.topologies.filter(|known| !known.is_empty()).or(requested.required);
        let converted = CsiVolume {
            name: or_default(volume.name, &id),
            id,
            plugin: self.text(volume.plugin_id, "Volume.PluginID"),
            external_id: volume.external_id.unwrap_or_default(),
            access: self.capabilities(VolumeKind::Csi, volume.requested_capabilities.unwrap_or_default()),
            mount: volume.mount_options.unwrap_or_default().into(),
            parameters: volume.parameters.unwrap_or_default(),
            context: volume.context.unwrap_or_default(),
            topologies: segments(required),
            ..CsiVolume::default()
        };
        let mut bytes = |value, field| self.number(value, 0, 0, i64::MAX, &format!("Volume.{field}"));
        let spec = VolumeSpec {
            capacity_min: bytes(volume.requested_capacity_min, "RequestedCapacityMin"),
            capacity_max: bytes(volume.requested_capacity_max, "RequestedCapacityMax"),
            volume: converted,
            secrets: volume.secrets.unwrap_or_default(),
            preferred: segments(requested.preferred),
        };
        if self.problems.is_empty() {
            self.rule("Volume", spec.validate());
        }
        spec
    }

    pub(crate) fn capabilities(
        &mut self,
        kind: VolumeKind,
        capabilities: Vec<VolumeCapability>,
    ) -> BTreeSet<VolumeAccess> {
        let mut access = BTreeSet::new();
        for (at, capability) in capabilities.into_iter().enumerate() {
            let path = format!("Volume.RequestedCapabilities[{at}]");
            if !matches!(capability.attachment_mode.as_deref(), None | Some("" | "file-system")) {
                let path = format!("{path}.AttachmentMode other than \"file-system\"");
                self.problems.push(JobProblem::Unsupported { path });
            }
            let mode = self.text(capability.access_mode, &format!("{path}.AccessMode"));
            match kind.parse_access(&mode) {
                Some(mode) => drop(access.insert(mode)),
                None => self.invalid(&format!("{path}.AccessMode"), format!("invalid access mode {mode:?}")),
            }
        }
        access
    }
}

fn segments(topologies: Option<Vec<VolumeTopology>>) -> Vec<model::Topology> {
    let topologies = topologies.unwrap_or_default().into_iter();
    topologies.filter_map(|topology| topology.segments).filter(|segments| !segments.is_empty()).collect()
}

impl From<&VolumeSpec> for Volume {
    fn from(spec: &VolumeSpec) -> Self {
        let volume = &spec.volume;
        let bytes = |bytes: u64| i64::try_from(bytes).ok();
        let topologies = |topologies: &[model::Topology]| Some(topologies.iter().map(VolumeTopology::of).collect());
        Self {
            id: Some(volume.id.clone()),
            name: Some(volume.name.clone()),
            // Taken from the request instead.
            namespace: None,
            plugin_id: Some(volume.plugin.clone()),
            external_id: Some(volume.external_id.clone()),
            requested_capabilities: Some(volume.access.iter().copied().map(VolumeCapability::of).collect()),
            mount_options: Some((&volume.mount).into()),
            secrets: Some(spec.secrets.clone()),
            parameters: Some(volume.parameters.clone()),
            context: Some(volume.context.clone()),
            requested_capacity_min: bytes(spec.capacity_min),
            requested_capacity_max: bytes(spec.capacity_max),
            requested_topologies: Some(VolumeTopologies {
                required: topologies(&volume.topologies),
                preferred: topologies(&spec.preferred),
                others: UnknownFields::new(),
            }),
            topologies: None,
            others: UnknownFields::new(),
        }
    }
}

impl VolumeCapability {
    pub fn of(access: VolumeAccess) -> Self {
        Self {
            access_mode: Some(access.as_str().to_owned()),
            attachment_mode: Some("file-system".to_owned()),
            others: UnknownFields::new(),
        }
    }
}

impl VolumeTopology {
    pub fn of(segments: &model::Topology) -> Self {
        Self { segments: Some(segments.clone()), others: UnknownFields::new() }
    }
}
