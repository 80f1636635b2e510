//! The agent's side: connects to the node's mesh and sends changes.

use crate::DAEMON;
use crate::protocol::{Status, UPDATE, Update};
use drivers::daemon::{self, DaemonDir, DaemonError, json_frame};
use std::fs;
use std::io;
use std::path::Path;

#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    #[error(transparent)]
    Reach(#[from] DaemonError),
    #[error("the mesh did not take a change")]
    Lost(#[source] io::Error),
}

#[derive(Clone, Debug)]
pub struct Keeper {
    home: DaemonDir,
}

/// A connection to a mesh process with the current program.
#[derive(Debug)]
pub struct Link(daemon::DaemonConnection);

impl Keeper {
    /// `home.program` must be a binary that can run [`DAEMON`].
    pub fn new(home: DaemonDir) -> Self {
        Self { home }
    }

    pub fn is_running(&self) -> bool {
        daemon::is_running(&self.home.directory)
    }

    /// Connects to the mesh, starting or replacing it if necessary.
    pub async fn reach(&self) -> Result<Link, KeeperError> {
        Ok(Link(self.home.reach(&DAEMON, "").await?))
    }
}

impl Link {
    /// Sends a change, and returns when it is in effect.
    pub async fn follow(&mut self, change: &Update) -> Result<Status, KeeperError> {
        let change = json_frame(UPDATE, change).map_err(KeeperError::Lost)?;
        let (_, answer) = self.0.request(&change).await.map_err(KeeperError::Lost)?;
        serde_json::from_slice(&answer).map_err(|error| KeeperError::Lost(error.into()))
    }

    /// Returns when the process has ended.
    pub async fn ended(&self) {
        self.0.closed().await;
    }
}

/// Ends the mesh of a directory, including replaced ones that still have connections, and deletes the directory.
pub fn end(directory: &Path, node: Option<&str>) -> io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    DAEMON.stop(directory, node)?;
    fs::remove_dir_all(directory)
}
