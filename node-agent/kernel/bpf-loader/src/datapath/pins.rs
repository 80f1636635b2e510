//! Manages pinned maps, and links that keep programs attached after the process has ended.

use std::{
    collections::BTreeSet,
    fs, io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::symlink,
    },
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use abi::{maps, programs};
use aya::{
    Ebpf,
    maps::{Map, MapData},
    programs::{ProgramFd, links::FdLink},
};

use crate::{
    KernelError, Sizes,
    datapath::{
        clsact::{self, Hook},
        growth::{Demand, Halvings},
        interfaces,
        migrate::{FLOW_TABLES, INDEX_TABLES, Layout, migrate},
        pin_keeper::remove_own,
        strict_ingress, wireguard,
    },
    error::on_map,
    maps::affinities,
    sys,
};

/// What an earlier agent has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Nothing,
    /// Links, with at least some maps of a different layout.
    OldLayout,
    All,
}

/// Arrays of tail call programs, which are recreated with each load. Older programs continue to use their own arrays
/// until they are replaced; all other maps are shared.
const PER_LOAD_MAPS: [&str; 2] = [maps::PROGRAMS, maps::TC_PROGRAMS];

/// Grace period for packets that replaced programs are still processing.
const GRACE_PERIOD: Duration = Duration::from_millis(20);

/// The maps that are reused by the next load.
pub(crate) fn persistent_maps() -> impl Iterator<Item = &'static str> {
    maps::NAMES.iter().copied().filter(|name| !PER_LOAD_MAPS.contains(name))
}

/// Prefix for the arrays of programs that are not attached yet. If the process dies before that, the
/// next load removes them.
const NEW: &str = "new-";

const LINKS: &str = "links";

/// Link of an uplink program in native mode.
pub(crate) const XDP_NATIVE: &str = "uplink-native";

/// Link for packets that the node's own stack sends.
pub(crate) const EGRESS: &str = "uplink-egress";

/// Link of the program that counts socket-LB connections.
pub(crate) const SOCKET_STATS: &str = "sockets_tally";
const INTENTIONS_LINK_PREFIX: &str = "guard-";

/// Records whether native XDP has worked, with the interface's settings at that time. Stored as the target of a symbolic
/// link, because a bpffs has no regular files.
const VERDICT: &str = "uplink-refusal";
const REASON_MAX: usize = 1_000;

/// The directories with the pins of one node.
#[derive(Clone, Debug)]
pub(crate) struct Pins {
    node: PathBuf,
    /// Pins that belong to this load only.
    own: Vec<PathBuf>,
    tables: Tables,
}

/// Number of buckets in the flow tables, and of clients with affinity, as powers of two.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tables {
    pub backend_cache: u32,
    pub flows: u32,
    pub affinities: u32,
    pub halvings: Halvings,
}

/// 64 million flows.
const BITS_MAX: u32 = 24;
/// Entries of the affinity table while no service has affinity.
const AFFINITIES_UNUSED: u32 = 1_024;

impl Pins {
    pub fn of(pin_root: &Path, node_id: &str) -> Self {
        Self::at(pin_root.join(node_id))
    }

    pub fn at(node: PathBuf) -> Self {
        Self { node, own: Vec::new(), tables: Tables::default() }
    }

    /// Determines the sizes of the tables: the configured ones, or those of existing tables if they are
    /// larger, so that no flows are lost.
    pub fn size_tables(&mut self, sizes: Sizes, demand: Demand) -> Tables {
        let existing = |name: &str| {
            let pinned = self.all(name).into_iter().filter_map(|pin| MapData::from_pin(pin).ok()?.info().ok());
            pinned.map(|info| info.max_entries()).max().unwrap_or(0)
        };
        let bits = |name, wanted: u32| wanted.clamp(1, 1 << BITS_MAX).next_power_of_two().max(existing(name)).ilog2();
        let has_affinity = demand.has_affinity || existing(maps::AFFINITIES) > AFFINITIES_UNUSED;
        let buckets = |entries: u32| entries / packet::flows::WAYS as u32;
        self.tables = Tables {
            backend_cache: bits(maps::ENTRY_FLOWS, buckets(sizes.backend_cache)),
            flows: bits(maps::FLOWS, buckets(sizes.flows)),
            affinities: bits(maps::AFFINITIES, if has_affinity { sizes.affinities() } else { AFFINITIES_UNUSED }),
            halvings: Halvings::fit(demand, existing),
        };
        self.tables
    }

