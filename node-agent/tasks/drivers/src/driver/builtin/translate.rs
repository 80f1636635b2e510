//! Turns the description of an engine's container into an isolated task with an image as its root.

use super::{BuiltInOptions, logging};
use crate::driver::docker::config::ConfigReader;
use crate::driver::etc_files::{LOCAL_HOSTS, hosts_file, nodes_hosts, resolv_conf};
use crate::driver::{PrepareError, task_spec};
use crate::task::image::{DeviceFile, ImageMount, ImageRoot, MountSource, NetworkKind, NodeNamespaces, Privileges};
use crate::task::spec::{Isolation, Limits, RootSpec, TaskSpec};
use caps::Capability;
use docker_client::{ContainerSpec, Device, ListedVolume, Mount, MountKind, Network};
use model::Plugin;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};

/// Kernel parameters that belong to the container's IPC or UTS namespace, by prefix. The same as in runc.
const NAMESPACED_SYSCTLS: [&str; 10] = [
    "fs.mqueue.",
    "kernel.domainname",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];

/// The key of a task's meta for [`ImageRoot::is_held`].
const HOLD_META: &str = "meshctl_hold";
/// The key of a task's meta that keeps an allocation from doing the work of the one that it replaces again.
const ONCE_META: &str = "meshctl_run_once";

/// Podman mounts a tmpfs at each of these if the root is read-only.
const WRITABLE_UNDER_PODMAN: [&str; 3] = ["/run", "/tmp", "/var/tmp"];
const ENGINE_SOCKETS: [&str; 2] = ["docker.sock", "podman.sock"];

type Read<T> = Result<T, PrepareError>;

pub(super) fn task(reader: &ConfigReader<'_>, options: &BuiltInOptions) -> Read<TaskSpec> {
    let container = reader.task()?.container;
    let launch = reader.launch;
    if launch.alloc.previous.is_some() && launch.task.meta.get(ONCE_META).is_some_and(|value| value == "true") {
        return Err(PrepareError::Interrupted { task: launch.task.name.clone() });
    }
    let (network, netns) = match &container.network {
        Network::Namespace(netns) => (NetworkKind::Shared, Some(netns.clone())),
        Network::Host => (NetworkKind::Shared, None),
        Network::None => (NetworkKind::None, None),
        // The agent asks again once it has created the container's network.
        Network::Engine(_) => (NetworkKind::Shared, None),
        Network::Named(..) | Network::Sandbox(_) => return Err(reader.invalid("network_mode", "requires an engine")),
    };

    let mut spec = task_spec(launch, Vec::new(), reader.env.clone(), "SIGTERM", Isolation::Raw);
    spec.netns = netns;
    spec.container_ports = reader.container_ports()?;
    spec.limits = Limits { oom_kills_one_process: true, ..reader.limits()? };
    if container.tty {
        spec.env.entry("TERM".to_owned()).or_insert_with(|| "xterm".to_owned());
    }
    let is_of_node = |mode: &Option<String>| mode.as_deref() == Some("host");
    let of_node = NodeNamespaces {
        pid: is_of_node(&container.pid_mode),
        ipc: is_of_node(&container.ipc_mode),
        uts: is_of_node(&container.uts_mode),
        user: is_of_node(&container.userns_mode),
    };
    spec.work_dir = container.work_dir.clone();
    spec.rlimits = rlimits(reader, &container)?;
    let mut mounts = mounts(reader, &container, &options.volumes)?;
    let seeded_volumes = fill_volumes(reader, &mut mounts)?;
    let is_held = launch.task.meta.get(HOLD_META).is_some_and(|value| value == "true");
    let image = ImageRoot {
        name: container.image.clone(),
        namespace: launch.alloc.job_id().namespace().to_owned(),
        pull: container.pull.clone(),
        entrypoint: container.entrypoint.clone(),
        command: container.command.clone(),
        fetched: None,
        mounts,
        seeded_volumes,
        devices: devices(reader, &container.devices)?,
        is_read_only: container.readonly_rootfs,
        has_init: container.init || is_held,
        is_held,
        shm_bytes: container.shm_bytes,
        sysctls: sysctls(reader, &container, of_node)?,
        network,
        log_forward: logging::apply(reader, &container, &mut spec.logs)?,
        privileges: privileges(&container, options),
        of_node,
        added_groups: container.group_add.clone(),
        is_interactive: container.interactive,
        has_terminal: container.tty,
        marker_file: Some(if reader.plugin == Plugin::Podman { "/run/.containerenv" } else { "/.dockerenv" }.into()),
    };
    let kept = if container.privileged { vec!["all".to_owned()] } else { container.capabilities.clone() };
    spec.isolation = Isolation::Exec(RootSpec {
        capabilities: Some(capabilities(reader, "cap_add", kept.into_iter())?),
        added_capabilities: capabilities(reader, "cap_add", reader.texts("cap_add").into_iter())?,
        devices: image.devices.iter().map(|device| device.source.clone()).collect(),
        image: Some(Box::new(image)),
        read_only: Vec::new(),
        ..names(reader, &container)?
    });
    capabilities(reader, "cap_drop", reader.texts("cap_drop").into_iter())?;
    spec.check()?;
    Ok(spec)
}

