//! The specification of a CSI volume or a dynamic host volume, which has a file of its own.

use super::schemas::MOUNT_OPTIONS;
use super::{Object, Reader};
use crate::eval::Scope;
use crate::section::{BlockSchema, Section};
use crate::source::Source;
use cluster_state::{CsiVolume, HostVolumeRequest, HostVolumeSpec, MovePolicy, VolumeSpec};
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Block, Body};
use model::{BackupPolicy, BackupRetention, MountOptions, Topology, VolumeAccess};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

/// What a volume's file describes.
#[derive(Clone, Debug)]
pub enum VolumeFile {
    /// With the namespace that the file names, if any.
    Csi(VolumeSpec, Option<String>),
    Host(HostVolumeRequest),
}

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
const HOST_VOLUME: BlockSchema = BlockSchema {
    name: "a host volume's file",
    keys: &[
        "id",
        "name",
        "type",
        "namespace",
        "plugin_id",
        "node_id",
        "node_pool",
        "host_path",
        "capacity",
        "capacity_min",
        "capacity_max",
        "parameters",
    ],
    blocks: &["capability", "constraint", "parameters", "backup", "move"],
    unsupported: &[],
    default_only: &[],
};
const BACKUP: BlockSchema = BlockSchema {
    name: "backup",
    keys: &[
        "store",
        "schedule",
        "time_zone",
        "keep_last",
        "keep_hourly",
        "keep_daily",
        "keep_weekly",
        "keep_monthly",
        "pause",
        "pause_timeout",
        "verify_percent",
        "before",
        "after",
        "task",
        "command_timeout",
    ],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
const MOVE: BlockSchema = BlockSchema {
    name: "move",
    keys: &["on_drain", "rate", "keep_old_copy"],
    blocks: &[],
    unsupported: &[],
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

/// The prefixes of units, from the smallest. Each is a power of 1000, or followed by `i` of 1024.
const UNIT_PREFIXES: [&str; 6] = ["", "K", "M", "G", "T", "P"];

pub(crate) fn read_volume(body: &Body, source: &mut Source<'_>) -> VolumeFile {
    if body.get_attribute("type").is_some_and(|kind| kind.value.as_str() == Some("host")) {
        let section = Section::read(body, &HOST_VOLUME, source);
        let mut scope = Scope::default();
        return VolumeFile::Host(Reader::new(&mut scope, source).host_volume(&section));
    }
    let section = Section::read(body, &VOLUME, source);
    for key in ["id", "plugin_id"].into_iter().filter(|key| section.get(key).is_none()) {
        source.file_problem(&format!("a volume needs `{key}`"), "`meshctl volume init` writes an example");
    }
    let mut scope = Scope::default();
    let mut reader = Reader::new(&mut scope, source);
    let namespace = reader.text(section.get("namespace")).filter(|name| !name.is_empty());
    VolumeFile::Csi(reader.volume_spec(&section), namespace)
}

impl Reader<'_, '_, '_> {
    fn volume_spec(&mut self, section: &Section<'_>) -> VolumeSpec {
        self.choice(section.get("type"), (), &[((), "csi"), ((), "host")]);
        let id = self.text(section.get("id")).unwrap_or_default();
        let request = section.one("topology_request", self.source);
        let request = request.map(|block| self.section(&block.body, &TOPOLOGY_REQUEST));
        let volume = CsiVolume {
            name: self.text(section.get("name")).unwrap_or_else(|| id.clone()),
            id,
            plugin: self.text(section.get("plugin_id")).unwrap_or_default(),
            external_id: self.text(section.get("external_id")).unwrap_or_default(),
            access: section
                .all("capability")
                .map(|block| self.capability(block, &VolumeAccess::CSI))
                .collect::<BTreeSet<_>>(),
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
        if let (true, Err(reason)) = (self.source.problems.is_empty(), spec.validate()) {
            self.source.file_problem(&format!("the volume: {reason}"), "`meshctl volume init` writes an example");
        }
        spec
    }

    fn host_volume(&mut self, section: &Section<'_>) -> HostVolumeRequest {
        let namespace = self.text(section.get("namespace")).filter(|name| !name.is_empty());
        let mut spec = HostVolumeSpec {
            name: self.text(section.get("name")).unwrap_or_default(),
            plugin: self.text(section.get("plugin_id")).unwrap_or_default(),
            node_pool: self.text(section.get("node_pool")).unwrap_or_default(),
            path: self.text(section.get("host_path")).unwrap_or_default(),
            constraints: self.constraints(section),
            capacity_min: self.bytes(section.get("capacity_min")),
            capacity_max: self.bytes(section.get("capacity_max")),
            capacity: self.bytes(section.get("capacity")),
            access: section.all("capability").map(|block| self.capability(block, &VolumeAccess::HOST)).collect(),
            parameters: self.strings_by_name(section, "parameters"),
            backup: section.one("backup", self.source).map(|block| self.backup_policy(block)),
            moves: section.one("move", self.source).map(|block| self.move_policy(block)).unwrap_or_default(),
        };
        if spec.access.is_empty() {
            spec.access.insert(VolumeAccess::default());
        }
        let id = self.full_id(section.get("id"));
        let node_id = self.full_id(section.get("node_id"));
        if let (true, Err(reason)) = (self.source.problems.is_empty(), spec.validate()) {
            let hint = "`meshctl volume init -type host` writes an example";
            self.source.file_problem(&format!("the volume: {reason}"), hint);
        }
        HostVolumeRequest { id, namespace, node_id, spec }
    }

    fn backup_policy(&mut self, block: &Block) -> BackupPolicy {
        let section = self.section(&block.body, &BACKUP);
        let default = BackupPolicy::default();
        let mut count = |key| self.number(section.get(key), 0, u32::MAX.into(), 0);
        BackupPolicy {
            keep: BackupRetention {
                last: count("keep_last"),
                hourly: count("keep_hourly"),
                daily: count("keep_daily"),
                weekly: count("keep_weekly"),
                monthly: count("keep_monthly"),
            },
            store: self.text(section.get("store")).unwrap_or(default.store),
            schedule: self.text(section.get("schedule")).unwrap_or_default(),
            time_zone: self.text(section.get("time_zone")).unwrap_or(default.time_zone),
            pause: section.get("pause").and_then(|at| self.flag(at)),
            pause_timeout: self.duration(section.get("pause_timeout"), default.pause_timeout),
            before: section.get("before").and_then(|at| self.texts(at)).unwrap_or_default(),
            after: section.get("after").and_then(|at| self.texts(at)).unwrap_or_default(),
            task: self.text(section.get("task")).unwrap_or_default(),
            command_timeout: self.duration(section.get("command_timeout"), default.command_timeout),
            verify_percent: self.number(section.get("verify_percent"), 0, 100, 0),
        }
    }

    fn move_policy(&mut self, block: &Block) -> MovePolicy {
        let section = self.section(&block.body, &MOVE);
        MovePolicy {
            on_drain: section.get("on_drain").and_then(|at| self.flag(at)).unwrap_or(false),
            rate: self.bytes(section.get("rate")),
            keep_old_copy: self.duration(section.get("keep_old_copy"), MovePolicy::default().keep_old_copy),
        }
    }

    fn full_id<T: FromStr>(&mut self, at: Option<&Expression>) -> Option<T> {
        let text = self.text(at).filter(|text| !text.is_empty())?;
        let id = text.parse().ok();
        if id.is_none() {
            self.source.problem(at?, format!("invalid ID `{text}`: expected a full UUID, as -verbose shows it"));
        }
        id
    }

    fn capability(&mut self, block: &Block, modes: &[VolumeAccess]) -> VolumeAccess {
        let section = self.section(&block.body, &CAPABILITY);
        if section.get("access_mode").is_none() {
            self.source.problem(&block.ident, "`capability` needs `access_mode`, such as \"single-node-writer\"");
        }
        let known: Vec<_> = modes.iter().map(|access| (*access, access.as_str())).collect();
        self.choice(section.get("access_mode"), VolumeAccess::default(), &known)
    }

    fn mount_options(&mut self, section: &Section<'_>) -> MountOptions {
        let Some(block) = section.one("mount_options", self.source) else { return MountOptions::default() };
        let section = self.section(&block.body, &MOUNT_OPTIONS);
        MountOptions {
            fs_type: self.text(section.get("fs_type")).unwrap_or_default(),
            flags: section.get("mount_flags").and_then(|at| self.texts(at)).unwrap_or_default(),
        }
    }

    fn constraints(&mut self, section: &Section<'_>) -> Vec<model::Constraint> {
        let mut constraints = Vec::new();
        for (at, block) in section.all("constraint").enumerate() {
            let json = self.json_object(block, Object::new(), &format!("Constraints[{at}]"));
            constraints.extend(self.typed_json::<nomad_api::Constraint>(json));
        }
        self.origins.report(nomad_api::Constraint::convert_all(constraints, "Constraints"), self.source)
    }

    /// Reads `name = "text"` pairs, written as a block or as a map.
    fn strings_by_name(&mut self, section: &Section<'_>, name: &str) -> BTreeMap<String, String> {
        let mut texts: BTreeMap<_, _> = section.all(name).flat_map(|block| self.strings_of(block)).collect();
        texts.extend(section.get(name).and_then(|at| self.text_map(at)).unwrap_or_default());
        texts
    }

    fn duration(&mut self, at: Option<&Expression>, default: Duration) -> Duration {
        at.and_then(|at| self.nanoseconds(at)).map_or(default, |nanos| Duration::from_nanos(nanos.unsigned_abs()))
    }

    /// Reads one of a fixed set of words.
    fn choice<T: Copy>(&mut self, at: Option<&Expression>, default: T, known: &[(T, &str)]) -> T {
        let Some((at, text)) = at.zip(self.text(at).filter(|text| !text.is_empty())) else { return default };
        let found = known.iter().find(|(_, word)| word.eq_ignore_ascii_case(&text));
        if found.is_none() {
            let words: Vec<String> = known.iter().map(|(_, word)| format!("\"{word}\"")).collect();
            self.source.problem(at, format!("`{text}` must be {}", words.join(" or ")));
        }
        found.map_or(default, |(value, _)| *value)
    }

    fn topologies(&mut self, request: Option<&Section<'_>>, which: &str) -> Vec<Topology> {
        let Some(block) = request.and_then(|request| request.one(which, self.source)) else { return Vec::new() };
        let section = self.section(&block.body, &TOPOLOGIES);
        let segments = section.all("topology").map(|block| {
            let section = self.section(&block.body, &TOPOLOGY);
            self.strings_by_name(&section, "segments")
        });
        segments.filter(|segments| !segments.is_empty()).collect()
    }

    /// Reads a size: `10GiB`, `1.5 G` or a plain number of bytes.
    fn bytes(&mut self, at: Option<&Expression>) -> u64 {
        let Some((at, text)) = at.and_then(|at| Some((at, self.text(Some(at))?))) else { return 0 };
        parse_size(&text).unwrap_or_else(|| {
            self.source.problem(at, format!("invalid size `{text}`; expected a value such as \"10GiB\""));
            0
        })
    }
}

/// Parses a size such as `10GiB` or `1.5 G`.
pub fn parse_size(text: &str) -> Option<u64> {
    let upper = text.trim().to_ascii_uppercase();
    let (number, unit) = upper.split_at(upper.find(|letter: char| letter.is_ascii_alphabetic()).unwrap_or(upper.len()));
    let unit = unit.strip_suffix('B').unwrap_or(unit);
    let binary = unit.strip_suffix('I').filter(|prefix| !prefix.is_empty());
    let power = (0..).zip(UNIT_PREFIXES).find(|(_, prefix)| *prefix == binary.unwrap_or(unit))?.0;
    let factor = u128::pow(if binary.is_some() { 1024 } else { 1000 }, power);
    let (whole, fraction) = number.trim_end().split_once('.').unwrap_or((number.trim_end(), ""));
    let digits = u128::from(format!("{whole}{fraction}").parse::<u64>().ok()?);
    u64::try_from(digits * factor / 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?).ok()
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
            assert_eq!(parse_size(text), expected, "{text}");
        }
        assert_eq!(["80G", "1.5 KiB", "2Mi"].map(parse_size), [Some(80_000_000_000), Some(1536), Some(2 << 20)]);
        assert_eq!(["-1", "1e3", "1.2.3", "5iB", "99999PiB"].map(parse_size), [None; 5]);
    }

    #[test]
    fn the_example_volume_parses() {
        let file = parse_volume("db.hcl", include_str!("../../../../../examples/volume.hcl"));
        let Ok(VolumeFile::Csi(spec, None)) = file else { panic!("{file:?}") };
        assert_eq!((spec.volume.id.as_str(), spec.volume.plugin.as_str()), ("database", "ebs0"));
        assert_eq!(spec.volume.access, BTreeSet::from([VolumeAccess::Writer]));
        assert_eq!((spec.capacity_min, spec.volume.mount.fs_type.as_str()), (10 << 30, "ext4"));
        assert_eq!(spec.volume.topologies[0]["zone"], "eu-west-1a");
    }

    #[test]
    fn the_example_host_volume_parses() {
        let file = parse_volume("db.hcl", include_str!("../../../../../examples/host-volume.hcl"));
        let Ok(VolumeFile::Host(HostVolumeRequest { spec, .. })) = file else { panic!("{file:?}") };
        assert_eq!((spec.name.as_str(), spec.constraints[0].attribute.as_str()), ("database", "${attr.kernel.name}"));
        assert_eq!((spec.parameters["mode"].as_str(), spec.parameters["uid"].as_str()), ("0750", "65534"));
    }

    #[test]
    fn volume_errors_have_a_position() {
        let check = |text: &str, expected: &str| {
            let error = parse_volume("v", text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        check("id = \"a\"", "a volume needs `plugin_id`");
        check("type = \"host\"", "name: `` must be");
        check("type = \"host\"\nname = \"a\"\nnode_id = \"1a2b\"", "v:3:11: invalid ID `1a2b`");
        check("type = \"host\"\nname = \"a\"\nhost_path = \"srv\"", "expected an absolute path");
        check("id = \"a\"\nplugin_id = \"p\"", "at least one `capability`");
        check("id = \"a/b\"\nplugin_id = \"p\"\ncapability {\naccess_mode = \"single-node-writer\"\n}", "`a/b`");
        check("id = \"a\"\nplugin_id = \"p\"\ncapability {\naccess_mode = \"any\"\n}", "v:4:15: `any` must be");
        check("id = \"a\"\nplugin_id = \"p\"\nsnapshot_id = \"s\"", "v:3:1: key `snapshot_id` is not supported yet");
        check("id = \"a\"\nplugin_id = \"p\"\ncapacity_min = \"much\"", "v:3:16: invalid size `much`");
    }
}
