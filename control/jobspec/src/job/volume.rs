//! The specification of a CSI volume, which has a file of its own.

use super::Reader;
use crate::eval::Scope;
use crate::section::{BlockSchema, Section};
use crate::source::Source;
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Block, Body};
use model::{CsiVolume, Topology, VolumeAccess, VolumeSpec, validation};
use std::collections::BTreeSet;

pub(crate) const VOLUME: BlockSchema = BlockSchema {
    name: "a volume's file",
    keys: &[
        "id",
        "name",
        "type",
        "plugin_id",
        "external_id",
        "capacity_min",
        "capacity_max",
        "secrets",
        "parameters",
        "context",
        "namespace",
    ],
    blocks: &["capability", "mount_options", "topology_request", "secrets", "parameters", "context"],
    unsupported: &["clone_id", "snapshot_id"],
    default_only: &[],
};
pub(crate) const CAPABILITY: BlockSchema = BlockSchema {
    name: "capability",
    keys: &["access_mode"],
    blocks: &[],
    unsupported: &[],
    default_only: &[("attachment_mode", "file-system")],
};
pub(crate) const TOPOLOGY_REQUEST: BlockSchema = BlockSchema {
    name: "topology_request",
    keys: &[],
    blocks: &["required", "preferred"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const TOPOLOGIES: BlockSchema =
    BlockSchema { name: "topology_request", keys: &[], blocks: &["topology"], unsupported: &[], default_only: &[] };
pub(crate) const TOPOLOGY: BlockSchema =
    BlockSchema { name: "topology", keys: &["segments"], blocks: &["segments"], unsupported: &[], default_only: &[] };

const UNITS: [(&str, u64); 9] = [
    ("KIB", 1 << 10),
    ("MIB", 1 << 20),
    ("GIB", 1 << 30),
    ("TIB", 1 << 40),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("B", 1),
];

pub(crate) fn read_volume(body: &Body, source: &mut Source<'_>) -> (VolumeSpec, Option<String>) {
    let section = Section::read(body, &VOLUME, source);
    for key in ["id", "plugin_id"].into_iter().filter(|key| section.get(key).is_none()) {
        source.file_problem(&format!("a volume needs `{key}`"), "`meshctl volume init` writes an example");
    }
    let mut scope = Scope::default();
    let mut reader = Reader { scope: &mut scope, source, named_ports: Vec::new() };
    let namespace = reader.text(section.get("namespace")).filter(|name| !name.is_empty());
    (reader.volume_spec(&section), namespace)
}

impl Reader<'_, '_, '_> {
    fn volume_spec(&mut self, section: &Section<'_>) -> VolumeSpec {
        self.choice(section.get("type"), (), &[((), "csi")]);
        let id = self.text(section.get("id")).unwrap_or_default();
        let request = section.one("topology_request", self.source);
        let request = request.map(|block| Section::read(&block.body, &TOPOLOGY_REQUEST, self.source));
        let volume = CsiVolume {
            name: self.text(section.get("name")).unwrap_or_else(|| id.clone()),
            id,
            plugin: self.text(section.get("plugin_id")).unwrap_or_default(),
            external_id: self.text(section.get("external_id")).unwrap_or_default(),
            access: section.all("capability").map(|block| self.capability(block)).collect::<BTreeSet<_>>(),
            mount: self.mount_options(section),
            parameters: self.strings_by_name(section, "parameters"),
            context: self.strings_by_name(section, "context"),
            topologies: self.topologies(request.as_ref(), "required"),
            ..CsiVolume::default()
        };
        let spec = VolumeSpec {
            volume,
            secrets: self.strings_by_name(section, "secrets"),
            capacity_min: self.bytes(section.get("capacity_min")),
            capacity_max: self.bytes(section.get("capacity_max")),
            preferred: self.topologies(request.as_ref(), "preferred"),
        };
        if let (true, Err(reason)) = (self.source.problems.is_empty(), validation::volume_spec(&spec)) {
            self.source.file_problem(&format!("the volume: {reason}"), "`meshctl volume init` writes an example");
        }
        spec
    }

    fn capability(&mut self, block: &Block) -> VolumeAccess {
        let section = Section::read(&block.body, &CAPABILITY, self.source);
        if section.get("access_mode").is_none() {
            self.source.problem(&block.ident, "`capability` needs `access_mode`, such as \"single-node-writer\"");
        }
        let known = VolumeAccess::CSI.map(|access| (access, access.as_str()));
        self.choice(section.get("access_mode"), VolumeAccess::default(), &known)
    }

    fn topologies(&mut self, request: Option<&Section<'_>>, which: &str) -> Vec<Topology> {
        let Some(block) = request.and_then(|request| request.one(which, self.source)) else { return Vec::new() };
        let section = Section::read(&block.body, &TOPOLOGIES, self.source);
        let segments = section.all("topology").map(|block| {
            let section = Section::read(&block.body, &TOPOLOGY, self.source);
            self.strings_by_name(&section, "segments")
        });
        segments.filter(|segments| !segments.is_empty()).collect()
    }

    /// Reads a size: `10GiB`, `500 MB` or a plain number of bytes.
    fn bytes(&mut self, at: Option<&Expression>) -> u64 {
        let Some((at, text)) = at.and_then(|at| Some((at, self.text(Some(at))?))) else { return 0 };
        bytes(&text).unwrap_or_else(|| {
            self.source.problem(at, format!("invalid size `{text}`; expected a value such as \"10GiB\""));
            0
        })
    }
}

fn bytes(text: &str) -> Option<u64> {
    let upper = text.trim().to_ascii_uppercase();
    let unit = UNITS.iter().find_map(|(unit, factor)| Some((upper.strip_suffix(unit)?, *factor)));
    let (number, factor) = unit.unwrap_or((&upper, 1));
    number.trim().parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_volume;

    #[test]
    fn sizes_accept_binary_and_decimal_units() {
        for (text, expected) in
            [("10GiB", Some(10 << 30)), ("500 mb", Some(500_000_000)), ("7", Some(7)), ("9TiBs", None), ("", None)]
        {
            assert_eq!(bytes(text), expected, "{text}");
        }
    }

    #[test]
    fn the_example_volume_parses() {
        let spec = parse_volume("db.hcl", include_str!("../../../../examples/volume.hcl")).unwrap().0;
        assert_eq!((spec.volume.id.as_str(), spec.volume.plugin.as_str()), ("database", "ebs0"));
        assert_eq!(spec.volume.access, BTreeSet::from([VolumeAccess::Writer]));
        assert_eq!((spec.capacity_min, spec.volume.mount.fs_type.as_str()), (10 << 30, "ext4"));
        assert_eq!(spec.volume.topologies[0]["zone"], "eu-west-1a");
    }

    #[test]
    fn volume_errors_have_a_position() {
        let check = |text: &str, expected: &str| {
            let error = parse_volume("v", text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        check("id = \"a\"", "a volume needs `plugin_id`");
        check("id = \"a\"\nplugin_id = \"p\"", "at least one `capability`");
        check("id = \"a/b\"\nplugin_id = \"p\"\ncapability {\naccess_mode = \"single-node-writer\"\n}", "`a/b`");
        check("id = \"a\"\nplugin_id = \"p\"\ncapability {\naccess_mode = \"any\"\n}", "v:4:15: `any` must be");
        check("id = \"a\"\nplugin_id = \"p\"\nsnapshot_id = \"s\"", "v:3:1: key `snapshot_id` is not supported yet");
        check("id = \"a\"\nplugin_id = \"p\"\ncapacity_min = \"much\"", "v:3:16: invalid size `much`");
    }
}