    /// Whether no map has to grow for this demand.
    pub fn suffice_for(&self, demand: Demand) -> bool {
        let lacks_affinities = demand.has_affinity && 1 << self.tables.affinities <= AFFINITIES_UNUSED;
        self.tables.halvings.suffice_for(demand) && !lacks_affinities
    }

    /// Removes the maps that were made to replace older ones, which no attached program uses yet.
    pub fn remove_replacements(&self) -> Result<(), KernelError> {
        persistent_maps().filter(|name| self.old_pin(name).is_some()).try_for_each(|name| remove(&self.map(name)))
    }

    /// Creates the directories and returns what already exists.
    pub fn prepare(&self) -> Result<Found, KernelError> {
        for dir in [self.maps(), self.links()] {
            fs::create_dir_all(&dir).map_err(|source| KernelError::Path { path: dir, source })?;
        }
        let abandoned = entries(&self.maps())?.into_iter().filter(|map| file_name(map).starts_with(NEW));
        abandoned.into_iter().try_for_each(|map| remove(&map))?;
        // Old maps are removed after the new programs have been attached. If there are any, an earlier agent
        // did not complete that.
        let is_current = |name: &str| self.map(name).exists() && self.old_pin(name).is_none();
        Ok(match (entries(&self.links())?.is_empty(), persistent_maps().all(is_current)) {
            (true, _) => Found::Nothing,
            (false, true) => Found::All,
            (false, false) => Found::OldLayout,
        })
    }

    /// The map of another layout or size that older programs use.
    pub fn old_pin(&self, name: &str) -> Option<PathBuf> {
        let own = self.map(name);
        self.all(name).into_iter().find(|map| *map != own)
    }

    /// All maps with this name, of any layout and size.
    fn all(&self, name: &str) -> Vec<PathBuf> {
        let prefix = format!("{name}-");
        let mut all = entries(&self.maps()).unwrap_or_default();
        all.retain(|map| file_name(map).starts_with(&prefix));
        all
    }

    /// Path of the description of a map's layout.
    fn layout(&self, map: &Path) -> PathBuf {
        self.maps().join(format!("layout-{}", file_name(map)))
    }

    /// Copies frontends, backends and rings from tables with another layout, so that they keep their numbers.
    pub fn migrate_index_tables(&self) -> Result<(), KernelError> {
        INDEX_TABLES.into_iter().try_for_each(|name| self.migrate(name))
    }

    /// Copies the flows from tables with another layout. This is the last step before the older programs
    /// are replaced.
    pub fn migrate_flows(&self) -> Result<(), KernelError> {
        // First, because it may take longest: what the old programs insert after a table was copied is lost.
        self.migrate_affinities()?;
        let is_compatible = |name: &&str| self.old_pin(name).is_none_or(|old| self.readable(name, &old).is_some());
        let flow_tables = FLOW_TABLES.into_iter().filter(|(_, numbers)| numbers.iter().all(is_compatible));
        flow_tables.map(|(name, _)| name).try_for_each(|name| self.migrate(name))
    }

    /// Copies the affinity table from one of another size. One of another layout has a different pin name and is not
    /// copied.
    fn migrate_affinities(&self) -> Result<(), KernelError> {
        let new = self.map(maps::AFFINITIES);
        let mut sizes = (0..=BITS_MAX).map(|bits| self.sized(maps::AFFINITIES, bits.into()));
        match sizes.find(|old| *old != new && old.exists()) {
            Some(old) => affinities::migrate(&old, &new),
            None => Ok(()),
        }
    }

    fn migrate(&self, name: &'static str) -> Result<(), KernelError> {
        let Some(old) = self.old_pin(name) else { return Ok(()) };
        let Some(layout) = self.readable(name, &old) else { return Ok(()) };
        migrate(name, &old, &layout, &self.map(name))
    }

    /// The layout of an old map, if it is known and its encoding is unchanged.
    fn readable(&self, name: &str, old: &Path) -> Option<Layout> {
        let layout = Layout::parse(&fs::read_link(self.layout(old)).ok()?.to_string_lossy());
        layout.is_readable_as(&Layout::of(name)).then_some(layout)
    }

    fn maps(&self) -> PathBuf {
        self.node.join("maps")
    }

