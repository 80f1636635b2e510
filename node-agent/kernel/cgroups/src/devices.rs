//! Device files in the form that cgroups need.

use crate::device_program::{DeviceRule, Mknod};
use nix::sys::stat::{SFlag, major, minor, stat};
use std::path::Path;

/// Devices available to every exec task: null, zero, full, random, urandom, tty, ptmx, and terminals.
pub(crate) const DEFAULT_DEVICES: [DeviceRule; 8] = [
    character(1, Some(3)),
    character(1, Some(5)),
    character(1, Some(7)),
    character(1, Some(8)),
    character(1, Some(9)),
    character(5, Some(0)),
    character(5, Some(2)),
    character(136, None),
];

/// `/dev/net/tun`. Using it takes `CAP_NET_ADMIN`.
pub(crate) const TUN: DeviceRule = character(10, Some(200));

const fn character(major: u32, minor: Option<u32>) -> DeviceRule {
    DeviceRule { block: false, major, minor }
}

/// The rule for a device file; `None` if the path is not one.
pub(crate) fn rule_of(file: &Path) -> Option<DeviceRule> {
    let found = stat(file).ok()?;
    let kind = SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT;
    let number = |number: u64| u32::try_from(number).ok();
    let major = number(major(found.st_rdev))?;
    let minor = number(minor(found.st_rdev))?;
    let is_device = kind == SFlag::S_IFBLK || kind == SFlag::S_IFCHR;
    is_device.then_some(DeviceRule { block: kind == SFlag::S_IFBLK, major, minor: Some(minor) })
}

/// Formats a rule for cgroup version 1.
pub(crate) fn line(rule: &DeviceRule, mknod: Mknod) -> String {
    let minor = rule.minor.map_or_else(|| "*".to_owned(), |minor| minor.to_string());
    let access = if mknod == Mknod::Nothing { "rw" } else { "rwm" };
    format!("{} {}:{minor} {access}", if rule.block { 'b' } else { 'c' }, rule.major)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_become_rules_that_cgroups_read() {
        let line_of = |file: &str| rule_of(Path::new(file)).map(|rule| line(&rule, Mknod::Nothing));
        assert_eq!(line_of("/dev/null").as_deref(), Some("c 1:3 rw"));
        assert_eq!(line_of("/etc/passwd"), None);
        assert_eq!(line_of("/dev/none"), None);
        assert_eq!(line(&character(136, None), Mknod::Allowed), "c 136:* rwm");
    }
}
