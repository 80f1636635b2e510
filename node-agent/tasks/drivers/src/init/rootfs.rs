//! Builds the root file system of an exec task in its own mount namespace. Nothing is mounted on the
//! node itself, so that everything disappears with the task's last process.

use crate::task::spec::{Directories, RootSpec, Sharing, VolumeBind};
use crate::users::Identity;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::{chdir, pivot_root};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

#[derive(Debug, thiserror::Error)]
#[error("failed to set up the task's root file system: cannot {action} {path}")]
pub struct RootError {
    action: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

pub(super) const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

const NULL_DEVICE: &str = "/dev/null";

/// Size of `/dev/shm`, as in Docker.
pub(super) const SHM_BYTES: u64 = 64 << 20;

const DEVICE_LINKS: [(&str, &str); 5] = [
    ("/proc/self/fd", "dev/fd"),
    ("/proc/self/fd/0", "dev/stdin"),
    ("/proc/self/fd/1", "dev/stdout"),
    ("/proc/self/fd/2", "dev/stderr"),
    ("pts/ptmx", "dev/ptmx"),
];

/// Kernel files that reveal information about the node or its other processes; the same set that runc
/// hides.
const MASKED_PATHS: [&str; 13] = [
    "proc/acpi",
    "proc/asound",
    "proc/config.gz",
    "proc/interrupts",
    "proc/kcore",
    "proc/keys",
    "proc/latency_stats",
    "proc/timer_list",
    "proc/timer_stats",
    "proc/sched_debug",
    "proc/scsi",
    "sys/devices/virtual/powercap",
    "sys/firmware",
];

/// Directories of the root that are not the node's.
const OWN_DIRS: [&str; 8] = ["alloc", "local", "secrets", "tmp", "proc", "sys", "dev", "run"];

/// Has both public configuration and secrets of the node.
const ETC: &str = "/etc";

/// The agent's configuration, which may contain secrets, including the one that admits servers to the cluster.
const AGENT_CONFIG_DIR: &str = "/etc/meshctl";

/// Read-only, because a task that runs as root could change the node through these.
const READ_ONLY_PATHS: [&str; 5] = ["proc/bus", "proc/fs", "proc/irq", "proc/sys", "proc/sysrq-trigger"];

pub(super) const SAFE: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);
pub(super) const DATA: MsFlags = SAFE.union(MsFlags::MS_NOEXEC);

/// Builds the root and switches to it. The caller must be alone in new mount and pid namespaces.
pub fn enter(spec: &RootSpec, dirs: &Directories, owner: &Identity) -> Result<(), RootError> {
    // Taken before the node's mounts are made private, so that a volume can still share mounts with the
    // node.
    let volumes: Vec<_> = spec.volumes.iter().map(clone_volume_tree).collect::<Result<_, _>>()?;
    make_mounts_private()?;
    let root = dirs.control.join("root");
    make_dir(&root)?;
    mount_base(&root, dirs, spec)?;
    let is_privileged = !owner.is_nobody() || !spec.added_capabilities.is_empty();
    write_etc_files(&root, spec)?;
    for dir in &spec.read_only {
        if dir == Path::new(ETC) { bind_etc(&root, dir, is_privileged)? } else { bind_read_only(&root, dir)? }
    }
    // Resolves links first, to hide what the task would see.
    mask(&follow(&root, Path::new(AGENT_CONFIG_DIR))?)?;
    mount_own(&root, dirs, owner)?;
    mount_kernel(&root)?;
    mount_devices(&root, &spec.devices)?;
    pivot(&root)?;
    // From inside the new root, where a link planted by another task cannot lead outside.
    spec.volumes.iter().zip(volumes).try_for_each(|(volume, tree)| attach_volume(volume, tree))
}

impl RootSpec {
    /// Top-level names in the task's root directory that are mount points. Their contents are removed at each start.
    pub fn mount_points(&self) -> impl Iterator<Item = &OsStr> {
        self.read_only.iter().filter_map(|dir| dir.iter().nth(1)).chain(OWN_DIRS.iter().map(OsStr::new))
    }
}

