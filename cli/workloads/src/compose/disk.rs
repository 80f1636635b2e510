//! The user's files, for the translation.

use compose::{Entry, Files, Owner};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// More than can be sent along.
const NAMES_MAX: usize = 1000;

pub(super) struct Disk;

impl Files for Disk {
    fn read(&self, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String> {
        let mut content = Vec::new();
        match File::open(path).and_then(|file| file.take(bytes_max as u64 + 1).read_to_end(&mut content)) {
            Ok(length) if length > bytes_max => Err(format!("a file may have {} MiB", bytes_max >> 20)),
            Ok(_) => Ok(content),
            Err(error) => Err(error.to_string()),
        }
    }

    fn inspect(&self, path: &Path, follows_link: bool) -> Result<Entry, String> {
        match inspect(path, follows_link) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Entry::Missing),
            result => result.map_err(|error| format!("failed to read {}: {error}", path.display())),
        }
    }
}

fn inspect(path: &Path, follows_link: bool) -> io::Result<Entry> {
    let metadata = if follows_link { fs::metadata(path)? } else { fs::symlink_metadata(path)? };
    let owner = Owner { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() };
    if !metadata.is_dir() {
        return Ok(if metadata.is_file() { Entry::File(owner) } else { Entry::Special });
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(path)?.take(NAMES_MAX) {
        names.push(entry?.file_name().into_string().map_err(|_| io::Error::other("a name in it is not UTF-8"))?);
    }
    Ok(Entry::Directory(owner, names))
}
