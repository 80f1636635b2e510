//! Compiles the service mesh's tables: which TCP connections the socket hooks redirect to the mesh proxy, and who may
//! connect to this node's ports.
//!
//! ```text
//! nodes, services, allocations ─ ports: claims, merged by port ─┬─ MeshImage.ports
//!                                    intentions ─ rules ────────┴─ MeshImage.rules, for this node's ports
//! ```
//!
//! A change of a service or an allocation touches only its own entries. Any other change recompiles everything.

mod ports;
mod rules;

use crate::sites::{Layout, Sites};
use abi::mesh::{
    PORT_AUDITED, PORT_BITS, PORT_LOCAL, PORT_NEEDS_PROXY, PORT_STRICT, PORT_TUNNEL, PORT_WILDCARD, RULE_BITS,
    RULE_CALLER, VERDICT_ALLOW, VERDICT_AUDIT, VERDICT_DENY,
};
use abi::{Be16, Be32, MeshPort, MeshPortKey, MeshRuleKey};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use model::federation::RoutedFederation;
use model::{ConnectRules, NodeChange, NodeId, RoutedMesh, RoutedNodes, RoutedServices, RoutingSnapshot};
use ports::{Claim, Claims, NodeAddresses, Planner};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Keys of the two tries, with the lengths of their prefixes.
pub type PortPrefix = (MeshPortKey, u8);
pub type RulePrefix = (MeshRuleKey, u8);

/// The content of the maps `mesh_ports` and `mesh_rules`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshImage {
    pub ports: BTreeMap<PortPrefix, MeshPort>,
    pub rules: BTreeMap<RulePrefix, u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MeshWrite {
    SetPort(PortPrefix, MeshPort),
    RemovePort(PortPrefix),
    SetRule(RulePrefix, u32),
    RemoveRule(RulePrefix),
}

/// How the mesh treats TCP connections to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortPolicy {
    /// It is on this node.
    pub is_local: bool,
    pub is_strict: bool,
    /// All connections from this node go to the mesh proxy.
    pub is_redirected: bool,
    /// The mesh proxy routes or authorizes them.
    pub needs_proxy: bool,
}

/// What intentions say about a connection on one node. Ordered from the most permissive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IntentionVerdict {
    Allow,
    /// Allowed, and counted as one that would be denied.
    Audit,
    Deny,
}

/// What the config entries say about a service. The answers may change only with [`RoutedMesh`]'s entries and
/// intentions.
pub trait ServiceConfig {
    /// Whether all its callers have to go through the mesh proxy.
    fn needs_proxy(&self, service: &str) -> bool;
    fn is_http(&self, service: &str) -> bool;
    /// Whether a terminating gateway's entry names it, perhaps by `*`.
    fn has_gateway(&self, service: &str) -> bool;
}

pub struct MeshInput<'a> {
    pub node_id: NodeId,
    /// See [`crate::sites::View::direct`].
    pub routing: &'a RoutingSnapshot,
    pub sites: &'a Sites,
    pub config: &'a dyn ServiceConfig,
    /// The intentions with the cluster's default. `None` until a server has sent them.
    pub rules: Option<Arc<ConnectRules>>,
    /// Ports of the node's own programs, such as SSH. No service makes them strict.
    pub node_ports: Vec<RangeInclusive<u16>>,
}

/// The image, and what is needed to update it.
#[derive(Debug, Default)]
pub struct MeshTables {
    image: MeshImage,
    claims: Claims,
    /// The nodes that instances or allocations have been on since all claims were last made. Their claims depend on the
    /// node's addresses.
    occupied: BTreeSet<NodeId>,
    /// `None` until the first update.
    last: Option<LastInput>,
}

#[derive(Debug)]
struct LastInput {
    mesh: RoutedMesh,
    services: RoutedServices,
    nodes: RoutedNodes,
    federation: RoutedFederation,
    layout: Arc<Layout>,
    redirected: OrdSet<String>,
    addresses: BTreeMap<NodeId, NodeAddresses>,
    rules: Option<Arc<ConnectRules>>,
    node_ports: Vec<RangeInclusive<u16>>,
}

impl MeshTables {
    /// Continues with what the kernel's maps contain.
    pub fn adopt(image: MeshImage) -> Self {
        Self { image, ..Self::default() }
    }

    pub fn image(&self) -> &MeshImage {
        &self.image
    }