    /// Path of a map's pin. It includes the layout and size, so that a different map is never mistaken for
    /// this one. That is removed when no program uses it any more.
    pub fn map(&self, name: &str) -> PathBuf {
        // A table of the only size that older releases had has the plain layout hash, as they expect.
        let size_code = match name {
            maps::ENTRY_FLOWS => self.tables.backend_cache.into(),
            maps::FLOWS => self.tables.flows.into(),
            maps::AFFINITIES => i64::from(self.tables.affinities) - i64::from(maps::AFFINITIES_MAX.ilog2()),
            _ => -i64::from(self.tables.halvings.of_map(name)),
        };
        self.sized(name, size_code)
    }

    fn sized(&self, name: &str, size_code: i64) -> PathBuf {
        let layout = abi::layout_hash(name).unwrap_or_default().wrapping_add_signed(size_code);
        self.maps().join(format!("{name}-{layout:016x}"))
    }

    /// Pins the arrays of tail call programs, because the kernel empties them when only programs refer to
    /// them. Also records the layouts that a later version may have to read.
    pub fn pin_load_state(&mut self, object: &Ebpf) -> Result<(), KernelError> {
        for name in PER_LOAD_MAPS {
            let Some(map @ Map::ProgramArray(data)) = object.map(name) else {
                return Err(KernelError::Missing { what: "program array", name });
            };
            let path = self.maps().join(format!("{NEW}{name}-{}", data.info().map_err(on_map(name))?.id()));
            map.pin(&path).map_err(|source| KernelError::Pin { path: path.clone(), source })?;
            self.own.push(path);
        }
        for name in INDEX_TABLES.into_iter().chain(FLOW_TABLES.map(|(name, _)| name)) {
            let path = self.layout(&self.map(name));
            let text = Layout::of(name).text();
            // An older release may have recorded a less complete layout for the same table.
            if fs::read_link(&path).ok().as_deref() != Some(Path::new(&text)) {
                remove(&path)?;
                symlink(text, &path).map_err(|source| KernelError::Path { path: path.clone(), source })?;
            }
            self.own.push(path);
        }
        Ok(())
    }

    /// Makes the pins of this load permanent. Called before its programs are attached, because they then
    /// need their arrays even if this process ends.
    pub fn commit(&mut self) -> Result<(), KernelError> {
        for path in &mut self.own {
            let Some(committed) = file_name(path).strip_prefix(NEW).map(|name| path.with_file_name(name)) else {
                continue;
            };
            fs::rename(&*path, &committed).map_err(|source| KernelError::Path { path: path.clone(), source })?;
            *path = committed;
        }
        Ok(())
    }

    pub fn link(&self, name: &str) -> PathBuf {
        self.links().join(name)
    }

    pub fn veth(&self, ifindex: u32) -> PathBuf {
        self.link(&format!("veth-{ifindex}"))
    }

    /// Link for packets that the node's own stack sends to an allocation.
    pub fn veth_out(&self, ifindex: u32) -> PathBuf {
        self.link(&format!("veth-out-{ifindex}"))
    }

    /// Link for socket lookups of an allocation, by the index of its veth's host side.
    pub fn intentions_link(&self, ifindex: u32) -> PathBuf {
        self.link(&format!("{INTENTIONS_LINK_PREFIX}{ifindex}"))
    }

    /// Stores a text for [`recorded_verdict`], or removes it. `settings` is one word.
    pub fn record_verdict(&self, settings: &str, verdict: Option<&str>) -> Result<(), KernelError> {
        let path = self.link(VERDICT);
        remove(&path)?;
        let Some(verdict) = verdict else { return Ok(()) };
        let verdict: String = verdict.chars().take(REASON_MAX).collect();
        symlink(format!("{settings} {verdict}"), &path).map_err(|source| KernelError::Path { path, source })
    }

    /// Removes maps of other layouts and loads, once no program uses them.
    pub fn remove_stale(&self) -> Result<(), KernelError> {
        let own: BTreeSet<PathBuf> =
            persistent_maps().map(|name| self.map(name)).chain(self.own.iter().cloned()).collect();
        let is_other = |map: &PathBuf| !own.contains(map) && is_map(map);
        let others: Vec<PathBuf> = entries(&self.maps())?.into_iter().filter(is_other).collect();
        if !others.is_empty() {
            thread::sleep(GRACE_PERIOD);
        }
        others.iter().try_for_each(|map| remove(map))
    }

