//! Values that the next agent needs, each in a file of JSON.

use atomic_file::{Durability, PRIVATE};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::Instrument;

const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The files that are behind their values.
pub type Unsaved = watch::Sender<BTreeSet<PathBuf>>;

pub struct Saved<T> {
    value: watch::Sender<T>,
    path: PathBuf,
    unsaved: Unsaved,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static> Saved<T> {
    /// Also returns the earlier agent's value, unless there is no file.
    pub fn open(path: PathBuf, unsaved: &Unsaved, tasks: &mut JoinSet<()>) -> (Self, Option<T>) {
        let loaded = match load(&path) {
            Ok(value) => Some(value),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to read the earlier agent's file; starting afresh");
                Some(T::default())
            }
        };
        let (sender, receiver) = watch::channel(loaded.clone().unwrap_or_default());
        tasks.spawn(save_on_change(path.clone(), receiver, unsaved.clone()).in_current_span());
        (Self { value: sender, path, unsaved: unsaved.clone() }, loaded)
    }

    /// Saves it in the background.
    pub fn set(&self, value: &T) {
        if *self.value.borrow() != *value {
            self.unsaved.send_modify(|unsaved| {
                unsaved.insert(self.path.clone());
                self.value.send_replace(value.clone());
            });
        }
    }
}

fn load<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

async fn save_on_change(path: PathBuf, mut value: watch::Receiver<impl Serialize>, unsaved: Unsaved) {
    let mut has_failed = false;
    while value.changed().await.is_ok() {
        let bytes = serde_json::to_vec(&*value.borrow_and_update());
        let file = path.clone();
        let saving =
            tokio::task::spawn_blocking(move || atomic_file::write(&file, &bytes?, PRIVATE, Durability::Intact));
        let saved = saving.await.map_err(io::Error::other).flatten();
        // Nobody waits for a write that fails.
        unsaved.send_if_modified(|unsaved| !value.has_changed().unwrap_or(false) && unsaved.remove(&path));
        if let Err(error) = &saved {
            if !has_failed {
                tracing::warn!(%error, path = %path.display(), "failed to save a file for the next agent; will retry");
            }
            value.mark_changed();
        }
        has_failed = saved.is_err();
        tokio::time::sleep(if has_failed { RETRY_INTERVAL } else { SAVE_INTERVAL_MIN }).await;
    }
}
