//! Builds a container's root file system from the layers of its image, in its own mount namespace.
//!
//! The image is not trusted: any path in it may be a link. So everything that comes from the node is opened first, as
//! detached mounts, and is attached after the switch to the new root, where no link can lead outside. `/proc` is mounted
//! last, because its links to open files would.

use super::InitError;
use super::rootfs::{
    DATA, DEVICES, RootError, SAFE, SHM_BYTES, at, make_dir, make_mounts_private, mount_below_dev, mount_fs,
    mount_proc, mount_sys, pivot, remount, remove,
};
use super::volume_copy::copy_directory;
use crate::task::image::{ImageMount, ImageRoot, MountSource, SCRATCH_DIR};
use crate::task::mount_source::open_source;
use crate::task::spec::{RootSpec, TaskSpec};
use cgroups::Cgroup;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{CWD, FileType, Mode};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use syscalls::isolation::{MOUNT_NO_DEVICES, MOUNT_NO_EXEC, MOUNT_NO_SUID, MOUNT_READ_ONLY, set_mount_attributes};

const MOUNT_SAFE: u64 = MOUNT_NO_SUID | MOUNT_NO_DEVICES;
const CGROUP_DIR: &str = "/sys/fs/cgroup";
/// Where a volume is attached while it is filled. The image has nothing there, and the container never sees it.
const FILLING_DIR: &str = "/dev/.volume";
/// The kernel's limit for the links in one path.
const LINKS_MAX: usize = 40;

/// A mount that is ready to be attached.
struct Pending {
    target: PathBuf,
    content: Content,
    read_only: bool,
}

enum Content {
    Tree(OwnedFd),
    /// A tree that gets the image's files if it is empty.
    Volume {
        tree: OwnedFd,
        /// Locked meanwhile, because other containers may start with the same volume. They cannot reach this directory.
        parent: File,
    },
    Tmpfs {
        bytes: Option<u64>,
        mode: Option<u32>,
        copies_image: bool,
    },
}

/// Builds the root and switches to it. The caller must be alone in new mount and pid namespaces.
pub(super) fn enter(spec: &TaskSpec, root: &RootSpec, image: &ImageRoot, cgroup: &Cgroup) -> Result<(), InitError> {
    let scratch = spec.dirs.control.join(SCRATCH_DIR);
    make_dir(&scratch)?;

    // Open what comes from the node. Its mounts are still shared, so that a volume can stay connected to them.
    let mut mounts = etc_files(root, &scratch, image.is_read_only)?;
    mounts.retain(|file| image.mounts.iter().all(|mount| mount.target != file.target));
    for (volume, source) in &image.seeded_volumes {
        let source = open_source(source, false, &spec.dirs)?;
        let warning = at("copy the task's files into", volume, super::volume_seed::seed(&source, volume))?;
        if let Some(warning) = warning {
            daemon::complain!("{warning}");
        }
    }
    for (index, mount) in image.mounts.iter().enumerate() {
        mounts.push(open_mount(mount, spec, image, &scratch.join(format!("volume-{index}")))?);
    }
    mounts.sort_by_key(|mount| mount.target.components().count());
    let devices = devices(image)?;
    let is_privileged = image.privileges.is_privileged;
    let cgroups = cgroups(cgroup, !is_privileged)?;
    let has_kcore = Path::new("/proc/kcore").exists();
    let mut all_devices = standard_devices()?;
    // As under an engine, the cgroup decides which device files can be opened.
    let root_flags = if cgroup.can_restrict_devices() { MsFlags::empty() } else { MsFlags::MS_NODEV };
    if is_privileged {
        node_devices(Path::new("/dev"), &mut all_devices);
    }

    make_mounts_private()?;
    let layers = image.fetched.as_ref().map_or(&[][..], |fetched| &fetched.layers);
    pivot(&mount_overlay(layers, &scratch, root_flags)?)?;

    // Attach it all.
    let top = Path::new("/");
    add_engine_files(image)?;
    ["/dev", "/proc", "/sys"].into_iter().try_for_each(|dir| make_real_dir(Path::new(dir)))?;
    mount_fs("tmpfs", Path::new("/dev"), MsFlags::MS_NOSUID, "mode=0755,size=64m")?;
    mount_below_dev(top, image.shm_bytes.unwrap_or(SHM_BYTES))?;
    if has_kcore {
        at("create", Path::new("/dev/core"), symlink("/proc/kcore", "/dev/core"))?;
    }
    devices.into_iter().try_for_each(attach)?;
    all_devices.iter().try_for_each(|(path, original)| copy_device(path, original))?;
    if is_privileged { mount_fs("sysfs", Path::new("/sys"), DATA, "") } else { mount_sys(top) }?;
    attach_cgroups(cgroups)?;
    // One mount may cover the image's files that another is filled with.
    let mounts: Vec<Pending> = mounts.into_iter().map(fill).collect::<Result<_, _>>()?;
    mounts.into_iter().try_for_each(attach)?;
    if let Some(work_dir) = &spec.work_dir {
        make_dir(&resolve(Path::new(work_dir))?)?;
    }
    if is_privileged { mount_fs("proc", Path::new("/proc"), DATA, "") } else { mount_proc(top) }?;
    if image.is_read_only {
        remount(top, root_flags | MsFlags::MS_RDONLY)?;
    }
    Ok(())
}