    /// Pins that this version does not know. They may belong to a newer one, which may need them again.
    pub fn unknown(&self) -> Vec<PathBuf> {
        let known = [
            crate::egress::DIRECTORY,
            crate::http_hooks::DIRECTORY,
            crate::masquerade::DIRECTORY,
            interfaces::DIRECTORY,
            strict_ingress::DIRECTORY,
            wireguard::DIRECTORY,
        ];
        let known = [&[self.maps(), self.links()][..], &known.map(|name| self.directory(name))].concat();
        let all = |dir: &Path| entries(dir).unwrap_or_default().into_iter();
        let mut unknown: Vec<PathBuf> = all(&self.maps()).filter(|map| !is_map(map)).collect();
        unknown.extend(all(&self.links()).filter(|link| !is_link(link)));
        unknown.extend(all(&self.node).filter(|dir| !known.contains(dir)));
        unknown.sort();
        unknown
    }

    /// Pins that represent filters, on kernels without tcx links.
    pub fn filters(&self) -> Vec<PathBuf> {
        clsact::pinned(&self.links())
    }

    /// Interfaces with pinned veth links.
    pub fn veths(&self) -> Result<Vec<u32>, KernelError> {
        self.numbered("veth-")
    }

    /// Allocations with a pinned link for socket lookups.
    pub fn intentions_links(&self) -> Result<Vec<u32>, KernelError> {
        self.numbered(INTENTIONS_LINK_PREFIX)
    }

    fn numbered(&self, prefix: &str) -> Result<Vec<u32>, KernelError> {
        let number = |path: PathBuf| path.file_name()?.to_str()?.strip_prefix(prefix)?.parse().ok();
        Ok(entries(&self.links())?.into_iter().filter_map(number).collect())
    }

    /// A directory beside those of the maps and the links.
    pub fn directory(&self, name: &str) -> PathBuf {
        self.node.join(name)
    }

    fn links(&self) -> PathBuf {
        self.node.join(LINKS)
    }
}

/// Detaches all programs of a node and removes its maps. Succeeds if there are none. Also removes `pin_root`,
/// unless other nodes have pins there.
pub fn detach_all(pin_root: &Path, node_id: &str) -> Result<(), KernelError> {
    let pins = Pins::of(pin_root, node_id);
    pins.filters().iter().try_for_each(|pin| clsact::detach(pin, node_id))?;
    interfaces::detach_others(&pins, node_id, &[])?;
    strict_ingress::detach(&pins.directory(strict_ingress::DIRECTORY), node_id)?;
    crate::masquerade::detach(&pins.directory(crate::masquerade::DIRECTORY), node_id)?;
    remove_directory(&pins.node)?;
    // Fails if the directory is not empty, or is a mount point.
    let _ = fs::remove_dir(pin_root);
    Ok(())
}

/// Another process that has one of the node's maps open, apart from the mesh proxy's. That can only be the node's
/// agent, of any release.
pub fn process_using_maps(pin_root: &Path, node_id: &str) -> Option<u32> {
    let node = Pins::of(pin_root, node_id);
    let of_mesh_process = [maps::MESH_SOCKETS, maps::MESH_LISTENERS].map(|name| node.map(name));
    let pins = entries(&node.maps()).unwrap_or_default().into_iter().filter(|pin| !of_mesh_process.contains(pin));
    let maps: BTreeSet<u32> = pins.filter_map(|pin| Some(MapData::from_pin(pin).ok()?.info().ok()?.id())).collect();
    let is_open = |open: PathBuf| {
        let text = fs::read_to_string(open).unwrap_or_default();
        let id = text.lines().find_map(|line| line.strip_prefix("map_id:")?.trim().parse().ok());
        id.is_some_and(|id: u32| maps.contains(&id))
    };
    let processes = entries(Path::new("/proc")).unwrap_or_default().into_iter();
    let mut others = processes
        .filter_map(|process| process.file_name()?.to_str()?.parse().ok())
        .filter(|process| *process != std::process::id());
    others.find(|process| {
        let open = entries(&PathBuf::from(format!("/proc/{process}/fdinfo"))).unwrap_or_default();
        open.into_iter().any(is_open)
    })
}

/// What [`crate::Datapath::record_verdict`] has stored since the machine booted, if the settings are still the same.
pub fn recorded_verdict(pin_root: &Path, node_id: &str, settings: &str) -> Option<String> {
    let text = fs::read_link(Pins::of(pin_root, node_id).link(VERDICT)).ok()?;
    let (before, verdict) = text.to_str()?.split_once(' ')?;
    (before == settings).then(|| verdict.to_owned())
}

