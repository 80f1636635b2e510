//! Reads the traffic counters: what each caller has sent to each service and instance.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use abi::{
    Be32, Ip6, PROTO_UDP, TrafficCounters, TrafficKey, is_surrogate, maps as name,
    traffic::{CALLER_ADDRESS, CALLER_CGROUP, CALLER_NETNS},
};
use aya::maps::{Array, HashMap, Map, MapData, MapError};
use dataplane::Proto;

use crate::{KernelError, datapath::pins::Pins, error::on_map, maps::removed};

/// The traffic counters, independent of the data path and its thread. Entries only grow until [`Self::remove`].
pub struct TrafficTable {
    entries: HashMap<MapData, TrafficKey, TrafficCounters>,
    other: Array<MapData, TrafficCounters>,
    wake_requests: HashMap<MapData, TrafficKey, u32>,
    unmatched: HashMap<MapData, TrafficKey, u32>,
    vip_span: Array<MapData, u32>,
    external_backends: HashMap<MapData, Be32, Ip6>,
}

/// The counters of one caller, service and instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficEntry {
    pub key: TrafficKey,
    pub ends: TrafficEnds,
    pub counters: TrafficCounters,
}

/// What a [`TrafficKey`] says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrafficEnds {
    pub caller: KernelCaller,
    pub original_dst: OriginalDst,
    /// The port that the caller connected to; zero if it does not matter.
    pub port: u16,
    /// `None` if no instance was selected. The port is zero if the instance serves every port.
    pub instance: Option<SocketAddr>,
    pub proto: Proto,
    /// The connections went through the mesh proxy, which counts them. The entry has only their HTTP requests.
    pub is_redirected: bool,
}

