//! The entries of the maps `workloads` and `intentions`.
//!
//! A port has a default verdict, exceptions for namespaces, and exceptions from those for single identities.

use super::identities::{Caller, NAMESPACE_BITS, namespace_of};
use super::ports::Protection;
use super::{HOST_LEN, Intentions, Verdict, Verdicts, Workloads};
use crate::compile::be32;
use crate::tags::Proto;
use abi::{Be16, Be32, IntentionKey, WORKLOAD_NO_SERVICE, WORKLOAD_NODE, maps};
use model::mesh::restrictions::unnamed_in;
use model::namespace::split;
use model::{EVERY_PORT, overlay_address};
use std::collections::{BTreeMap, BTreeSet};

const PORT_BITS: u8 = IntentionKey::PORT_BITS as u8;
const IDENTITY_BITS: u8 = IntentionKey::BITS as u8;
const CLIENT_PORTS: u16 = IntentionKey::CLIENT_PORT_MIN;
const CLIENT_PORTS_BITS: u8 = HOST_LEN + 1;

#[derive(Debug, Default)]
pub(crate) struct Entries {
    pub workloads: Workloads,
    pub verdicts: Verdicts,
    /// Services whose verdicts did not fit.
    pub overflowed: BTreeSet<String>,
}

/// The verdicts for one port.
struct PortVerdicts {
    default: Verdict,
    /// By identity and the length of the key.
    exceptions: Vec<(u32, u8, Verdict)>,
}

impl Intentions {
    /// All entries; those of ports in `local` take priority if the map is full.
    pub fn entries(&self, local: &BTreeSet<Be32>) -> Entries {
        if !self.is_needed() {
            return Entries::default();
        }

        // The allocations' addresses get the capacity that the nodes leave.
        let mut workloads = self.of_nodes();
        let addresses: BTreeSet<Be32> = self.by_address.iter().map(|(address, _)| *address).collect();
        let capacity = (maps::WORKLOADS_MAX as usize).saturating_sub(workloads.len());
        workloads.extend(addresses.iter().take(capacity).filter_map(|address| self.identity_at(*address)));
        // Clients without an entry could be anybody.
        let is_known = addresses.len() <= capacity;

        let (here, elsewhere): (Vec<Be32>, Vec<Be32>) =
            self.protected.iter().copied().partition(|address| local.contains(address));
        let mut entries = Entries { workloads, ..Entries::default() };
        self.add_verdicts(here.into_iter().chain(elsewhere), is_known, &mut entries);
        entries
    }

    /// The entries of some addresses, assuming that all fit.
    pub fn entries_of(&self, addresses: &BTreeSet<Be32>) -> Entries {
        if !self.is_needed() {
            return Entries::default();
        }
        let workloads = addresses.iter().filter_map(|address| self.identity_at(*address)).collect();
        let mut entries = Entries { workloads, ..Entries::default() };
        self.add_verdicts(addresses.iter().copied(), true, &mut entries);
        entries
    }

    /// Addresses of the overlay are unknown allocations, unless they have another entry.
    pub(super) fn of_nodes(&self) -> Workloads {
        let blocks = self.nodes.iter().flat_map(|node| &node.blocks);
        let blocks =
            blocks.filter_map(|block| Some(((be32(block.network())?, block.prefix_len()), WORKLOAD_NO_SERVICE)));
        let own = self.nodes.iter().filter_map(|node| be32(overlay_address(&node.blocks)?));
        blocks.chain(own.map(|address| ((address, HOST_LEN), WORKLOAD_NODE))).collect()
    }

    fn identity_at(&self, address: Be32) -> Option<((Be32, u8), u32)> {
        Some(((address, HOST_LEN), self.identities.number_of(&self.caller_at(address)?)?))
    }

    fn add_verdicts(&self, addresses: impl Iterator<Item = Be32>, is_known: bool, entries: &mut Entries) {
        // Reserve each port's default verdict first. The exceptions share what is left.
        let mut capacity = maps::INTENTIONS_MAX as usize;
        let mut ports = Vec::new();
        for addr in addresses {
            let protected = self.ports_at(addr);
            let Some(left) = capacity.checked_sub(protected.by_port.len() + usize::from(protected.admits_replies))
            else {
                entries.overflowed.extend(protected.by_port.values().flat_map(services_of));
                continue;
            };
            capacity = left;
            if protected.admits_replies {
                entries
                    .verdicts
                    .insert((attempt(addr, CLIENT_PORTS, 0), CLIENT_PORTS_BITS), Verdict::AllowOnly(Proto::Udp));
            }
            ports.extend(protected.by_port.into_iter().map(|(port, protection)| (addr, port, protection)));
        }

        // Most ports have the same verdicts as many others, so those are evaluated once.
        let named: Vec<_> = self.identities.callers().filter(|(caller, _)| self.named.has_source(caller)).collect();
        let mut evaluated = BTreeMap::new();
        for (addr, port, protection) in ports {
            let verdicts = evaluated.entry(self.without_needless_names(&protection));
            let verdicts = verdicts.or_insert_with_key(|protection| self.evaluate(protection, &named, is_known));
            let fits = verdicts.exceptions.len() <= capacity;
            if !fits || !is_known {
                entries.overflowed.extend(services_of(&protection));
            }
            if !fits {
                // The port denies everybody, unless its own node can still decide.
                let is_left_to_others = protection.guards.is_empty() && !self.is_own(addr);
                let verdict = if is_left_to_others { Verdict::Allow } else { Verdict::Deny };
                entries.verdicts.insert((attempt(addr, port, 0), PORT_BITS), verdict);
                continue;
            }
            capacity -= verdicts.exceptions.len();
            entries.verdicts.insert((attempt(addr, port, 0), PORT_BITS), verdicts.default);
            for (identity, len, verdict) in &verdicts.exceptions {
                entries.verdicts.insert((attempt(addr, port, *identity), *len), *verdict);
            }
        }
    }

