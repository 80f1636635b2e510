//! Unpacks archives into an empty directory, refusing entries that could lead out of it.

pub(crate) mod compression;
pub(crate) mod header_limit;

use crate::archive::header_limit::HeaderLimit;
use crate::cancel::CancelToken;
use crate::{ArtifactError, Policy, Staging};
use artifact_source::{Archive, Compression, Plan, check_relative};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

const PREAMBLE_MIB_MAX: u64 = 1;
/// How much is read after a tar archive's last entry to reach the checksum of its compression.
const PADDING_BYTES_MAX: u64 = 16 << 20;

/// Unpacks the staged download into the staging tree.
pub fn unpack(plan: &Plan, staging: &Staging, policy: &Policy, cancel: &CancelToken) -> Result<(), ArtifactError> {
    let mut out = Unpacker::new(&staging.tree, policy, cancel)?;
    let file = File::open(&staging.download).map_err(ArtifactError::io("open", &staging.download))?;
    let mut packed = BufReader::new(cancel.guard(&file));
    let name = name_of(plan);
    match plan.archive {
        None => out.single(&name, &mut packed)?,
        Some(Archive::Single(compression)) => {
            let name = name.strip_suffix(compression.extension()).filter(|name| !name.is_empty()).unwrap_or(&name);
            out.single(name, &mut compression::decoder(compression, packed).map_err(archive_error)?)?;
        }
        Some(Archive::Tar(None)) => out.tar(&mut packed)?,
        Some(Archive::Tar(Some(compression))) => {
            let mut content = cancel.guard(compression::decoder(compression, packed).map_err(archive_error)?);
            out.tar(&mut content)?;
            // What follows a gzip stream, such as a signature, is ignored by `tar` too.
            if compression != Compression::Gzip {
                io::copy(&mut content.take(PADDING_BYTES_MAX), &mut io::sink()).map_err(archive_error)?;
            }
        }
        Some(Archive::Zip) => out.zip(&file)?,
    }
    out.finish()
}

/// Moves a downloaded file to `name` in a tree that has no links.
pub fn adopt(download: &Path, tree: &Path, name: &Path) -> Result<(), ArtifactError> {
    let adopt = || {
        let mut dir = PathBuf::new();
        for part in [tree.as_os_str()].into_iter().chain(name.parent().into_iter().flatten()) {
            dir.push(part);
            make_directory(&dir)?;
        }
        let (_, mode) = guess_mode(&mut File::open(download)?)?;
        fs::set_permissions(download, Permissions::from_mode(mode))?;
        fs::rename(download, tree.join(name))
    };
    adopt().map_err(ArtifactError::io("store", name))
}

