//! Where connections go: services by name, VIP and instance, and nodes by address. Changing a service costs time in
//! proportion to its instances, however many others there are.

use crate::protocol::{Changes, Endpoint, Instance, Mode, Node, Service};
use crate::tables::every_port;
use foldhash::HashMap;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// An instance, with all that is needed to connect to it.
#[derive(Debug)]
pub struct Destination {
    /// The service that the caller has asked for. Empty for a port that is no service's.
    pub service: Arc<str>,
    /// Whose certificate has to answer.
    pub identity: Arc<str>,
    pub mode: Mode,
    pub instance: Instance,
    /// Only known for explicit upstreams.
    pub datacenter: Option<String>,
    /// See [`Endpoint::named_only`].
    pub named_only: bool,
}

#[derive(Debug)]
pub struct ServiceEntry {
    pub name: Arc<str>,
    /// Without its instances.
    pub service: Service,
    pub destinations: Vec<Arc<Destination>>,
}

#[derive(Clone, Default)]
pub struct Services {
    by_name: imbl::HashMap<Arc<str>, Arc<ServiceEntry>>,
    by_vip: imbl::HashMap<IpAddr, Arc<ServiceEntry>>,
    /// Several services may list the same address.
    by_instance: imbl::HashMap<SocketAddr, Vec<Arc<Destination>>>,
}

#[derive(Default)]
pub struct Nodes {
    by_key: HashMap<String, Node>,
    /// The last address and the node's key, by the first address.
    blocks: BTreeMap<u32, (u32, String)>,
    by_address: HashMap<IpAddr, String>,
    by_identity: HashMap<String, String>,
    has_networks: bool,
}

impl Destination {
    pub fn new(service: &Arc<str>, mode: Mode, instance: Instance) -> Self {
        let identity = instance.service.as_deref().map_or_else(|| Arc::clone(service), Arc::from);
        Self { service: Arc::clone(service), identity, mode, instance, datacenter: None, named_only: false }
    }

    pub fn of_endpoint(service: &Arc<str>, endpoint: Endpoint) -> Self {
        let Endpoint { address, weight, datacenter, native, service: identity, named_only } = endpoint;
        let sidecar = Some(address);
        let node = String::new();
        let instance = Instance { address, node, weight, service: identity, sidecar, native, vip_port: None };
        Self { datacenter: Some(datacenter), named_only, ..Self::new(service, Mode::Strict, instance) }
    }

    pub fn has_every_port(&self) -> bool {
        self.instance.address.port() == 0
    }

    /// An instance to which no tunnel leads.
    pub fn outside_mesh(service: &str, address: SocketAddr) -> Self {
        let node = String::new();
        let instance =
            Instance { address, node, weight: 0, service: None, sidecar: None, native: false, vip_port: None };
        Self::new(&service.into(), Mode::Off, instance)
    }

    /// A port for which the node itself answers.
    pub fn of_node(address: SocketAddr, key: &str, node: &Node, mode: Mode) -> Self {
        let service = Some(node.identity.clone());
        let instance = Instance {
            address,
            node: key.to_owned(),
            weight: 0,
            service,
            sidecar: None,
            native: false,
            vip_port: None,
        };
        Self::new(&Arc::default(), mode, instance)
    }
}

impl Services {
    pub fn apply(&mut self, changes: Changes<Service>) {
        if changes.replace {
            *self = Self::default();
        }
        for (name, service) in changes.entries {
            self.remove(&name);
            if let Some(service) = service {
                self.insert(name.into(), service);
            }
        }
    }

    pub fn export(&self) -> Changes<Service> {
        let whole = |entry: &Arc<ServiceEntry>| {
            let instances = entry.destinations.iter().map(|destination| destination.instance.clone()).collect();
            (entry.name.to_string(), Some(Service { instances, ..entry.service.clone() }))
        };
        Changes { replace: true, entries: self.by_name.values().map(whole).collect() }
    }

    pub fn get(&self, name: &str) -> Option<&Arc<ServiceEntry>> {
        self.by_name.get(name)
    }

    pub fn at_vip(&self, vip: IpAddr) -> Option<&Arc<ServiceEntry>> {
        self.by_vip.get(&vip)
    }

    pub fn instance_of(&self, service: &str, address: SocketAddr) -> Option<&Arc<Destination>> {
        let mut listed =
            [address, every_port(address)].into_iter().filter_map(|at| self.by_instance.get(&at)).flatten();
        listed.find(|destination| *destination.service == *service)
    }

    /// The instance that is called by its own address: as its strictest service lists it, and not as another service
    /// redirects to it.
    pub fn instance_at(&self, address: SocketAddr) -> Option<&Arc<Destination>> {
        let listed = self.by_instance.get(&address).or_else(|| self.by_instance.get(&every_port(address)))?;
        listed.iter().max_by_key(|one| (one.mode, one.instance.service.is_none()))
    }

    fn insert(&mut self, name: Arc<str>, mut service: Service) {
        let mode = service.mode;
        let instances = std::mem::take(&mut service.instances).into_iter();
        let destinations = instances.map(|instance| Arc::new(Destination::new(&name, mode, instance))).collect();
        let entry = Arc::new(ServiceEntry { name: Arc::clone(&name), service, destinations });
        for destination in &entry.destinations {
            self.by_instance.entry(destination.instance.address).or_default().push(Arc::clone(destination));
        }
        for vip in &entry.service.vips {
            self.by_vip.insert(*vip, Arc::clone(&entry));
        }
        self.by_name.insert(name, entry);
    }

