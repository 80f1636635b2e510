//! The requests that are open at each instance now, for the autoscaler. The traffic counters see a request only when it ends.
//!
//! Each worker counts in its own gauges, which it needs for balancing anyway. Only creating and listing them takes a lock.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Those of this process.
static GAUGES: Mutex<Vec<(SocketAddr, Weak<AtomicU32>)>> = Mutex::new(Vec::new());

/// The value of the gauge of an [`OpenConnection`].
const CONNECTION: u32 = u32::MAX;

/// The instances that have any, with their number. That is 0 if an instance only has an [`OpenConnection`].
pub type OpenRequests = Vec<(SocketAddr, u32)>;

/// Only one thread may change it, so it needs no atomic addition. The default is not listed.
#[derive(Default)]
pub(crate) struct Gauge(Arc<AtomicU32>);

impl Gauge {
    pub fn listed(instance: SocketAddr) -> Self {
        let gauge = Self::default();
        let mut gauges = GAUGES.lock();
        if gauges.len() == gauges.capacity() {
            gauges.retain(|(_, gauge)| gauge.strong_count() > 0);
            let kept = gauges.len();
            gauges.reserve(kept);
        }
        gauges.push((instance, Arc::downgrade(&gauge.0)));
        gauge
    }

    #[inline]
    pub fn get(&self) -> u32 {
        self.0.load(Relaxed)
    }

    #[inline]
    pub fn set(&self, value: u32) {
        self.0.store(value, Relaxed);
    }
}

/// A client's TCP connection that a proxy relays. It keeps its instance in use, but need not carry a request.
pub struct OpenConnection {
    _listed: Gauge,
}

impl OpenConnection {
    pub fn to(instance: SocketAddr) -> Self {
        let gauge = Gauge::listed(instance);
        gauge.set(CONNECTION);
        Self { _listed: gauge }
    }
}

pub fn list() -> OpenRequests {
    let mut sums = BTreeMap::new();
    for (instance, gauge) in GAUGES.lock().iter() {
        if let Some(open) = gauge.upgrade().map(|gauge| gauge.load(Relaxed)).filter(|open| *open > 0) {
            *sums.entry(*instance).or_default() += if open == CONNECTION { 0 } else { open };
        }
    }
    sums.into_iter().collect()
}
