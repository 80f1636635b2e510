//! One worker's traffic by route, instance and caller, since the main thread last took it.
//!
//! Counting is one lookup by the addresses of the names, which are neither hashed nor copied. Taking the counts keeps
//! the memory, so only an edge beyond the most that the worker has ever had causes an allocation.

use crate::telemetry::record::{Cause, Edge, Record};
use crate::telemetry::stats::Event;
use crate::telemetry::unrouted::Unrouted;
use foldhash::HashMap;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use traffic::{Counters, Histogram, OTHER};

/// From so many edges on, new ones lose their caller; from the next limit on, their instance; and then their names.
const EDGES_WITH_CALLER_MAX: usize = 4096;
const EDGES_WITH_INSTANCE_MAX: usize = 6144;
const EDGES_MAX: usize = 8192;

/// Who has connected to the ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Caller {
    Outside,
    /// An address in the block of one of the cluster's nodes.
    Allocation(IpAddr),
    /// Callers beyond the limit.
    Other,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrafficEntry {
    /// Empty, like `service`, for requests without a route.
    pub route: String,
    pub service: String,
    /// `None` if the ingress has answered itself.
    pub instance: Option<SocketAddr>,
    pub caller: Caller,
    /// Whether the instance was reached through the service mesh.
    #[serde(default, rename = "is_steered")]
    pub is_via_mesh: bool,
    pub stats: traffic::Stats,
    #[serde(default, skip_serializing_if = "Unrouted::is_empty")]
    pub unrouted: Unrouted,
}

#[derive(Debug)]
pub struct Traffic {
    /// Sorted and disjoint.
    pub allocation_ranges: Arc<[IpNet]>,
    positions: HashMap<Key, usize>,
    slots: Vec<Slot>,
    other: Arc<str>,
}

/// A slot holds its names, so no other name can get their addresses. A new routing table may have the same name at
/// another address; such slots are summed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Key {
    route: usize,
    service: usize,
    instance: Option<SocketAddr>,
    caller: Caller,
    is_via_mesh: bool,
}

#[derive(Debug)]
pub struct Slot {
    route: Arc<str>,
    service: Arc<str>,
    instance: Option<SocketAddr>,
    caller: Caller,
    is_via_mesh: bool,
    pub counters: Counters,
    unrouted: Unrouted,
    latency: [u32; Histogram::BUCKETS],
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            allocation_ranges: Arc::default(),
            positions: HashMap::default(),
            slots: Vec::new(),
            other: OTHER.into(),
        }
    }
}

impl Traffic {
    /// Counts a request by its outcome.
    #[inline]
    pub fn record(&mut self, record: &Record<'_>) {
        let slot = self.slot(record.edge);
        slot.add_request(record.took);
        // Status 421 asks for another connection, on which there is a route.
        if matches!(record.cause, Some(Cause::NoRoute))
            && record.status != 421
            && let Some(request) = record.request
        {
            slot.unrouted.record(&request.host, request.path());
        }
        let counters = &mut slot.counters;
        counters.bytes_in += record.request_bytes;
        counters.bytes_out += record.response_bytes;
        match (record.effective_status(), record.cause) {
            (..400, _) => {}
            (_, Some(Cause::Abandoned)) => {
                counters.timeouts += 1;
                counters.abandoned += 1;
            }
            (400..500, _) => counters.status_4xx += 1,
            (_, None) => counters.status_5xx += 1,
            (_, Some(Cause::ResponseTimeout)) => counters.timeouts += 1,
            (_, Some(cause)) => {
                counters.unavailable += 1;
                counters.resets +=
                    u64::from(matches!(cause, Cause::Event(Event::NoResponse | Event::TruncatedResponse)));
            }
        }
    }

    #[inline]
    pub fn slot(&mut self, edge: Edge<'_>) -> &mut Slot {
        let key = Key::new(edge.route, edge.service, edge.instance, self.caller(edge.peer));
        let key = Key { is_via_mesh: edge.is_via_mesh, ..key };
        let position = match self.positions.get(&key) {
            Some(position) => *position,
            None => self.insert(edge, key),
        };
        &mut self.slots[position]
    }

    pub fn take(&mut self) -> Vec<Slot> {
        self.positions.clear();
        let mut taken = Vec::new();
        taken.append(&mut self.slots);
        taken
    }

    #[inline]
    fn caller(&self, peer: IpAddr) -> Caller {
        let after = self.allocation_ranges.partition_point(|range| range.addr() <= peer);
        let is_inside = self.allocation_ranges[..after].last().is_some_and(|range| range.contains(&peer));
        if is_inside { Caller::Allocation(peer) } else { Caller::Outside }
    }

