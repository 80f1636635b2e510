//! Keeps the paths that a container's image declares with `VOLUME`, and at which its task mounts nothing.
//!
//! ```text
//! <task's directory>/<path, with % for />/data       what the container sees
//!                                         written    exists once the container has written a file there
//! .orphans/<path, with % for />                      of a task that the group no longer has
//! ```
//!
//! A volume that only has the image's files is made anew at each start, so that it follows the image.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Images declare these for speed, or for a read-only root. What is there is not worth tying an instance to its node.
const SCRATCH_PATHS: [&str; 6] = ["/tmp", "/var/tmp", "/run", "/var/run", "/var/cache", "/var/log"];
const DATA: &str = "data";
const WRITTEN: &str = "written";
/// Beside the tasks' directories. No task's name begins with a dot.
const ORPHANS: &str = ".orphans";
/// Copying the image's files into a volume rarely takes longer.
const FILL_TIME: Duration = Duration::from_secs(10);

/// The directory with the volumes of one task.
#[derive(Clone, Debug)]
pub struct ImageVolumes(pub PathBuf);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageData {
    #[default]
    NoVolume,
    Unwritten,
    Written,
}

impl ImageVolumes {
    /// What to mount at `target`. `None` if that is not to be kept. A task that is new takes over the orphan of that path,
    /// because it has probably only been renamed.
    pub(crate) fn path_for(&self, target: &Path) -> io::Result<Option<PathBuf>> {
        if SCRATCH_PATHS.iter().any(|scratch| target.starts_with(scratch)) {
            return Ok(None);
        }
        let name: String = target.iter().skip(1).map(|part| format!("%{}", part.to_string_lossy())).collect();
        move_unless_taken(&self.0.with_file_name(ORPHANS).join(&name), &self.0)?;
        Ok(Some(self.0.join(name).join(DATA)))
    }

    /// Fails if the container would start on an empty volume above or below a path that has data, and is no longer among
    /// the `targets` that are to be kept. Such an image has moved its `VOLUME`, and would look as if it had lost the data.
    pub(crate) fn check_not_moved(&self, targets: &[PathBuf]) -> io::Result<()> {
        let mut written = Vec::new();
        for volume in self.volumes()? {
            if is_written(&volume)? {
                let name = volume.file_name().unwrap_or_default().to_string_lossy().replace('%', "/");
                written.push((PathBuf::from(name), volume));
            }
        }
        let is_new = |target: &&PathBuf| written.iter().all(|(path, _)| path != *target);
        for (old, volume) in written.iter().filter(|(path, _)| !targets.contains(path)) {
            if let Some(new) = targets.iter().filter(is_new).find(|new| new.starts_with(old) || old.starts_with(new)) {
                return Err(io::Error::other(format!(
                    "the image has moved its VOLUME from {} to {}; go back to the previous image, or move the directory {} away on the node",
                    old.display(),
                    new.display(),
                    volume.display()
                )));
            }
        }
        Ok(())
    }

    /// Makes orphans of the data beside this directory that belongs to none of the group's `tasks`. Blocks.
    pub fn collect_orphans(&self, tasks: &[String]) -> io::Result<()> {
        for other in Self(self.0.with_file_name("")).volumes()? {
            let name = other.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with('.') || tasks.iter().any(|task| *task == name) {
                continue;
            }
            for volume in Self(other).volumes()? {
                if is_written(&volume)? {
                    move_unless_taken(&volume, &self.0.with_file_name(ORPHANS))?;
                }
            }
        }
        Ok(())
    }

    /// Blocks.
    pub fn examine(&self) -> io::Result<ImageData> {
        let mut found = ImageData::NoVolume;
        for volume in self.volumes()? {
            found = found.max(if is_written(&volume)? { ImageData::Written } else { ImageData::Unwritten });
        }
        Ok(found)
    }

    /// Only while no container uses them. Blocks.
    pub fn remove_unwritten(&self) -> io::Result<()> {
        for volume in self.volumes()? {
            if !is_written(&volume)? {
                fs::remove_dir_all(volume)?;
            }
        }
        Ok(())
    }

    fn volumes(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.path())).collect(),
        }
    }
}

/// Does nothing if the volume does not exist, or `directory` has one of its name.
fn move_unless_taken(volume: &Path, directory: &Path) -> io::Result<()> {
    let to = directory.join(volume.file_name().unwrap_or_default());
    if !volume.try_exists()? || to.try_exists()? {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    match fs::rename(volume, to) {
        // Another task of the group was quicker.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        moved => moved,
    }
}

fn is_written(volume: &Path) -> io::Result<bool> {
    if volume.join(WRITTEN).try_exists()? {
        return Ok(true);
    }
    let filled_at = volume.metadata()?.created().map(|created| created + FILL_TIME).ok();
    let mut directories = vec![volume.join(DATA)];
    while let Some(directory) = directories.pop() {
        // The container may remove what is being listed.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => directories.push(entry.path()),
                Ok(found) if found.is_file() && !is_of_image(&found, filled_at) => {
                    // Without the mark, a full disk only costs another search.
                    let _ = fs::write(volume.join(WRITTEN), "");
                    return Ok(true);
                }
                _ => {}
            }
        }
    }
    Ok(false)
}

/// A copy keeps the time of its original, which is before its own birth. Where births are not recorded, every file is data.
fn is_of_image(file: &Metadata, filled_at: Option<SystemTime>) -> bool {
    let (Ok(modified), Ok(created), Some(filled_at)) = (file.modified(), file.created(), filled_at) else {
        return false;
    };
    modified < created && created < filled_at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_with_a_file_of_the_container_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = ImageVolumes(directory.path().join("task"));
        assert_eq!(volumes.examine().unwrap(), ImageData::NoVolume);
        assert_eq!(volumes.path_for(Path::new("/var/log/nginx")).unwrap(), None);

        let [config, data] =
            ["/etc/app", "/var/lib/app"].map(|target| volumes.path_for(Path::new(target)).unwrap().unwrap());
        for volume in [&config, &data] {
            fs::create_dir_all(volume.join("inner")).unwrap();
            fs::File::create(volume.join("inner/copied")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        assert_eq!(volumes.examine().unwrap(), ImageData::Unwritten);

        fs::write(data.join("inner/rows"), "1").unwrap();
        assert_eq!(volumes.examine().unwrap(), ImageData::Written);
        volumes.remove_unwritten().unwrap();
        assert_eq!([config.exists(), data.join("inner/rows").exists()], [false, true]);

        let check =
            |targets: &[&str]| volumes.check_not_moved(&Vec::from_iter(targets.iter().map(PathBuf::from))).is_ok();
        assert!(check(&["/var/lib/app"]) && check(&["/var/lib", "/var/lib/app"]) && check(&["/srv"]));
        assert!(!check(&["/var/lib"]) && !check(&["/var/lib/app/18"]));

        let renamed = ImageVolumes(directory.path().join("renamed"));
        for (tasks, is_inherited) in [(["task", "renamed"], false), (["other", "renamed"], true)] {
            renamed.collect_orphans(&tasks.map(str::to_owned)).unwrap();
            let own = renamed.path_for(Path::new("/var/lib/app")).unwrap().unwrap();
            assert_eq!(own.join("inner/rows").exists(), is_inherited);
        }
    }
}