/// Mounts the task's own root directory, in which everything else is mounted. The task may write there, as it is
/// its working directory.
fn mount_base(root: &Path, dirs: &Directories, spec: &RootSpec) -> Result<(), RootError> {
    let base = dirs.root();
    make_dir(&base)?;
    // An earlier run of the task may have left links there, which must not lead a mount to the node's files.
    spec.mount_points().map(|name| base.join(name)).try_for_each(|path| at("clear", &path, remove(&path)))?;
    spec.volumes.iter().try_for_each(|volume| remove_link_in_path(&base, &volume.target))?;
    at("set the permissions of", &base, fs::set_permissions(&base, Permissions::from_mode(0o1777)))?;
    bind(&base, root, MsFlags::empty())?;
    remount(root, SAFE)?;
    // Files and directories are made in these two for what is mounted there.
    [ETC, "/run"].iter().map(|dir| inside(root, Path::new(dir))).try_for_each(|dir| {
        make_dir(&dir)?;
        mount_fs("tmpfs", &dir, DATA, "mode=0755,size=8m")
    })
}

/// Removes the first link on the path to a volume's target. A magic link in `/proc` could reach files that this process
/// has open.
fn remove_link_in_path(base: &Path, target: &Path) -> Result<(), RootError> {
    let whole = inside(base, target);
    let mut ancestors: Vec<_> = whole.ancestors().take_while(|path| *path != base).collect();
    ancestors.reverse();
    match ancestors.into_iter().find(|path| path.is_symlink()) {
        Some(link) => at("clear", link, fs::remove_file(link)),
        None => Ok(()),
    }
}

/// Removes a file, a link or a directory with its content, if there is one.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn clone_volume_tree(volume: &VolumeBind) -> Result<OwnedFd, RootError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    at("open the host volume at", &volume.source, open_tree(CWD, &volume.source, flags).map_err(io::Error::from))
}

fn attach_volume(volume: &VolumeBind, tree: OwnedFd) -> Result<(), RootError> {
    let target = &volume.target;
    make_dir(target)?;
    let moved = move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    at("mount a host volume at", target, moved.map_err(io::Error::from))?;
    let sharing = match volume.sharing {
        Sharing::None => Some(MsFlags::MS_PRIVATE),
        Sharing::FromNode => Some(MsFlags::MS_SLAVE),
        Sharing::Both => None,
    };
    let set = |kind| mount(None::<&str>, target, None::<&str>, MsFlags::MS_REC | kind, None::<&str>);
    at("set the propagation of", target, sharing.map_or(Ok(()), set).map_err(io::Error::from))?;
    remount_below(target, if volume.read_only { SAFE | MsFlags::MS_RDONLY } else { SAFE })
}

/// Makes all mounts private; otherwise every mount below would appear on the node.
pub(super) fn make_mounts_private() -> Result<(), RootError> {
    let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    at(
        "set the propagation of",
        Path::new("/"),
        mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).map_err(io::Error::from),
    )
}

pub(super) fn pivot(root: &Path) -> Result<(), RootError> {
    let swap = || {
        chdir(root)?;
        // The old root is stacked on the new one and unmounted there, which needs no extra directory.
        pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        chdir("/")
    };
    at("pivot to", root, swap().map_err(io::Error::from))
}

/// Mounts a directory of the node read-only under the new root. If it is a link, like `/bin` on most
/// systems, the link is copied.
fn bind_read_only(root: &Path, dir: &Path) -> Result<(), RootError> {
    let target = inside(root, dir);
    match fs::symlink_metadata(dir) {
        Ok(meta) if meta.is_symlink() => {
            let link = at("read the link", dir, fs::read_link(dir))?;
            make_dir(target.parent().unwrap_or(root))?;
            at("create the link", &target, symlink(link, &target))
        }
        Ok(meta) if meta.is_dir() => {
            make_dir(&target)?;
            bind(dir, &target, MsFlags::MS_REC)?;
            remount_below(&target, SAFE | MsFlags::MS_RDONLY)
        }
        _ => Ok(()),
    }
}

/// Writes the allocation's own host name, hosts file and resolver configuration.
fn write_etc_files(root: &Path, spec: &RootSpec) -> Result<(), RootError> {
    let dir = inside(root, Path::new(ETC));
    make_dir(&dir)?;
    let hostname = Some(format!("{}\n", spec.hostname));
    let files = [("resolv.conf", &spec.resolv_conf), ("hosts", &spec.hosts), ("hostname", &hostname)];
    files.into_iter().try_for_each(|(name, text)| {
        let path = dir.join(name);
        at("write", &path, text.as_ref().map_or(Ok(()), |text| fs::write(&path, text)))
    })
}

