//! The project's host volumes, grouped by the node that they must share.

use super::draft::block_of;
use super::hcl::Block;
use crate::files::Owner;
use crate::load::Project;
use crate::node::Node;
use crate::plan::Volume;
use crate::problem::{Position, Result};
use std::collections::{BTreeMap, BTreeSet};

/// As under Docker, any number of containers may write.
pub(super) const ACCESS_MODE: &str = "single-node-multi-writer";

pub(super) struct VolumeUse {
    pub at: Position,
    pub name: String,
    /// Of the new directory. `None` for an external volume.
    pub owner: Option<Owner>,
    pub writes: bool,
    pub is_mounted: bool,
}

#[derive(Default)]
struct Group {
    volumes: BTreeMap<String, VolumeUse>,
    /// By their text.
    constraints: BTreeMap<String, Block>,
}

#[derive(Default)]
pub(super) struct Volumes {
    groups: Vec<Group>,
    backups: BTreeMap<String, (Position, Block)>,
}

impl Volumes {
    /// Adds the volumes of one service, and joins the groups that it connects.
    pub fn add(&mut self, uses: Vec<VolumeUse>, constraints: &[Block], backup: &Node) -> Result<()> {
        if backup.is_set() {
            self.add_backup(&uses, backup)?;
        }
        let mut joined = Group::default();
        for group in self.groups.extract_if(.., |group| uses.iter().any(|used| group.volumes.contains_key(&used.name)))
        {
            joined.volumes.extend(group.volumes);
            joined.constraints.extend(group.constraints);
        }
        joined.volumes.extend(uses.into_iter().map(|used| (used.name.clone(), used)));
        joined.constraints.extend(constraints.iter().map(|block| (block.body(), block.clone())));
        if !joined.volumes.is_empty() {
            self.groups.push(joined);
        }
        Ok(())
    }

    pub fn finish(&self, namespace: &str) -> Result<Vec<Vec<Volume>>> {
        let of_group = |group: &Group| group.volumes.values().map(|used| self.volume(namespace, group, used)).collect();
        self.groups.iter().map(of_group).collect()
    }

    fn add_backup(&mut self, uses: &[VolumeUse], backup: &Node) -> Result<()> {
        let block = block_of("backup", backup)?;
        let written: Vec<_> = uses.iter().filter(|used| used.writes).collect();
        if written.is_empty() || written.iter().any(|used| !used.is_mounted || used.owner.is_none()) {
            let rule = "the service must write to a volume, and to no external one or absolute path";
            return Err(backup.problem(format!("`backup` covers only the project's own volumes: {rule}")));
        }
        for used in written {
            let earlier = self.backups.insert(used.name.clone(), (backup.at.clone(), block.clone()));
            if earlier.is_some_and(|(_, other)| other.body() != block.body()) {
                return Err(backup.problem(format!("another service has a different `backup` for {}", used.name)));
            }
        }
        Ok(())
    }

    fn volume(&self, namespace: &str, group: &Group, used: &VolumeUse) -> Result<Volume> {
        let external = Volume { at: used.at.clone(), name: used.name.clone(), file: None };
        let Some(owner) = used.owner else { return Ok(external) };
        let mut file = Block::default();
        file.text("type", "host").text("name", &used.name).text("namespace", namespace);
        file.add(Block::new("capability").text("access_mode", ACCESS_MODE).text("attachment_mode", "file-system"));
        let mode = format!("{:04o}", owner.mode & 0o777);
        file.add(Block::new("parameters").text("mode", &mode).raw("uid", owner.uid).raw("gid", owner.gid));
        let backup = self.backups.get(&used.name);
        for block in group.constraints.values().chain(backup.map(|(_, block)| block)) {
            file.add(block);
        }
        let text = file.body();
        let checked = jobspec::parse_volume("", &text).and_then(|_| jobspec::format("", &text));
        let at = backup.map_or(&used.at, |(at, _)| at);
        Ok(Volume { file: Some(checked.map_err(|error| at.rejected(&error))?), ..external })
    }
}

impl Project {
    /// The names of the volumes that the file declares as external, also if no active service mounts them.
    pub fn external_volumes(&self) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for (key, definition) in self.root["volumes"].entries() {
            names.extend(external_name(key, definition)?.map(str::to_owned));
        }
        Ok(names)
    }
}

/// The name of an entry of the file's `volumes`, if it is external.
pub(super) fn external_name<'a>(key: &'a str, definition: &'a Node) -> Result<Option<&'a str>> {
    let older_syntax = &definition["external"]["name"];
    if !older_syntax.is_set() && !definition["external"].flag(false)? {
        return Ok(None);
    }
    Ok(Some(definition["name"].or(older_syntax).non_empty()?.unwrap_or(key)))
}