/// Returns the mount point.
fn mount_overlay(layers: &[PathBuf], scratch: &Path, flags: MsFlags) -> Result<PathBuf, RootError> {
    for name in ["empty", "merged", "upper", "work"] {
        make_dir(&scratch.join(name))?;
    }

    // The options must fit into a page, so the layers get short links. Overlayfs lists the top one first, accepts each
    // only once, and needs at least one.
    let mut seen = BTreeSet::new();
    let mut lower = String::new();
    for (index, layer) in layers.iter().rev().filter(|layer| seen.insert(*layer)).enumerate() {
        let link = scratch.join(index.to_string());
        at("create the link", &link, symlink(layer, &link))?;
        lower.push_str(&format!("{index}:"));
    }
    at("change to", scratch, std::env::set_current_dir(scratch))?;

    // The upper directory never outlives the task. `volatile` spares the node a sync of its whole disk at the end.
    // `no_new_privs` decides about set-user-id programs; `nosuid` would also disable the first program's capabilities.
    let options = format!("lowerdir={lower}empty,upperdir=upper,workdir=work,index=off,volatile");
    let mounted = mount(Some("overlay"), "merged", Some("overlay"), flags, Some(options.as_str()));
    let explain = |errno| match errno {
        Errno::ENODEV => io::Error::other("the kernel has no overlayfs; load it with `modprobe overlay`"),
        Errno::EINVAL => {
            io::Error::other("overlayfs refuses this file system; put the data directory on ext4, XFS, Btrfs or tmpfs")
        }
        other => other.into(),
    };
    at("mount the image at", scratch, mounted.map_err(explain))?;
    Ok(scratch.join("merged"))
}

/// The files that name the container and its resolver. As under an engine, it may change them unless its root is read-only.
fn etc_files(root: &RootSpec, scratch: &Path, read_only: bool) -> Result<Vec<Pending>, RootError> {
    let resolv_conf = root.resolv_conf.clone().or_else(|| fs::read_to_string("/etc/resolv.conf").ok());
    let files = [
        ("hostname", Some(format!("{}\n", root.hostname))),
        ("hosts", root.hosts.clone()),
        ("resolv.conf", resolv_conf),
    ];
    let mut mounts = Vec::new();
    for (name, text) in files {
        let path = scratch.join(name);
        at("write", &path, fs::write(&path, text.unwrap_or_default()))?;
        let content = Content::Tree(clone_path(&path, MOUNT_SAFE)?);
        mounts.push(Pending { target: Path::new("/etc").join(name), content, read_only });
    }
    Ok(mounts)
}

