//! Which of a group's volumes have data. An instance returns to those, and never shares them with its successor.
//!
//! That is every volume that a task can write to, unless the group's `meta` calls it a cache. The catalog depends on these
//! rules, so changing one needs a new feature level.

use super::driver::PluginConfig;
use super::{Job, Task, TaskGroup};
use crate::{ConfigValue, TaskDriver, VolumeRequest};

/// The key in a group's `meta` whose value lists the volumes that are only caches.
pub const CACHE_KEY: &str = "mesh.cache";
/// In that list: every volume.
pub const ALL_CACHES: &str = "*";
/// In that list: what the images of the group's containers declare with `VOLUME`.
pub const IMAGE_CACHE: &str = "VOLUME";
/// In that list: a sticky or migrating disk.
pub const DISK_CACHE: &str = "ephemeral_disk";

/// The key in the `meta` of a job that is a service of Compose, whatever its type.
pub const COMPOSE_SERVICE_KEY: &str = "compose_service";

/// The name under which an instance claims the `VOLUME`s of its images.
pub const IMAGE_VOLUMES: &str = "image:VOLUME";
/// Sets the named volumes of containers apart from host volumes.
const NAMED_PREFIX: &str = "container:";

/// Whether a claim's name is that of a host volume.
pub fn is_host_volume(claimed: &str) -> bool {
    claimed != IMAGE_VOLUMES && !claimed.starts_with(NAMED_PREFIX)
}

impl Job {
    /// The new name of a group that `old` has and this version lacks. `None` unless the two belong to each other alone: by a
    /// service, by their tasks' names, or because no other group has come or gone.
    pub fn renamed_group(&self, old: &Job, name: &str) -> Option<&TaskGroup> {
        let gone = old.group(name).filter(|_| self.group(name).is_none())?;
        let signs: [fn(&TaskGroup, &TaskGroup) -> bool; 3] = [
            |a, b| a.all_services().any(|one| b.all_services().any(|other| one.name == other.name)),
            |a, b| a.tasks.iter().map(|task| &task.name).eq(b.tasks.iter().map(|task| &task.name)),
            |_, _| true,
        ];
        signs.into_iter().find_map(|are_alike| {
            let mut heirs = self.groups_missing_from(old).filter(|new| are_alike(gone, new));
            let heir = heirs.next().filter(|_| heirs.next().is_none())?;
            let rivals = old.groups_missing_from(self).filter(|other| are_alike(other, heir));
            (rivals.count() == 1).then_some(heir)
        })
    }

    pub fn groups_missing_from<'a>(&'a self, other: &Job) -> impl Iterator<Item = &'a TaskGroup> {
        self.groups.iter().filter(|group| other.group(&group.name).is_none())
    }
}

impl TaskGroup {
    pub fn caches(&self) -> impl Iterator<Item = &str> {
        let listed = self.meta.get(CACHE_KEY).into_iter().flat_map(|list| list.split(','));
        listed.map(str::trim).filter(|name| !name.is_empty())
    }

    pub fn is_cache(&self, name: &str) -> bool {
        self.caches().any(|cache| cache == ALL_CACHES || cache == name)
    }

    /// Whether an instance returns to the host volume that it has used.
    pub fn claims(&self, request: &VolumeRequest) -> bool {
        request.sticky || self.writes_data_to(request)
    }

    /// The volumes to which the instance returns, as far as the job tells: host volumes first, by their names on the node.
    pub fn claimed_volumes(&self, slot: u32) -> Vec<String> {
        let claimed = self.host_volumes().filter(|request| self.claims(request));
        claimed.map(|request| request.source_of(slot)).chain(self.named_data()).collect()
    }

    /// Those of [`Self::claimed_volumes`] that the instance writes data to.
    pub fn written_data(&self, slot: u32) -> Vec<String> {
        let written = self.host_volumes().filter(|request| self.writes_data_to(request));
        written.map(|request| request.source_of(slot)).chain(self.named_data()).collect()
    }

    /// Whether an instance has to end before its successor starts, whatever the `update` block says.
    pub fn has_one_writer(&self) -> bool {
        ((self.disk_sticky || self.disk_migrate) && !self.is_cache(DISK_CACHE)) || !self.written_data(0).is_empty()
    }

    fn writes_data_to(&self, request: &VolumeRequest) -> bool {
        !self.is_cache(&request.name)
            && !self.is_cache(&request.source)
            && self.tasks.iter().any(|task| task.can_write_to(request))
    }

