//! The data directory of `meshctl dev`: where it is, whether it may be emptied, and its removal.

use anyhow::{Context, Result, ensure};
use nix::unistd::{AccessFlags, access, geteuid};
use std::fs::{self, DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

const ROOT_DEFAULT: &str = "/var/lib/meshctl/dev";

/// The file that marks a directory which `dev` may empty.
const MARKER_FILE: &str = "emptied-by-meshctl-dev";

const PRIVATE: u32 = 0o700;

pub struct DataDir {
    path: PathBuf,
    /// It is in the directory for temporary files, and is itself removed at the end.
    is_temporary: bool,
}

impl DataDir {
    /// Takes the requested directory, or else the default one of this user.
    pub fn claim(requested: Option<&Path>) -> Result<Self> {
        let lasting = requested.or_else(|| Some(Path::new(ROOT_DEFAULT)).filter(|path| is_usable_by_root(path)));
        let path = match lasting {
            // The node's daemons and tasks have other working directories.
            Some(path) => std::path::absolute(path).context("data_dir: invalid path")?,
            None => private_directory(&temporary_files(), geteuid().as_raw())?,
        };
        mark(&path)?;
        Ok(Self { path, is_temporary: lasting.is_none() })
    }

    pub fn agent(&self) -> PathBuf {
        self.path.join("agent")
    }

    pub fn server(&self) -> PathBuf {
        self.path.join("server")
    }

    pub fn https(&self) -> PathBuf {
        self.path.join("https")
    }

    /// Removes what a run has written.
    pub fn empty(&self) -> Result<()> {
        for part in [self.agent(), self.server(), self.https()].iter().filter(|part| part.exists()) {
            fs::remove_dir_all(part).with_context(|| format!("data_dir: failed to empty {}", part.display()))?;
        }
        Ok(())
    }

    /// Removes a temporary directory. Any other stays, with its mark.
    pub fn release(self) -> Result<()> {
        if !self.is_temporary {
            return Ok(());
        }
        fs::remove_dir_all(&self.path).with_context(|| format!("data_dir: failed to remove {}", self.path.display()))
    }
}

/// A container's file system may be read-only even for root.
fn is_usable_by_root(path: &Path) -> bool {
    geteuid().is_root() && path.ancestors().find(|path| path.exists()).is_some_and(is_writable)
}

fn is_writable(directory: &Path) -> bool {
    access(directory, AccessFlags::W_OK | AccessFlags::X_OK).is_ok()
}

/// `TMPDIR` may have been inherited from another user.
fn temporary_files() -> PathBuf {
    let configured = std::env::temp_dir();
    if configured.is_absolute() && is_writable(&configured) { configured } else { PathBuf::from("/tmp") }
}

/// The user's directory in `parent`, which all users share: the one that a killed run has left, or else a new one.
///
/// Anybody can take the usual name first. The directory then gets a random suffix, and is recognized by its owner.
fn private_directory(parent: &Path, uid: u32) -> Result<PathBuf> {
    let name = format!("meshctl-dev-{uid}");
    let usual = parent.join(&name);
    let prefix = format!("{name}.");

    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let suffixed = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    let mut candidates = suffixed.map(|entry| entry.path()).chain([usual.clone()]);
    if let Some(existing) = candidates.find(|path| is_private(path, uid)) {
        return Ok(existing);
    }

    let created = match DirBuilder::new().mode(PRIVATE).create(&usual) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => tempfile::Builder::new()
            .prefix(&prefix)
            .permissions(Permissions::from_mode(PRIVATE))
            .tempdir_in(parent)
            .map(tempfile::TempDir::keep),
        created => created.map(|()| usual),
    };
    created.with_context(|| {
        format!("data_dir: failed to create a directory in {}; choose another with -data-dir", parent.display())
    })
}

/// Whether this is a directory, not a link to one, that belongs to the user and is closed to all others.
fn is_private(path: &Path, uid: u32) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0)
}

/// Marks the directory as belonging to `dev`, and rejects one with other contents.
fn mark(path: &Path) -> Result<()> {
    let has_files = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    ensure!(
        !has_files || path.join(MARKER_FILE).exists(),
        "data_dir: {} has files that `meshctl dev` did not create; specify another directory",
        path.display()
    );
    fs::create_dir_all(path)
        .and_then(|()| fs::write(path.join(MARKER_FILE), ""))
        .with_context(|| format!("data_dir: failed to write to {}; choose another with -data-dir", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_data_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        mark(dir.path()).unwrap();
        mark(dir.path()).unwrap();
        fs::remove_file(dir.path().join(MARKER_FILE)).unwrap();
        fs::create_dir(dir.path().join("server")).unwrap();
        assert!(mark(dir.path()).unwrap_err().to_string().starts_with("data_dir: "));
    }

    #[test]
    fn the_next_run_finds_the_private_directory_again() {
        let shared = tempfile::tempdir().unwrap();
        let uid = geteuid().as_raw();
        let first = private_directory(shared.path(), uid).unwrap();
        assert_eq!(first, shared.path().join(format!("meshctl-dev-{uid}")));
        assert!(is_private(&first, uid));
        assert_eq!(private_directory(shared.path(), uid).unwrap(), first);
    }

    #[test]
    fn a_directory_of_another_user_is_avoided() {
        let shared = tempfile::tempdir().unwrap();
        let other = geteuid().as_raw() + 1;
        let taken = shared.path().join(format!("meshctl-dev-{other}"));
        DirBuilder::new().mode(PRIVATE).create(&taken).unwrap();
        assert_ne!(private_directory(shared.path(), other).unwrap(), taken);
    }

    #[test]
    fn links_and_open_directories_are_avoided_and_the_substitute_is_found_again() {
        let shared = tempfile::tempdir().unwrap();
        let uid = geteuid().as_raw();
        let target = shared.path().join("target");
        DirBuilder::new().mode(PRIVATE).create(&target).unwrap();
        let link = shared.path().join(format!("meshctl-dev-{uid}"));
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let open = shared.path().join(format!("meshctl-dev-{uid}.open"));
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, Permissions::from_mode(0o777)).unwrap();

        let chosen = private_directory(shared.path(), uid).unwrap();
        assert!(![target, link, open].contains(&chosen) && is_private(&chosen, uid), "{}", chosen.display());
        assert_eq!(private_directory(shared.path(), uid).unwrap(), chosen);
    }
}
