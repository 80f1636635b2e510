//! Tells a volume whose disk is not mounted from one that was emptied. Backups of the first would displace the real ones.

use crate::records::{Record, Records};
use crate::restore::has_data;
use crate::{Result, VolumeError};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use usertext::one_line;
use volume_files::failed_to;

/// The directory in which a backup has last found data. Device numbers change at a reboot.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Root {
    inode: u64,
}

impl Record for Root {
    const FOLDER: &str = "roots";
}

/// Fails if an empty directory has taken the place of the one with the data. Blocks.
pub(crate) fn check(records: &Records, key: &str, path: &Path) -> Result<()> {
    let root = Root { inode: path.metadata().map_err(failed_to("find", path))?.ino() };
    let known = records.all::<Root>().remove(key);
    if known.as_ref() == Some(&root) {
        return Ok(());
    }
    if has_data(path)? {
        // A full disk must not prevent the backup.
        if let Err(error) = records.save(key, &root) {
            tracing::warn!(volume = key, error = one_line(&error), "failed to record a volume's directory");
        }
    } else if known.is_some() {
        return Err(VolumeError::Failed(format!(
            "{} is empty, and not the directory that had the data; mount its disk, restore a backup, or create a file there",
            path.display()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_emptied_directory_is_backed_up_but_not_an_empty_one_in_its_place() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::new(dir.path());
        let volume = dir.path().join("volume");
        let is_accepted = || check(&records, "key", &volume).is_ok();
        fs::create_dir(&volume).unwrap();
        assert!(is_accepted());
        fs::write(volume.join("table"), "").unwrap();
        assert!(is_accepted());
        fs::remove_file(volume.join("table")).unwrap();
        assert!(is_accepted());

        fs::rename(&volume, dir.path().join("unmounted")).unwrap();
        fs::create_dir(&volume).unwrap();
        assert!(!is_accepted());
        fs::write(volume.join("table"), "").unwrap();
        assert!(is_accepted());
    }
}
