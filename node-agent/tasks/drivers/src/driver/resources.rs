//! Resources of the node for a task: volumes at the paths of its `volume_mount` blocks, device files,
//! and cores.

use crate::driver::{Launch, PrepareError};
use crate::task::spec::VolumeBind;
use model::{VolumeKind, VolumeMount, validation};
use nix::sys::statvfs::{FsFlags, statvfs};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The task's volumes: the node's current host volumes, and those that the agent has mounted. `resolve` replaces
/// `${…}`.
pub(crate) fn volumes(launch: &Launch<'_>, resolve: &dyn Fn(&str) -> String) -> Result<Vec<VolumeBind>, PrepareError> {
    let requests = launch.alloc.task_group().map(|group| &group.volumes);
    let is_csi = |mount: &&VolumeMount| {
        let mut requests = requests.into_iter().flatten();
        requests.any(|request| request.name == mount.volume && request.kind == VolumeKind::Csi)
    };
    let of_node = launch.task.volume_mounts.iter().filter(|mount| !is_csi(mount));
    let binds = of_node.map(|mount| host_volume(launch, mount)).chain(launch.binds.iter().cloned().map(Ok));
    binds.map(|bind| bind.and_then(|bind| resolve_target(launch, bind, resolve))).collect()
}

/// The volume with its interpolated destination, which may be below one of the task's directories.
fn resolve_target(
    launch: &Launch<'_>,
    bind: VolumeBind,
    resolve: &dyn Fn(&str) -> String,
) -> Result<VolumeBind, PrepareError> {
    let written = bind.target.display().to_string();
    let target = resolve(&written);
    match validation::absolute_path(&target) {
        Ok(()) => Ok(VolumeBind { target: PathBuf::from(target), ..bind }),
        Err(reason) => {
            let task = launch.task.name.clone();
            let problem = format!("has an invalid destination: {reason}");
            Err(PrepareError::Volume { task, volume: written, problem })
        }
    }
}

fn host_volume(launch: &Launch<'_>, mount: &VolumeMount) -> Result<VolumeBind, PrepareError> {
    let invalid = |problem: String| PrepareError::Volume {
        task: launch.task.name.clone(),
        volume: mount.volume.clone(),
        problem,
    };
    let group = launch.alloc.task_group();
    let request = group.and_then(|group| group.volumes.iter().find(|volume| volume.name == mount.volume));
    let request = request.ok_or_else(|| invalid("is not declared in the group".to_owned()))?;
    let source = request.source_of(launch.alloc.slot);
    let inventory = &launch.node.inventory;
    let configured = inventory.volumes.get(&source).map(|volume| (&volume.path, volume.read_only));
    let dynamic = inventory.dynamic_volumes.get(&source);
    let dynamic = dynamic.filter(|volume| volume.namespace == launch.alloc.job_id().namespace());
    let (path, read_only) = configured.or(dynamic.map(|volume| (&volume.path, false))).ok_or_else(|| {
        invalid(format!("needs host volume `{source}`, which this node does not have; create it or add it to the agent's configuration, or stop the job"))
    })?;
    let read_only = read_only || mount.read_only || !request.writes();
    volume_problem(Path::new(path), read_only).map_or(Ok(()), |problem| Err(invalid(problem)))?;
    Ok(VolumeBind {
        source: PathBuf::from(path),
        target: PathBuf::from(&mount.destination),
        read_only,
        sharing: mount.propagation.into(),
    })
}

/// Why a directory of the node cannot be used as requested by any user, if so.
fn volume_problem(dir: &Path, read_only: bool) -> Option<String> {
    match statvfs(dir) {
        Err(errno) => {
            Some(format!("has host path {}, which is not accessible: {errno}; create that directory", dir.display()))
        }
        Ok(found) if !read_only && found.flags().contains(FsFlags::ST_RDONLY) => Some(format!(
            "has host path {}, which is on a read-only file system; remount it read-write, or set `read_only = true`",
            dir.display()
        )),
        Ok(_) => None,
    }
}

/// Device files for the task; the ids of a node's devices are their paths.
pub(crate) fn devices(launch: &Launch<'_>) -> Vec<PathBuf> {
    let grants = launch.alloc.grants.as_deref().into_iter();
    let granted = grants.flat_map(|grants| grants.devices_of(&launch.task.name));
    granted.flat_map(|granted| granted.units.iter().map(PathBuf::from)).collect()
}

/// The task's reserved cores, or the shared ones; `None` for all.
pub(crate) fn cpuset(launch: &Launch<'_>) -> Option<String> {
    let reserved = launch.alloc.grants.as_ref().and_then(|grants| grants.cores_of(&launch.task.name));
    reserved.or(launch.shared_cores).filter(|cores| !cores.is_empty()).map(core_list)
}

/// Formats a list of cores for the kernel, such as `0-3,6`.
pub fn core_list(cores: &BTreeSet<u16>) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for core in cores {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == *core => *last = *core,
            _ => runs.push((*core, *core)),
        }
    }
    let texts =
        runs.iter().map(|(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") });
    texts.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_are_listed_in_runs() {
        for (cores, expect) in [(&[][..], ""), (&[3], "3"), (&[0, 1, 2, 3, 6], "0-3,6"), (&[1, 3, 4], "1,3-4")] {
            assert_eq!(core_list(&cores.iter().copied().collect()), expect);
        }
    }
}
