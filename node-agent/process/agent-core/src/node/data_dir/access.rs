//! Who may enter an allocation's directory.
//!
//! The files in it are open to all users, because the tasks of a group share them and may run as different users. The
//! directory itself therefore admits only root, and the users of `raw_exec` tasks, which open their files by path.
//! Those get an entry in its POSIX ACL. They must not own it: they could replace the supervisors' directories.

use super::processes;
use drivers::Directories;
use parking_lot::Mutex;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

/// The attribute's format is in Linux's `posix_acl_xattr.h`: a version, then entries sorted by tag and ID.
const ACL: &str = "system.posix_acl_access";
const VERSION: u32 = 2;
const ACL_BYTES_MAX: usize = 64 << 10;

const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;
const NO_ID: u32 = u32::MAX;

const ALL: u16 = 0o7;
const SEARCH: u16 = 0o1;

/// Tasks of an allocation start at the same time, and each adds to the ACL that it has read.
static UPDATE: Mutex<()> = Mutex::new(());

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    tag: u16,
    id: u32,
    permissions: u16,
}

/// Lets the users pass through the directory, besides those who have an ACL entry already, and nobody else.
pub fn grant(dir: &Path, users: &BTreeSet<User>) -> io::Result<()> {
    let _update = UPDATE.lock();
    let users: Vec<User> = users.iter().copied().filter(|user| user.uid != nix::unistd::geteuid().as_raw()).collect();
    let mut acl = vec![0; ACL_BYTES_MAX];
    let length = match getxattr(dir, ACL, &mut acl[..]) {
        Ok(length) => length,
        Err(Errno::NODATA) => 0,
        Err(Errno::NOTSUP) => return grant_group(dir, &users),
        Err(error) => return Err(error.into()),
    };
    let mut named: BTreeSet<Entry> = parse(&acl[..length]).filter(|entry| matches!(entry.tag, USER | GROUP)).collect();
    for user in &users {
        named.retain(|entry| (entry.tag, entry.id) != (USER, user.uid));
        named.insert(Entry { tag: USER, id: user.uid, permissions: SEARCH });
    }
    if named.is_empty() {
        return fs::set_permissions(dir, Permissions::from_mode(0o700));
    }
    match setxattr(dir, ACL, &encode(named), XattrFlags::empty()) {
        Err(Errno::NOTSUP) => grant_group(dir, &users),
        written => Ok(written?),
    }
}

/// Whether all users may enter the directory.
pub fn is_world_accessible(dir: &Path) -> io::Result<bool> {
    Ok(fs::metadata(dir)?.mode() & 0o007 != 0)
}

/// The users who need access for a task that is already running: the one that it was started as, who owns its secrets,
/// and those that its processes have changed to.
pub fn users_of_task(alloc: &Path, task: &str) -> BTreeSet<User> {
    let dirs = Directories::under(alloc, task);
    let configured = fs::symlink_metadata(&dirs.secrets).map(|meta| User { uid: meta.uid(), gid: meta.gid() });
    processes::of_task(&dirs.control).into_iter().filter_map(user_of_process).chain(configured).collect()
}

fn user_of_process(pid: u32) -> Option<User> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    // The last of the four IDs is the one for file access.
    let id = |name| status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().last()?.parse().ok();
    Some(User { uid: id("Uid:")?, gid: id("Gid:")? })
}

/// Without ACLs, a directory can admit one group: the users' primary one.
fn grant_group(dir: &Path, users: &[User]) -> io::Result<()> {
    let meta = fs::metadata(dir)?;
    let granted = (meta.mode() & 0o077 == 0o010).then_some(meta.gid());
    let mut groups: BTreeSet<u32> = users.iter().map(|user| user.gid).chain(granted).collect();
    let Some(gid) = groups.pop_first() else { return fs::set_permissions(dir, Permissions::from_mode(0o700)) };
    if !groups.is_empty() {
        let reason = "raw_exec tasks whose users have different groups need POSIX ACLs; enable them for the file system \
                      of data_dir";
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    chown(dir, None, Some(gid))?;
    fs::set_permissions(dir, Permissions::from_mode(0o710))
}

fn parse(acl: &[u8]) -> impl Iterator<Item = Entry> {
    let (entries, _) = acl.get(4..).unwrap_or_default().as_chunks::<8>();
    entries.iter().map(|&[tag0, tag1, permissions0, permissions1, id @ ..]| Entry {
        tag: u16::from_le_bytes([tag0, tag1]),
        id: u32::from_le_bytes(id),
        permissions: u16::from_le_bytes([permissions0, permissions1]),
    })
}

fn encode(mut entries: BTreeSet<Entry>) -> Vec<u8> {
    let fixed = [(OWNER, ALL), (OWNING_GROUP, 0), (MASK, SEARCH), (OTHERS, 0)];
    entries.extend(fixed.map(|(tag, permissions)| Entry { tag, id: NO_ID, permissions }));
    let mut acl = VERSION.to_le_bytes().to_vec();
    for Entry { tag, id, permissions } in entries {
        acl.extend(tag.to_le_bytes().into_iter().chain(permissions.to_le_bytes()).chain(id.to_le_bytes()));
    }
    acl
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    fn open_directory() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o711)).unwrap();
        dir
    }

    fn enters(dir: &Path, User { uid, gid }: User) -> bool {
        Command::new("/bin/sh").args(["-c", r#"test -x "$0""#]).arg(dir).uid(uid).gid(gid).status().unwrap().success()
    }

    #[test]
    #[ignore = "needs root"]
    fn only_granted_users_can_enter() {
        let dir = open_directory();
        let users = [7001, 7002, 7003].map(|uid| User { uid, gid: 7000 });
        assert!(is_world_accessible(dir.path()).unwrap());
        for user in [users[1], users[0], users[0], User { uid: 0, gid: 0 }] {
            grant(dir.path(), &[user].into()).unwrap();
        }
        assert_eq!(users.map(|user| enters(dir.path(), user)), [true, true, false]);
        assert!(!is_world_accessible(dir.path()).unwrap());
    }

    #[test]
    #[ignore = "needs root"]
    fn without_acls_one_group_enters() {
        let dir = open_directory();
        let users = [7001, 7002].map(|id| User { uid: id, gid: id });
        grant_group(dir.path(), &users[..1]).unwrap();
        grant_group(dir.path(), &[]).unwrap();
        assert_eq!(grant_group(dir.path(), &users[1..]).unwrap_err().kind(), io::ErrorKind::Unsupported);
        assert_eq!(users.map(|user| enters(dir.path(), user)), [true, false]);
    }
}
