//! Looks up users and groups in `/etc/passwd` and `/etc/group`, because a static binary has no other
//! name service.

use nix::unistd::{AccessFlags, access, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::Path;
use std::thread;

/// Group of user ids without an entry; it owns nothing. `nobody` has the same number.
const NOGROUP: u32 = 65_534;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
}

impl Identity {
    /// Whether this is the user that owns nothing, and so may read only what everybody may.
    pub(crate) fn is_nobody(&self) -> bool {
        [self.uid, self.gid] == [NOGROUP; 2] && self.groups.is_empty()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("user `{0}` not found in /etc/passwd of this node; create it, or use a numeric id")]
    Unknown(String),
    #[error("failed to read /etc/passwd")]
    Unreadable(#[source] io::Error),
    #[error(
        "cannot run the task as user `{0}`: the agent does not run as root with CAP_SETUID and CAP_SETGID; remove `user` from the task"
    )]
    NotPermitted(String),
}

/// Resolves `name`, `uid` or `uid:gid`.
pub fn resolve(user: &str) -> Result<Identity, UserError> {
    let passwd = fs::read_to_string("/etc/passwd").map_err(UserError::Unreadable)?;
    // Without the file there are no supplementary groups, which only reduces permissions.
    let group = fs::read_to_string("/etc/group").unwrap_or_default();
    find(user, &passwd, &group).ok_or_else(|| UserError::Unknown(user.to_owned()))
}

/// The identity that a task of this user has to change to. `None` if an agent that may not change it is that user
/// already.
pub fn switch_to(user: &str) -> Result<Option<Identity>, UserError> {
    let identity = resolve(user)?;
    if crate::privileges::may_switch_user() {
        Ok(Some(identity))
    } else if geteuid().as_raw() == identity.uid {
        Ok(None)
    } else {
        Err(UserError::NotPermitted(user.to_owned()))
    }
}

/// Whether the user may write to the path, as decided by the kernel, including access control lists.
/// Errors count as yes.
pub(crate) fn may_write(user: &Identity, path: &Path) -> bool {
    // In the kernel the user belongs to the thread, and this one ends right after.
    let check = || {
        set_thread_identity(user)?;
        io::Result::Ok(access(path, AccessFlags::W_OK).is_ok())
    };
    let result = thread::scope(|scope| thread::Builder::new().spawn_scoped(scope, check).map(|thread| thread.join()));
    !matches!(result, Ok(Ok(Ok(false))))
}

fn set_thread_identity(user: &Identity) -> io::Result<()> {
    let groups: Vec<_> = user.groups.iter().copied().map(rustix::thread::Gid::from_raw).collect();
    let uid = rustix::thread::Uid::from_raw(user.uid);
    let gid = rustix::thread::Gid::from_raw(user.gid);
    set_thread_groups(&groups)?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

/// A user of a container, with its home directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Account {
    pub identity: Identity,
    pub home: String,
}

/// Resolves `user[:group]` as Docker does, each a name or a number. The default is root. A number without an entry has
/// the group 0. Stating a group replaces the supplementary ones.
pub(crate) fn find_in_image(text: &str, passwd: &str, groups: &str) -> Result<Account, String> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let number = if user.is_empty() { Some(0) } else { user.parse::<u32>().ok().filter(|uid| *uid != u32::MAX) };
    let mut entries = passwd.lines().filter_map(parse_entry);
    let entry = entries.find(|entry| number.map_or(entry.name == user, |number| entry.uid == number));
    let uid = entry.as_ref().map(|entry| entry.uid).or(number).or((user == "root").then_some(0));
    let uid = uid.ok_or_else(|| format!("user `{user}` not found in the image's /etc/passwd; use a numeric id"))?;

    let (gid, supplementary) = match &entry {
        _ if !group.is_empty() => {
            let gid = group.parse().ok().or_else(|| group_id(group, groups));
            (
                gid.ok_or_else(|| format!("group `{group}` not found in the image's /etc/group; use a numeric id"))?,
                Vec::new(),
            )
        }
        Some(entry) => (entry.gid, groups_of(entry.name, groups)),
        None => (0, Vec::new()),
    };
    // The primary group is among them, so that a set-group-id program cannot shed it (CVE-2022-36109).
    let groups = [gid].into_iter().chain(supplementary.into_iter().filter(|other| *other != gid)).collect();
    let home = entry.map(|entry| entry.home).filter(|home| !home.is_empty()).unwrap_or("/").to_owned();
    Ok(Account { identity: Identity { uid, gid, groups }, home })
}