/// Returns whether the directory is new.
fn make_directory(path: &Path) -> io::Result<bool> {
    match fs::create_dir(path) {
        Ok(()) => fs::set_permissions(path, Permissions::from_mode(0o755)).map(|()| true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads a file's first bytes and returns them with its mode. A script or ELF file becomes executable, because a
/// download carries no mode.
fn guess_mode(content: &mut impl Read) -> io::Result<(Vec<u8>, u32)> {
    let mut head = Vec::new();
    content.take(4).read_to_end(&mut head)?;
    let is_program = head.starts_with(b"#!") || head.starts_with(b"\x7fELF");
    Ok((head, if is_program { 0o755 } else { 0o644 }))
}

fn archive_error(error: impl ToString) -> ArtifactError {
    ArtifactError::Archive(error.to_string())
}

/// The name of the downloaded file. If the destination itself is a file, it does not matter.
fn name_of(plan: &Plan) -> String {
    if plan.file_name.is_empty() { "download".to_owned() } else { plan.file_name.clone() }
}

/// Checks a tree that another program created. Only regular files, directories, and links that stay
/// inside are allowed.
pub fn check_tree(tree: &Path, policy: &Policy) -> Result<(), ArtifactError> {
    let mut open = vec![tree.to_owned()];
    let mut files = 0;
    let mut bytes = 0u64;
    while let Some(dir) = open.pop() {
        let fail = |source| ArtifactError::Io { action: "read", path: dir.clone(), source };
        for entry in fs::read_dir(&dir).map_err(fail)? {
            let path = entry.map_err(fail)?.path();
            let meta = path.symlink_metadata().map_err(fail)?;
            let name = path.strip_prefix(tree).unwrap_or(&path).to_owned();
            files += 1;
            bytes = bytes.saturating_add(meta.len());
            if files > policy.files_max {
                return Err(ArtifactError::TooManyEntries(policy.files_max));
            }
            if bytes > policy.unpacked_bytes_max {
                return Err(ArtifactError::TooLarge { what: "the unpacked content", bytes: policy.unpacked_bytes_max });
            }
            if meta.is_symlink() {
                let target = fs::read_link(&path).map_err(fail)?;
                check_link(&name, &target)?;
            } else if meta.is_dir() {
                open.push(path);
            } else if !meta.is_file() {
                return Err(entry_error(&name, "is neither a file nor a directory; remove it"));
            }
        }
    }
    Ok(())
}

pub fn entry_error(name: &Path, problem: &'static str) -> ArtifactError {
    ArtifactError::Entry { name: name.display().to_string(), problem }
}

/// Checks a symbolic link: `..` may appear only at the beginning of its target, and not more often than
/// the link is deep. Then neither the link nor a chain of such links leads out, in whatever order they
/// are followed.
fn check_link(name: &Path, target: &Path) -> Result<(), ArtifactError> {
    let depth = name.components().count().saturating_sub(1);
    let mut ups = 0;
    let mut descended = false;
    for part in target.components() {
        match part {
            Component::RootDir | Component::Prefix(_) => {
                return Err(entry_error(name, "is a link to an absolute path; make it relative"));
            }
            Component::ParentDir if descended => {
                return Err(entry_error(name, "is a link with `..` after a name; normalize its target"));
            }
            Component::ParentDir => ups += 1,
            Component::CurDir => {}
            Component::Normal(_) => descended = true,
        }
    }
    if ups > depth {
        return Err(entry_error(name, "is a link that escapes the archive"));
    }
    Ok(())
}

/// Mode and time of an archive entry.
#[derive(Clone, Copy)]
struct Attributes {
    mode: u32,
    /// Seconds since 1970. Zero counts as none, as in go-getter.
    modified: Option<u64>,
}

impl Attributes {
    fn apply(self, file: &File) -> io::Result<()> {
        file.set_permissions(Permissions::from_mode(self.mode & 0o777))?;
        let seconds = self.modified.filter(|seconds| *seconds > 0).map(Duration::from_secs);
        let time = seconds.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(seconds));
        time.map_or(Ok(()), |time| file.set_modified(time))
    }
}

/// A later entry replaces a file or link of the same name, as `tar --append` intends. Directories are never replaced.
struct Unpacker<'a> {
    tree: &'a Path,
    policy: &'a Policy,
    cancel: &'a CancelToken,
    files: usize,
    bytes: u64,
    /// Symbolic links are created last, so that nothing is ever written through one.
    links: BTreeMap<PathBuf, PathBuf>,
    /// Applied last, because adding to a directory changes its time.
    directories: BTreeMap<PathBuf, Attributes>,
}

impl<'a> Unpacker<'a> {
    fn new(tree: &'a Path, policy: &'a Policy, cancel: &'a CancelToken) -> Result<Self, ArtifactError> {
        make_directory(tree).map_err(ArtifactError::io("create", tree))?;
        Ok(Self { tree, policy, cancel, files: 0, bytes: 0, links: BTreeMap::new(), directories: BTreeMap::new() })
    }

    fn count(&mut self) -> Result<(), ArtifactError> {
        self.cancel.check().map_err(archive_error)?;
        self.files += 1;
        if self.files > self.policy.files_max {
            Err(ArtifactError::TooManyEntries(self.policy.files_max))
        } else {
            Ok(())
        }
    }

    fn single(&mut self, name: &str, content: &mut impl Read) -> Result<(), ArtifactError> {
        let name = entry_path(Path::new(name))?;
        let (head, mode) = guess_mode(content).map_err(archive_error)?;
        self.file(&name, Attributes { mode, modified: None }, &mut head.as_slice().chain(content))
    }

    /// Counts an entry other than a directory and frees its name. An earlier file is unlinked, not overwritten, so
    /// that its hard links keep their content.
    fn clear_path(&mut self, name: &Path) -> Result<PathBuf, ArtifactError> {
        self.count()?;
        self.make_directories(name.parent().unwrap_or(Path::new("")))?;
        self.links.remove(name);
        let path = self.tree.join(name);
        if path.is_file() {
            fs::remove_file(&path).map_err(ArtifactError::io("replace", name))?;
        }
        Ok(path)
    }

    fn file(&mut self, name: &Path, attributes: Attributes, content: &mut impl Read) -> Result<(), ArtifactError> {
        let path = self.clear_path(name)?;
        let fail = ArtifactError::io("unpack", name);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(&fail)?;
        let left = self.policy.unpacked_bytes_max.saturating_sub(self.bytes);
        let written = io::copy(&mut self.cancel.guard(content).take(left.saturating_add(1)), &mut file)
            .map_err(|error| ArtifactError::Archive(format!("{}: {error}", name.display())))?;
        if written > left {
            return Err(ArtifactError::TooLarge {
                what: "the unpacked content",
                bytes: self.policy.unpacked_bytes_max,
            });
        }
        self.bytes += written;
        attributes.apply(&file).map_err(&fail)
    }

    fn directory(&mut self, name: PathBuf, attributes: Attributes) -> Result<(), ArtifactError> {
        self.make_directories(&name)?;
        self.directories.insert(name, Attributes { mode: attributes.mode | 0o700, ..attributes });
        Ok(())
    }

    /// Creates a directory, one path component at a time. No links exist yet; a component that is a file is
    /// an error.
    fn make_directories(&mut self, name: &Path) -> Result<(), ArtifactError> {
        let mut path = self.tree.to_owned();
        for part in name.components() {
            path.push(part);
            if make_directory(&path).map_err(ArtifactError::io("unpack", name))? {
                self.count()?;
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<(), ArtifactError> {
        for (name, target) in &self.links {
            std::os::unix::fs::symlink(target, self.tree.join(name)).map_err(ArtifactError::io("unpack", name))?;
        }
        for (name, attributes) in &self.directories {
            let applied = File::open(self.tree.join(name)).and_then(|dir| attributes.apply(&dir));
            applied.map_err(ArtifactError::io("unpack", name))?;
        }
        Ok(())
    }

    fn link(&mut self, name: PathBuf, target: PathBuf) -> Result<(), ArtifactError> {
        check_link(&name, &target)?;
        self.clear_path(&name)?;
        self.links.insert(name, target);
        Ok(())
    }

    /// The target must be an earlier entry. No symbolic links exist yet, so its path stays in the tree.
    fn hard_link(&mut self, name: PathBuf, target: &Path) -> Result<(), ArtifactError> {
        let invalid = || entry_error(&name, "is a hard link to something that is not an earlier file of the archive");
        let target = entry_path(target).map_err(|_| invalid())?;
        if let Some(destination) = self.links.get(&target).cloned() {
            return self.link(name, destination);
        }
        let original = Some(self.tree.join(&target)).filter(|path| path.is_file()).ok_or_else(invalid)?;
        // GNU tar writes this for a file that it is given twice.
        if target == name {
            return self.count();
        }
        fs::hard_link(original, self.clear_path(&name)?).map_err(ArtifactError::io("unpack", &name))
    }

    fn tar(&mut self, content: &mut impl Read) -> Result<(), ArtifactError> {
        let allowance = HeaderLimit::of_mib(PREAMBLE_MIB_MAX);
        let mut archive = allowance.over(content);
        let mut entries = archive.entries().map_err(archive_error)?;
        while let Some(entry) = allowance.next(&mut entries) {
            let mut entry = entry.map_err(archive_error)?;
            let kind = entry.header().entry_type();
            if kind.is_pax_global_extensions() {
                continue;
            }
            let name = entry_path(&entry.path().map_err(archive_error)?)?;
            let mode = entry.header().mode().map_err(archive_error)?;
            // Directories lose these bits. Many have them from where they were made, such as Debian's /usr/local.
            if mode & 0o7000 != 0 && !kind.is_symlink() && !kind.is_dir() {
                return Err(entry_error(&name, "has a setuid, setgid or sticky bit; clear it"));
            }
            if name.as_os_str().is_empty() {
                continue;
            }
            let attributes = Attributes { mode, modified: entry.header().mtime().ok() };
            match kind {
                tar::EntryType::Directory => self.directory(name, attributes)?,
                tar::EntryType::Regular | tar::EntryType::Continuous | tar::EntryType::GNUSparse => {
                    self.file(&name, attributes, &mut entry)?;
                }
                tar::EntryType::Symlink => {
                    let target = entry.link_name().map_err(archive_error)?.unwrap_or_default().into_owned();
                    self.link(name, target)?;
                }
                tar::EntryType::Link => {
                    self.hard_link(name, &entry.link_name().map_err(archive_error)?.unwrap_or_default())?
                }
                tar::EntryType::Block | tar::EntryType::Char => {
                    return Err(entry_error(&name, "is a device; remove it"));
                }
                tar::EntryType::Fifo => return Err(entry_error(&name, "is a pipe; remove it")),
                _ => return Err(entry_error(&name, "has an unsupported type")),
            }
        }
        Ok(())
    }

    fn zip(&mut self, file: &File) -> Result<(), ArtifactError> {
        let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(archive_error)?;
        if archive.len() > self.policy.files_max {
            return Err(ArtifactError::TooManyEntries(self.policy.files_max));
        }
        for index in 0..archive.len() {
            let mut entry = archive.by_index(index).map_err(archive_error)?;
            let name = entry_path(Path::new(&*entry.name().map_err(archive_error)?))?;
            let mode = entry.unix_mode();
            // `unix_mode` leaves out these bits.
            if mode.is_some() && (entry.external_attributes() >> 16) & 0o6000 != 0 && !entry.is_dir() {
                return Err(entry_error(&name, "has a setuid or setgid bit; clear it"));
            }
            let modified = zip_time(&entry);
            let kind = mode.unwrap_or(0) & 0o170_000;
            if name.as_os_str().is_empty() {
                continue;
            } else if entry.is_dir() {
                self.directory(name, Attributes { mode: mode.unwrap_or(0o755), modified })?;
            } else if kind == 0o120_000 {
                let mut target = String::new();
                entry.by_ref().take(4096).read_to_string(&mut target).map_err(archive_error)?;
                self.link(name, PathBuf::from(target))?;
            } else if kind == 0 || kind == 0o100_000 {
                let mode = mode.filter(|mode| mode & 0o777 != 0).unwrap_or(0o644);
                self.file(&name, Attributes { mode, modified }, &mut entry)?;
            } else {
                return Err(entry_error(&name, "is neither a file nor a directory; remove it"));
            }
        }
        Ok(())
    }
}

/// An entry's Unix time, or else its MS-DOS time, which has no zone and is read as UTC.
fn zip_time(entry: &zip::read::ZipFile<'_, impl Read>) -> Option<u64> {
    let extended = entry.extra_data_fields().find_map(|field| match field {
        zip::ExtraField::ExtendedTimestamp(times) => times.mod_time(),
        _ => None,
    });
    extended.map(u64::from).or_else(|| {
        let dos = entry.last_modified()?;
        let date = time::Date::from_calendar_date(dos.year().into(), dos.month().try_into().ok()?, dos.day()).ok()?;
        date.with_hms(dos.hour(), dos.minute(), dos.second()).ok()?.assume_utc().unix_timestamp().try_into().ok()
    })
}

/// Validates an entry's name and makes it relative to the archive's root.
pub fn entry_path(name: &Path) -> Result<PathBuf, ArtifactError> {
    let text = name.to_str().ok_or_else(|| entry_error(name, "has a name that is not UTF-8"))?;
    if name.is_absolute() {
        return Err(entry_error(name, "has an absolute path; use a relative one"));
    }
    if check_relative(text).is_err() {
        return Err(entry_error(name, "escapes the archive with `..`"));
    }
    Ok(name.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}