fn privileges(container: &ContainerSpec, options: &BuiltInOptions) -> Privileges {
    let has_option = |name: &str, value: &str| {
        container
            .security_opt
            .iter()
            .any(|option| model::job::driver::builtin::security_option(option) == (name, value))
    };
    Privileges {
        is_privileged: container.privileged,
        may_gain: (options.allows_new_privileges || container.privileged) && !has_option("no-new-privileges", "true"),
        has_no_seccomp_filter: container.privileged || has_option("seccomp", "unconfined"),
    }
}

/// The host name, the hosts file and the resolver's configuration.
fn names(reader: &ConfigReader<'_>, container: &ContainerSpec) -> Read<RootSpec> {
    let launch = reader.launch;
    let nodes_name = || nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let hostname = container.hostname.clone().unwrap_or_else(nodes_name);
    let dns = reader.dns();
    // An IPv6 address may name its interface.
    let is_address = |server: &&String| server.split('%').next().is_some_and(|it| it.parse::<IpAddr>().is_ok());
    if let Some(server) = dns.servers.iter().find(|server| !is_address(server)) {
        return Err(reader.invalid("dns_servers", &format!("invalid server `{server}`: expected an IP address")));
    }
    let is_attached = matches!(container.network, Network::Namespace(_));
    let address = reader.address().filter(|_| is_attached);
    let resolver = reader.resolver().filter(|_| is_attached);
    let hosts = match container.network {
        // The node's own name has to resolve as it does on the node.
        Network::Host if container.hostname.is_none() => nodes_hosts(),
        Network::Host => hosts_file(&nodes_hosts(), &hostname, None),
        _ => hosts_file(LOCAL_HOSTS, &hostname, address),
    };
    let hosts = hosts + &reader.extra_hosts(resolver.or(Some(launch.node.address)))?;
    Ok(RootSpec { hosts: Some(hosts), resolv_conf: resolv_conf(&dns, resolver), ..RootSpec::new(hostname) })
}

/// The kernel's names for capabilities as job files write them.
fn capabilities(
    reader: &ConfigReader<'_>,
    key: &'static str,
    names: impl Iterator<Item = String>,
) -> Read<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    for name in names.map(|name| format!("CAP_{}", name.to_ascii_uppercase().trim_start_matches("CAP_"))) {
        match name.parse::<Capability>() {
            Ok(_) => drop(all.insert(name)),
            Err(_) if name == "CAP_ALL" => all.extend(caps::all().iter().map(ToString::to_string)),
            Err(_) => return Err(reader.invalid(key, &format!("unknown capability {name}"))),
        }
    }
    Ok(all)
}

