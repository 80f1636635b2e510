//! The user's files, as the caller provides them.

use crate::problem::{Position, Result};
use std::path::{Component, Path, PathBuf};

/// Errors are the operating system's messages.
pub trait Files {
    /// Fails for a file of more than `bytes_max`.
    fn read(&self, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String>;
    /// Does not follow a link at the end of the path, unless `follows_link`.
    fn inspect(&self, path: &Path, follows_link: bool) -> Result<Entry, String>;
}

pub enum Entry {
    Missing,
    File(Owner),
    /// With the names in it.
    Directory(Owner, Vec<String>),
    /// A link, a socket, a pipe or a device.
    Special,
}

#[derive(Clone, Copy, Debug)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

const TEXT_BYTES_MAX: usize = 1 << 20;

/// `at` is what names the file.
pub(crate) fn read_text(files: &dyn Files, path: &Path, at: &Position) -> Result<String> {
    let failed = |reason: String| at.problem(format!("failed to read {}: {reason}", path.display()));
    let bytes = files.read(path, TEXT_BYTES_MAX).map_err(failed)?;
    let text = usertext::encoding::decode(&bytes).map_err(|error| failed(error.to_string()))?;
    if text.contains('\0') {
        return Err(failed("it is not a text file; save it as UTF-8".to_owned()));
    }
    Ok(usertext::encoding::normalize(&text).into_owned())
}

pub(crate) fn exists(files: &dyn Files, path: &Path) -> bool {
    !matches!(files.inspect(path, true), Ok(Entry::Missing))
}

/// Joins the paths, and removes `.` and `..`.
pub(crate) fn join(directory: &Path, path: impl AsRef<Path>) -> PathBuf {
    let mut joined = PathBuf::new();
    for component in directory.join(path).components() {
        if component == Component::ParentDir {
            joined.pop();
        } else {
            joined.push(component);
        }
    }
    joined
}

/// How `path` is reached from `directory`. Both are absolute.
pub(crate) fn relative(directory: &Path, path: &Path) -> String {
    let common = directory.ancestors().enumerate().find_map(|(up, base)| Some((up, path.strip_prefix(base).ok()?)));
    match common.unwrap_or((0, path)) {
        (0, rest) => format!("./{}", rest.display()),
        (up, rest) => format!("{}{}", "../".repeat(up), rest.display()),
    }
}
