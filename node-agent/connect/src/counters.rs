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

/// The counters of one worker, so that no two cores write to the same.
#[derive(Debug, Default)]
pub struct Counters(Mutex<HashMap<Edge, Arc<Counter>>>);

/// The counts of one entry. Open connections hold it.
#[derive(Debug, Default)]
pub struct Counter {
    /// Without the bytes.
    pub counts: Mutex<TrafficCounts>,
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
            // Before the counts are read: a connection may add to them and end meanwhile.
            let is_in_use = Arc::strong_count(counter) > 1;
            counter.move_to(sums.entry(edge.clone()).or_default());
            is_in_use
        });
    }
    let entry = |(Edge { source, destination, instance, transport }, counts)| {
        let (source, destination) = (source.to_string(), destination.to_string());
        TrafficEntry { source, destination, instance, transport, counts, ..TrafficEntry::default() }
    };
    sums.into_iter().filter(|(_, counts)| *counts != TrafficCounts::default()).map(entry).collect()
}

impl Counter {
    pub fn on_established(&self, began: Instant) {
        let mut counts = self.counts.lock();
        counts.established += 1;
        counts.connect_us += began.elapsed().as_micros() as u64;
    }

    /// Those sent and those received.
    pub fn bytes(&self) -> (u64, u64) {
        (self.bytes_in.load(Relaxed), self.bytes_out.load(Relaxed))
    }

    /// Bytes from the caller.
    pub fn add_sent(&self, length: usize) {
        self.bytes_in.fetch_add(length as u64, Relaxed);
    }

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