fn rlimits(reader: &ConfigReader<'_>, container: &ContainerSpec) -> Read<BTreeMap<String, (u64, u64)>> {
    let mut limits = BTreeMap::new();
    for limit in &container.ulimits {
        // -1 is unlimited.
        let soft = limit.soft.cast_unsigned();
        let hard = limit.hard.cast_unsigned();
        if limit.soft < -1 || limit.hard < -1 || soft > hard {
            return Err(reader.invalid("ulimit", &format!("{} must be -1 or more, and soft at most hard", limit.name)));
        }
        limits.insert(limit.name.to_ascii_lowercase(), (soft, hard));
    }
    Ok(limits)
}

/// Refuses parameters that would change the node.
fn sysctls(
    reader: &ConfigReader<'_>,
    container: &ContainerSpec,
    of_node: NodeNamespaces,
) -> Read<BTreeMap<String, String>> {
    for name in container.sysctls.keys() {
        let is_plain = name.split('.').all(|part| !part.is_empty() && !part.contains('/'));
        let is_of_network = name.starts_with("net.");
        if is_of_network && container.network == Network::Host {
            return Err(reader
                .invalid("sysctl", &format!("{name} would change the node's own network; use another network_mode")));
        }
        let is_of_node = if name == "kernel.domainname" { of_node.uts } else { of_node.ipc && !is_of_network };
        if !is_plain
            || is_of_node
            || !(is_of_network || NAMESPACED_SYSCTLS.iter().any(|prefix| name.starts_with(prefix)))
        {
            return Err(reader.invalid(
                "sysctl",
                &format!("{name} is not a parameter of the container's namespaces; set it on the node"),
            ));
        }
    }
    Ok(container.sysctls.clone())
}

fn mounts(reader: &ConfigReader<'_>, container: &ContainerSpec, volumes: &Path) -> Read<Vec<ImageMount>> {
    let blocks = container.mounts.iter().map(|mount| mount_block(reader, mount, volumes));
    let listed = container.volumes.iter().map(|volume| listed_volume(reader, volume, volumes));
    let mut mounts: Vec<ImageMount> = blocks.chain(listed).collect::<Read<_>>()?;
    if reader.plugin == Plugin::Podman && container.readonly_rootfs {
        for target in WRITABLE_UNDER_PODMAN.map(PathBuf::from) {
            if mounts.iter().all(|mount| mount.target != target) {
                let source = MountSource::Tmpfs { bytes: None, mode: None, copies_image: true };
                mounts.push(ImageMount { source, target, read_only: false });
            }
        }
    }
    Ok(mounts)
}

/// Makes host volumes take the image's files, as named volumes do. Returns those that get the task's files instead.
fn fill_volumes(reader: &ConfigReader<'_>, mounts: &mut [ImageMount]) -> Read<Vec<(PathBuf, PathBuf)>> {
    let mut seeded = Vec::new();
    for (target, source) in reader.filled_volumes()? {
        let mut at_target = mounts.iter_mut().filter(|mount| mount.target == target);
        let (Some(mount), None) = (at_target.next(), at_target.next()) else {
            return Err(reader.invalid("fill_volume", &format!("several things are mounted at {}", target.display())));
        };
        let MountSource::Bind { path, .. } = mount.source.clone() else { continue };
        match source {
            Some(source) => seeded.push((path, source)),
            None => mount.source = MountSource::Volume { path: Some(path), copies_image: true },
        }
    }
    Ok(seeded)
}

fn mount_block(reader: &ConfigReader<'_>, mount: &Mount, volumes: &Path) -> Read<ImageMount> {
    let source = match &mount.kind {
        MountKind::Bind { source, propagation } => MountSource::Bind {
            path: source.clone(),
            creates_missing: false,
            propagation: propagation.clone().unwrap_or_default(),
        },
        MountKind::Volume { name, options } => {
            let path = (!name.is_empty()).then(|| named_volume(reader, "mount", name, volumes)).transpose()?;
            MountSource::Volume { path, copies_image: !options.no_copy }
        }
        MountKind::Tmpfs { bytes, mode } => {
            MountSource::Tmpfs { bytes: *bytes, mode: *mode, copies_image: reader.plugin == Plugin::Podman }
        }
    };
    Ok(ImageMount { source, target: target(reader, "mount", &mount.target)?, read_only: mount.read_only })
}

