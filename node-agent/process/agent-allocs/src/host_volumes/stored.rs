//! Lists the users' data that an agent's directories hold, for whatever removes them or advises to.

use super::{STATE_DIR, copies, read_records};
use std::fs;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredVolume {
    /// Such as `host volume "db"`.
    pub description: String,
    pub path: PathBuf,
}

/// The dynamic host volumes, their other copies and the named volumes of containers that the data directory knows of, or
/// contains. Some may be elsewhere on the machine.
pub fn stored_volumes(data_dir: &Path) -> Vec<StoredVolume> {
    let state_dir = data_dir.join(STATE_DIR);
    let mut found = Vec::new();
    let mut add = |description: String, path: PathBuf| {
        if path.is_dir() && !found.iter().any(|known: &StoredVolume| known.path == path) {
            found.push(StoredVolume { description, path });
        }
    };
    for volume in read_records(&state_dir).into_values() {
        add(format!("host volume {:?}", volume.name), volume.path.into());
    }
    for copy in copies::read_all(&state_dir) {
        add(format!("a copy of host volume {:?} from a move", copy.name), copy.path.into());
    }
    for path in children(&data_dir.join(super::VOLUMES_DIR)) {
        add("a host volume without a record".to_owned(), path);
    }
    for path in children(&data_dir.join(drivers::NAMED_VOLUMES_DIR)).iter().flat_map(|driver| children(driver)) {
        add(format!("container volume {:?}", path.file_name().unwrap_or_default()), path);
    }
    for path in children(&data_dir.join(super::IMAGE_VOLUMES_DIR)).iter().flat_map(|instance| children(instance)) {
        if !drivers::ImageVolumes(path.clone()).examine().is_ok_and(|found| found < drivers::ImageData::Written) {
            add(format!("a `VOLUME` of task {:?}", path.file_name().unwrap_or_default()), path);
        }
    }
    found
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
