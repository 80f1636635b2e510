//! Copies a task's files into a volume that tasks write to, and follows their later changes.
//!
//! A record in the volume has the digests of the files that were copied last. A file is replaced or removed only while it
//! still has that digest, so nothing that a task has written is lost. Tasks control both trees, so no link is followed.

use rustix::fs::{self, AtFlags, Dir, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

const RECORD: &str = ".meshctl-files";
const UNFINISHED: &str = ".meshctl-new";
const FILE_BYTES_MAX: u64 = 4 << 20;
const ENTRIES_MAX: usize = 4096;

type Digests = BTreeMap<PathBuf, String>;

pub(super) fn seed(source: &impl AsFd, volume: &Path) -> io::Result<()> {
    // Tasks that share the volume may start together.
    let lock = File::open(volume.parent().unwrap_or(volume))?;
    lock.lock()?;
    let volume = File::open(volume)?;
    let record = read(&volume, Path::new(RECORD)).ok();
    let before: Digests = record.and_then(|(json, _)| serde_json::from_slice(&json).ok()).unwrap_or_default();
    let is_untouched = |path: &Path| match read(&volume, path) {
        Ok((content, _)) => before.get(path) == Some(&digest(&content)),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };

    let paths = list(source)?;
    for path in before.keys().filter(|path| !paths.contains(path) && is_untouched(path)) {
        if let Ok(parent) = open(&volume, path.parent().unwrap_or(path)) {
            remove(&parent, Path::new(path.file_name().unwrap_or_default()))?;
        }
    }
    let mut after = Digests::new();
    for path in paths {
        let (content, metadata) = read(source, &path)?;
        let digest = digest(&content);
        if before.get(&path) != Some(&digest) && is_untouched(&path) {
            write(&volume, &path, &content, &metadata, metadata.mode() & 0o777)?;
        }
        after.insert(path, digest);
    }
    if after == before {
        return Ok(());
    }
    write(&volume, Path::new(RECORD), &serde_json::to_vec(&after)?, &volume.metadata()?, 0o600)
}

/// The paths of the files below a directory.
fn list(root: &impl AsFd) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut unread = vec![PathBuf::new()];
    let mut entries = 0;
    while let Some(path) = unread.pop() {
        let opened = open(root, &path)?;
        if !opened.metadata()?.is_dir() {
            files.push(path);
            continue;
        }
        for entry in Dir::new(opened)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if ![".", "..", RECORD].contains(&name.as_str()) {
                unread.push(path.join(name));
                entries += 1;
            }
            if entries > ENTRIES_MAX {
                return Err(io::Error::other(format!("there are more than {ENTRIES_MAX}")));
            }
        }
    }
    Ok(files)
}

fn read(root: &impl AsFd, path: &Path) -> io::Result<(Vec<u8>, Metadata)> {
    let file = open(root, path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("{} is not a file of at most 4 MiB", path.display())));
    }
    let mut content = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok((content, metadata))
}

/// New directories get the owner and mode of the volume.
fn write(volume: &File, path: &Path, content: &[u8], owner: &Metadata, mode: u32) -> io::Result<()> {
    let root = volume.metadata()?;
    let mut directory = volume.try_clone()?;
    for name in path.parent().into_iter().flatten() {
        let created = fs::mkdirat(&directory, name, Mode::RWXU);
        directory = open(&directory, Path::new(name)).map_err(|error| created.err().map_or(error, Into::into))?;
        if created.is_ok() {
            fchown(&directory, Some(root.uid()), Some(root.gid()))?;
            directory.set_permissions(root.permissions())?;
        }
    }
    remove(&directory, Path::new(UNFINISHED))?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut file = File::from(fs::openat(&directory, UNFINISHED, flags, Mode::RUSR)?);
    file.write_all(content)?;
    fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()?;
    Ok(fs::renameat(&directory, UNFINISHED, &directory, path.file_name().unwrap_or_default())?)
}

fn remove(directory: &File, name: &Path) -> io::Result<()> {
    match fs::unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        removed => Ok(removed?),
    }
}

/// Opens only files and directories: opening a device can have an effect.
fn open(root: &impl AsFd, path: &Path) -> io::Result<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let found = fs::openat2(root, Path::new(".").join(path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?;
    let found = File::from(found);
    let kind = found.metadata()?.file_type();
    if !kind.is_file() && !kind.is_dir() {
        return Err(io::Error::other(format!("{} is neither a file nor a directory", path.display())));
    }
    File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found)))
}

fn digest(content: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn files_follow_their_source_until_a_task_changes_them() {
        let root = tempfile::tempdir().unwrap();
        let [source, volume, outside] = ["source", "volume", "outside"].map(|name| root.path().join(name));
        for directory in [&source.join("deep"), &source.join("linked"), &volume, &outside] {
            fs::create_dir_all(directory).unwrap();
        }
        let names = ["deep/updated", "edited", "dropped", "edited and dropped", "deleted", "linked/file"];
        for name in names {
            fs::write(source.join(name), "1").unwrap();
        }
        std::os::unix::fs::symlink(&outside, volume.join("linked")).unwrap();
        seed(&File::open(&source).unwrap(), &volume).unwrap();

        fs::write(volume.join("edited"), "task").unwrap();
        fs::write(volume.join("edited and dropped"), "task").unwrap();
        fs::remove_file(volume.join("deleted")).unwrap();
        for name in &names[..2] {
            fs::write(source.join(name), "2").unwrap();
        }
        for name in &names[2..4] {
            fs::remove_file(source.join(name)).unwrap();
        }
        seed(&File::open(&source).unwrap(), &volume).unwrap();
        let contents = names.map(|name| fs::read_to_string(volume.join(name)).unwrap_or_default());
        assert_eq!(contents, ["2", "task", "", "task", "", ""]);
    }
}
