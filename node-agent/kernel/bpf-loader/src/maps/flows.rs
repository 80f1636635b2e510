//! Reads the flow table from user space, without disturbing the programs.

use std::{cmp::Reverse, collections::BTreeMap};

use abi::{
    Be16, Be32, CacheBucket, CachedBackend, FLOW_CONFIRMED, FLOW_UDP, FLOW_USED, Flow, FlowBucket, FlowKey, PROTO_TCP,
    PROTO_UDP, Stamp,
};
use packet::flows;

use crate::{KernelError, maps::mmap::Mapped};

/// Number of buckets that [`pressure`] examines; larger tables are sampled at regular intervals.
const SAMPLE: u32 = 8_192;
/// How often to retry reading a bucket that a program is writing, before accepting what was read.
const READ_RETRIES: u32 = 64;
/// For how many backends [`snat_pressure`] counts the connections.
const BUSIEST: usize = 4;

/// Fill level of a flow table. For large tables, the counts are estimated from a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowPressure {
    pub capacity: u64,
    /// Established connections, which are only removed when they expire. When they approach the capacity,
    /// new connections are refused.
    pub confirmed: u64,
    /// Flows that are half open or have a silent side. New flows may replace them.
    pub unconfirmed: u64,
    /// Flows that have ended or been idle for too long; their space counts as free.
    pub ended: u64,
}

/// State of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowPhase {
    /// One side has sent nothing yet, or only a single packet.
    Opening,
    Open,
    /// One side has finished sending.
    Closing,
    Closed,
}

impl FlowPhase {
    pub fn of(flow: &Flow) -> Self {
        let is = |bits: u8| flow.state & bits == bits;
        match () {
            () if is(abi::FLOW_RST) || is(abi::FLOW_FIN_FORWARD | abi::FLOW_FIN_REPLY) => Self::Closed,
            () if is(abi::FLOW_FIN_FORWARD) || is(abi::FLOW_FIN_REPLY) => Self::Closing,
            () if is(FLOW_CONFIRMED) => Self::Open,
            () => Self::Opening,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Opening => "opening",
            Self::Open => "open",
            Self::Closing => "closing",
            Self::Closed => "closed",
        }
    }
}

impl FlowPressure {
    /// Part of the table that new flows cannot use, 0 to 1. At 0.9, one in several hundred new flows finds
    /// both of its buckets full.
    pub fn ratio(&self) -> f64 {
        if self.capacity == 0 { 0.0 } else { self.confirmed as f64 / self.capacity as f64 }
    }
}

pub(crate) fn pressure(table: &Mapped<FlowBucket>) -> FlowPressure {
    let stamps = |at| {
        let bucket = bucket(table, at).unwrap_or_default();
        occupied(&bucket).map(|(_, flow)| Stamp::new(flow.seen, flow.state)).collect()
    };
    estimate(table.len(), stamps, |stamp, now| match flows::rank(stamp, now) {
        0 => Usage::Confirmed,
        _ if flows::is_live(stamp, now) && stamp.state() & FLOW_CONFIRMED == 0 => Usage::Unconfirmed,
        _ => Usage::Ended,
    })
}

/// Usage of this node's SNAT ports, from `first` on, towards the external backend that takes the most. Half-open
/// connections do not count, because new ones may take their ports.
pub(crate) fn snat_pressure(table: &Mapped<FlowBucket>, node_addr: Be32, first: u16) -> FlowPressure {
    let ports = first..=u16::MAX;
    let step = (table.len() / SAMPLE).max(1);
    let buckets = (0..table.len()).step_by(step as usize).filter_map(|at| bucket(table, at));
    let sample: Vec<_> = buckets.flat_map(|bucket| occupied(&bucket).collect::<Vec<_>>()).collect();
    let stamp = |flow: &Flow| Stamp::new(flow.seen, flow.state);
    // The sample shows which backends have many connections, but is too small for an exact count.
    let taken = busiest(&sample, node_addr, first).into_iter().map(|instance| {
        let key = |port| FlowKey { client_port: Be16::new(port), ..instance };
        let flows: Vec<Stamp> = ports.clone().filter_map(|port| Some(stamp(&lookup(table, &key(port))?))).collect();
        let now = newest(sample.iter().map(|(_, flow)| stamp(flow)).chain(flows.iter().copied())).unwrap_or_default();
        flows.into_iter().filter(|flow| flows::rank(*flow, now) == 0).count() as u64
    });
    let capacity = ports.len() as u64;
    let confirmed = taken.max().unwrap_or(0);
    FlowPressure { capacity, confirmed, ..FlowPressure::default() }
}

