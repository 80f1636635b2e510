//! Counts outbound connections by source, destination and instance, until the agent takes the counts. The destination's
//! node does not count them again.

use crate::protocol::{TrafficCounts, TrafficEntry};
use crate::stats::of_whole_region;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;
use traffic::Transport;

/// While there are this many entries, new ones have no instance.
const ENTRIES_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Edge {
    pub source: Arc<str>,
    pub destination: Arc<str>,
    /// `None` if none was tried.
    pub instance: Option<SocketAddr>,
    pub transport: Transport,
}

/// The counters of one worker. Each worker has its own, so that no two cores write to the same memory.
#[derive(Debug, Default)]
pub struct Counters(Mutex<HashMap<Edge, Arc<Counter>>>);

/// The counts of one entry. Open connections hold it.
#[derive(Debug, Default)]
pub struct Counter {
    /// Everything but the bytes, which change far more often and so take no lock.
    counts: Mutex<TrafficCounts>,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl Counters {
    pub fn counter(&self, mut edge: Edge) -> Arc<Counter> {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&edge) {
            edge.instance = None;
            edge.source = of_whole_region(&edge.source).map_or(edge.source, Arc::from);
        }
        Arc::clone(entries.entry(edge).or_default())
    }
}

/// What the workers have counted since the last call.
pub fn take<'a>(workers: impl IntoIterator<Item = &'a Counters>) -> Vec<TrafficEntry> {
    let mut sums = HashMap::<Edge, TrafficCounts>::default();
    for counters in workers {
        counters.0.lock().retain(|edge, counter| {
            // Check this before reading the counts. Otherwise a connection could add to them and end in between.
            let is_in_use = Arc::strong_count(counter) > 1;
            counter.move_to(sums.entry(edge.clone()).or_default());
            is_in_use
        });
    }
    sums.into_iter()
        .filter(|(_, counts)| *counts != TrafficCounts::default())
        .map(|(edge, counts)| TrafficEntry {
            source: edge.source.to_string(),
            destination: edge.destination.to_string(),
            instance: edge.instance,
            transport: edge.transport,
            counts,
            ..TrafficEntry::default()
        })
        .collect()
}

/// Counts bytes from the caller, if the connection is counted on this node.
#[inline]
pub fn count_sent(counter: Option<&Counter>, length: usize) {
    if let Some(counter) = counter {
        counter.add_sent(length);
    }
}

/// Counts bytes to the caller, if the connection is counted on this node.
#[inline]
pub fn count_received(counter: Option<&Counter>, length: usize) {
    if let Some(counter) = counter {
        counter.add_received(length);
    }
}

impl Counter {
    pub fn on_established(&self, began: Instant) {
        let mut counts = self.counts.lock();
        counts.established += 1;
        counts.connect_us += began.elapsed().as_micros() as u64;
    }

    pub fn on_failed(&self) {
        self.counts.lock().failed += 1;
    }

    pub fn on_denied(&self) {
        self.counts.lock().denied += 1;
    }

    pub fn on_no_instance(&self) {
        self.counts.lock().no_instance += 1;
    }

    /// Counts an established connection that has failed on the instance's side.
    pub fn on_reset(&self) {
        self.counts.lock().resets += 1;
    }

    /// The bytes that callers have sent, and the bytes that they have received.
    pub fn bytes(&self) -> (u64, u64) {
        (self.bytes_in.load(Relaxed), self.bytes_out.load(Relaxed))
    }

    /// Counts bytes from the caller.
    pub fn add_sent(&self, length: usize) {
        self.bytes_in.fetch_add(length as u64, Relaxed);
    }

    /// Counts bytes to the caller.
    pub fn add_received(&self, length: usize) {
        self.bytes_out.fetch_add(length as u64, Relaxed);
    }

    fn move_to(&self, sum: &mut TrafficCounts) {
        let counts = std::mem::take(&mut *self.counts.lock());
        sum.established += counts.established;
        sum.failed += counts.failed;
        sum.no_instance += counts.no_instance;
        sum.denied += counts.denied;
        sum.resets += counts.resets;
        sum.connect_us += counts.connect_us;
        sum.bytes_in += self.bytes_in.swap(0, Relaxed);
        sum.bytes_out += self.bytes_out.swap(0, Relaxed);
    }
}
