//! Files that are sent along with a service: secrets, configs, and the sources of relative bind mounts.

use super::draft::Draft;
use super::hcl::Block;
use crate::files::{Entry, Files, Owner, join};
use crate::node::Node;
use crate::problem::Result;
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};

/// For one mount. The servers keep all copies in memory.
const BYTES_MAX: usize = 1 << 20;
const ENTRIES_MAX: usize = 200;

pub(super) struct LocalFile {
    /// Empty if the mount's source is the file itself.
    pub path: PathBuf,
    pub owner: Owner,
    pub content: Vec<u8>,
}

/// The file at `root`, or those below it. Links are not followed there: they may point to anything on this machine.
pub(super) fn read_tree(files: &dyn Files, root: &Path) -> Result<Vec<LocalFile>, String> {
    let mut found = Vec::new();
    let mut unread = vec![PathBuf::new()];
    let mut entries = 0;
    let mut bytes = 0;
    while let Some(path) = unread.pop() {
        let whole = join(root, &path);
        match files.inspect(&whole, whole == root)? {
            Entry::Missing => {}
            Entry::Special => return Err(format!("{} is a link or a special file", whole.display())),
            Entry::File(owner) => {
                let content = files.read(&whole, BYTES_MAX)?;
                bytes += content.len();
                found.push(LocalFile { path, owner, content });
            }
            Entry::Directory(_, names) => {
                entries += names.len();
                unread.extend(names.iter().filter(|name| *name != ".git").map(|name| path.join(name)));
            }
        }
        if entries > ENTRIES_MAX || bytes > BYTES_MAX {
            return Err(format!("it has more than {ENTRIES_MAX} entries or 1 MiB"));
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

pub(super) fn tree_digest(files: &[LocalFile]) -> String {
    let mut all = Sha256::new();
    for file in files {
        all.update(Sha256::digest(file.path.as_os_str().as_encoded_bytes()));
        all.update(Sha256::digest(&file.content));
    }
    hex::encode(all.finalize())
}

impl Draft<'_> {
    pub fn secrets_and_configs(&mut self) -> Result<()> {
        for (kind, directory, place) in [("secrets", "/run/secrets", "secrets"), ("configs", "/", "local")] {
            for (number, grant) in self.service[kind].items().iter().enumerate() {
                let name = grant.required("source")?;
                let definition = &self.project.root[kind][name];
                if !definition.is_set() {
                    return Err(grant.problem(format!("`{name}` is not defined in the file's `{kind}`")));
                }
                let (content, default_mode) = self.content_of(definition)?;
                let uid = grant["uid"].number()?.unwrap_or(0);
                let gid = grant["gid"].number()?.unwrap_or(0);
                let owner = Owner { uid, gid, mode: grant["mode"].mode()?.unwrap_or(default_mode) };
                let source = format!("{place}/{kind}-{number}");
                self.send(&source, &LocalFile { path: PathBuf::new(), owner, content });
                let target = join(Path::new(directory), grant["target"].non_empty()?.unwrap_or(name));
                self.config.add(&bind(&source, &target.display().to_string(), true));
            }
        }
        Ok(())
    }

    /// Has the node write the file at or below `place` in the task's directory.
    pub fn send(&mut self, place: &str, file: &LocalFile) {
        let mut template = Block::new("template");
        template.text("destination", &join(Path::new(place), &file.path).display().to_string());
        template.text("perms", &format!("{:04o}", file.owner.mode & 0o777));
        self.store.file(template.raw("uid", file.owner.uid).raw("gid", file.owner.gid), &file.content);
    }

    /// With the mode that it has by default.
    fn content_of(&self, definition: &Node) -> Result<(Vec<u8>, u32)> {
        if let Some(path) = definition["file"].non_empty()? {
            let content = match self.files.read(Path::new(path), BYTES_MAX) {
                Ok(content) => content,
                Err(reason) => return Err(definition["file"].problem(format!("failed to read {path}: {reason}"))),
            };
            let is_program =
                matches!(self.files.inspect(Path::new(path), true), Ok(Entry::File(owner)) if owner.mode & 0o100 != 0);
            return Ok((content, if is_program { 0o555 } else { 0o444 }));
        }
        let text = match definition["environment"].non_empty()? {
            Some(name) => match self.project.environment.get(name) {
                Some(value) => value,
                None => return Err(definition["environment"].problem(format!("the variable {name} is not set"))),
            },
            None if definition["content"].is_set() => definition["content"].text()?,
            None => return Err(definition.problem("`file` or `environment` is missing")),
        };
        Ok((text.as_bytes().to_vec(), 0o444))
    }
}

pub(super) fn bind(source: &str, target: &str, is_read_only: bool) -> Block {
    let mut block = Block::new("mount");
    block.text("type", "bind").text("source", source).text("target", target).raw("readonly", is_read_only);
    block
}