    /// Returns what has to be written, in an order in which no connection meets a port without its rules, or a range
    /// without its exceptions.
    pub fn update(&mut self, input: &MeshInput<'_>) -> Vec<MeshWrite> {
        let RoutingSnapshot { mesh, services, nodes, .. } = input.routing;

        // Without the mesh and gateways the maps are emptied, so that the hooks skip their lookups.
        if !mesh.is_used() && !input.sites.layout.has_gateways() {
            let before = std::mem::take(self).image;
            return ordered(diff(&before.ports, &BTreeMap::new()), diff(&before.rules, &BTreeMap::new()));
        }

        // Old claims are removed by computing them again, which needs the same settings and addresses. A node that
        // joins has no claims but its own yet, so it changes no others.
        let mut last = self.last.take().filter(|last| last.has_same_settings(input));
        let old_nodes = last.as_ref().map(|last| last.nodes.clone()).unwrap_or_default();
        let mut moved = NodeChange::between(&old_nodes, nodes);
        moved.retain(NodeChange::affects_addresses);
        let affects_others =
            moved.iter().any(|change| change.id == input.node_id || self.occupied.contains(&change.id));

        let mut addresses = last.as_mut().map(|last| std::mem::take(&mut last.addresses)).unwrap_or_default();
        for change in &moved {
            addresses.remove(&change.id);
        }
        addresses.extend(moved.iter().filter_map(|change| Some((change.id, NodeAddresses::of(change.new?)))));

        // Update the claims.
        let planner = Planner { input, nodes: &addresses };
        let (touched, affects_rules) = match last.filter(|_| !affects_others) {
            Some(last) => {
                let (touched, is_local) = self.update_claims(&planner, &last, &moved);
                (touched, is_local || last.rules != input.rules)
            }
            None => (self.replace_claims(&planner), true),
        };

        // Update the image. The old rules stay while the new ones cannot be compiled.
        let mut port_changes = Vec::new();
        for prefix in touched {
            if let Some(change) = self.update_port(prefix) {
                port_changes.push(change);
            }
        }
        let mut rule_changes = Vec::new();
        if affects_rules && let Some(wanted) = rules::compile(input, &self.claims) {
            rule_changes = diff(&self.image.rules, &wanted);
            self.image.rules = wanted;
        }

        self.last = Some(LastInput {
            mesh: mesh.clone(),
            services: services.clone(),
            nodes: nodes.clone(),
            federation: input.routing.federation.clone(),
            layout: Arc::clone(&input.sites.layout),
            redirected: input.sites.redirected.clone(),
            addresses,
            rules: input.rules.clone(),
            node_ports: input.node_ports.clone(),
        });
        ordered(port_changes, rule_changes)
    }

    /// Returns the ports that may have changed.
    fn replace_claims(&mut self, planner: &Planner<'_>) -> BTreeSet<PortPrefix> {
        let routing = planner.input.routing;
        let redirected = &planner.input.sites.redirected;
        let of_services = routing.services.values().flat_map(|service| planner.of_service(service, redirected));
        let of_imports = routing.federation.imports.values().flat_map(|import| ports::of_import(import));
        let of_allocs = routing.mesh.allocs.values().flat_map(|alloc| planner.of_alloc(alloc));
        let instances = routing.services.values().flat_map(|service| &service.instances);
        self.occupied = instances.map(|instance| instance.node_id).collect();
        self.occupied.extend(routing.mesh.allocs.values().map(|alloc| alloc.node_id));
        self.claims = Claims::default();
        for (prefix, claim) in planner.of_nodes().into_iter().chain(of_services).chain(of_allocs).chain(of_imports) {
            self.claims.add(prefix, claim);
        }
        self.claims.prefixes().chain(self.image.ports.keys().copied()).collect()
    }

