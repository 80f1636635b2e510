//! What protects each port of an address.

use super::Intentions;
use super::listeners::Listener;
use crate::tags::Proto;
use abi::Be32;
use model::mesh::restrictions::unnamed_in;
use model::namespace::split;
use model::service::connect::ANY;
use model::{EVERY_PORT, Visibility};
use std::collections::{BTreeMap, BTreeSet};

/// A caller may connect if it may connect to one of the guards, and to one of the targets. An empty set admits everybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Protection {
    /// Services that have asked for intentions, so that the cluster's default applies to them.
    pub guards: BTreeSet<String>,
    /// Services to which only [`model::Restrictions`] apply.
    pub targets: BTreeSet<(String, Visibility)>,
    /// The guards that open the port for one protocol, and leave the other to those of all ports.
    pub only_protocol: BTreeMap<String, Proto>,
}

#[derive(Debug, Default)]
pub(super) struct ProtectedPorts {
    /// [`EVERY_PORT`] stands for all that are not listed.
    pub by_port: BTreeMap<u16, Protection>,
    /// Only the namespace closes the ports that are not listed. The kernel cannot tell a reply to a datagram from a call, so the
    /// upper half of the ports, where clients have theirs, stays open for UDP.
    pub admits_replies: bool,
}

impl Intentions {
    pub(super) fn ports_at(&self, address: Be32) -> ProtectedPorts {
        let guards = self.guards_at(address);
        let mut ports = ProtectedPorts::default();
        for (port, services) in &guards {
            let only_protocol = if *port != EVERY_PORT && guards.contains_key(&EVERY_PORT) {
                self.only_protocols_at(address, *port)
            } else {
                BTreeMap::new()
            };
            ports
                .by_port
                .insert(*port, Protection { guards: services.clone(), only_protocol, ..Protection::default() });
        }
        if !self.mesh.policy.restrictions.apply {
            return ports;
        }

        // A guarded port is closed to other namespaces before its instance is listed, too.
        let mut targets = self.targets_at(address);
        for (port, services) in &guards {
            let unlisted = services.iter().map(|service| (service.clone(), Visibility::Namespace));
            targets.entry(*port).or_insert_with(|| unlisted.collect());
        }

        // The namespace closes the ports that are no service's.
        if !targets.contains_key(&EVERY_PORT)
            && let Some(alloc) =
                self.at(address).find(|alloc| self.mesh.policy.restrictions.is_closed(&alloc.namespace))
        {
            ports.admits_replies = true;
            targets.insert(EVERY_PORT, [(unnamed_in(&alloc.namespace), Visibility::Namespace)].into());
            for port in &alloc.open_ports {
                targets.entry(*port).or_default();
            }
        }

        // A port that admits everybody needs an entry only as an exception from all ports.
        let has_every_port = guards.contains_key(&EVERY_PORT)
            || targets.get(&EVERY_PORT).is_some_and(|targets| self.can_refuse(targets));
        for (port, targets) in targets {
            if has_every_port || guards.contains_key(&port) || self.can_refuse(&targets) {
                let guards = guards.get(&port).or(guards.get(&EVERY_PORT)).cloned().unwrap_or_default();
                let protection = ports.by_port.entry(port).or_default();
                protection.guards = guards;
                protection.targets = targets;
            }
        }
        ports
    }

    pub(super) fn guards_at(&self, address: Be32) -> BTreeMap<u16, BTreeSet<String>> {
        let mut ports: BTreeMap<u16, BTreeSet<String>> = BTreeMap::new();
        for guarded in self.at(address).flat_map(|alloc| &alloc.guarded) {
            ports.entry(guarded.port).or_default().insert(guarded.service.clone());
        }
        ports
    }

    fn only_protocols_at(&self, address: Be32, port: u16) -> BTreeMap<String, Proto> {
        let guards = self.at(address).flat_map(|alloc| &alloc.guarded).filter(|guard| guard.port == port);
        guards.filter_map(|guard| Some((guard.service.clone(), Proto::of(guard.only_protocol?)))).collect()
    }

    fn targets_at(&self, address: Be32) -> BTreeMap<u16, BTreeSet<(String, Visibility)>> {
        // Anybody can register a service at a job's port, which must not get callers past the job's protection.
        let is_allocs = self.at(address).next().is_some();
        let of_jobs = self.listeners.at(address).filter(|listener| !listener.is_registered);
        let ports_of_jobs: BTreeSet<u16> = of_jobs.map(|listener| listener.port).collect();

        // An instance tells more than its allocation: its tags, and its name if that has references.
        let listed = self.listeners.at(address).filter(|listener| !listener.is_registered && !listener.is_announced);
        let listed_ports: BTreeSet<u16> = listed.map(|listener| listener.port).collect();

        let mut ports: BTreeMap<u16, BTreeSet<(String, Visibility)>> = BTreeMap::new();
        for Listener { port, service, visibility, is_registered, is_announced, .. } in self.listeners.at(address) {
            if *is_announced && listed_ports.contains(port) {
                continue;
            }
            if !is_registered || !(is_allocs || ports_of_jobs.contains(port)) {
                ports.entry(*port).or_default().insert((service.clone(), *visibility));
            }
        }
        ports
    }

    fn can_refuse(&self, targets: &BTreeSet<(String, Visibility)>) -> bool {
        targets.iter().any(|(service, visibility)| {
            let is_closed =
                *visibility == Visibility::Namespace && self.mesh.policy.restrictions.is_closed(split(service).0);
            is_closed || self.named.denied.contains(service) || self.named.denied.contains(ANY)
        })
    }
}
