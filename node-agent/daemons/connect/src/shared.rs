//! What the control thread and all workers share.

use crate::net::Netns;
use crate::stats::Stats;
use crate::tables::Tables;
use crate::worker::Listener;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use tokio::sync::watch;
use traffic::RefusalLog;

pub struct Shared {
    /// Only the control thread sends.
    pub tables: watch::Sender<Arc<Tables>>,
    /// The node's own network namespace.
    pub host: Arc<Netns>,
    pub stats: Stats,
    pub refusals: Mutex<RefusalLog>,
    /// The listeners that hold SYNs, by the cookies of their sockets.
    pub holding_listeners: Mutex<HashMap<u64, Weak<Listener>>>,
    is_replaced: AtomicBool,
}

impl Shared {
    pub fn new(host: Netns) -> Self {
        let tables = watch::Sender::default();
        Self {
            tables,
            host: Arc::new(host),
            stats: Stats::default(),
            refusals: Mutex::default(),
            holding_listeners: Mutex::default(),
            is_replaced: false.into(),
        }
    }

    /// Whether a successor has taken over.
    pub fn is_replaced(&self) -> bool {
        self.is_replaced.load(Relaxed)
    }

    pub fn set_replaced(&self) {
        self.is_replaced.store(true, Relaxed);
    }

    pub fn tables(&self) -> Arc<Tables> {
        Arc::clone(&self.tables.borrow())
    }
}