    /// Returns the ports that may have changed, and whether anything on this node has.
    fn update_claims(
        &mut self,
        planner: &Planner<'_>,
        last: &LastInput,
        moved: &[NodeChange<'_>],
    ) -> (BTreeSet<PortPrefix>, bool) {
        let routing = planner.input.routing;
        let redirected = &planner.input.sites.redirected;
        let mut removed: Vec<(PortPrefix, Claim)> = Vec::new();
        let mut added: Vec<(PortPrefix, Claim)> = Vec::new();
        let mut is_local = false;

        for change in moved {
            removed.extend(change.old.into_iter().flat_map(|node| planner.of_node(node)));
            added.extend(change.new.into_iter().flat_map(|node| planner.of_node(node)));
        }

        // A service's claims change with the service itself, and when it starts or stops using other sites.
        let mut names: BTreeSet<&String> =
            changes(&last.services, &routing.services).filter_map(|(old, new)| Some(&new.or(old)?.name)).collect();
        if last.redirected != *redirected {
            let has_changed = |name: &&String| last.redirected.contains(*name) != redirected.contains(*name);
            names.extend(last.redirected.iter().chain(redirected).filter(has_changed));
        }
        for name in names {
            if let Some(old) = last.services.get(name) {
                removed.extend(planner.of_service(old, &last.redirected));
            }
            if let Some(new) = routing.services.get(name) {
                added.extend(planner.of_service(new, redirected));
                self.occupied.extend(new.instances.iter().map(|instance| instance.node_id));
            }
        }

        for (old, new) in changes(&last.federation.imports, &routing.federation.imports) {
            removed.extend(old.into_iter().flat_map(ports::of_import));
            added.extend(new.into_iter().flat_map(ports::of_import));
        }
        for (old, new) in changes(&last.mesh.allocs, &routing.mesh.allocs) {
            // This node's allocations are the callers in its rules, even if they claim no port.
            is_local |= old.into_iter().chain(new).any(|alloc| alloc.node_id == planner.input.node_id);
            removed.extend(old.into_iter().flat_map(|alloc| planner.of_alloc(alloc)));
            added.extend(new.into_iter().flat_map(|alloc| planner.of_alloc(alloc)));
            self.occupied.extend(new.map(|alloc| alloc.node_id));
        }

        let local = |claims: &[(PortPrefix, Claim)]| -> Vec<_> {
            claims.iter().filter(|(_, claim)| claim.local.is_some()).cloned().collect()
        };
        is_local |= local(&removed) != local(&added);

        let touched = removed.iter().chain(&added).map(|(prefix, _)| *prefix).collect();
        for (prefix, claim) in &removed {
            self.claims.remove(*prefix, claim);
        }
        for (prefix, claim) in added {
            self.claims.add(prefix, claim);
        }
        (touched, is_local)
    }

    /// Returns the change, if there is one.
    fn update_port(&mut self, prefix: PortPrefix) -> Option<(PortPrefix, Option<MeshPort>)> {
        let wanted = self.claims.entry(prefix);
        let before = match wanted {
            Some(port) => self.image.ports.insert(prefix, port),
            None => self.image.ports.remove(&prefix),
        };
        (before != wanted).then_some((prefix, wanted))
    }
}

impl LastInput {
    fn has_same_settings(&self, input: &MeshInput<'_>) -> bool {
        let mesh = &input.routing.mesh;
        self.mesh.policy == mesh.policy
            && self.mesh.entries == mesh.entries
            && self.mesh.intentions == mesh.intentions
            && (Arc::ptr_eq(&self.layout, &input.sites.layout) || self.layout.far == input.sites.layout.far)
            && self.node_ports == input.node_ports
    }
}

impl MeshImage {
    /// Looks a port up as the socket hooks do. `None` if the mesh has no say in connections to it.
    pub fn port(&self, addr: Ipv4Addr, port: u16) -> Option<PortPolicy> {
        let (.., flags) = self.resolve(addr, port);
        let has = |flag: u16| flags & flag != 0;
        has(PORT_LOCAL | PORT_TUNNEL | PORT_NEEDS_PROXY).then(|| PortPolicy {
            is_local: has(PORT_LOCAL),
            is_strict: has(PORT_STRICT),
            is_redirected: has(PORT_TUNNEL | PORT_NEEDS_PROXY),
            needs_proxy: has(PORT_NEEDS_PROXY),
        })
    }

    /// The verdict for a connection from an allocation of this node to a port of this node.
    pub fn verdict(&self, client: Ipv4Addr, addr: Ipv4Addr, port: u16) -> IntentionVerdict {
        let (addr, port, flags) = self.resolve(addr, port);
        // The rules of an entry for all ports have port zero.
        let port = if flags & PORT_WILDCARD == 0 { port } else { Be16::default() };

        // The client's own rule comes before the port's default. An allocation may always connect to itself.
        let key = |subject| MeshRuleKey { addr, port, kind: RULE_CALLER, subject: [subject, 0, 0, 0] };
        let own = self.rules.get(&(key(Be32::from(client).raw()), RULE_BITS as u8 + 32));
        let rule = own.or_else(|| self.rules.get(&(key(0), RULE_BITS as u8)));
        match rule.filter(|_| addr != client.into()) {
            Some(&VERDICT_DENY) => IntentionVerdict::Deny,
            Some(&VERDICT_AUDIT) => IntentionVerdict::Audit,
            _ => IntentionVerdict::Allow,
        }
    }

    /// Whether the intentions of a port of this node are only audited.
    pub fn is_audited(&self, addr: Ipv4Addr, port: u16) -> bool {
        let (.., flags) = self.resolve(addr, port);
        flags & PORT_AUDITED != 0
    }