    /// Gives the same name to the targets of a namespace that no intention and no audit tells apart.
    fn without_needless_names(&self, protection: &Protection) -> Protection {
        let policy = &self.mesh.policy;
        let mut targets = BTreeSet::new();
        for (service, visibility) in &protection.targets {
            let (namespace, name) = split(service);
            let typical = format!("?{}", unnamed_in(namespace));
            let is_typical = !name.is_empty()
                && !self.named.destinations.contains(service)
                && policy.audits(service) == policy.audits(&typical);
            targets.insert((if is_typical { typical } else { service.clone() }, *visibility));
        }
        Protection { guards: protection.guards.clone(), targets, only_protocol: protection.only_protocol.clone() }
    }

    /// `named`: the callers that may differ from the others in their namespace.
    fn evaluate(&self, protection: &Protection, named: &[(&Caller, u32)], is_known: bool) -> PortVerdicts {
        // A node without its agent or the servers knows no new allocation, and must go on serving them. So only a guard that
        // somebody has asked for refuses an unknown caller. Its own node applies the other rules.
        let of_guards = Protection { targets: BTreeSet::new(), ..protection.clone() };
        let is_in_network = protection.guards.iter().any(|guard| self.named.in_networks.contains(guard));
        let of_unknown = match (is_known, is_in_network) {
            (false, _) => Verdict::Deny,
            (true, true) => Verdict::Allow,
            (true, false) => self.judge(&of_guards, &Caller::default().sources()),
        };
        let namespaces = self.identities.namespaces();
        let of_namespaces: BTreeMap<u32, Verdict> =
            namespaces.map(|(name, number)| (number, self.judge(protection, &[unnamed_in(name)]))).collect();

        // The default is the verdict that leaves fewer exceptions.
        let count = |verdict: Verdict| of_namespaces.values().filter(|other| **other == verdict).count();
        let opposite = if of_unknown == Verdict::Deny { Verdict::Allow } else { Verdict::Deny };
        let is_inverted = is_known && count(opposite) > count(of_unknown) + 1;
        let default = if is_inverted { opposite } else { of_unknown };
        let mut exceptions = Vec::new();
        if is_inverted {
            exceptions.push((WORKLOAD_NO_SERVICE, IDENTITY_BITS, of_unknown));
        }
        for (number, verdict) in &of_namespaces {
            if *verdict != default {
                exceptions.push((*number, NAMESPACE_BITS, *verdict));
            }
        }
        for (caller, identity) in named {
            let verdict = self.judge(protection, &caller.sources());
            if of_namespaces.get(&namespace_of(*identity)) != Some(&verdict) {
                exceptions.push((*identity, IDENTITY_BITS, verdict));
            }
        }
        PortVerdicts { default, exceptions }
    }

    fn judge(&self, Protection { guards, targets, only_protocol }: &Protection, sources: &[String]) -> Verdict {
        let reaches = |(service, visibility): &(String, _)| self.mesh.refusal(sources, service, *visibility).is_none();
        if !targets.is_empty() && !targets.iter().any(reaches) {
            return Verdict::Deny;
        }
        if guards.is_empty() {
            return Verdict::Allow;
        }

        // The caller gets the protocols of all guards that admit it.
        let passes = |guard: &&String| self.rules.as_ref().is_some_and(|rules| rules.allow_caller(sources, guard));
        let mut protocols = guards.iter().filter(passes).map(|guard| only_protocol.get(guard));
        match protocols.next() {
            None => Verdict::Deny,
            Some(Some(first)) if protocols.all(|other| other == Some(first)) => Verdict::AllowOnly(*first),
            Some(_) => Verdict::Allow,
        }
    }
}

fn services_of(Protection { guards, targets, .. }: &Protection) -> impl Iterator<Item = String> {
    let named = targets.iter().map(|(service, _)| service).filter(|service| !split(service).1.is_empty());
    guards.iter().chain(named).cloned()
}

fn attempt(addr: Be32, port: u16, source: u32) -> IntentionKey {
    IntentionKey { addr, port: Be16::new(port), pad: 0, source }
}

/// Looks up a connection attempt as the receiver's program does. `None` if intentions do not apply to it.
pub(crate) fn verdict(
    (workloads, verdicts): (&Workloads, &Verdicts),
    client: Be32,
    addr: Be32,
    port: u16,
    proto: Proto,
) -> Option<(u32, bool)> {
    // The client's identity is that of the longest prefix that matches its address.
    let prefix =
        |len: u8| Be32::new(client.get() & u32::MAX.checked_shl(u32::from(HOST_LEN - len)).unwrap_or_default());
    let identity = *(0..=HOST_LEN).rev().find_map(|len| workloads.get(&(prefix(len), len)))?;
    if identity == WORKLOAD_NODE || client == addr {
        return None;
    }

    // The port's own entries come before those for every port, and longer keys before shorter ones.
    let at = |port: u16| {
        let keys = [
            (attempt(addr, port, identity), IDENTITY_BITS),
            (attempt(addr, port, namespace_of(identity)), NAMESPACE_BITS),
            (attempt(addr, port, 0), PORT_BITS),
            (attempt(addr, port & CLIENT_PORTS, 0), CLIENT_PORTS_BITS),
        ];
        match keys.iter().find_map(|key| verdicts.get(key))? {
            Verdict::Deny => Some(false),
            Verdict::Allow => Some(true),
            Verdict::AllowOnly(only) => (*only == proto).then_some(true),
        }
    };
    at(port).or_else(|| at(EVERY_PORT)).map(|is_allowed| (identity, is_allowed))
}