/// How the kernel knows a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KernelCaller {
    Outside,
    /// An allocation with a network of its own, or a node.
    Address(IpAddr),
    /// A process in this node's network namespace, by the id of its version 2 cgroup.
    Cgroup(u64),
    /// A container in its engine's network, by the cookie of its network namespace.
    Netns(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginalDst {
    /// A virtual address, or the map key of an address from a pool.
    Vip(IpAddr),
    /// A kernel port or a host port.
    NodePort(u16),
    /// The instance's own address.
    Instance,
}

impl TrafficTable {
    pub(crate) fn open(pins: &Pins) -> Result<Self, KernelError> {
        Ok(Self {
            entries: pinned(pins, name::TRAFFIC)?,
            other: pinned(pins, name::OTHER_TRAFFIC)?,
            unmatched: pinned(pins, name::UNMATCHED)?,
            vip_span: pinned(pins, name::VIP_SPAN)?,
            wake_requests: pinned(pins, name::WAKE_REQUESTS)?,
            external_backends: pinned(pins, name::EXTERNAL_BACKENDS)?,
        })
    }

    /// All entries, in no order.
    pub fn entries(&self) -> Result<Vec<TrafficEntry>, KernelError> {
        let entry = |(key, counters): (TrafficKey, _)| {
            let counters = if key.is_redirected == 0 { counters } else { requests_of(&counters) };
            TrafficEntry { key, ends: self.ends(&key), counters }
        };
        self.entries.iter().map(|found| found.map(entry).map_err(on_map(name::TRAFFIC))).collect()
    }

    /// The traffic that has found no room in the table.
    pub fn other(&self) -> Result<TrafficCounters, KernelError> {
        self.other.get(&0, 0).map_err(on_map(name::OTHER_TRAFFIC))
    }

    /// Makes room. Open connections create their entry again with their next bytes.
    pub fn remove(&mut self, key: &TrafficKey) -> Result<(), KernelError> {
        removed(name::TRAFFIC, self.entries.remove(key))
    }

    /// Removes and returns the callers that have found a service scaled to zero.
    pub fn take_wake_requests(&mut self) -> Result<Vec<TrafficEnds>, KernelError> {
        // The iteration begins again if the kernel evicts its current key.
        let keys = self.wake_requests.keys().take(name::WAKE_REQUESTS_MAX as usize);
        let keys: Vec<TrafficKey> = keys.collect::<Result<_, _>>().map_err(on_map(name::WAKE_REQUESTS))?;
        for key in &keys {
            removed(name::WAKE_REQUESTS, self.wake_requests.remove(key))?;
        }
        Ok(keys.iter().map(|key| self.ends(key)).collect())
    }

    /// Has the kernel refuse and count the connections to these addresses that find no frontend. Earlier ones stay covered,
    /// because clients may still have the address of a stopped job. Only a cluster with another range starts anew.
    pub fn extend_vip_span(
        &mut self,
        lowest: std::net::Ipv4Addr,
        highest: std::net::Ipv4Addr,
    ) -> Result<(), KernelError> {
        let mut lowest = lowest.to_bits();
        let mut highest = highest.to_bits();
        let known = self.vip_span.get(&0, 0).map_err(on_map(name::VIP_SPAN))?;
        let known_length = self.vip_span.get(&1, 0).map_err(on_map(name::VIP_SPAN))?;
        if known_length > 0 && known >> 16 == lowest >> 16 {
            lowest = lowest.min(known);
            highest = highest.max(known + (known_length - 1));
        }
        let length = highest.saturating_sub(lowest).saturating_add(1);
        self.vip_span.set(0, &lowest, 0).map_err(on_map(name::VIP_SPAN))?;
        self.vip_span.set(1, &length, 0).map_err(on_map(name::VIP_SPAN))
    }

    /// Removes and returns those connections, with their numbers.
    pub fn take_unmatched(&mut self) -> Result<Vec<(TrafficEnds, u32)>, KernelError> {
        let entries = self.unmatched.iter().take(name::UNMATCHED_MAX as usize);
        let entries: Vec<(TrafficKey, u32)> = entries.collect::<Result<_, _>>().map_err(on_map(name::UNMATCHED))?;
        for (key, _) in &entries {
            removed(name::UNMATCHED, self.unmatched.remove(key))?;
        }
        Ok(entries.iter().map(|(key, calls)| (self.ends(key), *calls)).collect())
    }

    fn ends(&self, key: &TrafficKey) -> TrafficEnds {
        let caller = match key.caller_kind {
            CALLER_ADDRESS => KernelCaller::Address(Ipv4Addr::from_bits(key.caller as u32).into()),
            CALLER_CGROUP => KernelCaller::Cgroup(key.caller),
            CALLER_NETNS => KernelCaller::Netns(key.caller),
            _ => KernelCaller::Outside,
        };
        let original_dst = match key.original_dst_port.get() {
            _ if !key.vip.is_zero() => OriginalDst::Vip(Ipv4Addr::from(key.vip).into()),
            0 => OriginalDst::Instance,
            port => OriginalDst::NodePort(port),
        };
        let instance = (!key.backend.is_zero()).then(|| (self.address(key.backend), key.backend_port.get()).into());
        let proto = if key.proto == PROTO_UDP { Proto::Udp } else { Proto::Tcp };
        let port = key.original_dst_port.get();
        TrafficEnds { caller, original_dst, port, instance, proto, is_redirected: key.is_redirected != 0 }
    }

    fn address(&self, backend: Be32) -> IpAddr {
        let external = is_surrogate(backend).then(|| self.external_backends.get(&backend, 0).ok()).flatten();
        external.map_or(Ipv4Addr::from(backend).into(), |external| Ipv6Addr::from(external).into())
    }
}

fn requests_of(counters: &TrafficCounters) -> TrafficCounters {
    let TrafficCounters { responses, unanswered, response_time, .. } = *counters;
    TrafficCounters { responses, unanswered, response_time, ..TrafficCounters::default() }
}

pub(super) fn pinned<M: TryFrom<Map, Error = MapError>>(pins: &Pins, name: &'static str) -> Result<M, KernelError> {
    MapData::from_pin(pins.map(name)).and_then(Map::from_map_data).and_then(M::try_from).map_err(on_map(name))
}
