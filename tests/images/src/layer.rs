//! A layer's tar archive. Paths are written as given, so that tests can also build hostile ones.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use tar::{Builder, EntryType, Header};

/// The modification time of every entry.
const MTIME: u64 = 1_700_000_000;

pub struct Layer {
    archive: Builder<Vec<u8>>,
    owner: (u64, u64),
    xattrs: Vec<(String, Vec<u8>)>,
    copied: BTreeSet<String>,
}

impl Default for Layer {
    fn default() -> Self {
        Self { archive: Builder::new(Vec::new()), owner: (0, 0), xattrs: Vec::new(), copied: BTreeSet::new() }
    }
}

impl Layer {
    /// Sets the owner of the following entries.
    pub fn owner(mut self, uid: u64, gid: u64) -> Self {
        self.owner = (uid, gid);
        self
    }

    /// Gives the next entry an extended attribute.
    pub fn xattr(mut self, name: &str, value: &[u8]) -> Self {
        self.xattrs.push((format!("SCHILY.xattr.{name}"), value.to_vec()));
        self
    }

    pub fn file(self, path: &str, mode: u32, content: impl AsRef<[u8]>) -> Self {
        self.entry(EntryType::Regular, path, mode, "", content.as_ref())
    }

    pub fn dir(self, path: &str, mode: u32) -> Self {
        self.entry(EntryType::Directory, path, mode, "", &[])
    }

    pub fn symlink(self, path: &str, target: &str) -> Self {
        self.entry(EntryType::Symlink, path, 0o777, target, &[])
    }

    pub fn hard_link(self, path: &str, mode: u32, target: &str) -> Self {
        self.entry(EntryType::Link, path, mode, target, &[])
    }

    pub fn fifo(self, path: &str) -> Self {
        self.entry(EntryType::Fifo, path, 0o644, "", &[])
    }

    /// Adds a file or a directory of this machine at the same path, with links followed.
    pub fn copy(mut self, path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        let name = path.to_str().unwrap().trim_start_matches('/');
        let Ok(metadata) = fs::metadata(path) else { return self };
        if !self.copied.insert(name.to_owned()) {
            return self;
        }
        if metadata.is_dir() {
            let entries: BTreeSet<_> = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect();
            return entries.into_iter().fold(self.dir(name, 0o755), Self::copy);
        }
        self.file(name, metadata.mode() & 0o777, fs::read(path).unwrap())
    }

    /// Adds a program of this machine with the shared libraries that it needs.
    pub fn program(self, path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        assert!(path.exists(), "{} is not installed; run `cargo xtask setup`", path.display());
        libraries(path).into_iter().fold(self.copy(path), Self::copy)
    }

    pub fn finish(self) -> Vec<u8> {
        self.archive.into_inner().unwrap()
    }

    fn entry(mut self, kind: EntryType, path: &str, mode: u32, link: &str, content: &[u8]) -> Self {
        let mut header = Header::new_ustar();
        let mut records = std::mem::take(&mut self.xattrs);
        let fields = header.as_old_mut();
        for (key, text, field) in [("path", path, &mut fields.name), ("linkpath", link, &mut fields.linkname)] {
            let fitting = text.len().min(field.len());
            field[..fitting].copy_from_slice(&text.as_bytes()[..fitting]);
            records.extend((fitting < text.len()).then(|| (key.to_owned(), text.as_bytes().to_vec())));
        }
        self.archive.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), &value[..]))).unwrap();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(self.owner.0);
        header.set_gid(self.owner.1);
        header.set_mtime(MTIME);
        header.set_size(content.len() as u64);
        header.set_cksum();
        self.archive.append(&header, content).unwrap();
        self
    }
}

/// The shared libraries that a program of this machine needs; none if it is static.
pub(crate) fn libraries(program: &Path) -> Vec<String> {
    // An image has no ld.so.cache, so it would not find a library that the machine has in another place.
    let standard = format!("/lib/{}-linux-gnu", std::env::consts::ARCH);
    let output = Command::new("ldd").env("LD_LIBRARY_PATH", standard).arg(program).output().unwrap();
    let listed = String::from_utf8(output.stdout).unwrap();
    listed.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect()
}
