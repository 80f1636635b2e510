//! Limits the lines of requests that had no effect, because anybody can send those. Each client has an allowance, so
//! that one flood does not hide the refusals of others, and all clients share a larger one.

use crate::{AuditOutcome, Entry, Identity, Kind};
use ordered::SharedSort;
use std::collections::BTreeMap;
use std::time::Duration;

const PER_CLIENT: Rate = Rate { burst: 100, interval: Duration::from_secs(10) };
const IN_ALL: Rate = Rate { burst: 1000, interval: Duration::from_secs(2) };
/// In lines of [`LINE_BYTES`].
const PER_NODE: Rate = Rate { burst: 5000, interval: Duration::from_secs(2) };
const LINE_BYTES: usize = 512;
const CLIENTS_MAX: usize = 1024;
/// How many clients get a summary of their own at a time.
const SUMMARIES_MAX: usize = 8;

#[derive(Clone, Copy)]
struct Rate {
    burst: u32,
    interval: Duration,
}

/// A token bucket, as the time at which it is full again.
#[derive(Clone, Copy, Default)]
struct Bucket(Duration);

#[derive(Default)]
struct Client {
    bucket: Bucket,
    suppressed: u64,
    identity: Identity,
}

/// Times are those of a monotonic clock.
#[derive(Default)]
pub struct RateLimit {
    shared: Bucket,
    /// By source, who reports it, and the ID of the identity.
    clients: BTreeMap<(String, String, String), Client>,
    /// The suppressed requests of clients that did not fit into the map.
    others: u64,
}

impl RateLimit {
    /// Whether the entry gets a line. If not, it is counted.
    pub fn admit(&mut self, now: Duration, entry: &Entry) -> bool {
        let key = key_of(entry);
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&key) {
            let is_admitted = self.shared.take(now, IN_ALL, 1);
            self.others += u64::from(!is_admitted);
            return is_admitted;
        }
        let new = || Client { identity: entry.identity.clone(), ..Client::default() };
        let client = self.clients.entry(key).or_insert_with(new);
        let is_admitted = client.bucket.take(now, PER_CLIENT, 1) && self.shared.take(now, IN_ALL, 1);
        client.suppressed += u64::from(!is_admitted);
        is_admitted
    }

    /// The same for what the node in the entry's `via` reports. Only the node knows whether that is true, so all of it
    /// counts, by its size.
    pub fn admit_report(&mut self, now: Duration, entry: &mut Entry) -> bool {
        let mut encoded = Vec::new();
        entry.encode(&mut encoded);
        let cost = encoded.len().div_ceil(LINE_BYTES).try_into().unwrap_or(PER_NODE.burst);
        let node = self.clients.entry((String::new(), entry.via.clone(), String::new())).or_default();
        let is_admitted = node.bucket.take(now, PER_NODE, cost);
        node.suppressed += u64::from(!is_admitted);
        is_admitted
    }

    /// Whether requests of the entry's client were suppressed since the last summaries.
    pub fn is_suppressing(&self, entry: &Entry) -> bool {
        self.clients.get(&key_of(entry)).map_or(self.others, |client| client.suppressed) > 0
    }

    pub fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.others == 0
    }

    /// Takes the counts: an entry for each of the busiest clients, and one for all others.
    pub fn take_summaries(&mut self, now: Duration, result: AuditOutcome) -> Vec<Entry> {
        let mut entries = Vec::new();
        for ((source, via, _), client) in self.clients.iter_mut().filter(|(_, client)| client.suppressed > 0) {
            let count = std::mem::take(&mut client.suppressed);
            let identity = client.identity.clone();
            entries.push(Entry { source: source.clone(), via: via.clone(), identity, ..summary(result, count) });
        }
        self.clients.retain(|_, client| client.bucket.0 > now);

        entries.shared_sort_by_key(|entry| std::cmp::Reverse(entry.count));
        let mut others = std::mem::take(&mut self.others);
        others += entries.iter().skip(SUMMARIES_MAX).map(|entry| entry.count).sum::<u64>();
        entries.truncate(SUMMARIES_MAX);
        if others > 0 {
            entries.push(summary(result, others));
        }
        entries
    }
}

fn summary(result: AuditOutcome, count: u64) -> Entry {
    Entry {
        kind: Kind::Summary,
        result,
        count,
        reason: "requests beyond the rate limit, which have no line of their own".to_owned(),
        ..Entry::default()
    }
}

impl Bucket {
    fn take(&mut self, now: Duration, rate: Rate, cost: u32) -> bool {
        let full_at = self.0.max(now) + rate.interval * cost;
        let has_token = full_at <= now + rate.interval * rate.burst;
        if has_token {
            self.0 = full_at;
        }
        has_token
    }
}

fn key_of(entry: &Entry) -> (String, String, String) {
    (entry.source.clone(), entry.via.clone(), entry.identity.id.clone())
}