/// The external instances with the most established connections from this node: keys of their flows, without the
/// client's port.
fn busiest(sample: &[(FlowKey, Flow)], node_addr: Be32, first: u16) -> Vec<FlowKey> {
    let is_ours = |key: &FlowKey| key.client == node_addr && key.client_port.get() >= first;
    let mut found: BTreeMap<FlowKey, usize> = BTreeMap::new();
    for (key, _) in sample.iter().filter(|(key, flow)| is_ours(key) && flow.state & FLOW_CONFIRMED != 0) {
        *found.entry(FlowKey { client_port: Be16::default(), ..*key }).or_default() += 1;
    }
    let mut found: Vec<_> = found.into_iter().collect();
    found.sort_by_key(|(_, flows)| Reverse(*flows));
    found.into_iter().take(BUSIEST).map(|(instance, _)| instance).collect()
}

/// Fill level of the backend cache.
pub(crate) fn backend_cache_pressure(table: &Mapped<CacheBucket>) -> FlowPressure {
    let stamps = |at| {
        let ways = table.get(at).unwrap_or_default().ways.into_iter();
        let stamps = ways.map(|way| CachedBackend::from_word(way.value).stamp());
        stamps.filter(|stamp| stamp.state() & FLOW_USED != 0).collect()
    };
    estimate(table.len(), stamps, |stamp, now| match flows::cache_eviction_class(stamp, now) {
        0 => Usage::Confirmed,
        _ if stamp.state() & FLOW_CONFIRMED == 0 => Usage::Unconfirmed,
        _ => Usage::Ended,
    })
}

enum Usage {
    Confirmed,
    Unconfirmed,
    Ended,
}

/// Estimates the fill level from a sample of buckets. `stamps` returns the timestamps of a bucket's
/// used entries.
fn estimate(buckets: u32, stamps: impl Fn(u32) -> Vec<Stamp>, of: impl Fn(Stamp, u32) -> Usage) -> FlowPressure {
    let step = (buckets / SAMPLE).max(1);
    let stamps: Vec<Stamp> = (0..buckets).step_by(step as usize).flat_map(stamps).collect();
    let mut pressure = FlowPressure { capacity: u64::from(buckets) * flows::WAYS as u64, ..FlowPressure::default() };
    let now = newest(stamps.iter().copied()).unwrap_or_default();
    for stamp in stamps {
        let count = match of(stamp, now) {
            Usage::Confirmed => &mut pressure.confirmed,
            Usage::Unconfirmed => &mut pressure.unconfirmed,
            Usage::Ended => &mut pressure.ended,
        };
        *count += u64::from(step);
    }
    pressure
}

/// Time of the newest packet by the programs' clock, which user space cannot read. The clock wraps
/// around: of two times, the one that is ahead by less than half a cycle is newer.
fn newest(stamps: impl Iterator<Item = Stamp>) -> Option<u32> {
    stamps.map(Stamp::seen).reduce(|a, b| if Stamp::new(a, 0).idle(b) < 1 << 23 { b } else { a })
}

/// All flows in the table.
pub(crate) fn all(table: &Mapped<FlowBucket>) -> BTreeMap<FlowKey, Flow> {
    let buckets = (0..table.len()).filter_map(|at| bucket(table, at));
    buckets.flat_map(|bucket| occupied(&bucket).collect::<Vec<_>>()).collect()
}

