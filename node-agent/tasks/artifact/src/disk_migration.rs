//! Transfers an allocation's persistent directories to another node as a tar archive.
//!
//! Neither side trusts the other. A task may still be running and replace directories by links, so
//! packing uses file descriptors and follows no links. The archive is unpacked into an empty directory,
//! with links last, so that nothing is written through one.

use crate::archive::entry_error;
use crate::archive::header_limit::HeaderLimit;
use crate::{ArtifactError, Beneath, BeneathError};
use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{Mode, SFlag, fstatat};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{lchown, symlink};
use std::path::{Component, Path, PathBuf};
use tar::{Builder, EntryType, Header};

/// Set-user-ID and set-group-ID bits are dropped: another node must not be able to create privileged
/// programs.
const NOT_KEPT: u32 = 0o6000;

/// Maximum directory depth; each level uses stack and an open file.
const DEPTH_MAX: usize = 128;

/// Maximum size of data before an entry; enough for over a million holes in a sparse file.
const PREAMBLE_MIB_MAX: u64 = 32;

/// Writes these directories below `root` to an archive. A missing one counts as empty.
pub fn pack(root: &Path, parts: &[PathBuf], to: impl Write) -> io::Result<()> {
    let root = Beneath::open(root).map_err(io::Error::other)?;
    let mut tar = Builder::new(to);
    for part in parts {
        match root.directory(part, false, None) {
            Ok(dir) => pack_dir(&mut tar, dir, part)?,
            Err(BeneathError::Link(_)) => {}
            Err(BeneathError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    tar.into_inner()?.flush()
}

fn pack_dir(tar: &mut Builder<impl Write>, dir: OwnedFd, path: &Path) -> io::Result<()> {
    if path.components().count() > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    let mut header = header(&File::from(dir.try_clone()?), EntryType::Directory)?;
    tar.append_data(&mut header, path, io::empty())?;
    for entry in Dir::from_fd(dir.try_clone()?)?.iter() {
        let entry = entry?;
        let name = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
        if name != Path::new(".") && name != Path::new("..") {
            pack_entry(tar, &dir, name, &path.join(name))?;
        }
    }
    Ok(())
}

/// Adds one entry. Sockets, pipes, devices and files that have just been deleted are skipped.
fn pack_entry(tar: &mut Builder<impl Write>, dir: &OwnedFd, name: &Path, path: &Path) -> io::Result<()> {
    let Ok(found) = fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW) else { return Ok(()) };
    let open =
        |more: OFlag| openat(dir, name, OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | more, Mode::empty());
    match SFlag::from_bits_truncate(found.st_mode & SFlag::S_IFMT.bits()) {
        SFlag::S_IFLNK => {
            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::Symlink);
            header.set_uid(found.st_uid.into());
            header.set_gid(found.st_gid.into());
            header.set_mode(0o777);
            header.set_size(0);
            tar.append_link(&mut header, path, Path::new(&readlinkat(dir, name)?))
        }
        SFlag::S_IFDIR => match open(OFlag::O_DIRECTORY) {
            Ok(inner) => pack_dir(tar, inner, path),
            Err(errno) => unless_gone(errno),
        },
        SFlag::S_IFREG => match open(OFlag::O_NONBLOCK) {
            Ok(file) => tar.append_file(path, &mut File::from(file)),
            Err(errno) => unless_gone(errno),
        },
        _ => Ok(()),
    }
}

fn unless_gone(errno: Errno) -> io::Result<()> {
    if matches!(errno, Errno::ENOENT | Errno::ELOOP | Errno::ENOTDIR) { Ok(()) } else { Err(errno.into()) }
}

fn header(of: &File, kind: EntryType) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_metadata(&of.metadata()?);
    header.set_entry_type(kind);
    header.set_size(0);
    Ok(header)
}

/// Unpacks an archive of at most `bytes_max` bytes into the new directory `tree`, keeping the owners.
/// Returns the number of bytes read.
pub fn unpack(from: impl Read, bytes_max: u64, tree: &Path) -> Result<u64, ArtifactError> {
    let make = |source| ArtifactError::Io { action: "create", path: tree.to_owned(), source };
    fs::create_dir(tree).map_err(make)?;
    let mut from = from.take(bytes_max.saturating_add(1));
    let unpacked = unpack_entries(&mut from, tree);
    // An archive that was cut off at the limit fails with an arbitrary error, so report the limit instead.
    if from.limit() == 0 {
        return Err(ArtifactError::TooLarge { what: "the disk", bytes: bytes_max });
    }
    unpacked.map(|()| bytes_max.saturating_add(1) - from.limit())
}

