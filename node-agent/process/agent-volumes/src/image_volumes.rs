//! Removes the `VOLUME`s of images a day after the last allocation and the last claim have given them up.
//!
//! Only the servers know the claims. The node says in an attribute that it has directories without an allocation, and the
//! leader then names the claimed ones from time to time.

use crate::{Result, VolumeData, blocking};
use agent_allocs::host_volumes::IMAGE_VOLUMES_DIR;
use agent_core::util::clock::every;
use model::node::volume_identity::IDLE_IMAGE_VOLUMES;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use volume_files::failed_to;

const TICK: Duration = Duration::from_secs(600);
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// Its time says since when nothing has wanted the directory. No task's name begins with a dot.
const UNWANTED: &str = ".unwanted";

impl VolumeData {
    pub(crate) async fn report_idle_image_volumes(self: Arc<Self>) {
        let mut ticks = every(TICK);
        loop {
            ticks.tick().await;
            let used = self.used_image_volumes().await;
            let folder = self.data_dir.join(IMAGE_VOLUMES_DIR);
            let has_idle = blocking(move || Ok(!unwanted(&folder, &used).is_empty())).await.unwrap_or_default();
            let attribute = has_idle.then(|| (String::new(), "true".to_owned()));
            self.description.set_attributes(IDLE_IMAGE_VOLUMES, attribute.into_iter().collect());
        }
    }

    pub(crate) async fn expire_image_volumes(&self, claimed: Vec<String>) -> Result<()> {
        let mut wanted = self.used_image_volumes().await;
        wanted.extend(claimed);
        let folder = self.data_dir.join(IMAGE_VOLUMES_DIR);
        blocking(move || expire(&folder, &wanted, KEPT_FOR)).await
    }

    async fn used_image_volumes(&self) -> BTreeSet<String> {
        let allocs = self.allocs.list().await;
        let live = allocs.iter().filter(|one| !one.report.client.is_terminal());
        live.filter_map(|one| one.alloc.image_volumes()).map(|id| id.to_string()).collect()
    }
}

fn expire(folder: &Path, wanted: &BTreeSet<String>, kept_for: Duration) -> Result<()> {
    for directory in unwanted(folder, wanted) {
        let mark = directory.join(UNWANTED);
        match mark.metadata().and_then(|found| found.modified()) {
            Err(_) => fs::write(&mark, "").map_err(failed_to("write", &mark))?,
            Ok(since) if since.elapsed().is_ok_and(|age| age >= kept_for) => {
                tracing::info!(path = %directory.display(), "removing the volumes of an image, which nothing claims");
                crate::restore::remove(&directory)?;
            }
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Also takes the mark from the others.
fn unwanted(folder: &Path, wanted: &BTreeSet<String>) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if wanted.contains(&*entry.file_name().to_string_lossy()) {
            // Most have none.
            let _ = fs::remove_file(entry.path().join(UNWANTED));
        } else {
            found.push(entry.path());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_goes_only_after_it_has_been_unwanted_throughout() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("a");
        fs::create_dir(&directory).unwrap();
        let stays = |wanted: &[&str], kept_for| {
            expire(folder.path(), &wanted.iter().map(|id| (*id).to_owned()).collect(), kept_for).unwrap();
            directory.exists()
        };
        assert!(stays(&[], Duration::ZERO) && stays(&[], KEPT_FOR));
        assert!(stays(&["a"], Duration::ZERO) && stays(&[], Duration::ZERO));
        assert!(!stays(&[], Duration::ZERO));
    }
}
