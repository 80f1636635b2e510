//! Writes a frontend: its entry, the members of its ring, and its policy.

use super::{Compiler, Placed, policy_flag, service_tag, source_of};
use crate::indices::{AssignedRing, RingMember, Table, TableFull};
use crate::maglev::Member;
use crate::problem::RouteProblemKind;
use crate::routes::{FrontendRoute, FrontendSource};
use crate::shares::{self, Candidate};
use crate::tags::Proto;
use abi::{Policy, VipKey, VipValue};
use model::{Balancing, EVERY_PORT, RoutedService};
use route_tags::locality::PreferredBy;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

impl Compiler<'_> {
    pub(super) fn add_frontend(
        &mut self,
        service: &str,
        key: VipKey,
        flags: u16,
        members: Vec<RingMember>,
        source: FrontendSource,
    ) -> Result<FrontendRoute, TableFull> {
        let AssignedRing { index: ring, is_stale } = self.assigner.ring(&key, members)?;
        if is_stale {
            self.report(service, RouteProblemKind::RingStale { port: key.port.get() });
        }
        let frontend = u16::try_from(ring).map_err(|_| TableFull { table: Table::Frontends, entries: 1 })?;

        if flags & abi::VIP_WILDCARD_PORT != 0 {
            self.image.uplink.flags |= abi::UPLINK_WILDCARD_PORTS;
        }
        // If the key is a surrogate, the frontend is at the IPv6 address that it stands for.
        let ipv6 = self.image.external_addrs.get(&key.addr).copied();
        let flags = flags | if ipv6.is_some() { abi::VIP_ONLY_IPV6 } else { 0 };
        self.image.vips.insert(key, VipValue { frontend, flags, ring });
        self.pending_keys.push((key, ring));

        let address = ipv6.map_or_else(|| Ipv4Addr::from(key.addr).into(), |ipv6| Ipv6Addr::from(ipv6).into());
        Ok(FrontendRoute { address, port: key.port.get(), proto: Proto::of(key.proto), ring, source })
    }

    pub(super) fn or_report(
        &mut self,
        service: &str,
        added: Result<FrontendRoute, TableFull>,
    ) -> Option<FrontendRoute> {
        match added {
            Ok(frontend) => Some(frontend),
            Err(full) => {
                let kind = self.on_table_full(full);
                self.report(service, kind);
                None
            }
        }
    }

    /// Writes a frontend's policy: allowed clients, affinity and direct replies. Clients whose range does
    /// not fit into the table are refused.
    pub(super) fn add_policy(&mut self, service: &str, frontend_key: VipKey, frontend: u32, requested: &Balancing) {
        if policy_flag(requested) == 0 {
            return;
        }

        let direct = if requested.direct { abi::POLICY_DSR } else { 0 };
        let sources = if requested.allow.is_empty() { 0 } else { abi::POLICY_SOURCES };
        let affinity = u32::try_from(requested.affinity.as_secs()).unwrap_or(u32::MAX);
        let flags = direct | sources;
        let original_dst = affinity_key(frontend_key);
        self.image.policies.insert(frontend, Policy { affinity, flags, service: service_tag(service), original_dst });

        // Write the allowed clients. The node's address takes the place of loopback ranges, because the node's programs
        // that connect to localhost are known by that address.
        let capacity = abi::maps::SOURCES_MAX as usize;
        let allows_localhost = requested.allow.iter().any(|range| range.network().is_loopback());
        let node = self.snapshot.uplink.as_ref().filter(|_| allows_localhost).map(|uplink| uplink.address.into());
        let others = requested.allow.iter().filter(|range| !range.network().is_loopback() || node.is_none());
        for range in others.chain(&node) {
            if self.image.sources.len() == capacity {
                let kind = self.on_table_full(Table::Sources.full(1));
                self.report(service, kind);
                break;
            }
            self.image.sources.insert(source_of(frontend.into(), range));
        }
    }

    pub(super) fn check_weights(&mut self, service: &RoutedService, port: u16, members: &[RingMember]) {
        if !members.is_empty() && members.iter().all(|member| member.member.weight == 0) {
            self.report(&service.name, RouteProblemKind::NoWeight { port });
        }
    }

    /// Members of a ring, in an order that is the same on all nodes. An address that is registered twice
    /// counts once, with the greater weight.
    pub(super) fn ring_members(
        &mut self,
        service: &RoutedService,
        frontend_key: &VipKey,
        eligible: &[&Placed<'_>],
        balancing: &Balancing,
    ) -> Vec<RingMember> {
        let mut by_id: BTreeMap<u32, &Placed<'_>> = BTreeMap::new();
        for placed in eligible {
            let existing = by_id.entry(placed.id).or_insert(placed);
            if placed.instance.weight > existing.instance.weight {
                *existing = placed;
            }
        }
        let mut candidates: Vec<Candidate> = Vec::with_capacity(by_id.len());
        for placed in by_id.values() {
            candidates.push(self.candidate(placed, balancing));
        }

        // Continue the slow starts that an earlier agent began, judging their age by their slots in its ring. Where
        // nodes prefer their own instances, few slots are no sign of a slow start.
        if !balancing.slow_start.is_zero() && candidates.iter().all(|candidate| candidate.preferred_by.is_none()) {
            let slots = self.assigner.slots_of(frontend_key, by_id.keys());
            let ages = shares::ages_by_slots(&candidates, &slots, balancing.slow_start);
            for ((candidate, placed), age) in candidates.iter_mut().zip(by_id.values()).zip(ages) {
                candidate.age = candidate.age.or(age);
                if let Some(age) = age {
                    self.assigner.resume(placed.key, age);
                }
            }
        }

        // The service has to be compiled again at the earliest step of a slow start in any of its rings.
        if let Some(wait) = shares::next_step(&candidates, balancing.slow_start) {
            let next = self.snapshot.now.plus(wait);
            let known = self.next_changes.entry(service.name.clone()).or_insert(next);
            *known = next.min(*known);
        }

        let weights = shares::shares(&candidates, balancing);
        let mut members: Vec<RingMember> = Vec::with_capacity(by_id.len());
        for ((id, placed), weight) in by_id.iter().zip(weights) {
            members.push(RingMember { member: Member { key: placed.key.member_key(), weight }, id: *id });
        }
        members.sort();
        members
    }

    fn candidate(&mut self, placed: &Placed<'_>, balancing: &Balancing) -> Candidate {
        let instance = placed.instance;
        let age = if balancing.slow_start.is_zero() { None } else { self.assigner.track_active_time(placed.key) };
        // With affinity, a client must reach the same instance through every node.
        let preferred_by = PreferredBy::of(instance, self.snapshot.node_id).filter(|_| balancing.affinity.is_zero());
        Candidate { weight: instance.weight, age, near: self.peers.is_near(instance.node_id), preferred_by }
    }
}

/// Identifies a frontend in the affinity map. Frontend ids cannot be used, because they are reassigned before affinity
/// expires. For a service with every port, both protocols share the key.
fn affinity_key(frontend_key: VipKey) -> u32 {
    let proto =
        if frontend_key.port.get() == EVERY_PORT { frontend_key.proto & VipKey::IPV6 } else { frontend_key.proto };
    crate::maglev::member_key(&VipKey { proto, ..frontend_key }.word().to_le_bytes()) as u32
}
