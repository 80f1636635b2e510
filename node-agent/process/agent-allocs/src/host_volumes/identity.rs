//! Tells whether a host volume's path still leads to the directory with its data, and which nodes share that directory.
//!
//! Nothing is written into a volume on a local disk: programs such as `initdb` want an empty directory. It is known by its
//! inode and its birth instead. Only a share gets a file, because NFS cannot lock a directory.

use super::records::{Record, Records};
use agent_core::util::random::random_bits;
use agent_core::util::system::boot_id;
use drivers::WriterLock;
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::node::volume_identity::NO_DATA;
use model::{Node, OfferedVolume};
use nix::sys::statfs::statfs;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirEntry, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use usertext::one_line;
use volume_files::{FileError, failed_to};

/// In the directory of a volume on a share. It has a random number, and the locks of the volume's writers.
pub const SHARE_FILE: &str = ".meshctl-share";
/// A new file system has this folder, and no data.
const LOST_AND_FOUND: &str = "lost+found";

/// The magic numbers of NFS, SMB, CIFS, Ceph, FUSE, 9P, GFS2, OCFS2, Lustre and GPFS.
const NETWORK: [u32; 10] = [
    0x6969,
    0xfe53_4d42,
    0xff53_4d42,
    0x00c3_6400,
    0x6573_5546,
    0x0102_1997,
    0x0116_1970,
    0x7461_636f,
    0x0bd0_0bd0,
    0x4750_4653,
];
/// Those of ext4, XFS, Btrfs, ZFS and F2FS, whose inode numbers outlast a mount.
const LASTING: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010];
const TMPFS: u32 = 0x0102_1994;

/// A host volume's place on this node.
#[derive(Clone, Debug)]
pub struct VolumeRoot {
    /// Names the volume's records: the ID of a dynamic volume, or `static-` and the name of another.
    pub key: String,
    pub path: PathBuf,
    origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// An operator has named the path.
    Existing,
    Plugin,
    Mkdir,
}

/// What a volume on a share is to other nodes.
pub struct Share {
    pub id: String,
    /// Where its writers hold their locks. `None` for a socket or a device.
    pub lock_path: Option<PathBuf>,
}

/// The directory that had the data when it was last used. Device numbers change at a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Identity {
    /// 0 on a share. The only field that 0.5.0 has recorded.
    inode: u64,
    born: Option<SystemTime>,
    /// Whether the same directory is sure to have these values again.
    is_reliable: bool,
    path: PathBuf,
    /// For a file system in memory, whose data ends with this boot.
    boot: Option<String>,
}

impl Record for Identity {
    const FOLDER: &str = "roots";
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "{} is not the directory that had the data; mount its disk, restore a backup, or use it as it is with \
         `meshctl volume accept`; if another node has the share, `meshctl alloc stop` moves the allocation there",
        .0.display()
    )]
    Mismatch(PathBuf),
    #[error(transparent)]
    File(#[from] FileError),
}

impl VolumeRoot {
    pub fn of(node: &Node, name: &str) -> Option<Self> {
        if let Some(volume) = node.inventory.volumes.get(name) {
            let key = format!("static-{}", name.replace('/', "-"));
            return Some(Self { key, path: volume.path.clone().into(), origin: Origin::Existing });
        }
        node.inventory.dynamic_volumes.get(name).map(Self::of_dynamic)
    }

    pub fn of_dynamic(offer: &OfferedVolume) -> Self {
        let origin = match offer.plugin.as_str() {
            "" => Origin::Existing,
            MKDIR_PLUGIN => Origin::Mkdir,
            _ => Origin::Plugin,
        };
        Self { key: offer.id.to_string(), path: offer.path.clone().into(), origin }
    }

    /// Whether only this node's tasks reach it.
    pub fn is_private(&self) -> bool {
        self.origin == Origin::Mkdir
    }