/// `unnamed` is the directory to use for a volume without a name.
fn open_mount(mount: &ImageMount, spec: &TaskSpec, image: &ImageRoot, unnamed: &Path) -> Result<Pending, InitError> {
    // The cgroup decides which devices may be opened.
    let flags = if image.privileges.may_gain { 0 } else { MOUNT_NO_SUID };
    let content = match &mount.source {
        MountSource::Bind { path, creates_missing, propagation } => {
            let source = open_source(path, *creates_missing, &spec.dirs)?;
            let propagation = match propagation.trim_start_matches('r') {
                "shared" => MsFlags::empty(),
                "slave" => MsFlags::MS_SLAVE,
                _ => MsFlags::MS_PRIVATE,
            };
            Content::Tree(at("mount", path, clone_tree(source, Path::new(""), flags, propagation))?)
        }
        MountSource::Volume { path, copies_image } => {
            let path = path.as_deref().unwrap_or(unnamed);
            // Other users of the node must not reach the set-user-id programs that a container may write.
            let parent = path.parent().unwrap_or(path);
            at("create", parent, DirBuilder::new().recursive(true).mode(0o700).create(parent))?;
            make_dir(path)?;
            let tree = clone_path(path, flags | MOUNT_NO_DEVICES)?;
            if *copies_image {
                Content::Volume { tree, parent: at("open", parent, File::open(parent))? }
            } else {
                Content::Tree(tree)
            }
        }
        &MountSource::Tmpfs { bytes, mode, copies_image } => Content::Tmpfs { bytes, mode, copies_image },
    };
    Ok(Pending { target: mount.target.clone(), content, read_only: mount.read_only })
}

/// The container gets copies of these, so that it may change or replace them.
fn standard_devices() -> Result<Vec<(PathBuf, fs::Metadata)>, RootError> {
    let examine = |path: PathBuf| Ok((path.clone(), at("examine", &path, fs::metadata(&path))?));
    DEVICES.into_iter().map(|name| examine(Path::new("/dev").join(name))).collect()
}

/// Device files can be written through a read-only mount, but their owner and mode on the node cannot be changed.
fn devices(image: &ImageRoot) -> Result<Vec<Pending>, RootError> {
    let granted = image.devices.iter().map(|device| (&device.source, &device.target));
    let open = |(source, target): (&PathBuf, &PathBuf)| {
        Ok(Pending {
            target: target.clone(),
            content: Content::Tree(clone_path(source, MOUNT_NO_SUID)?),
            read_only: true,
        })
    };
    let mut devices: Vec<Pending> = granted.map(open).collect::<Result<_, _>>()?;
    if image.has_terminal {
        // Programs find the name of their terminal by searching `/dev`.
        let output = Path::new("/proc/self/fd/1");
        devices.push(open((&at("read the link", output, fs::read_link(output))?, &PathBuf::from("/dev/console")))?);
    }
    if image.of_node.ipc {
        let content = Content::Tree(clone_path(Path::new("/dev/shm"), MOUNT_SAFE)?);
        devices.push(Pending { target: PathBuf::from("/dev/shm"), content, read_only: false });
    }
    Ok(devices)
}

/// The task's own cgroups, in which runtimes such as the JVM read their limits.
fn cgroups(cgroup: &Cgroup, read_only: bool) -> Result<Vec<Pending>, RootError> {
    let mut dirs: Vec<(PathBuf, &PathBuf)> = Vec::new();
    for (controller, dir) in &cgroup.v1 {
        dirs.push((Path::new(CGROUP_DIR).join(controller.trim_start_matches("name=")), dir));
    }
    if dirs.is_empty() {
        dirs.extend(cgroup.v2.iter().map(|dir| (PathBuf::from(CGROUP_DIR), dir)));
    }
    let open = |(target, dir): (PathBuf, &PathBuf)| {
        Ok(Pending { target, content: Content::Tree(clone_path(dir, MOUNT_SAFE | MOUNT_NO_EXEC)?), read_only })
    };
    dirs.into_iter().map(open).collect()
}

/// Version 1 has a directory for each controller, which need a file system to be created in.
fn attach_cgroups(cgroups: Vec<Pending>) -> Result<(), RootError> {
    let dir = Path::new(CGROUP_DIR);
    if cgroups.iter().all(|cgroup| cgroup.target == dir) {
        return cgroups.into_iter().try_for_each(attach);
    }
    mount_fs("tmpfs", dir, DATA, "mode=0755,size=64k")?;
    cgroups.into_iter().try_for_each(attach)?;
    remount(dir, DATA | MsFlags::MS_RDONLY)
}

fn clone_path(path: &Path, flags: u64) -> Result<OwnedFd, RootError> {
    at("mount", path, clone_tree(CWD, path, flags, MsFlags::MS_PRIVATE))
}

