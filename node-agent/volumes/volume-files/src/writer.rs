//! Makes a directory equal to a list of entries. No task may have access to the directory meanwhile.

use crate::entry::{Attributes, Kind, proc_path};
use crate::walk::{DEPTH_MAX, names_in_reverse};
use crate::{FileError, failed_to};
use rustix::fs::{self, AtFlags, FallocateFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

/// The smallest hole that file systems have.
const HOLE_BYTES: usize = 4096;
static ZEROES: [u8; HOLE_BYTES] = [0; HOLE_BYTES];

/// Takes entries in the order of a [`crate::Walk`], each with its depth and name. What the directory has besides them is removed.
pub struct TreeWriter {
    /// The root and the directories down to the latest entry.
    levels: Vec<Level>,
    /// The path of the latest entry.
    path: PathBuf,
    /// The latest entry, if it is a file. It gets its attributes once its content is complete.
    file: Option<(File, Attributes)>,
}

struct Level {
    directory: File,
    path: PathBuf,
    attributes: Attributes,
    /// The names that the directory had before, and that no entry has reached yet, in reverse order.
    old_names: Vec<OsString>,
    last_name: OsString,
}

impl TreeWriter {
    /// `attributes` are those of `root` itself.
    pub fn new(root: &Path, attributes: Attributes) -> Result<Self, FileError> {
        let directory = File::open(root).map_err(failed_to("open", root))?;
        let level = Level::new(directory, PathBuf::new(), attributes).map_err(failed_to("list", root))?;
        Ok(Self { levels: vec![level], path: PathBuf::new(), file: None })
    }

    /// Adds an entry. A file is empty at first; see [`Self::file`].
    pub fn add(&mut self, depth: usize, name: &OsStr, kind: &Kind, attributes: Attributes) -> Result<(), FileError> {
        let exists = self.advance(depth, name)?;
        self.create(name, kind, attributes, exists).map_err(failed_to("create", &self.path))
    }

    /// Adds a file, which keeps the content that it has. Returns whether there was such a file.
    pub fn add_existing_file(&mut self, depth: usize, name: &OsStr, attributes: Attributes) -> Result<bool, FileError> {
        let exists = self.advance(depth, name)?;
        // Writing to a file that has several names would change the others, which may be separate files by now.
        let is_own_file = |stat: fs::Stat| FileType::from_raw_mode(stat.st_mode).is_file() && stat.st_nlink == 1;
        if fs::statat(self.parent(), name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(is_own_file)
            && let Ok(file) = open_at(self.parent(), name, OFlags::RDWR)
        {
            self.file = Some((file, attributes));
            return Ok(true);
        }
        self.create(name, &Kind::File, attributes, exists).map_err(failed_to("create", &self.path))?;
        Ok(false)
    }

    /// Adds another name for the earlier entry `first`.
    pub fn add_link(&mut self, depth: usize, name: &OsStr, first: &Path) -> Result<(), FileError> {
        let exists = self.advance(depth, name)?;
        self.link(name, first, exists).map_err(failed_to("link", &self.path))
    }

    /// Leaves an entry as it is. It must not be a directory.
    pub fn keep(&mut self, depth: usize, name: &OsStr) -> Result<(), FileError> {
        if self.advance(depth, name)? { Ok(()) } else { Err(failed_to("find", &self.path)(Errno::NOENT)) }
    }

    /// The latest entry and its path, for writing its content.
    pub fn file(&self) -> Result<(&File, &Path), FileError> {
        match &self.file {
            Some((file, _)) => Ok((file, &self.path)),
            None => Err(failed_to("write", &self.path)(io::Error::other("it is not a file"))),
        }
    }

    /// Completes the tree, and writes it to the disk.
    pub fn finish(mut self) -> Result<(), FileError> {
        let top = Path::new("");
        let root = self.levels[0].directory.try_clone().map_err(failed_to("open", top))?;
        self.close_below(0)?;
        fs::syncfs(root).map_err(failed_to("flush", top))
    }

    /// Moves on to the next entry. Returns whether its name exists.
    fn advance(&mut self, depth: usize, name: &OsStr) -> Result<bool, FileError> {
        let invalid = |reason: &str| failed_to("create", Path::new(name))(io::Error::other(reason));
        if depth == 0 || depth > self.levels.len().min(DEPTH_MAX) {
            return Err(invalid("its directory is missing"));
        }
        if name.is_empty() || name == "." || name == ".." || name.as_bytes().contains(&b'/') {
            return Err(invalid("invalid name"));
        }
        self.close_below(depth)?;

        let level = &mut self.levels[depth - 1];
        if name <= level.last_name.as_os_str() {
            return Err(invalid("the entries are not in order"));
        }
        level.last_name = name.to_owned();
        self.path = level.path.join(name);
        while let Some(old) = level.old_names.pop_if(|old| old.as_os_str() <= name) {
            if old == name {
                return Ok(true);
            }
            remove(&level.directory, &old).map_err(failed_to("remove", &level.path.join(&old)))?;
        }
        Ok(false)
    }

    /// Completes the open file, and all directories but the first `depth`.
    fn close_below(&mut self, depth: usize) -> Result<(), FileError> {
        if let Some((file, attributes)) = self.file.take() {
            attributes.apply(file.as_fd()).map_err(failed_to("set the attributes of", &self.path))?;
        }
        for level in self.levels.drain(depth..).rev() {
            for old in &level.old_names {
                remove(&level.directory, old).map_err(failed_to("remove", &level.path.join(old)))?;
            }
            level.attributes.apply(level.directory.as_fd()).map_err(failed_to("set the attributes of", &level.path))?;
        }
        Ok(())
    }

    fn parent(&self) -> &File {
        &self.levels[self.levels.len() - 1].directory
    }

    fn create(&mut self, name: &OsStr, kind: &Kind, attributes: Attributes, exists: bool) -> io::Result<()> {
        let parent = self.parent();
        let is_kept = exists && *kind == Kind::Directory && open_at(parent, name, OFlags::DIRECTORY).is_ok();
        if exists && !is_kept {
            remove(parent, name)?;
        }
        match kind {
            Kind::Directory => {
                if !is_kept {
                    fs::mkdirat(parent, name, Mode::RWXU)?;
                }
                let directory = open_at(parent, name, OFlags::DIRECTORY)?;
                self.levels.push(Level::new(directory, self.path.clone(), attributes)?);
                return Ok(());
            }
            Kind::File => {
                let file = open_at(parent, name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
                self.file = Some((file, attributes));
                return Ok(());
            }
            Kind::Symlink { target } => fs::symlinkat(target.as_slice(), parent, name)?,
            Kind::Fifo => fs::mknodat(parent, name, FileType::Fifo, Mode::empty(), 0)?,
            Kind::Socket => fs::mknodat(parent, name, FileType::Socket, Mode::empty(), 0)?,
            Kind::CharDevice(device) => fs::mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), *device)?,
            Kind::BlockDevice(device) => fs::mknodat(parent, name, FileType::BlockDevice, Mode::empty(), *device)?,
        }
        Ok(attributes.apply(open_at(parent, name, OFlags::PATH)?.as_fd())?)
    }

    fn link(&self, name: &OsStr, first: &Path, exists: bool) -> io::Result<()> {
        let mut directory = self.levels[0].directory.try_clone()?;
        for part in first.parent().into_iter().flat_map(Path::components) {
            let Component::Normal(part) = part else { return Err(Errno::INVAL.into()) };
            directory = open_at(&directory, part, OFlags::PATH | OFlags::DIRECTORY)?;
        }
        if exists {
            remove(self.parent(), name)?;
        }
        let first_name = first.file_name().ok_or(Errno::INVAL)?;
        Ok(fs::linkat(directory, first_name, self.parent(), name, AtFlags::empty())?)
    }
}

impl Level {
    fn new(directory: File, path: PathBuf, attributes: Attributes) -> Result<Self, Errno> {
        // An earlier pass may have made it read-only, which stops an agent that is not root.
        fs::fchmod(&directory, Mode::RWXU)?;
        let old_names = names_in_reverse(&directory)?;
        Ok(Self { directory, path, attributes, old_names, last_name: OsString::new() })
    }
}

/// Writes the data, but leaves holes where whole blocks of the file are zero. With `has_old_content`, it also makes holes
/// of what was there. The caller sets the file's length.
pub fn write_with_holes(file: &File, mut offset: u64, mut data: &[u8], has_old_content: bool) -> io::Result<()> {
    while !data.is_empty() {
        // Find the run of blocks that are all zero, or all not.
        let mut end = data.len().min(HOLE_BYTES - offset as usize % HOLE_BYTES);
        let is_hole = is_zero(&data[..end]);
        for block in data[end..].chunks(HOLE_BYTES).take_while(|block| is_zero(block) == is_hole) {
            end += block.len();
        }

        if !is_hole {
            file.write_all_at(&data[..end], offset)?;
        } else if has_old_content {
            punch_hole(file, offset, end as u64)?;
        }
        offset += end as u64;
        data = &data[end..];
    }
    Ok(())
}

impl Attributes {
    /// Gives a directory exactly these attributes.
    pub fn apply_to(&self, directory: &Path) -> Result<(), FileError> {
        let opened = File::open(directory).map_err(failed_to("open", directory))?;
        self.apply(opened.as_fd()).map_err(failed_to("set the attributes of", directory))
    }
}

pub(crate) fn is_zero(data: &[u8]) -> bool {
    data.chunks(HOLE_BYTES).all(|block| block == &ZEROES[..block.len()])
}

pub(crate) fn punch_hole(file: &File, offset: u64, length: u64) -> io::Result<()> {
    match fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
        Err(Errno::OPNOTSUPP) => {}
        punched => return Ok(punched?),
    }
    for at in (offset..offset + length).step_by(HOLE_BYTES) {
        file.write_all_at(&ZEROES[..(offset + length - at).min(HOLE_BYTES as u64) as usize], at)?;
    }
    Ok(())
}

fn open_at(directory: &File, name: &OsStr, flags: OFlags) -> Result<File, Errno> {
    fs::openat(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR).map(File::from)
}

fn remove(directory: &File, name: &OsStr) -> io::Result<()> {
    match fs::unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => std::fs::remove_dir_all(Path::new(&proc_path(directory)).join(name)),
        removed => Ok(removed?),
    }
}