/// Id of the program that the link pinned at `path` attaches.
pub fn program_of(path: &Path) -> Result<u32, KernelError> {
    let failed = |source| KernelError::Path { path: path.to_path_buf(), source };
    sys::link_program(sys::pinned(path).map_err(failed)?).map_err(failed)
}

/// The link pinned at `path`, if it exists. The pin of a detached one is removed.
pub(crate) fn existing(path: &Path) -> Result<Option<OwnedFd>, KernelError> {
    match sys::pinned(path) {
        Ok(link) if is_detached(&link) => remove(path).map(|()| None),
        Ok(link) => Ok(Some(link)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(KernelError::Path { path: path.to_path_buf(), source }),
    }
}

/// Replaces the program of the link pinned at `path`, if that is attached to `ifindex`. A link whose
/// interface is gone or has been replaced is removed.
pub(crate) fn replace_at(path: &Path, ifindex: u32, program: &ProgramFd) -> Result<bool, KernelError> {
    let Some(link) = existing(path)? else { return Ok(false) };
    let attached = sys::link_ifindex(&link).map_err(|source| KernelError::Path { path: path.to_path_buf(), source })?;
    if attached != ifindex {
        remove(path)?;
        return Ok(false);
    }
    replace(path, link, program).map(|()| true)
}

/// As [`replace_at`], for XDP. If the MTU is too large for the new program because only its predecessor took multi-buffer
/// frames, the driver refuses it. That link is detached.
pub(crate) fn replace_xdp_at(
    path: &Path,
    ifindex: u32,
    program: &ProgramFd,
    features: crate::Features,
) -> Result<bool, KernelError> {
    match replace_at(path, ifindex, program) {
        Err(KernelError::Replace { source, .. }) if !features.multi_buffer => {
            tracing::warn!(ifindex, error = %source, "the driver refused to replace its XDP program; attaching it again");
            detach(path).map(|()| false)
        }
        replaced => replaced,
    }
}

/// Detaches a link at once. Removing only its pin would do that some time later.
pub(crate) fn detach(path: &Path) -> Result<(), KernelError> {
    let Some(link) = existing(path)? else { return Ok(()) };
    sys::detach_link(link).map_err(|source| KernelError::Path { path: path.to_path_buf(), source })?;
    remove(path)
}

pub(crate) fn replace(path: &Path, link: OwnedFd, program: &ProgramFd) -> Result<(), KernelError> {
    sys::update_link(link, program.as_fd()).map_err(|source| KernelError::Replace { path: path.to_path_buf(), source })
}

pub(crate) fn pin(link: FdLink, path: &Path) -> Result<(), KernelError> {
    link.pin(path).map(drop).map_err(|source| KernelError::Pin { path: path.to_path_buf(), source })
}

pub(crate) fn remove(path: &Path) -> Result<(), KernelError> {
    remove_own(path, |path| fs::remove_file(path))
}

pub(crate) fn remove_directory(path: &Path) -> Result<(), KernelError> {
    remove_own(path, |path| fs::remove_dir_all(path))
}

/// Whether a link was detached, or has lost its interface, cgroup or namespace. All of these are at the same place in the
/// link's information.
pub(super) fn is_detached(link: &OwnedFd) -> bool {
    sys::link_ifindex(link).is_ok_and(|target| target == 0)
}

/// Whether [`Pins::commit`] is yet to rename the pin.
pub(super) fn is_uncommitted(path: &Path) -> bool {
    file_name(path).starts_with(NEW)
}

/// Whether the path is the pin of a map, or the description of its layout.
fn is_map(path: &Path) -> bool {
    let name = file_name(path);
    let map = ["layout-", NEW].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name).rsplit_once('-');
    map.is_some_and(|(map, _)| maps::NAMES.contains(&map))
}

fn is_link(path: &Path) -> bool {
    let name = file_name(path);
    let known = [XDP_NATIVE, EGRESS, VERDICT, SOCKET_STATS];
    known.contains(&&*name)
        || programs::SOCKET_HOOKS.contains(&&*name)
        || programs::TRAFFIC_HOOKS.contains(&&*name)
        || name.starts_with("veth-")
        || name.starts_with(INTENTIONS_LINK_PREFIX)
        || Hook::of_pin(path).is_some()
}

fn file_name(path: &Path) -> std::borrow::Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, KernelError> {
    let list = || fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>();
    list().map_err(|source| KernelError::Path { path: dir.to_path_buf(), source })
}