fn clone_tree(dir: impl AsFd, path: &Path, flags: u64, propagation: MsFlags) -> io::Result<OwnedFd> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = open_tree(dir, path, how)?;
    set_mount_attributes(&tree, flags, propagation.bits())?;
    Ok(tree)
}

/// Copies the image's files into a mount that wants them.
fn fill(mount: Pending) -> Result<Pending, RootError> {
    let content = match mount.content {
        Content::Volume { tree, parent } => {
            at("lock the volume for", &mount.target, parent.lock())?;
            Content::Tree(fill_volume(tree, &resolve(&mount.target)?)?)
        }
        Content::Tmpfs { bytes, mode, copies_image: true } => {
            Content::Tree(filled_tmpfs(&resolve(&mount.target)?, bytes, mode)?)
        }
        other => other,
    };
    Ok(Pending { content, ..mount })
}

fn attach(mount: Pending) -> Result<(), RootError> {
    let target = resolve(&mount.target)?;
    if target.parent().is_none() || target.starts_with("/proc") {
        return at("mount", &mount.target, Err(io::Error::other("in the image it is a link to / or into /proc")));
    }
    let tree = match mount.content {
        Content::Tree(tree) | Content::Volume { tree, .. } => tree,
        Content::Tmpfs { bytes, mode, .. } => return attach_tmpfs(&target, bytes, mode, mount.read_only),
    };
    if mount.read_only {
        at("set the flags of", &target, set_mount_attributes(&tree, MOUNT_READ_ONLY, 0))?;
    }
    move_tree(tree, &target)
}

fn move_tree(tree: OwnedFd, target: &Path) -> Result<(), RootError> {
    let source = at("examine the source of", target, rustix::fs::fstat(&tree).map_err(io::Error::from))?;
    let is_directory = FileType::from_raw_mode(source.st_mode).is_dir();
    match fs::symlink_metadata(target) {
        Ok(existing) if existing.is_dir() == is_directory => {}
        Ok(_) => {
            return at(
                "mount",
                target,
                Err(io::Error::other("one side is a directory and the other a file; check the source's path")),
            );
        }
        Err(_) if is_directory => make_dir(target)?,
        Err(_) => {
            make_dir(target.parent().unwrap_or(target))?;
            at("create", target, File::create_new(target))?;
        }
    }
    let moved = move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    at("mount", target, moved.map_err(io::Error::from))
}

/// By default it has the mode of the directory that it covers, as in Docker.
fn attach_tmpfs(target: &Path, bytes: Option<u64>, mode: Option<u32>, read_only: bool) -> Result<(), RootError> {
    let covered = fs::metadata(target).ok().map(|dir| dir.mode() & 0o7777);
    let mut options = format!("mode={:o}", mode.filter(|mode| *mode != 0).or(covered).unwrap_or(0o1777));
    if let Some(bytes) = bytes.filter(|bytes| *bytes != 0) {
        options.push_str(&format!(",size={bytes}"));
    }
    make_dir(target)?;
    let flags = SAFE | MsFlags::MS_NOEXEC;
    mount_fs("tmpfs", target, if read_only { flags | MsFlags::MS_RDONLY } else { flags }, &options)
}

/// A detached tmpfs with what the image has at `target`.
fn filled_tmpfs(target: &Path, bytes: Option<u64>, mode: Option<u32>) -> Result<OwnedFd, RootError> {
    let filling = Path::new(FILLING_DIR);
    let size = bytes.filter(|bytes| *bytes != 0).map(|bytes| format!(",size={bytes}")).unwrap_or_default();
    make_dir(filling)?;
    mount_fs("tmpfs", filling, SAFE, &format!("mode=1777{size}"))?;
    if is_directory_of_image(target) {
        at("fill the tmpfs with the image's", target, copy_directory(target, filling))?;
    }
    if let Some(mode) = mode.filter(|mode| *mode != 0) {
        at("set the mode of", target, fs::set_permissions(filling, PermissionsExt::from_mode(mode)))?;
    }
    detach_filled()
}