fn unpack_entries(from: &mut impl Read, tree: &Path) -> Result<(), ArtifactError> {
    let archive_error = |error: io::Error| ArtifactError::Archive(error.to_string());
    let allowance = HeaderLimit::of_mib(PREAMBLE_MIB_MAX);
    let mut archive = allowance.over(from);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    archive.set_mask(NOT_KEPT);
    archive.set_overwrite(false);
    let mut links = Vec::new();
    let mut entries = archive.entries().map_err(archive_error)?;
    while let Some(entry) = allowance.next(&mut entries) {
        let mut entry = entry.map_err(archive_error)?;
        let name = inside(&entry.path().map_err(archive_error)?)?;
        let path = tree.join(&name);
        // No links exist yet, so every parent is a directory, or the archive is invalid.
        path.parent().map_or(Ok(()), fs::create_dir_all).map_err(archive_error)?;
        match entry.header().entry_type() {
            EntryType::Directory | EntryType::Regular | EntryType::GNUSparse => {
                entry.unpack(&path).map_err(archive_error)?;
            }
            EntryType::Symlink => {
                let target = entry.link_name().map_err(archive_error)?.unwrap_or_default().into_owned();
                let owner =
                    (entry.header().uid().map_err(archive_error)?, entry.header().gid().map_err(archive_error)?);
                links.push((path, target, owner));
            }
            _ => return Err(entry_error(&name, "is not a file, a directory or a symbolic link")),
        }
    }
    let id = |id: u64| u32::try_from(id).ok();
    let link = |(path, target, (uid, gid)): (PathBuf, PathBuf, (u64, u64))| {
        symlink(target, &path).and_then(|()| lchown(&path, id(uid), id(gid)))
    };
    links.into_iter().try_for_each(link).map_err(archive_error)
}