/// Mounts the entries of the node's `/etc` one by one, around existing files. Since Linux 3.18, a mount over one of the
/// node's files disappears when the node replaces that file, so files are never mounted over.
fn bind_etc(root: &Path, dir: &Path, is_privileged: bool) -> Result<(), RootError> {
    let bind_one = if is_privileged { bind_world_readable } else { bind_entry };
    for entry in at("list", dir, fs::read_dir(dir))?.flatten() {
        let target = inside(root, &entry.path());
        if !target.exists() {
            bind_one(&entry.path(), &target)?;
        }
    }
    remount_below(&inside(root, dir), SAFE | MsFlags::MS_RDONLY)
}

fn bind_entry(source: &Path, target: &Path) -> Result<(), RootError> {
    // The node may have removed the file meanwhile.
    let Ok(meta) = fs::symlink_metadata(source) else { return Ok(()) };
    if meta.is_symlink() {
        return at("create the link", target, fs::read_link(source).and_then(|link| symlink(link, target)));
    }
    if meta.is_dir() {
        make_dir(target)?;
    } else {
        at("create", target, File::create(target))?;
    }
    match bind(source, target, MsFlags::MS_REC) {
        Err(error) if error.source.kind() == io::ErrorKind::NotFound => Ok(()),
        bound => bound,
    }
}

/// Mounts only what every user may read, whatever the task's user.
fn bind_world_readable(source: &Path, target: &Path) -> Result<(), RootError> {
    // Files that are added to an empty directory later may be secret.
    let is_empty = fs::read_dir(source).is_ok_and(|mut entries| entries.next().is_none());
    if !is_empty && is_public(source) {
        return bind_entry(source, target);
    }
    let Some(meta) = fs::symlink_metadata(source).ok().filter(Metadata::is_dir) else { return Ok(()) };
    make_dir(target)?;
    let entries = if is_open(&meta) { fs::read_dir(source).ok() } else { None };
    let mut entries = entries.into_iter().flatten().flatten();
    entries.try_for_each(|entry| bind_world_readable(&entry.path(), &target.join(entry.file_name())))
}

/// Whether every user may read the path and everything below it.
fn is_public(path: &Path) -> bool {
    let Ok(meta) = fs::symlink_metadata(path) else { return false };
    let is_public_below =
        || fs::read_dir(path).is_ok_and(|entries| entries.flatten().all(|entry| is_public(&entry.path())));
    meta.is_symlink() || is_open(&meta) && (meta.is_file() || meta.is_dir() && is_public_below())
}

/// Whether every user may read the file or enter the directory.
fn is_open(meta: &Metadata) -> bool {
    let bit = if meta.is_dir() { 0o001 } else { 0o004 };
    meta.mode() & bit != 0
}

/// Remounts everything below a directory with additional flags, because a remount affects only a single
/// mount.
fn remount_below(top: &Path, more: MsFlags) -> Result<(), RootError> {
    let list = Path::new("/proc/self/mountinfo");
    let text = at("read", list, fs::read_to_string(list))?;
    // The list contains resolved paths.
    let top = at("find", top, fs::canonicalize(top))?;
    let below: Vec<_> = text.lines().filter_map(mount_of).filter(|(path, _)| path.starts_with(&top)).collect();
    if below.is_empty() {
        return at("find the mount of", &top, Err(io::ErrorKind::NotFound.into()));
    }
    below.into_iter().try_for_each(|(path, flags)| remount(&path, flags | more))
}

/// Parses a mount point, and the flags that a remount has to repeat.
fn mount_of(line: &str) -> Option<(PathBuf, MsFlags)> {
    let mut fields = line.split(' ').skip(4);
    let path = cgroups::unescape(fields.next()?);
    let flags = fields.next()?.split(',').map(|option| match option {
        "ro" => MsFlags::MS_RDONLY,
        "noexec" => MsFlags::MS_NOEXEC,
        "noatime" => MsFlags::MS_NOATIME,
        "nodiratime" => MsFlags::MS_NODIRATIME,
        _ => MsFlags::empty(),
    });
    Some((path, flags.fold(MsFlags::empty(), MsFlags::union)))
}

