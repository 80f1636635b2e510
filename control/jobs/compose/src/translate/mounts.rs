//! A service's `volumes` and `tmpfs`. Whatever it can write to is a host volume, or a path of one fixed node.

use super::copies::{bind, read_tree, tree_digest};
use super::deploy::count_of;
use super::draft::Draft;
use super::hcl::Block;
use super::store::digest;
use super::volumes::{ACCESS_MODE, VolumeUse, external_name};
use crate::files::{Entry, Owner, relative};
use crate::node::Node;
use crate::plan::{Copied, Kind};
use crate::problem::Result;
use std::collections::BTreeSet;
use std::path::Path;

const ROOT: Owner = Owner { uid: 0, gid: 0, mode: 0o755 };

struct Mount<'a> {
    node: &'a Node,
    source: &'a str,
    target: &'a str,
    is_read_only: bool,
}

impl Draft<'_> {
    pub fn mounts(&mut self) -> Vec<VolumeUse> {
        let mut uses = Vec::new();
        for node in self.service["volumes"].items() {
            let used = self.mount(node);
            uses.extend(self.findings.keep(used).flatten());
        }
        for name in uses.iter().map(|used| &used.name).collect::<BTreeSet<_>>() {
            let mut block = Block::named("volume", name);
            block.text("type", "host").text("source", name);
            self.group.add(block.text("access_mode", ACCESS_MODE).text("attachment_mode", "file-system"));
        }
        self.config.texts("volumes", &self.node_paths);
        self.has_data = uses.iter().any(|used| used.writes);
        uses
    }

    pub fn tmpfs(&mut self) -> Result<()> {
        for item in self.service["tmpfs"].items() {
            let (target, written) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
            let mut size = None;
            let mut mode = None;
            for option in written.split(',') {
                match option.split_once('=').unwrap_or((option, "")) {
                    ("size", text) => size = item.with_text(text).bytes()?,
                    // Without the owner, a narrow mode would lock the container's user out.
                    ("mode", text) if !written.contains("id=") => mode = item.with_text(format!("0{text}")).mode()?,
                    ("" | "rw" | "nodev" | "nosuid" | "noexec", _) => {}
                    _ => self.findings.warn(item, format!("the tmpfs option `{option}` is left out")),
                }
            }
            self.add_tmpfs(target, size, mode);
        }
        Ok(())
    }

    fn mount(&mut self, node: &Node) -> Result<Option<VolumeUse>> {
        let target = node.required("target")?;
        let mount =
            Mount { node, source: node["source"].text()?, target, is_read_only: node["read_only"].flag(false)? };
        match node.required("type")? {
            "volume" => self.volume(&mount).map(Some),
            "bind" if self.project.is_local(node) => self.local_path(&mount),
            "bind" => self.node_path(&mount),
            "tmpfs" => {
                self.add_tmpfs(target, node["tmpfs"]["size"].bytes()?, node["tmpfs"]["mode"].mode()?);
                Ok(None)
            }
            _ => Err(node["type"].invalid("volume, bind or tmpfs")),
        }
    }

    fn volume(&mut self, mount: &Mount<'_>) -> Result<VolumeUse> {
        if !mount.is_read_only && !mount.node["volume"]["nocopy"].flag(false)? {
            self.config.add(Block::new("fill_volume").text("target", mount.target));
        }
        let name = self.project.volume_name(self.name, mount.node)?;
        if mount.source.is_empty() {
            if count_of(self.service)?.is_none_or(|count| count > 1) {
                self.findings.warn(mount.node, "all instances share this volume, and therefore one node");
            }
            self.anonymous_volumes.insert(name.clone(), mount.target.to_owned());
            return self.attach(mount, name, Some(ROOT));
        }
        let undefined = || {
            mount.node.problem(format!("`{}` is not in the file's `volumes`; a path begins with `./`", mount.source))
        };
        let definition = self.project.root["volumes"].entries().get(mount.source).ok_or_else(undefined)?;
        if !["", "local"].contains(&definition["driver"].text()?) {
            return Err(
                definition["driver"].invalid("local; for others, create a host volume and set `external: true`")
            );
        }
        let is_external = external_name(mount.source, definition)?.is_some();
        self.attach(mount, name, (!is_external).then_some(ROOT))
    }

    fn local_path(&mut self, mount: &Mount<'_>) -> Result<Option<VolumeUse>> {
        let source = Path::new(mount.source);
        let shown = relative(&self.project.directory, source);
        let failed = |reason: String| {
            let advice = "put it into the image, or copy it to a node and use `meshctl volume register`";
            mount.node.problem(format!("{shown} cannot be sent to the cluster: {reason}; {advice}"))
        };
        let entry = self.files.inspect(source, true).map_err(failed)?;
        if matches!(entry, Entry::Missing) && !mount.node["bind"]["create_host_path"].flag(true)? {
            return Err(mount.node.problem(format!("{shown} does not exist")));
        }
        let mut files = read_tree(self.files, source).map_err(failed)?;
        let name = format!("copy-{:.8}", digest(mount.target));

        let written = self.written_directories();
        if written
            .iter()
            .any(|other| *other != mount.source && (source.starts_with(other) || Path::new(other).starts_with(source)))
        {
            self.findings
                .warn(mount.node, format!("{shown} overlaps another mount, but does not see what is written there"));
        }
        if !files.is_empty() && !written.contains(mount.source) {
            // Nobody can read `secrets` through the API, but it is small and runs no programs.
            let is_small_text =
                matches!(entry, Entry::File(owner) if owner.mode & 0o100 == 0 && files[0].content.len() <= 16 << 10);
            let place = format!("{}/{name}", if is_small_text { "secrets" } else { "local" });
            for file in &mut files {
                // The owner of what all may read would only make the job differ from user to user.
                if file.owner.mode & 0o004 != 0 {
                    file.owner = Owner { mode: file.owner.mode & 0o755, ..ROOT };
                }
                self.send(&place, file);
            }
            self.config.add(&bind(&place, mount.target, true));
            self.findings.warn(mount.node, format!("{shown} is mounted as a read-only copy; `up` sends its changes"));
            return Ok(None);
        }

        let place = format!("local/{name}");
        let volume = self.project.volume_name(self.name, mount.node)?;
        if !files.is_empty() && !mount.is_read_only {
            for file in &files {
                self.send(&place, file);
            }
            self.config.add(Block::new("fill_volume").text("target", mount.target).text("source", &place));
            let paths = files.iter().map(|file| file.path.display().to_string()).collect();
            self.copies.insert(volume.clone(), Copied { place, paths, digest: tree_digest(&files) });
        }
        let content = if files.is_empty() {
            "starts empty"
        } else {
            "gets a copy of its files, but no later chmod or chown other than +x"
        };
        self.findings.warn(mount.node, format!("{shown} becomes the volume {volume}, which {content}"));
        let owner = if let Entry::Directory(owner, _) = entry { owner } else { ROOT };
        self.attach(mount, volume, Some(owner)).map(Some)
    }

    /// The local directories that any service may write to.
    fn written_directories(&self) -> BTreeSet<String> {
        let mut directories = BTreeSet::new();
        for mount in self.project.root["services"].entries().values().flat_map(|service| service["volumes"].items()) {
            if !self.project.is_local(mount) || mount["read_only"].flag(false) != Ok(false) {
                continue;
            }
            let Some(source) = mount["source"].as_text() else { continue };
            let is_file = matches!(self.files.inspect(Path::new(source), true), Ok(Entry::File(_)));
            if !is_file {
                directories.insert(source.to_owned());
            }
        }
        directories
    }

    fn node_path(&mut self, mount: &Mount<'_>) -> Result<Option<VolumeUse>> {
        let Mount { node, source, target, is_read_only } = *mount;
        if source.ends_with("/docker.sock") || source.ends_with("/podman.sock") {
            let advice = "remove the service or this mount; `routes` in `x-meshctl` replaces a proxy";
            return Err(node.problem(format!("no engine runs these containers, so there is no {source}; {advice}")));
        }
        if ["/etc/localtime", "/etc/timezone"].contains(&source) {
            self.findings.warn(node, format!("{source} is left out: set TZ in `environment` for a time zone"));
            return Ok(None);
        }
        self.require(
            node,
            "driver.docker.volumes.enabled",
            &format!("mounting {source}"),
            "volumes { enabled = true }",
        );
        let propagation = node["bind"]["propagation"].non_empty()?.map(|mode| format!(",{mode}")).unwrap_or_default();
        // Unlike a `mount` block, this form creates a missing directory.
        self.node_paths.push(format!("{source}:{target}:{}{propagation}", if is_read_only { "ro" } else { "rw" }));
        if self.kind == Kind::Global {
            return Ok(None);
        }
        // An empty volume ties the service to the node on which it first ran.
        self.findings.warn(node, format!("{source} is a path of the node, so the service stays on one node"));
        let name = self.project.volume_name(self.name, node)?;
        Ok(Some(VolumeUse { at: node.at.clone(), name, owner: Some(ROOT), writes: !is_read_only, is_mounted: false }))
    }

    fn attach(&mut self, mount: &Mount<'_>, name: String, owner: Option<Owner>) -> Result<VolumeUse> {
        if self.kind == Kind::Global {
            return Err(mount
                .node
                .problem("a volume is on one node, but this service runs on all; use an absolute path"));
        }
        let mut block = Block::new("volume_mount");
        self.task
            .add(block.text("volume", &name).text("destination", mount.target).raw("read_only", mount.is_read_only));
        Ok(VolumeUse { at: mount.node.at.clone(), name, owner, writes: !mount.is_read_only, is_mounted: true })
    }

    fn add_tmpfs(&mut self, target: &str, size: Option<u64>, mode: Option<u32>) {
        let mut options = Block::new("tmpfs_options");
        options.raw("size", size.unwrap_or(0)).raw("mode", mode.unwrap_or(0o1777));
        self.config.add(Block::new("mount").text("type", "tmpfs").text("target", target).add(&options));
    }
}
