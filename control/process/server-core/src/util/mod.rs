//! Small utilities that know nothing of the cluster.

mod keyed_tasks;

pub use keyed_limit::{KeyedLimit, Permit};
pub use keyed_tasks::KeyedTasks;

use std::error::Error;
use std::fmt;
use tokio::sync::watch;

/// Resolves when `stop` is set or its sender is dropped.
pub async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Runs `work` until it ends or the server stops.
pub async fn until_stopped(stop: watch::Receiver<bool>, work: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = stopped(stop) => {}
    }
}

/// Displays an error followed by its causes.
pub struct ErrorChain<'a>(pub &'a (dyn Error + 'static));

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        std::iter::successors(self.0.source(), |&error| error.source()).try_for_each(|cause| write!(f, ": {cause}"))
    }
}
