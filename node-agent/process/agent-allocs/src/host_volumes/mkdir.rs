//! The built-in plugin `mkdir`, whose volumes are plain directories.

use super::{HostVolumeError, Result, create_private_dir, ignore_missing, io_error};
use crate::csi::mounted_below;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// A volume's `parameters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Options {
    mode: u32,
    /// `None`: the agent's.
    uid: Option<u32>,
    gid: Option<u32>,
}

impl Options {
    pub(super) fn parse(parameters: &BTreeMap<String, String>) -> Result<Self> {
        let mut options = Self { mode: 0o700, uid: None, gid: None };
        for (name, value) in parameters {
            let invalid = |reason: String| HostVolumeError::Parameter { name: name.clone(), reason };
            let expected = |what: &str| invalid(format!("expected {what}, got {value:?}"));
            // To chown(2), the highest number means "unchanged".
            let id = || value.parse().ok().filter(|id| *id != u32::MAX).ok_or_else(|| expected("a numeric ID"));
            match name.as_str() {
                "mode" => {
                    let mode = u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o7777);
                    options.mode = mode.ok_or_else(|| expected("an octal mode such as \"0750\""))?;
                }
                "uid" => options.uid = Some(id()?),
                "gid" => options.gid = Some(id()?),
                _ => return Err(invalid("it only has `mode`, `uid` and `gid`".to_owned())),
            }
        }
        Ok(options)
    }
}

pub(super) fn create(dir: &Path, Options { mode, uid, gid }: Options) -> Result<PathBuf> {
    create_private_dir(dir)?;
    chown(dir, uid, gid).map_err(io_error("set the owner of", dir))?;
    fs::set_permissions(dir, Permissions::from_mode(mode)).map_err(io_error("set the mode of", dir))?;
    Ok(dir.to_owned())
}

/// Does not follow the links that tasks have left in the directory, and fails if another disk is mounted below it.
pub(super) fn delete(dir: &Path) -> Result<()> {
    let mounted = mounted_below(dir).map_err(io_error("list the mounts in", dir))?;
    if let Some(point) = mounted.iter().find(|point| *point != dir) {
        let reason = format!("another file system is mounted at {}; unmount it", point.display());
        return Err(io_error("remove", dir)(std::io::Error::other(reason)));
    }
    ignore_missing(fs::remove_dir_all(dir)).map_err(io_error("remove", dir))
}
