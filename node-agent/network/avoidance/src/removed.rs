//! Nodes that the servers have removed. Such a machine may still forward by its old routes, or its address may be another
//! machine's by now. Only a node's kernel programs answer a probe, so that tells which it is.

use crate::Action;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};

const HOUR_TICKS: u32 = 36_000;
/// A node that has been silent for this long is forgotten. Until then, one answer fences it again.
const SILENT_HOURS_MAX: u32 = 7 * 24;
/// One node is probed in this many ticks.
const PROBE_INTERVAL: u32 = 10;
/// Any answer counts, however late.
const NONCE: u64 = u64::MAX;
const NODES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct RemovedNodes(Vec<RemovedNode>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedNode {
    /// Its advertised address first.
    pub sources: Vec<Ipv4Addr>,
    /// The generation that it has at least.
    pub known: u64,
    /// Hours since its removal or its last answer.
    silent_hours: u32,
    #[serde(skip)]
    silent_ticks: u32,
}

impl RemovedNodes {
    pub fn add(&mut self, sources: Vec<Ipv4Addr>, known: u64) {
        if self.0.len() == NODES_MAX
            && let Some(quietest) = (0..NODES_MAX).rev().max_by_key(|index| self.0[*index].silent_hours)
        {
            self.0.remove(quietest);
        }
        self.0.push(RemovedNode { sources, known, silent_hours: 0, silent_ticks: 0 });
    }

    /// Forgets the node whose address a living one has.
    pub fn on_address_taken(&mut self, address: IpAddr) {
        self.0.retain(|node| node.address() != Some(address));
    }

    /// The oldest generation that one of them may have.
    pub fn oldest_generation(&self) -> Option<u64> {
        self.0.iter().map(|node| node.known).min()
    }

    /// Those that were removed or have answered within the last hour.
    pub fn fenced(&self) -> impl Iterator<Item = &RemovedNode> {
        self.0.iter().filter(|node| node.silent_hours == 0)
    }

    /// Returns whether anything has changed that is stored.
    pub fn on_tick(&mut self) -> bool {
        let mut has_changed = false;
        for node in &mut self.0 {
            node.silent_ticks = (node.silent_ticks + 1) % HOUR_TICKS;
            if node.silent_ticks == 0 {
                node.silent_hours += 1;
                has_changed = true;
            }
        }
        self.0.retain(|node| node.silent_hours < SILENT_HOURS_MAX);
        has_changed
    }

    /// The probe that is due at this tick. The nodes take turns, and only if they have missed the generation `newest`.
    pub fn probe(&self, ticks: u32, newest: impl FnOnce() -> u64) -> Option<Action> {
        if self.0.is_empty() || !ticks.is_multiple_of(PROBE_INTERVAL) {
            return None;
        }
        let newest = newest();
        let behind: Vec<&RemovedNode> = self.0.iter().filter(|node| node.known < newest).collect();
        let turn = ((ticks / PROBE_INTERVAL) as usize).checked_rem(behind.len())?;
        Some(Action::ProbeNode { address: behind[turn].address()?, nonce: NONCE })
    }

    /// Returns whether a node has to be fenced again.
    pub fn on_probe_answer(&mut self, from: IpAddr) -> bool {
        let Some(node) = self.0.iter_mut().find(|node| node.address() == Some(from)) else { return false };
        node.silent_ticks = 0;
        std::mem::take(&mut node.silent_hours) > 0
    }
}

impl RemovedNode {
    fn address(&self) -> Option<IpAddr> {
        self.sources.first().copied().map(IpAddr::V4)
    }
}