/// Copies what the image has at `target` into the volume, if that is empty. Returns the volume, detached again.
fn fill_volume(tree: OwnedFd, target: &Path) -> Result<OwnedFd, RootError> {
    if !is_directory_of_image(target) {
        return Ok(tree);
    }
    let volume = Path::new(FILLING_DIR);
    move_tree(tree, volume)?;
    if at("list", volume, fs::read_dir(volume))?.next().is_none()
        && let Err(error) = copy_directory(target, volume)
    {
        // A part of the files would keep the volume from being filled at the next start.
        for entry in fs::read_dir(volume).into_iter().flatten().flatten() {
            at("clear the volume for", target, remove(&entry.path()))?;
        }
        return at("fill the volume with the image's", target, Err(error));
    }
    detach_filled()
}

/// The root does not count, because nothing may be mounted there.
fn is_directory_of_image(path: &Path) -> bool {
    path.is_dir() && path.parent().is_some() && !path.starts_with("/dev") && !path.starts_with("/sys")
}

fn detach_filled() -> Result<OwnedFd, RootError> {
    let volume = Path::new(FILLING_DIR);
    let tree = clone_path(volume, 0)?;
    at("unmount", volume, umount2(volume, MntFlags::MNT_DETACH).map_err(io::Error::from))?;
    at("remove", volume, fs::remove_dir(volume))?;
    Ok(tree)
}

/// Adds the files that programs expect from an engine. They go into the container's own layer.
fn add_engine_files(image: &ImageRoot) -> Result<(), RootError> {
    let mtab = resolve(Path::new("/etc"))?.join("mtab");
    make_dir(mtab.parent().unwrap_or(&mtab))?;
    at("clear", &mtab, remove(&mtab))?;
    at("create the link", &mtab, symlink("/proc/mounts", &mtab))?;
    if let Some(marker) = &image.marker_file {
        let dir = resolve(marker.parent().unwrap_or(marker))?;
        let marker = dir.join(marker.file_name().unwrap_or_default());
        make_dir(&dir)?;
        at("clear", &marker, remove(&marker))?;
        at("create", &marker, File::options().write(true).create_new(true).mode(0o755).open(&marker))?;
    }
    Ok(())
}

/// The node's device files below `dir`, without those of the file systems that are mounted there.
fn node_devices(dir: &Path, found: &mut Vec<(PathBuf, fs::Metadata)>) {
    let file_system = fs::metadata(dir).map(|dir| dir.dev()).ok();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(file) = entry.metadata() else { continue };
        if file.is_dir() && Some(file.dev()) == file_system {
            node_devices(&entry.path(), found);
        } else if is_device(&file) && entry.file_name() != "console" {
            found.push((entry.path(), file));
        }
    }
}

fn is_device(file: &fs::Metadata) -> bool {
    file.file_type().is_char_device() || file.file_type().is_block_device()
}

/// Keeps what the container has there already.
fn copy_device(path: &Path, original: &fs::Metadata) -> Result<(), RootError> {
    if fs::symlink_metadata(path).is_ok() {
        return Ok(());
    }
    make_dir(path.parent().unwrap_or(path))?;
    let kind = FileType::from_raw_mode(original.mode());
    let created = rustix::fs::mknodat(CWD, path, kind, Mode::empty(), original.rdev()).map_err(io::Error::from);
    let owned = created.and_then(|()| lchown(path, Some(original.uid()), Some(original.gid())));
    at("create", path, owned.and_then(|()| fs::set_permissions(path, original.permissions())))
}

/// Replaces whatever else the image has at the path.
fn make_real_dir(path: &Path) -> Result<(), RootError> {
    if !fs::symlink_metadata(path).is_ok_and(|existing| existing.is_dir()) {
        at("clear", path, remove(path))?;
    }
    make_dir(path)
}

/// The path without links. Unlike `canonicalize`, it need not exist: `/etc/resolv.conf` is often a dangling link.
fn resolve(path: &Path) -> Result<PathBuf, RootError> {
    let mut resolved = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut components = rest.components();
        let Some(component) = components.next() else { return Ok(resolved) };
        let mut after = components.as_path().to_owned();
        match component {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => match fs::read_link(resolved.join(name)) {
                Ok(_) if links == LINKS_MAX => return at("resolve", path, Err(Errno::ELOOP.into())),
                Ok(link) => {
                    links += 1;
                    after = link.join(after);
                }
                Err(_) => resolved.push(name),
            },
            Component::CurDir | Component::Prefix(_) => {}
        }
        rest = after;
    }
}