fn inside(name: &Path) -> Result<PathBuf, ArtifactError> {
    let is_inside = name.components().all(|part| matches!(part, Component::Normal(_)));
    if is_inside && name.components().next().is_some() {
        return Ok(name.to_owned());
    }
    Err(entry_error(name, "escapes the destination directory"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use tar::{Archive, GnuExtSparseHeader};

    const LIMIT: u64 = 1 << 20;

    fn parts() -> [PathBuf; 3] {
        ["alloc/data", "web/local", "gone/local"].map(PathBuf::from)
    }

    fn packed(root: &Path) -> Vec<u8> {
        let mut archive = Vec::new();
        pack(root, &parts(), &mut archive).unwrap();
        archive
    }

    #[test]
    fn migration_copies_only_the_listed_directories() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        for path in ["alloc/data/deep", "alloc/logs", "web/local", "web/secrets"] {
            fs::create_dir_all(from.join(path)).unwrap();
        }
        fs::write(from.join("alloc/data/deep/file"), "kept").unwrap();
        fs::write(from.join("alloc/logs/log"), "not").unwrap();
        fs::set_permissions(from.join("alloc/data/deep/file"), fs::Permissions::from_mode(0o4750)).unwrap();
        File::create(from.join("alloc/data/sparse")).unwrap().set_len(LIMIT * 64).unwrap();
        symlink("/alloc/data/deep", from.join("web/local/link")).unwrap();
        nix::unistd::mkfifo(&from.join("web/local/pipe"), Mode::S_IRWXU).unwrap();
        let archive = packed(&from);
        let received = unpack(archive.as_slice(), LIMIT, &to).unwrap();
        assert!(received <= archive.len() as u64 && received > 1024, "{received}");
        let file = to.join("alloc/data/deep/file");
        assert_eq!(fs::read_to_string(&file).unwrap(), "kept");
        assert_eq!(file.metadata().unwrap().mode() & 0o7777, 0o750);
        let sparse = to.join("alloc/data/sparse").metadata().unwrap();
        assert!(sparse.len() == LIMIT * 64 && sparse.blocks() * 512 < LIMIT, "{}", sparse.blocks());
        assert_eq!(fs::read_link(to.join("web/local/link")).unwrap(), Path::new("/alloc/data/deep"));
        for absent in ["alloc/logs", "web/secrets", "web/local/pipe", "gone"] {
            assert!(!to.join(absent).exists(), "{absent}");
        }
    }

    #[test]
    fn a_file_with_very_many_holes_arrives() {
        let dir = tempfile::tempdir().unwrap();
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::GNUSparse);
        header.set_mode(0o644);
        let owner = dir.path().metadata().unwrap();
        header.set_uid(owner.uid().into());
        header.set_gid(owner.gid().into());
        header.set_mtime(0);
        header.set_size(0);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.name[..4].copy_from_slice(b"file");
        gnu.set_real_size(0);
        gnu.set_is_extended(true);
        header.set_cksum();
        let mut list = GnuExtSparseHeader::new();
        list.set_is_extended(true);
        let mut archive = [header.as_bytes().as_slice(), &list.as_bytes().repeat(4096)].concat();
        list.set_is_extended(false);
        archive.extend(list.as_bytes());
        unpack(archive.as_slice(), LIMIT * 64, &dir.path().join("tree")).unwrap();
        assert!(dir.path().join("tree/file").exists());
    }

    #[test]
    fn a_link_in_a_directorys_place_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("alloc")).unwrap();
        fs::create_dir_all(dir.path().join("web")).unwrap();
        symlink("/etc", dir.path().join("alloc/data")).unwrap();
        symlink("/etc", dir.path().join("web/local")).unwrap();
        assert_eq!(Archive::new(packed(dir.path()).as_slice()).entries().unwrap().count(), 0);
    }

    #[test]
    fn too_deep_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("web/local").join("d/".repeat(DEPTH_MAX))).unwrap();
        let refused = pack(dir.path(), &parts(), io::sink()).unwrap_err();
        assert!(refused.to_string().contains("levels deep"), "{refused}");
    }

    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut tar = Builder::new(Vec::new());
        for (kind, name, text) in entries {
            let mut header = Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o644);
            // Entries that no library would write.
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            if *kind == EntryType::Symlink {
                header.set_link_name(text).unwrap();
            }
            let has_content = matches!(kind, EntryType::Regular | EntryType::GNULongName);
            let content = if has_content { text.as_bytes() } else { b"" };
            header.set_size(content.len() as u64);
            header.set_cksum();
            tar.append(&header, content).unwrap();
        }
        tar.into_inner().unwrap()
    }

    #[test]
    fn nothing_is_written_outside() {
        use EntryType::{Char, Link, Regular, Symlink};
        let dir = tempfile::tempdir().unwrap();
        let outside = dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        let to = outside.to_str().unwrap();
        let cases: [&[(EntryType, &str, &str)]; 7] = [
            &[(Regular, "../outside/file", "x")],
            &[(Regular, "/tmp/mesh-escape", "x")],
            &[(Symlink, "a", to), (Regular, "a/file", "x")],
            &[(Symlink, "a", to), (Symlink, "a/link", "x")],
            &[(Symlink, "a/link", "x"), (Symlink, "a", to)],
            &[(Link, "a", "/etc/passwd")],
            &[(Char, "null", "")],
        ];
        for (number, case) in cases.iter().enumerate() {
            let refused = unpack(archive(case).as_slice(), LIMIT, &dir.path().join(number.to_string()));
            assert!(refused.is_err(), "{case:?}");
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "{case:?}");
        }
    }

    #[test]
    fn oversized_archives_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let large = archive(&[(EntryType::Regular, "file", &"x".repeat(100_000))]);
        let refused = unpack(large.as_slice(), 50_000, &dir.path().join("tree"));
        assert!(matches!(refused, Err(ArtifactError::TooLarge { .. })), "{refused:?}");
        let named = archive(&[(EntryType::GNULongName, "name", &"x".repeat(33 << 20))]);
        let endless = unpack(named.as_slice(), LIMIT * 64, &dir.path().join("named"));
        assert!(endless.is_err_and(|error| error.to_string().contains("before an entry")));
        let cut = unpack(&large[..60_000], LIMIT, &dir.path().join("cut"));
        assert!(matches!(cut, Err(ArtifactError::Archive(_))), "{cut:?}");
    }
}
