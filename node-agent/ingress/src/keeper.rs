//! The agent's side: connects to the node's ingress, sends changes and requests reports.

use crate::DAEMON;
use crate::daemon::protocol::{REPORT, Report, UPDATE, Update};
use crate::options::Options;
use drivers::daemon::{self, DaemonDir, DaemonError, frame, json_frame};
use std::fs;
use std::io;
use std::path::Path;

#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    #[error(transparent)]
    Reach(#[from] DaemonError),
    #[error("the ingress did not take its routes")]
    Lost(#[source] io::Error),
}

/// Manages the ingress that the configuration asks for.
#[derive(Clone, Debug)]
pub struct Keeper {
    home: DaemonDir,
    settings: String,
    pub options: Options,
}

/// A connection to an ingress.
pub struct Link(daemon::DaemonConnection);

impl Keeper {
    /// `home.program` must be a binary that can run [`DAEMON`].
    pub fn new(home: DaemonDir, options: &Options) -> Self {
        let settings = serde_json::to_string(options).expect("paths of a configuration are text");
        Self { home, settings, options: options.clone() }
    }

    /// The keeper of an ingress in the same place that answers health checks only.
    pub fn health_only(&self) -> Self {
        Self::new(self.home.clone(), &self.options.health_only())
    }

    /// Connects to the running ingress, whatever its program and settings.
    pub fn attach(&self) -> Option<Link> {
        self.home.link().ok().map(Link)
    }

    /// Connects to the ingress, starting or replacing it if necessary.
    pub async fn reach(&self) -> Result<Link, KeeperError> {
        Ok(Link(self.home.reach(&DAEMON, &self.settings).await?))
    }

    /// The ingress's report; `None` if none is running.
    pub async fn report(&self) -> Option<Report> {
        let (kind, report) = self.home.link().ok()?.request(&frame(REPORT, &[])).await.ok()?;
        (kind == REPORT).then(|| serde_json::from_slice(&report).ok())?
    }
}

impl Link {
    /// Sends a change, and returns when it is in effect.
    pub async fn follow(&mut self, change: &Update) -> Result<(), KeeperError> {
        let change = json_frame(UPDATE, change).map_err(KeeperError::Lost)?;
        self.0.request(&change).await.map(drop).map_err(KeeperError::Lost)
    }

    /// Returns when the ingress has ended.
    pub async fn ended(&self) {
        self.0.closed().await;
    }
}

/// Ends the ingress of a directory, including replaced ones that are still running, and deletes the
/// directory.
pub fn end(directory: &Path, node: Option<&str>) -> io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    DAEMON.stop(directory, node)?;
    fs::remove_dir_all(directory)
}