    /// Whether a port of this address, which is on this node, is strict.
    pub fn has_strict_port_at(&self, addr: Ipv4Addr) -> bool {
        let is_strict = |port: &MeshPort| port.flags & PORT_STRICT != 0 && port.flags & PORT_LOCAL != 0;
        let of_ports = self.ports.range(port_prefix(addr.into(), 0)..=port_prefix(addr.into(), u16::MAX));
        of_ports.map(|(_, port)| port).chain(self.longest_match(addr.into(), Be16::default())).any(is_strict)
    }

    /// Whether the port takes plain TCP only from the clients that `mesh.allow` lists.
    pub fn is_strict(&self, addr: Ipv4Addr, port: u16) -> bool {
        self.resolve(addr, port).2 & PORT_STRICT != 0
    }

    /// The port to which this one leads, and its flags.
    fn resolve(&self, addr: Ipv4Addr, port: u16) -> (Be32, Be16, u16) {
        let (addr, port) = match self.longest_match(addr.into(), Be16::new(port)) {
            Some(alias) if !alias.target.is_zero() => (alias.target, alias.target_port),
            _ => (addr.into(), Be16::new(port)),
        };
        (addr, port, self.longest_match(addr, port).map_or(0, |entry| entry.flags))
    }

    fn longest_match(&self, addr: Be32, port: Be16) -> Option<&MeshPort> {
        let mut ranges = (0..=32).rev().map(|len| range_prefix(addr, len));
        self.ports.get(&port_prefix(addr, port.get())).or_else(|| ranges.find_map(|prefix| self.ports.get(&prefix)))
    }
}

impl IntentionVerdict {
    fn word(self) -> u32 {
        match self {
            Self::Allow => VERDICT_ALLOW,
            Self::Audit => VERDICT_AUDIT,
            Self::Deny => VERDICT_DENY,
        }
    }
}

fn port_prefix(addr: Be32, port: u16) -> PortPrefix {
    (MeshPortKey { addr, port: Be16::new(port), pad: 0 }, PORT_BITS as u8)
}

/// All ports of the addresses that share the first `len` bits with this one.
fn range_prefix(addr: Be32, len: u8) -> PortPrefix {
    let addr = Be32::new(addr.get() & u32::MAX.checked_shl(32 - u32::from(len)).unwrap_or_default());
    (MeshPortKey { addr, ..MeshPortKey::default() }, len)
}

/// The old and the new value of each key that has changed.
fn changes<'a, K: Ord + Clone, V: PartialEq>(
    old: &'a OrdMap<K, Arc<V>>,
    new: &'a OrdMap<K, Arc<V>>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    old.diff(new).map(|change| match change {
        DiffItem::Add(_, new) => (None, Some(&**new)),
        DiffItem::Update { old: (_, old), new: (_, new) } => (Some(&**old), Some(&**new)),
        DiffItem::Remove(_, old) => (Some(&**old), None),
    })
}

/// The new value of each key that has changed.
fn diff<K: Ord + Copy, V: PartialEq + Copy>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<(K, Option<V>)> {
    let set = new.iter().filter(|(key, value)| old.get(key) != Some(value)).map(|(key, value)| (*key, Some(*value)));
    set.chain(old.keys().filter(|key| !new.contains_key(key)).map(|key| (*key, None))).collect()
}

fn ordered(ports: Vec<(PortPrefix, Option<MeshPort>)>, rules: Vec<(RulePrefix, Option<u32>)>) -> Vec<MeshWrite> {
    let ports = ports.into_iter().map(|(prefix, port)| match port {
        Some(port) => MeshWrite::SetPort(prefix, port),
        None => MeshWrite::RemovePort(prefix),
    });
    let rules = rules.into_iter().map(|(prefix, rule)| match rule {
        Some(rule) => MeshWrite::SetRule(prefix, rule),
        None => MeshWrite::RemoveRule(prefix),
    });
    let mut writes: Vec<MeshWrite> = ports.chain(rules).collect();

    // Rules are set before ports and removed after them. Longer prefixes are exceptions from shorter ones, so they too
    // are set first and removed last.
    writes.sort_by_key(|write| match *write {
        MeshWrite::SetRule((_, len), _) => (0, u8::MAX - len),
        MeshWrite::SetPort((_, len), _) => (1, u8::MAX - len),
        MeshWrite::RemovePort((_, len)) => (2, len),
        MeshWrite::RemoveRule((_, len)) => (3, len),
    });
    writes
}
