//! What is measured: counters and latency of traffic, and resource usage.

use crate::histogram::Histogram;
use serde::{Deserialize, Serialize};

/// Traffic to a service during some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Counters {
    /// HTTP and gRPC requests, whatever their outcome.
    pub requests: u64,
    /// Requests answered with a 4xx status. These are the caller's mistakes, and not among [`Self::errors`].
    pub status_4xx: u64,
    /// Requests that an instance answered with a 5xx status.
    pub status_5xx: u64,
    /// Requests for which the proxy had no instance, or got no valid response.
    pub unavailable: u64,
    /// Requests that an instance did not answer in time.
    pub timeouts: u64,
    /// Attempted TCP connections and new UDP flows, unless their requests are counted.
    pub connections: u64,
    /// Those that were refused, denied or not answered, or found no instance.
    pub connections_failed: u64,
    /// Established connections that ended with a reset. Many programs close that way, so these are not errors.
    pub resets: u64,
    /// Dropped packets.
    pub drops: u64,
    /// Bytes to the service.
    pub bytes_in: u64,
    /// Bytes from the service.
    pub bytes_out: u64,
    /// One counter for each [`crate::MeshRefusal`]. They are neither calls nor errors: the caller's side counts those.
    pub denied: u64,
    pub would_deny: u64,
    pub refused_plain: u64,
    pub forged_source: u64,
    pub wrong_identity: u64,
    pub expired_certificate: u64,
    pub untrusted_certificate: u64,
    /// Those of the `timeouts` that the client has ended. A client decides about these, so they never cause a rollback.
    pub abandoned: u64,
}

/// Counters, with the latency of their requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    pub counters: Counters,
    pub latency: Histogram,
}

/// A sample of the resources that an allocation or a node uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu_mhz: u64,
    pub memory_bytes: u64,
}

impl Counters {
    pub const COUNT: usize = 19;
    /// The position of the first refusal in [`Self::to_array`].
    const REFUSALS: usize = 11;

    /// Requests and connections.
    pub fn calls(&self) -> u64 {
        self.requests.saturating_add(self.connections)
    }

    /// The calls that failed.
    pub fn errors(&self) -> u64 {
        [self.status_5xx, self.unavailable, self.timeouts, self.connections_failed]
            .into_iter()
            .fold(0, u64::saturating_add)
    }

    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Whether these are the counts of a side that decides, which sees no traffic of its own.
    pub fn has_only_refusals(&self) -> bool {
        !self.is_zero() && self.to_array()[..Self::REFUSALS].iter().all(|count| *count == 0)
    }

    pub fn add(&mut self, other: &Self) {
        *self = self.zip(other, u64::saturating_add);
    }

    /// What was counted after `earlier`, an older state of the same counters.
    pub fn since(&self, earlier: &Self) -> Self {
        self.zip(earlier, u64::saturating_sub)
    }

    /// The counters in the order of their declaration, which encodings rely on.
    pub fn to_array(&self) -> [u64; Self::COUNT] {
        [
            self.requests,
            self.status_4xx,
            self.status_5xx,
            self.unavailable,
            self.timeouts,
            self.connections,
            self.connections_failed,
            self.resets,
            self.drops,
            self.bytes_in,
            self.bytes_out,
            self.denied,
            self.would_deny,
            self.refused_plain,
            self.forged_source,
            self.wrong_identity,
            self.expired_certificate,
            self.untrusted_certificate,
            self.abandoned,
        ]
    }

    pub fn from_array(values: [u64; Self::COUNT]) -> Self {
        Self {
            requests: values[0],
            status_4xx: values[1],
            status_5xx: values[2],
            unavailable: values[3],
            timeouts: values[4],
            connections: values[5],
            connections_failed: values[6],
            resets: values[7],
            drops: values[8],
            bytes_in: values[9],
            bytes_out: values[10],
            denied: values[11],
            would_deny: values[12],
            refused_plain: values[13],
            forged_source: values[14],
            wrong_identity: values[15],
            expired_certificate: values[16],
            untrusted_certificate: values[17],
            abandoned: values[18],
        }
    }

    fn zip(&self, other: &Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        let own = self.to_array();
        let other = other.to_array();
        Self::from_array(std::array::from_fn(|at| combine(own[at], other[at])))
    }
}

impl Stats {
    pub fn is_empty(&self) -> bool {
        self.counters.is_zero() && self.latency.is_empty()
    }

    pub fn add(&mut self, other: &Self) {
        self.counters.add(&other.counters);
        self.latency.add(&other.latency);
    }

    /// What was counted after `earlier`, an older state of the same metrics.
    pub fn since(&self, earlier: &Self) -> Self {
        Self { counters: self.counters.since(&earlier.counters), latency: self.latency.since(&earlier.latency) }
    }
}

impl From<Counters> for Stats {
    fn from(counters: Counters) -> Self {
        Self { counters, latency: Histogram::default() }
    }
}

impl Usage {
    pub fn add(&mut self, other: &Self) {
        self.cpu_mhz = self.cpu_mhz.saturating_add(other.cpu_mhz);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
    }

    /// The mean, if this is the sum of so many samples.
    pub(crate) fn divided_by(self, samples: u64) -> Self {
        Self { cpu_mhz: self.cpu_mhz / samples.max(1), memory_bytes: self.memory_bytes / samples.max(1) }
    }
}