fn mount_own(root: &Path, dirs: &Directories, owner: &Identity) -> Result<(), RootError> {
    OWN_DIRS.iter().try_for_each(|name| make_dir(&root.join(name)))?;
    let tmp = dirs.tmp();
    make_dir(&tmp)?;
    at("set the permissions of", &tmp, fs::set_permissions(&tmp, Permissions::from_mode(0o1777)))?;
    for (dir, name, flags) in [
        (&dirs.alloc, "alloc", SAFE),
        // Read-only, because the supervisor appends to these files as root and a task must not be able to
        // plant links.
        (&dirs.logs, "alloc/logs", SAFE | MsFlags::MS_RDONLY),
        (&dirs.local, "local", SAFE),
        (&tmp, "tmp", SAFE),
    ] {
        bind(dir, &root.join(name), MsFlags::empty())?;
        remount(&root.join(name), flags)?;
    }
    let Identity { uid, gid, .. } = owner;
    let secrets = root.join("secrets");
    if holds_prepared_secrets(&dirs.secrets) {
        bind(&dirs.secrets, &secrets, MsFlags::empty())?;
        remount(&secrets, DATA)
    } else {
        mount_fs("tmpfs", &secrets, DATA, &format!("mode=0777,size=1m,uid={uid},gid={gid}"))
    }
}

/// Whether a tmpfs for the task's secrets is there. The agent mounts one before every start.
fn holds_prepared_secrets(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|meta| meta.dev()).ok();
    let is_mount = dir.parent().is_some_and(|parent| device(parent) != device(dir));
    is_mount && statfs(dir).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

fn mount_kernel(root: &Path) -> Result<(), RootError> {
    mount_sys(root)?;
    mount_proc(root)
}

pub(super) fn mount_sys(root: &Path) -> Result<(), RootError> {
    mount_fs("sysfs", &root.join("sys"), DATA | MsFlags::MS_RDONLY, "")?;
    // These counters show what other processes do to the processors.
    for cpu in fs::read_dir(root.join("sys/devices/system/cpu")).into_iter().flatten().flatten() {
        mask(&cpu.path().join("thermal_throttle"))?;
    }
    mask_below(root, "sys/")
}

pub(super) fn mount_proc(root: &Path) -> Result<(), RootError> {
    mount_fs("proc", &root.join("proc"), DATA, "")?;
    READ_ONLY_PATHS.iter().map(|name| root.join(name)).filter(|path| path.exists()).try_for_each(|path| {
        bind(&path, &path, MsFlags::MS_REC)?;
        remount(&path, DATA | MsFlags::MS_RDONLY)
    })?;
    mask_below(root, "proc/")
}

fn mask_below(root: &Path, prefix: &str) -> Result<(), RootError> {
    MASKED_PATHS.iter().filter(|name| name.starts_with(prefix)).try_for_each(|name| mask(&root.join(name)))
}

fn mask(path: &Path) -> Result<(), RootError> {
    match fs::metadata(path) {
        Ok(meta) if meta.is_dir() => match mount_fs("tmpfs", path, DATA | MsFlags::MS_RDONLY, "size=0") {
            // The node has removed the directory since it was bound. It is empty, and can never get an entry.
            Err(error) if error.source.kind() == io::ErrorKind::NotFound => Ok(()),
            masked => masked,
        },
        Ok(_) => {
            // A job's mount may have put something else there.
            let null = at("examine", NULL_DEVICE.as_ref(), fs::symlink_metadata(NULL_DEVICE))?;
            if !null.file_type().is_char_device() || null.rdev() != rustix::fs::makedev(1, 3) {
                return at(
                    "hide",
                    path,
                    Err(io::Error::other("/dev/null is not the null device; do not mount over it")),
                );
            }
            bind(NULL_DEVICE.as_ref(), path, MsFlags::empty())
        }
        Err(_) => Ok(()),
    }
}

/// Creates `/dev` with the standard devices, and `more` from the node's `/dev`.
fn mount_devices(root: &Path, more: &[PathBuf]) -> Result<(), RootError> {
    let dev = root.join("dev");
    mount_fs("tmpfs", &dev, DATA, "mode=0755,size=64k")?;
    let defaults = DEVICES.iter().map(|name| Path::new("/dev").join(name));
    for device in defaults.chain(more.iter().cloned()) {
        let target = inside(root, &device);
        make_dir(target.parent().unwrap_or(&dev))?;
        at("create", &target, File::create(&target))?;
        bind(&device, &target, MsFlags::empty())?;
    }
    mount_below_dev(root, SHM_BYTES)?;
    remount(&dev, DATA | MsFlags::MS_RDONLY)
}