fn group_id(name: &str, groups: &str) -> Option<u32> {
    groups.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok())
}

pub(crate) fn find(user: &str, passwd: &str, group: &str) -> Option<Identity> {
    if let Some((uid, gid)) = user.split_once(':') {
        return Some(Identity { uid: uid.parse().ok()?, gid: gid.parse().ok()?, groups: Vec::new() });
    }
    let number = user.parse::<u32>().ok();
    let entry = passwd.lines().filter_map(parse_entry).find(|entry| match number {
        Some(number) => entry.uid == number,
        None => entry.name == user,
    });
    match (entry, number) {
        (Some(Entry { name, uid, gid, .. }), _) => Some(Identity { uid, gid, groups: groups_of(name, group) }),
        (None, Some(uid)) => Some(Identity { uid, gid: NOGROUP, groups: Vec::new() }),
        (None, None) => None,
    }
}

struct Entry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

fn parse_entry(line: &str) -> Option<Entry<'_>> {
    let mut fields = line.split(':');
    let name = fields.next()?;
    let uid = fields.nth(1)?.parse().ok()?;
    let gid = fields.next()?.parse().ok()?;
    Some(Entry { name, uid, gid, home: fields.nth(1).unwrap_or_default() })
}

fn groups_of(name: &str, group: &str) -> Vec<u32> {
    let lists = group.lines().filter_map(|line| {
        let mut fields = line.split(':').skip(2);
        let gid = fields.next()?.parse().ok()?;
        fields.next()?.split(',').any(|member| member == name).then_some(gid)
    });
    lists.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nbroken\nweb:x:33:34::/srv:/bin/sh\nbad:x:minus:1:::\n";
    const GROUP: &str = "root:x:0:\naudio:x:29:a,web\nssl:x:110:web\nempty:x:5\n";

    fn check(user: &str, expect: Option<(u32, u32, &[u32])>) {
        let expect = expect.map(|(uid, gid, groups)| Identity { uid, gid, groups: groups.to_vec() });
        assert_eq!(find(user, PASSWD, GROUP), expect, "{user}");
    }

    #[test]
    fn names_and_numbers_are_found() {
        check("web", Some((33, 34, &[29, 110])));
        check("33", Some((33, 34, &[29, 110])));
        check("7001", Some((7001, NOGROUP, &[])));
        check("7001:7002", Some((7001, 7002, &[])));
    }

    #[test]
    fn unknown_and_broken_entries_are_none() {
        for user in ["nobody-here", "broken", "bad", "", "a:b", "-1", "99999999999"] {
            check(user, None);
        }
    }

    #[test]
    fn users_of_images_follow_dockers_rules() {
        let found = |text| {
            let Account { identity, home } = find_in_image(text, PASSWD, GROUP)?;
            Ok::<_, String>((identity.uid, identity.groups, home))
        };
        assert_eq!(found(""), Ok((0, vec![0], "/root".to_owned())));
        assert_eq!(found("web"), Ok((33, vec![34, 29, 110], "/srv".to_owned())));
        assert_eq!(found("web:ssl"), Ok((33, vec![110], "/srv".to_owned())));
        assert_eq!(found("7001"), Ok((7001, vec![0], "/".to_owned())));
        assert!(found("nobody").is_err_and(|error| error.contains("/etc/passwd")));
        assert!(found("web:ss").is_err_and(|error| error.contains("/etc/group")));
    }
}
