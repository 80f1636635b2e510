//! What the control thread and all workers share.

use crate::net::Netns;
use crate::stats::Stats;
use crate::tables::Tables;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;
use traffic::RefusalLog;

pub struct Shared {
    /// Only the control thread sends.
    pub tables: watch::Sender<Arc<Tables>>,
    /// The node's own network namespace.
    pub host: Arc<Netns>,
    pub stats: Stats,
    pub refusals: Mutex<RefusalLog>,
}

impl Shared {
    pub fn new(host: Netns) -> Self {
        let tables = watch::Sender::default();
        Self { tables, host: Arc::new(host), stats: Stats::default(), refusals: Mutex::default() }
    }

    pub fn tables(&self) -> Arc<Tables> {
        Arc::clone(&self.tables.borrow())
    }
}