/// Adds terminals, shared memory, message queues and the usual links to a new `/dev`.
pub(super) fn mount_below_dev(root: &Path, shm_bytes: u64) -> Result<(), RootError> {
    let dev = root.join("dev");
    make_dir(&dev.join("pts"))?;
    make_dir(&dev.join("shm"))?;
    let terminals = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount_fs("devpts", &dev.join("pts"), terminals, "newinstance,ptmxmode=0666,mode=0620,gid=5")?;
    mount_fs("tmpfs", &dev.join("shm"), DATA, &format!("mode=1777,size={shm_bytes}"))?;
    make_dir(&dev.join("mqueue"))?;
    match mount_fs("mqueue", &dev.join("mqueue"), DATA, "") {
        // The kernel was built without POSIX message queues.
        Err(error) if error.source.raw_os_error() == Some(nix::libc::ENODEV) => {}
        mounted => mounted?,
    }
    for (to, name) in DEVICE_LINKS {
        at("create the link", &root.join(name), symlink(to, root.join(name)))?;
    }
    Ok(())
}

/// Resolves links within the new root; `mount(2)` would follow them on the node.
fn follow(root: &Path, path: &Path) -> Result<PathBuf, RootError> {
    let mut path = path.to_owned();
    for _ in 0..8 {
        let real = inside(root, &path);
        match fs::read_link(&real) {
            Ok(link) => path = path.parent().unwrap_or(Path::new("/")).join(link),
            Err(_) => return Ok(real),
        }
    }
    at("resolve", &path, Err(io::Error::other("too many links")))
}

/// The path below `root`, ignoring any `..`.
fn inside(root: &Path, path: &Path) -> PathBuf {
    path.components().fold(root.to_owned(), |mut all, part| {
        match part {
            Component::Normal(name) => all.push(name),
            Component::ParentDir if all != root => drop(all.pop()),
            _ => {}
        }
        all
    })
}

pub(super) fn make_dir(path: &Path) -> Result<(), RootError> {
    at("create", path, fs::create_dir_all(path))
}

pub(super) fn mount_fs(kind: &str, target: &Path, flags: MsFlags, options: &str) -> Result<(), RootError> {
    at("mount", target, mount(Some(kind), target, Some(kind), flags, Some(options)).map_err(io::Error::from))
}

fn bind(source: &Path, target: &Path, more: MsFlags) -> Result<(), RootError> {
    let bound = mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | more, None::<&str>);
    at("bind-mount", target, bound.map_err(io::Error::from))
}

pub(super) fn remount(target: &Path, flags: MsFlags) -> Result<(), RootError> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | flags;
    at("set the flags of", target, mount(None::<&str>, target, None::<&str>, flags, None::<&str>).map_err(Into::into))
}

pub(super) fn at<T>(action: &'static str, path: &Path, done: io::Result<T>) -> Result<T, RootError> {
    done.map_err(|source| RootError { action, path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_inside_the_root() {
        let check = |path: &str, expect: &str| assert_eq!(inside(Path::new("/r"), Path::new(path)), Path::new(expect));
        check("/etc/../run/x", "/r/run/x");
        check("/../../../x", "/r/x");
        check("etc/./hosts", "/r/etc/hosts");
    }

    #[test]
    fn links_are_followed_below_the_root() {
        let dir = tempfile::tempdir().expect("dir");
        fs::create_dir(dir.path().join("etc")).expect("makes");
        symlink("/run/stub", dir.path().join("etc/a")).expect("links");
        symlink("../run/x", dir.path().join("etc/b")).expect("links");
        symlink("c", dir.path().join("etc/c")).expect("links");
        let check = |path: &str| follow(dir.path(), Path::new(path)).ok();
        assert_eq!(check("/etc/a"), Some(dir.path().join("run/stub")));
        assert_eq!(check("/etc/b"), Some(dir.path().join("run/x")));
        assert_eq!(check("/etc/c"), None);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_directory_that_the_node_has_removed_needs_no_mask() {
        let dir = tempfile::tempdir().expect("dir");
        let source = dir.path().join("source");
        let target = dir.path().join("target");
        let in_own_namespace = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("needs root");
            make_mounts_private().expect("separates");
            make_dir(&source).expect("makes");
            bind_entry(&source, &target).expect("binds");
            fs::remove_dir(&source).expect("removes");
            mask(&target).expect("masks");
            fs::create_dir_all(source.join("secret")).expect("makes");
            fs::read_dir(&target).map_or(0, Iterator::count)
        });
        assert_eq!(in_own_namespace.join().expect("runs"), 0);
    }

    #[test]
    fn remounts_keep_what_was_set() {
        let line = "36 35 98:0 /m /mnt/a\\040b rw,noexec,noatime shared:1 - ext3 /dev/root rw";
        let expect = (PathBuf::from("/mnt/a b"), MsFlags::MS_NOEXEC | MsFlags::MS_NOATIME);
        assert_eq!(mount_of(line), Some(expect));
    }
}