    /// Fails if another directory has taken the place of the one with the data. Blocks.
    pub fn check(&self, records: &Records) -> Result<(), IdentityError> {
        let Some(known) = records.get::<Identity>(&self.key) else { return Ok(()) };
        let Some(found) = Identity::of(&self.path)? else { return Ok(()) };
        if self.admits(&known, &found, || has_data(&self.path))? {
            return Ok(());
        }
        Err(IdentityError::Mismatch(self.path.clone()))
    }

    /// Like [`Self::check`], and remembers the directory once it has data. For a volume that is written or backed up. Blocks.
    pub fn check_and_record(&self, records: &Records) -> Result<(), IdentityError> {
        self.check(records)?;
        if let Some(found) = Identity::of(&self.path)?
            && records.get(&self.key).as_ref() != Some(&found)
            && has_data(&self.path)?
            && let Err(error) = records.save(&self.key, &found)
        {
            // A full disk must keep neither a task nor a backup from starting.
            tracing::warn!(volume = self.key, error = one_line(&error), "failed to record a volume's directory");
        }
        Ok(())
    }

    /// Takes the directory as it is for the volume. Blocks.
    pub fn accept(&self, records: &Records) -> Result<(), IdentityError> {
        forget(records, &self.key)?;
        self.check_and_record(records)
    }

    /// `None` if no other node can be known to have the same data. Blocks.
    pub fn share(&self) -> io::Result<Option<Share>> {
        if self.is_private() {
            return Ok(None);
        }
        let found = self.path.metadata()?;
        if !found.is_dir() {
            return Ok((!found.is_file()).then(|| Share { id: NO_DATA.to_owned(), lock_path: None }));
        }
        if NETWORK.contains(&magic(&self.path)?) {
            return network_share(&self.path);
        }
        // Agents on one kernel may see the same local directory.
        let id = short_hash(format!("{} {} {}", boot_id()?, found.dev(), found.ino()).as_bytes());
        Ok(Some(Share { id, lock_path: Some(self.path.clone()) }))
    }

    /// Whether it is on a network file system, where other nodes may write to it. Blocks.
    pub fn is_on_network(&self) -> bool {
        !self.is_private() && self.path.is_dir() && magic(&self.path).is_ok_and(|magic| NETWORK.contains(&magic))
    }

    /// Where the locks will be, if this is a share that has no data yet. Blocks.
    pub fn future_lock_path(&self) -> Option<PathBuf> {
        let path = self.path.join(SHARE_FILE);
        (self.is_on_network() && path.symlink_metadata().is_err()).then_some(path)
    }

    fn admits(
        &self,
        known: &Identity,
        found: &Identity,
        has_data: impl FnOnce() -> Result<bool, FileError>,
    ) -> Result<bool, FileError> {
        let is_same = known.inode == found.inode && (known.born.is_none() || known.born == found.born);
        let is_gone_anyway = known.boot.is_some() && known.boot != boot_id().ok();
        let is_elsewhere = known.path != found.path && !known.path.as_os_str().is_empty();
        // Each copy of a dynamic volume has a path of its own.
        if is_same || is_gone_anyway || (is_elsewhere && self.origin != Origin::Existing) {
            return Ok(true);
        }
        // Files are proof enough where somebody has changed the path, or where that has the volume's ID in it. Anywhere else
        // they may be another disk's.
        let is_strict = known.is_reliable && self.origin == Origin::Existing && !is_elsewhere;
        Ok(!is_strict && has_data()?)
    }
}

impl Identity {
    /// `None` for anything but a directory.
    fn of(path: &Path) -> Result<Option<Self>, FileError> {
        let found = path.metadata().map_err(failed_to("find", path))?;
        let magic = magic(path).map_err(failed_to("inspect", path))?;
        let is_network = NETWORK.contains(&magic);
        Ok(found.is_dir().then(|| Self {
            inode: if is_network { 0 } else { found.ino() },
            born: found.created().ok().filter(|_| !is_network),
            is_reliable: is_network || magic == TMPFS || LASTING.contains(&magic),
            path: path.to_owned(),
            boot: boot_id().ok().filter(|_| magic == TMPFS),
        }))
    }
}

