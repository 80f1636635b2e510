//! Copies a task's files into a volume that tasks write to, and follows their later changes.
//!
//! A record in the volume has the digests of the files that were copied last. A file is replaced or removed only while it
//! still has that digest, so nothing that a task has written is lost. Tasks control both trees, so no link is followed.
//! A change that conflicts with what a task has written is reported, and tried again at the next start.

use rustix::fs::{self, AtFlags, Dir, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const RECORD: &str = ".meshctl-files";
const UNFINISHED: &str = ".meshctl-new";
const FILE_BYTES_MAX: u64 = 4 << 20;
const ENTRIES_MAX: usize = 4096;
const CONFLICTS_SHOWN_MAX: usize = 5;
/// A preview runs in the agent, where the task's limits do not apply.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(5);

type Digests = BTreeMap<PathBuf, String>;

/// What the volume has at a path.
enum Found {
    /// Nothing, or only empty directories and copies that are about to be removed.
    Free,
    /// With its digest.
    File(String),
    /// Anything else that a task has put at, above or below the path.
    Occupied,
}

enum Action {
    Keep,
    Write,
    Remove,
    Conflict,
}

#[derive(Default)]
struct Changes {
    removals: BTreeSet<PathBuf>,
    writes: Vec<PathBuf>,
    conflicts: Vec<PathBuf>,
    /// `None` if it stays the same.
    record: Option<Digests>,
}

#[derive(Default)]
struct Tree {
    files: BTreeSet<PathBuf>,
    /// Each comes after its parent.
    directories: Vec<PathBuf>,
}

/// Returns a warning if there are conflicts.
pub(super) fn seed(source: &impl AsFd, volume: &Path) -> io::Result<Option<String>> {
    // Tasks that share the volume may start together.
    let lock = File::open(volume.parent().unwrap_or(volume))?;
    lock.lock()?;
    let volume = File::open(volume)?;
    let changes = plan(source, &volume, Duration::MAX)?;
    for path in &changes.removals {
        remove(&volume, path, AtFlags::empty())?;
    }
    for path in &changes.writes {
        // The kernel removes only empty directories, which protects what a task has written since the plan.
        for directory in list(&volume, path).unwrap_or_default().directories.iter().rev() {
            remove(&volume, directory, AtFlags::REMOVEDIR)?;
        }
        let (content, metadata) = read(source, path)?;
        write(&volume, path, &content, &metadata, metadata.mode() & 0o777)?;
    }
    if let Some(record) = &changes.record {
        write(&volume, Path::new(RECORD), &serde_json::to_vec(record)?, &volume.metadata()?, 0o600)?;
    }
    Ok(warning(&changes.conflicts))
}

/// The warning that [`seed`] would return. Changes nothing.
pub(crate) fn preview(source: &impl AsFd, volume: &Path) -> io::Result<Option<String>> {
    Ok(warning(&plan(source, &File::open(volume)?, PREVIEW_TIMEOUT)?.conflicts))
}

/// `copied` is the digest in the record, and `wanted` that of the source.
fn decide(copied: Option<&String>, wanted: Option<&String>, found: &Found) -> Action {
    match found {
        _ if copied == wanted => Action::Keep,
        Found::Free if wanted.is_some() => Action::Write,
        Found::Free => Action::Keep,
        Found::File(digest) if Some(digest) == wanted => Action::Keep,
        Found::File(digest) if Some(digest) != copied => Action::Conflict,
        Found::File(_) if wanted.is_some() => Action::Write,
        Found::File(_) => Action::Remove,
        Found::Occupied => Action::Conflict,
    }
}

fn plan(source: &impl AsFd, volume: &File, timeout: Duration) -> io::Result<Changes> {
    let began = Instant::now();
    let record = read(volume, Path::new(RECORD)).ok();
    let before: Digests = record.and_then(|(json, _)| serde_json::from_slice(&json).ok()).unwrap_or_default();
    let files = list(source, Path::new(""))?.files;
    let mut changes = Changes::default();
    let mut after = Digests::new();
    // Removals come first, because they make room where a file replaces a directory, or a directory a file.
    for path in before.keys().filter(|path| !files.contains(*path)).chain(&files) {
        if began.elapsed() > timeout {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let copied = before.get(path);
        let mut wanted = if files.contains(path) { Some(digest(&read(source, path)?.0)) } else { None };
        match decide(copied, wanted.as_ref(), &inspect(volume, path, &changes.removals)) {
            Action::Keep if wanted.is_some() && has_become_program(source, volume, path) => {
                changes.writes.push(path.clone())
            }
            Action::Keep => {}
            Action::Write => changes.writes.push(path.clone()),
            Action::Remove => {
                changes.removals.insert(path.clone());
            }
            Action::Conflict => {
                changes.conflicts.push(path.clone());
                // An update stays due. A file that the source no longer has now belongs to the task.
                wanted = wanted.and(copied.cloned());
            }
        }
        if let Some(digest) = wanted {
            after.insert(path.clone(), digest);
        }
    }
    changes.record = (after != before).then_some(after);
    Ok(changes)
}

/// Other differences of modes and owners stay, because entry points set them.
fn has_become_program(source: &impl AsFd, volume: &File, path: &Path) -> bool {
    let Ok((wanted, of_source)) = read(source, path) else { return false };
    of_source.mode() & 0o100 != 0
        && read(volume, path).is_ok_and(|(content, of_copy)| content == wanted && of_copy.mode() & 0o100 == 0)
}

fn inspect(volume: &File, path: &Path, removals: &BTreeSet<PathBuf>) -> Found {
    match read(volume, path) {
        Ok((content, _)) => Found::File(digest(&content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Found::Free,
        Err(error)
            if error.kind() == io::ErrorKind::NotADirectory && removals.iter().any(|file| path.starts_with(file)) =>
        {
            Found::Free
        }
        Err(_) if list(volume, path).is_ok_and(|tree| tree.files.is_subset(removals)) => Found::Free,
        Err(_) => Found::Occupied,
    }
}

/// `meshctl compose up` recognizes the event by its first words.
fn warning(conflicts: &[PathBuf]) -> Option<String> {
    if conflicts.is_empty() {
        return None;
    }
    let shown = conflicts.iter().take(CONFLICTS_SHOWN_MAX);
    let mut names: Vec<_> =
        shown.map(|path| format!("`{:.100}`", path.to_string_lossy().replace(char::is_control, "?"))).collect();
    if conflicts.len() > names.len() {
        names.push(format!("and {} more", conflicts.len() - names.len()));
    }
    let advice = "to get the new files, move that data away and restart the task";
    Some(format!("Not updated in the volume: {}, where a task has written data; {advice}", names.join(", ")))
}

/// What is at and below `start`, as paths from `root`.
fn list(root: &impl AsFd, start: &Path) -> io::Result<Tree> {
    let mut tree = Tree::default();
    let mut unread = vec![start.to_owned()];
    let mut entries = 0;
    while let Some(path) = unread.pop() {
        let opened = open(root, &path)?;
        if !opened.metadata()?.is_dir() {
            tree.files.insert(path);
            continue;
        }
        for entry in Dir::new(opened)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "." && name != ".." && path.join(&name) != Path::new(RECORD) {
                unread.push(path.join(name));
                entries += 1;
            }
            if entries > ENTRIES_MAX {
                return Err(io::Error::other(format!("there are more than {ENTRIES_MAX}")));
            }
        }
        tree.directories.push(path);
    }
    Ok(tree)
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
    remove(&directory, Path::new(UNFINISHED), AtFlags::empty())?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut file = File::from(fs::openat(&directory, UNFINISHED, flags, Mode::RUSR)?);
    file.write_all(content)?;
    fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()?;
    Ok(fs::renameat(&directory, UNFINISHED, &directory, path.file_name().unwrap_or_default())?)
}

fn remove(root: &File, path: &Path, flags: AtFlags) -> io::Result<()> {
    let parent = open(root, path.parent().unwrap_or(path))?;
    match fs::unlinkat(parent, path.file_name().unwrap_or_default(), flags) {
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

    /// Seeds the volume with files that contain their own paths, and returns the warning.
    fn send(volume: &Path, paths: &[&str]) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        for path in paths {
            let file = directory.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, path).unwrap();
        }
        fs::create_dir_all(volume).unwrap();
        let source = File::open(directory.path()).unwrap();
        let warning = preview(&source, volume).unwrap();
        assert_eq!(seed(&source, volume).unwrap(), warning);
        warning
    }

    #[test]
    fn files_and_directories_replace_each_other() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("volume");
        // The second step leaves `a/b` behind as an empty directory.
        for path in ["a/b/c", "a/d", "a", "a/b/c"] {
            assert_eq!(send(&volume, &[path]), None);
            assert_eq!(fs::read_to_string(volume.join(path)).unwrap(), path);
        }
    }

    #[test]
    fn a_conflict_keeps_the_data_and_is_reported_until_it_is_resolved() {
        for (old, written, new) in [("a/b", "a/own", "a"), ("a/b", "a/b", "a"), ("a", "a", "a/b"), ("b", "a", "a")] {
            let root = tempfile::tempdir().unwrap();
            let volume = root.path().join("volume");
            send(&volume, &[old]);
            fs::write(volume.join(written), "task").unwrap();
            for _ in 0..2 {
                assert!(send(&volume, &[new]).unwrap().contains(&format!("`{new}`")));
                assert_eq!(fs::read_to_string(volume.join(written)).unwrap(), "task");
            }
            fs::remove_file(volume.join(written)).unwrap();
            assert_eq!(send(&volume, &[new]), None);
            assert_eq!(fs::read_to_string(volume.join(new)).unwrap(), new);
        }
    }
}
