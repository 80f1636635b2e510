//! Stubs for a container whose network and `resolv.conf` its engine makes. Neither exists before the start, and programs such
//! as nginx read the file once, in their first milliseconds.
//!
//! Docker writes its file even if another is mounted in its place. So the container gets a file of ours, and whoever opens that
//! waits until it has Docker's text with the stubs. With another engine, its own file is changed just after the start.

use super::relay::{Attachment, Upstreams};
use super::{Stubs, logged, resolv_conf, start};
use crate::task::spec::TaskSpec;
use daemon::complain;
use docker_client::{ContainerSpec, Engine, Mount, MountKind, Network, Status};
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 64 << 10;

pub(in crate::supervisor) enum EngineFile {
    Unchanged,
    ChangedAfterStart,
    Replaced {
        /// Its readers wait until it is closed.
        ours: File,
        /// Where Docker has a directory for each container.
        containers: PathBuf,
    },
}

impl EngineFile {
    /// May add a mount to the container.
    pub async fn prepare(engine: &Engine, spec: &TaskSpec, container: &mut ContainerSpec) -> Self {
        let is_engines = match &container.network {
            Network::Host | Network::Engine(_) => true,
            Network::Named(name, _) => !name.contains(':'),
            Network::None | Network::Namespace(_) | Network::Sandbox(_) => false,
        };
        let mut targets = container
            .mounts
            .iter()
            .map(|mount| &mount.target)
            .chain(container.volumes.iter().map(|volume| &volume.target));
        if spec.cluster_dns.is_none()
            || !is_engines
            || targets.any(|target| Path::new(target) == Path::new(resolv_conf::PATH))
        {
            return Self::Unchanged;
        }

        // Another runtime may open the file itself, and SELinux would want a label on it.
        let info = engine.info().await.unwrap_or_default();
        let containers = Path::new(info["DockerRootDir"].as_str().unwrap_or("/nonexistent")).join("containers");
        let is_runc = container.runtime.as_deref().or(info["DefaultRuntime"].as_str()) == Some("runc");
        if !is_runc
            || !containers.is_dir()
            || info["SecurityOptions"].to_string().contains("selinux")
            || engine.version.name.contains("Podman")
        {
            return Self::ChangedAfterStart;
        }
        let source = spec.dirs.control.join("resolv.conf");
        match create_held(&source) {
            Ok(ours) => {
                let kind = MountKind::Bind { source, propagation: None };
                container.mounts.push(Mount {
                    kind,
                    target: resolv_conf::PATH.to_owned(),
                    read_only: container.readonly_rootfs,
                });
                Self::Replaced { ours, containers }
            }
            Err(error) => {
                complain!("failed to hold back the container's resolv.conf, so its first lookups may fail: {error}");
                Self::ChangedAfterStart
            }
        }
    }

    pub fn serve(self, spec: &TaskSpec, network: &Network, container: &Status) -> Option<Stubs> {
        let process = Path::new("/proc").join(container.pid.to_string());
        let netns = (*network != Network::Host).then(|| process.join("ns/net"));
        let attachment = matches!(network, Network::Engine(_)).then(|| Attachment::awaited_in(&spec.dirs.control));
        match self {
            Self::Replaced { ours, containers } if container.running => {
                let of_engine = containers.join(&container.id).join("resolv.conf");
                logged(copy_with_stubs(spec, netns.as_deref(), attachment, &of_engine, &ours))
            }
            Self::ChangedAfterStart => {
                // A sandbox such as gVisor would not reach the stubs.
                let path = Path::new(&container.resolv_conf_path);
                let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
                if !container.resolv_conf_path.contains(&container.id)
                    || identity(path)? != identity(&process.join("root/etc/resolv.conf"))?
                {
                    return None;
                }
                logged(
                    File::options()
                        .write(true)
                        .open(path)
                        .and_then(|file| copy_with_stubs(spec, netns.as_deref(), attachment, path, &file)),
                )
            }
            Self::Replaced { .. } | Self::Unchanged => None,
        }
    }
}

/// It has the node's text, in case the engine's cannot be read.
fn create_held(path: &Path) -> io::Result<File> {
    let file = File::create(path)?;
    file.write_all_at(&fs::read(resolv_conf::PATH).unwrap_or_default(), 0)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    syscalls::isolation::hold_back_readers(&file)?;
    Ok(file)
}

/// Without stubs, the text is copied as it is.
fn copy_with_stubs(
    spec: &TaskSpec,
    netns: Option<&Path>,
    attachment: Option<Attachment>,
    from: &Path,
    to: &File,
) -> io::Result<Option<Stubs>> {
    let mut text = String::new();
    File::open(from)?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    let mut stubs = None;
    if let Some((cluster, listed)) = spec.cluster_dns.as_ref().zip(resolv_conf::nameservers(&text))
        && let Some((started, changed)) =
            logged(start(spec, cluster, netns, &text, Upstreams { listed, follows_node: false }, attachment))
    {
        stubs = Some(started);
        text = changed;
    }
    to.write_all_at(text.as_bytes(), 0)?;
    to.set_len(text.len() as u64)?;
    Ok(stubs)
}