pub fn forget(records: &Records, key: &str) -> Result<(), FileError> {
    records.remove::<Identity>(key)
}

pub fn has_data(volume: &Path) -> Result<bool, FileError> {
    let is_empty_dir = |entry: &DirEntry| fs::read_dir(entry.path()).is_ok_and(|mut entries| entries.next().is_none());
    let is_no_data = |entry: DirEntry| {
        entry.file_name() == SHARE_FILE || (entry.file_name() == LOST_AND_FOUND && is_empty_dir(&entry))
    };
    let mut entries = fs::read_dir(volume).map_err(failed_to("list", volume))?;
    Ok(entries.any(|entry| !entry.is_ok_and(is_no_data)))
}

/// The file is made only once the volume has data, so that a database finds an empty directory at its first start.
fn network_share(directory: &Path) -> io::Result<Option<Share>> {
    let path = directory.join(SHARE_FILE);
    // Tasks control the directory, and may have put a link or a pipe there.
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
    if path.symlink_metadata().is_err() {
        if !has_data(directory).map_err(io::Error::other)? {
            return Ok(None);
        }
        let mut new = options.clone().write(true).create_new(true).mode(0o644).open(&path)?;
        writeln!(new, "{:032x}", random_bits().map_err(io::Error::other)?)?;
    }
    let file = options.open(&path)?;
    let found = file.metadata()?;
    if !found.is_file() {
        return Err(io::Error::other(format!("{SHARE_FILE} is not a file; remove it")));
    }
    // Without locks, a successor on another node could not wait for its predecessor.
    WriterLock::is_any_held(&path)?;

    // A restored or copied volume has the same number, in another inode.
    let mut content = found.ino().to_be_bytes().to_vec();
    let length = file.take(64).read_to_end(&mut content)?;
    Ok((length > 0).then(|| Share { id: short_hash(&content), lock_path: Some(path) }))
}

fn magic(path: &Path) -> io::Result<u32> {
    Ok(statfs(path)?.filesystem_type().0 as u32)
}

fn short_hash(content: &[u8]) -> String {
    pki::sha256(content)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replace_with_empty(path: &Path) {
        fs::rename(path, path.with_extension("unmounted")).unwrap();
        fs::create_dir(path).unwrap();
    }

    #[test]
    fn an_emptied_directory_is_the_volume_but_not_another_in_its_place() {
        for (origin, is_any_file_enough) in [(Origin::Existing, false), (Origin::Mkdir, true)] {
            let directory = tempfile::tempdir().unwrap();
            let records = Records::new(directory.path());
            let root = VolumeRoot { key: "key".to_owned(), path: directory.path().join("volume"), origin };
            let is_accepted = || root.check_and_record(&records).is_ok();
            fs::create_dir(&root.path).unwrap();
            fs::write(root.path.join("table"), "").unwrap();
            assert!(is_accepted());
            fs::remove_file(root.path.join("table")).unwrap();
            assert!(is_accepted());

            // The temporary directory may be on any file system.
            let known = Identity { is_reliable: true, ..records.get("key").unwrap() };
            records.save("key", &known).unwrap();
            replace_with_empty(&root.path);
            assert!(!is_accepted());
            fs::write(root.path.join("stray"), "").unwrap();
            assert_eq!(is_accepted(), is_any_file_enough);
            root.accept(&records).unwrap();
            assert!(is_accepted());
        }
    }

    #[test]
    fn a_share_gets_its_file_with_its_first_data_and_a_copy_is_another_share() {
        let [share, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let id = |directory: &Path| network_share(directory).unwrap().map(|share| share.id);
        assert_eq!(id(share.path()), None);
        assert_eq!(fs::read_dir(share.path()).unwrap().count(), 0);

        fs::write(share.path().join("table"), "").unwrap();
        let first = id(share.path()).unwrap();
        assert_eq!(id(share.path()), Some(first.clone()));
        fs::copy(share.path().join(SHARE_FILE), copy.path().join(SHARE_FILE)).unwrap();
        assert_ne!(id(copy.path()), Some(first));
    }
}