/// Finds a flow in either of its buckets.
pub(crate) fn lookup(table: &Mapped<FlowBucket>, key: &FlowKey) -> Option<Flow> {
    let (first, second) = flows::hash(key).buckets(table.len().max(1) - 1);
    [first, second].into_iter().filter_map(|at| bucket(table, at)).find_map(|bucket| {
        let way = flows::find(&bucket, key);
        (way != flows::NONE).then(|| at(&bucket, way))
    })
}

/// Removes flows that are not in one of the buckets where they would be searched for. No program may
/// use the table yet.
pub(crate) fn remove_misplaced(table: &mut Mapped<FlowBucket>) -> Result<(), KernelError> {
    let mask = table.len().max(1) - 1;
    (0..table.len()).try_for_each(|index| {
        let mut bucket = table.get(index).unwrap_or_default();
        let is_in_own_bucket = |way: &usize| {
            let (first, second) = flows::hash(&key(&bucket, *way)).buckets(mask);
            [first, second].contains(&index)
        };
        let misplaced: Vec<usize> = (0..flows::WAYS).filter(|way| !is_in_own_bucket(way)).collect();
        for &way in &misplaced {
            bucket.stamps[way] = 0;
        }
        if misplaced.is_empty() { Ok(()) } else { table.set(index, bucket) }
    })
}

/// Makes every cache entry evictable until its flow has sent another packet. After the table has grown, there are
/// several copies of each entry, and only one of them is in the right bucket. No program may use the table yet.
pub(crate) fn mark_unconfirmed(table: &mut Mapped<CacheBucket>) -> Result<(), KernelError> {
    (0..table.len()).try_for_each(|index| {
        let mut bucket = table.get(index).unwrap_or_default();
        if bucket.ways.iter().all(|way| way.value == 0) {
            return Ok(());
        }
        for way in bucket.ways.iter_mut().filter(|way| way.value != 0) {
            let cached = CachedBackend::from_word(way.value);
            let stamp = Stamp::new(cached.stamp().seen(), cached.stamp().state() & !FLOW_CONFIRMED);
            way.value = CachedBackend::new(cached.backend(), cached.port(), stamp).word();
        }
        table.set(index, bucket)
    })
}

/// A bucket with a single flow.
pub(crate) fn bucket_of(key: &FlowKey, flow: &Flow) -> FlowBucket {
    let mut bucket = FlowBucket::default();
    bucket.ends[0] = key.ends();
    bucket.backend[0] = key.backend;
    bucket.stamps[0] = Stamp::new(flow.seen, flow.state).word();
    bucket.original_dst[0] = flow.original_dst;
    bucket.entry[0] = flow.entry;
    bucket.ports[0] = [flow.original_dst_port, flow.original_src_port];
    bucket
}

/// Reads a bucket consistently, between two writes.
fn bucket(table: &Mapped<FlowBucket>, index: u32) -> Option<FlowBucket> {
    let mut last = table.get(index)?;
    for _ in 0..READ_RETRIES {
        let again = table.get(index)?;
        if again.sequence == last.sequence && again.sequence & 1 == 0 {
            return Some(last);
        }
        last = again;
    }
    Some(last)
}

fn occupied(bucket: &FlowBucket) -> impl Iterator<Item = (FlowKey, Flow)> + '_ {
    (0..flows::WAYS)
        .filter(|way| Stamp::from_word(bucket.stamps[*way]).state() & FLOW_USED != 0)
        .map(|way| (key(bucket, way), at(bucket, way)))
}

fn key(bucket: &FlowBucket, way: usize) -> FlowKey {
    let ends = bucket.ends[way];
    let udp = Stamp::from_word(bucket.stamps[way]).state() & FLOW_UDP != 0;
    FlowKey {
        client: Be32::new((ends >> 32) as u32),
        backend: bucket.backend[way],
        client_port: Be16::new((ends >> 16) as u16),
        backend_port: Be16::new(ends as u16),
        proto: if udp { PROTO_UDP } else { PROTO_TCP },
        pad: [0; 3],
    }
}

fn at(bucket: &FlowBucket, way: usize) -> Flow {
    flows::flow(Stamp::from_word(bucket.stamps[way]), bucket.original_dst[way], bucket.entry[way], bucket.ports[way])
}