    fn named_data(&self) -> impl Iterator<Item = String> {
        let mut names: Vec<&str> = self.tasks.iter().flat_map(Task::named_volumes).collect();
        // A name with the allocation's ID is new at every start.
        names.retain(|name| !self.is_cache(name) && !name.contains("_ALLOC_ID}"));
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(|name| format!("{NAMED_PREFIX}{name}"))
    }
}

impl Task {
    pub fn can_write_to(&self, request: &VolumeRequest) -> bool {
        // A task without isolation needs no mount to reach the volume.
        let is_reachable = matches!(self.driver, TaskDriver::RawExec(_))
            || self.volume_mounts.iter().any(|mount| mount.volume == request.name && !mount.read_only);
        request.writes() && is_reachable
    }

    /// The named volumes on the node's own disk that the task's container can write to.
    pub fn named_volumes(&self) -> Vec<&str> {
        let Some(config) = self.container_config() else { return Vec::new() };
        let mut names = Vec::new();
        for mount in writable_mounts(config, &["", "volume"]) {
            let driver = field(mount, "volume_options").and_then(|options| field(options, "driver_config"));
            // Options of the local driver mount something else, such as an NFS export.
            let is_local = driver.is_none_or(|driver| {
                let has_options = matches!(field(driver, "options"), Some(ConfigValue::Map(all)) if !all.is_empty());
                matches!(text(driver, "name"), "" | "local") && !has_options
            });
            if is_local && !text(mount, "source").is_empty() {
                names.push(text(mount, "source"));
            }
        }
        if config.text("volume_driver") == Some("local") {
            names.extend(writable_sources(config).filter(|source| !source.contains('/') && !source.starts_with('.')));
        }
        names
    }

    /// The absolute paths of the node that the task's container can write to, with their references unresolved.
    pub fn written_host_paths(&self) -> Vec<&str> {
        let Some(config) = self.container_config() else { return Vec::new() };
        let bound = writable_mounts(config, &["bind"]).map(|mount| text(mount, "source"));
        bound.chain(writable_sources(config)).filter(|source| source.starts_with('/')).collect()
    }

    /// Whether it may write to files that outlast its allocation, other than by a `volume_mount`.
    pub fn may_write_to_node(&self) -> bool {
        let has_volume = |config: &PluginConfig| {
            config.text("volume_driver").is_some() || writable_mounts(config, &["", "volume"]).next().is_some()
        };
        matches!(self.driver, TaskDriver::RawExec(_))
            || !self.written_host_paths().is_empty()
            || self.container_config().is_some_and(has_volume)
    }

    fn container_config(&self) -> Option<&PluginConfig> {
        match &self.driver {
            TaskDriver::Plugin(config) if config.driver.is_engine() => Some(config),
            _ => None,
        }
    }
}

fn writable_mounts<'a>(config: &'a PluginConfig, types: &'static [&str]) -> impl Iterator<Item = &'a ConfigValue> {
    let lists = ["mount", "mounts"].into_iter().filter_map(|key| config.config.get(key));
    lists.flat_map(items).filter(move |mount| {
        types.contains(&text(mount, "type")) && field(mount, "readonly") != Some(&ConfigValue::Bool(true))
    })
}

/// The sources of the entries of `volumes`, which are `source:target[:options]`.
fn writable_sources(config: &PluginConfig) -> impl Iterator<Item = &str> {
    config.texts("volumes").into_iter().filter_map(|entry| {
        let mut parts = entry.split(':');
        let source = parts.next()?;
        let is_read_only = parts.nth(1).is_some_and(|options| options.split(',').any(|option| option == "ro"));
        (!is_read_only).then_some(source)
    })
}

/// A block is stored alone, or in a list.
fn items(value: &ConfigValue) -> &[ConfigValue] {
    match value {
        ConfigValue::List(items) => items,
        single => std::slice::from_ref(single),
    }
}

fn field<'a>(block: &'a ConfigValue, name: &str) -> Option<&'a ConfigValue> {
    match items(block).first()? {
        ConfigValue::Map(fields) => fields.get(name),
        _ => None,
    }
}

fn text<'a>(block: &'a ConfigValue, name: &str) -> &'a str {
    field(block, name).and_then(ConfigValue::as_text).unwrap_or_default()
}