/// The options for SELinux labels and for consistency change nothing: the process has no label of its own, and
/// consistency only matters on macOS.
fn listed_volume(reader: &ConfigReader<'_>, volume: &ListedVolume, volumes: &Path) -> Read<ImageMount> {
    let options: Vec<&str> = volume.options.split(',').collect();
    let source = if volume.source.starts_with('/') {
        // A directory in its place would also keep an engine from being installed later.
        let path = Path::new(&volume.source);
        if ENGINE_SOCKETS.iter().any(|name| path.ends_with(name)) && !path.exists() {
            let problem = format!(
                "{} does not exist, because this node has no engine; add a constraint on `attr.driver.{}.runtime`",
                volume.source,
                reader.plugin.as_str()
            );
            return Err(reader.invalid("volumes", &problem));
        }
        let propagation = options.iter().find(|option| option.ends_with("shared") || option.ends_with("slave"));
        let propagation = propagation.copied().unwrap_or_default().to_owned();
        MountSource::Bind { path: PathBuf::from(&volume.source), creates_missing: true, propagation }
    } else {
        let path = named_volume(reader, "volumes", &volume.source, volumes)?;
        MountSource::Volume { path: Some(path), copies_image: !options.contains(&"nocopy") }
    };
    Ok(ImageMount { source, target: target(reader, "volumes", &volume.target)?, read_only: options.contains(&"ro") })
}

fn named_volume(reader: &ConfigReader<'_>, key: &'static str, name: &str, volumes: &Path) -> Read<PathBuf> {
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !is_valid {
        return Err(
            reader.invalid(key, &format!("invalid volume name `{name}`: expected letters, digits, `_`, `.` and `-`"))
        );
    }
    Ok(volumes.join(name))
}

fn target(reader: &ConfigReader<'_>, key: &'static str, text: &str) -> Read<PathBuf> {
    let problem = || format!("invalid target `{text}`: expected an absolute path other than / and outside /proc");
    mount_point(text).filter(|_| text.starts_with('/')).ok_or_else(|| reader.invalid(key, &problem()))
}

/// The absolute path without `.` and `..`, if something can be mounted there.
pub(super) fn mount_point(text: &str) -> Option<PathBuf> {
    Some(clean_path(text)).filter(|path| path.parent().is_some() && !path.starts_with("/proc"))
}

/// Removes `.` and `..` without looking at any file, as Docker does.
pub(super) fn clean_path(text: &str) -> PathBuf {
    let mut path = PathBuf::from("/");
    for component in Path::new(text).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => drop(path.pop()),
            _ => {}
        }
    }
    path
}

/// A directory such as `/dev/dri` stands for the device files in it.
fn devices(reader: &ConfigReader<'_>, devices: &[Device]) -> Read<Vec<DeviceFile>> {
    let mut files = Vec::new();
    for device in devices {
        let found = device_files(Path::new(&device.host), &target(reader, "devices", &device.container)?);
        if found.is_empty() {
            return Err(reader.invalid("devices", &format!("{} is not a device of this node", device.host)));
        }
        files.extend(found);
    }
    Ok(files)
}

fn device_files(source: &Path, target: &Path) -> Vec<DeviceFile> {
    let kind = fs::metadata(source).map(|found| found.file_type());
    if kind.is_ok_and(|kind| kind.is_char_device() || kind.is_block_device()) {
        return vec![DeviceFile { source: source.to_owned(), target: target.to_owned() }];
    }
    let entries = fs::read_dir(source).into_iter().flatten().flatten();
    let real = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
    real.flat_map(|entry| device_files(&entry.path(), &target.join(entry.file_name()))).collect()
}