    #[cold]
    fn insert(&mut self, Edge { route, service, .. }: Edge<'_>, key: Key) -> usize {
        let without_caller = if key.caller == Caller::Outside { key } else { Key { caller: Caller::Other, ..key } };
        let without_instance = Key { instance: None, ..without_caller };
        let choices =
            [(key, EDGES_WITH_CALLER_MAX), (without_caller, EDGES_WITH_INSTANCE_MAX), (without_instance, EDGES_MAX)];
        let fitting =
            choices.into_iter().find(|(key, limit)| self.slots.len() < *limit || self.positions.contains_key(key));
        let (key, route, service) = match fitting {
            Some((key, _)) => (key, route, service),
            None => (Key::new(&self.other, &self.other, None, Caller::Other), &self.other, &self.other),
        };
        *self.positions.entry(key).or_insert_with(|| {
            self.slots.push(Slot {
                route: Arc::clone(route),
                service: Arc::clone(service),
                instance: key.instance,
                caller: key.caller,
                is_via_mesh: key.is_via_mesh,
                counters: Counters::default(),
                unrouted: Unrouted::default(),
                latency: [0; Histogram::BUCKETS],
            });
            self.slots.len() - 1
        })
    }
}

impl Key {
    #[inline]
    fn new(route: &Arc<str>, service: &Arc<str>, instance: Option<SocketAddr>, caller: Caller) -> Self {
        Self { route: route.as_ptr().addr(), service: service.as_ptr().addr(), instance, caller, is_via_mesh: false }
    }
}

/// Two words instead of a dozen fields. The service nearly always follows from the rest.
impl Hash for Key {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        let low_bits = |address: IpAddr| match address {
            IpAddr::V4(address) => u64::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() as u64,
        };
        let caller = if let Caller::Allocation(address) = self.caller { low_bits(address) } else { 0 };
        state.write_u64(self.route as u64 ^ caller.rotate_left(32));
        state.write_u64(
            self.instance.map_or(0, |instance| low_bits(instance.ip()) ^ (u64::from(instance.port()) << 48)),
        );
    }
}

impl Slot {
    #[inline]
    pub fn add_request(&mut self, took: Duration) {
        let micros = took.as_secs().saturating_mul(1_000_000).saturating_add(took.subsec_micros().into());
        self.counters.requests += 1;
        self.latency[Histogram::bucket_of(micros)] += 1;
    }

    pub fn add_failed_connection(&mut self) {
        self.counters.connections += 1;
        self.counters.connections_failed += 1;
    }

    pub fn into_entry(self) -> TrafficEntry {
        let Self { route, service, instance, caller, is_via_mesh, counters, unrouted, latency } = self;
        let stats = traffic::Stats { counters, latency: latency.into_iter().map(u64::from).enumerate().collect() };
        TrafficEntry {
            route: route.to_string(),
            service: service.to_string(),
            instance,
            caller,
            is_via_mesh,
            stats,
            unrouted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(traffic: &mut Traffic, name: &Arc<str>, port: u16, peer: IpAddr) {
        let instance = Some(SocketAddr::from(([10, 0, 0, 1], port)));
        traffic
            .slot(Edge { route: name, service: name, instance, peer, is_via_mesh: false })
            .add_request(Duration::from_millis(1));
    }

    fn with_ranges(ranges: &[&str]) -> Traffic {
        Traffic { allocation_ranges: ranges.iter().map(|range| range.parse().unwrap()).collect(), ..Traffic::default() }
    }

    #[test]
    fn only_addresses_of_allocations_are_kept() {
        let traffic = with_ranges(&["10.64.0.0/24", "10.64.2.0/23", "fd00::/64"]);
        for inside in ["10.64.0.0", "10.64.0.255", "10.64.3.9", "fd00::7"].map(|text| text.parse().unwrap()) {
            assert_eq!(traffic.caller(inside), Caller::Allocation(inside));
        }
        for outside in ["10.63.255.255", "10.64.1.0", "192.0.2.1", "::1", "fd01::"] {
            assert_eq!(traffic.caller(outside.parse().unwrap()), Caller::Outside, "{outside}");
        }
    }

    #[test]
    fn edges_beyond_the_limits_are_folded_and_no_request_is_lost() {
        let mut traffic = with_ranges(&["10.64.0.0/16"]);
        let web = Arc::from("web");
        let allocation = |number: u16| IpAddr::from([10, 64, (number >> 8) as u8, number as u8]);
        for number in 0..10_000 {
            count(&mut traffic, &web, 80, allocation(number));
        }
        assert_eq!(traffic.slots.len(), EDGES_WITH_CALLER_MAX + 1);
        for port in 1000..11_000 {
            count(&mut traffic, &web, port, allocation(0));
        }
        assert_eq!(traffic.slots.len(), EDGES_WITH_INSTANCE_MAX + 1);
        for number in 0..10_000 {
            count(&mut traffic, &format!("s{number}").into(), 80, allocation(0));
        }
        count(&mut traffic, &web, 80, allocation(0));

        let entries: Vec<_> = traffic.take().into_iter().map(Slot::into_entry).collect();
        assert_eq!((entries.len(), entries[EDGES_MAX].service.as_str()), (EDGES_MAX + 1, OTHER));
        assert_eq!(entries[0].stats.latency.count(), 2, "an existing edge keeps its labels");
        assert_eq!(entries.iter().map(|entry| entry.stats.counters.requests).sum::<u64>(), 30_001);
        assert!(traffic.take().is_empty());
    }
}