    fn remove(&mut self, name: &str) {
        let Some(entry) = self.by_name.remove(name) else { return };
        for vip in &entry.service.vips {
            // Another service may have got it in the same update.
            if self.by_vip.get(vip).is_some_and(|owner| Arc::ptr_eq(owner, &entry)) {
                self.by_vip.remove(vip);
            }
        }
        for address in entry.destinations.iter().map(|destination| destination.instance.address) {
            let Some(listed) = self.by_instance.get_mut(&address) else { continue };
            listed.retain(|destination| destination.service != entry.name);
            if listed.is_empty() {
                self.by_instance.remove(&address);
            }
        }
    }
}

impl Nodes {
    pub fn with(&self, changes: Changes<Node>) -> Self {
        let mut by_key = if changes.replace { HashMap::default() } else { self.by_key.clone() };
        for (key, node) in changes.entries {
            match node {
                Some(node) => by_key.insert(key, node),
                None => by_key.remove(&key),
            };
        }
        let block = |(first, length): &(Ipv4Addr, u8), key: &String| {
            let hosts = u32::MAX.checked_shr(u32::from(*length)).unwrap_or(0);
            (first.to_bits() & !hosts, (first.to_bits() | hosts, key.clone()))
        };
        let blocks = by_key.iter().flat_map(|(key, node)| node.blocks.iter().map(move |one| block(one, key))).collect();
        let by_address = by_key.iter().map(|(key, node)| (node.address, key.clone())).collect();
        let by_identity = by_key.iter().map(|(key, node)| (node.identity.clone(), key.clone())).collect();
        let has_networks = by_key.values().any(|node| !node.network.is_empty());
        Self { by_key, blocks, by_address, by_identity, has_networks }
    }

    pub fn export(&self) -> Changes<Node> {
        let entries = self.by_key.iter().map(|(key, node)| (key.clone(), Some(node.clone()))).collect();
        Changes { replace: true, entries }
    }

    pub fn get(&self, key: &str) -> Option<&Node> {
        self.by_key.get(key)
    }

    pub fn with_identity(&self, identity: &str) -> Option<&Node> {
        self.get(self.by_identity.get(identity)?)
    }

    /// Whether any node names a network.
    pub fn has_networks(&self) -> bool {
        self.has_networks
    }

    pub fn is_overlay_address(&self, address: IpAddr) -> bool {
        self.by_address.contains_key(&address)
    }

    /// The node whose overlay address this is, or in whose blocks it lies, with its key.
    pub fn owner_of(&self, address: IpAddr) -> Option<(&str, &Node)> {
        let in_block = || {
            let IpAddr::V4(address) = address else { return None };
            let (_, (last, key)) = self.blocks.range(..=address.to_bits()).next_back()?;
            (address.to_bits() <= *last).then_some(key)
        };
        let key = self.by_address.get(&address).or_else(in_block)?;
        Some((key, self.get(key)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(mode: Mode, vip: u8, ports: &[u16]) -> Option<Service> {
        let instance = |port: &u16| Instance {
            address: ([10, 64, 0, 2], *port).into(),
            node: "n1".to_owned(),
            weight: 1,
            service: None,
            sidecar: None,
            native: false,
            vip_port: None,
        };
        let vips = vec![[10, 96, 0, vip].into()];
        let instances = ports.iter().map(instance).collect();
        Some(Service { mode, vips, instances, ..Service::default() })
    }

    fn changes<T, const N: usize>(entries: [(&str, Option<T>); N]) -> Changes<T> {
        Changes { replace: false, entries: entries.into_iter().map(|(name, one)| (name.to_owned(), one)).collect() }
    }

    #[test]
    fn changes_move_vips_and_instances_and_leave_snapshots_alone() {
        let at_port = |services: &Services, port| {
            services.instance_at(([10, 64, 0, 2], port).into()).map(|destination| destination.service.to_string())
        };
        let mut services = Services::default();
        services.apply(changes([("db", service(Mode::Strict, 1, &[1, 2])), ("web", service(Mode::Off, 2, &[2]))]));
        let before = services.clone();
        services.apply(changes([("api", service(Mode::Strict, 1, &[3])), ("db", None)]));
        assert_eq!([1, 2, 3].map(|port| at_port(&services, port)), [None, Some("web".into()), Some("api".into())]);
        assert_eq!(services.at_vip([10, 96, 0, 1].into()).map(|entry| &*entry.name), Some("api"));
        assert_eq!(at_port(&before, 2).as_deref(), Some("db"), "the strictest service of an address counts");
        services.apply(before.export());
        assert_eq!((services.export(), at_port(&services, 3)), (before.export(), None));
    }

    #[test]
    fn an_address_belongs_to_the_node_with_its_block() {
        let node = |third: u8| {
            let address = [10, 64, third, 1].into();
            let blocks = vec![([10, 64, third, 0].into(), 24)];
            Some(Node { address, tunnel_port: None, identity: String::new(), blocks, network: String::new() })
        };
        let nodes = Nodes::default().with(changes([("n1", node(1)), ("n3", node(3))]));
        let owner = |nodes: &Nodes, address: [u8; 4]| nodes.owner_of(address.into()).map(|(key, _)| key.to_owned());
        let owners = [[10, 64, 0, 255], [10, 64, 1, 255], [10, 64, 2, 0], [10, 64, 3, 0]].map(|at| owner(&nodes, at));
        assert_eq!(owners, [None, Some("n1".into()), None, Some("n3".into())]);
        assert_eq!(owner(&nodes.with(changes([("n1", None)])), [10, 64, 1, 1]), None);
    }
}
