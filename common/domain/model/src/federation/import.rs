//! What a region exports, and how the importing region stores it.

use crate::ids::{AllocId, Index, JobId, NodeId};
use crate::namespace;
use crate::service::EVERY_PORT;
use crate::service::balancing::Balancing;
use crate::service::check::Health;
use crate::service::instance::{Instance, InstanceNetwork};
use imbl::OrdMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The region, and the service's [`crate::namespace::key()`] there.
pub type ImportKey = (String, String);

/// Instances that differ in nothing but their address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceGroup {
    pub datacenter: String,
    /// The port to connect to at a virtual address of the import; see [`Instance::exported_port`].
    pub port: u16,
    /// Whether every other port leads to the same port of the instance, as with [`EVERY_PORT`].
    pub has_every_port: bool,
    /// Only for lookups. Neither these nor `meta` configure anything in the importing region.
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    /// Draining instances count as critical.
    pub health: Health,
    pub count: u32,
    /// The sum of the weights of the group's instances.
    pub weight: u32,
}

/// A service as its region presents it to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceExport {
    /// A [`crate::namespace::key()`].
    pub service: String,
    pub groups: Vec<InstanceGroup>,
}

/// Some of a service's instances. The default is all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ImportScope {
    pub datacenter: Option<String>,
    /// The instances that have exactly these tags.
    pub tags: Option<Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    pub region: String,
    /// A [`crate::namespace::key()`].
    pub service: String,
    pub groups: Vec<InstanceGroup>,
    /// Virtual addresses of the importing region: for the whole service, for each datacenter, and for each list of tags
    /// in a datacenter whose instances have different ones. A scope has none if the addresses ran out.
    pub vips: BTreeMap<ImportScope, IpAddr>,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionGateway {
    pub node_id: NodeId,
    /// `None`: the gateway is behind NAT, and opens the connections itself.
    pub address: Option<SocketAddr>,
}

impl Instance {
    /// The port by which other regions know the instance: the one on its virtual address, or else its own.
    pub fn exported_port(&self) -> u16 {
        self.vip_port.filter(|port| *port != EVERY_PORT).unwrap_or(self.port)
    }
}

impl InstanceGroup {
    pub fn is_active(&self) -> bool {
        self.health != Health::Critical && self.count > 0
    }
}

impl ServiceExport {
    /// The scopes that get virtual addresses, the most important first.
    pub fn scopes(&self) -> Vec<ImportScope> {
        let mut by_datacenter: BTreeMap<&String, BTreeSet<&Vec<String>>> = BTreeMap::new();
        for group in &self.groups {
            by_datacenter.entry(&group.datacenter).or_default().insert(&group.tags);
        }
        let scope = |datacenter: &String, tags| ImportScope { datacenter: Some(datacenter.clone()), tags };
        let mut scopes = vec![ImportScope::default()];
        scopes.extend(by_datacenter.keys().map(|datacenter| scope(datacenter, None)));
        for (datacenter, lists) in by_datacenter.iter().filter(|(_, lists)| lists.len() > 1) {
            scopes.extend(lists.iter().map(|tags| scope(datacenter, Some(tags.to_vec()))));
        }
        scopes
    }
}

impl Import {
    pub fn key(&self) -> ImportKey {
        (self.region.clone(), self.service.clone())
    }

    /// The address of the whole service.
    pub fn vip(&self) -> Option<IpAddr> {
        self.vips.get(&ImportScope::default()).copied()
    }

    pub fn groups_in<'a>(&'a self, scope: &'a ImportScope) -> impl Iterator<Item = &'a InstanceGroup> {
        self.groups.iter().filter(|group| scope.contains(group))
    }

    /// The instances that lookups by name return. Each group in the scope that has a virtual address becomes one
    /// instance at that address, on a node that is named after the region.
    pub fn instances(&self, scope: &ImportScope) -> Vec<Instance> {
        let instance = |(group, position): (&InstanceGroup, u128)| {
            Some(Instance {
                service: self.service.clone(),
                job_id: JobId::new(namespace::split(&self.service).0, ""),
                alloc_id: AllocId::from_random(position),
                node_id: NodeId::from_random(0),
                node_name: self.region.clone(),
                datacenter: group.datacenter.clone(),
                address: self.vip_of(group)?,
                port: group.port,
                vip_port: Some(group.port),
                tags: group.tags.clone(),
                meta: group.meta.clone(),
                weight: u16::try_from(group.weight).unwrap_or(u16::MAX),
                network: InstanceNetwork::External,
                health: group.health,
                draining: false,
                modified_at_index: self.modified_at_index,
                balancing: Balancing::default(),
                advertised_addr: None,
                connect_port: None,
            })
        };
        self.groups.iter().zip(1..).filter(|(group, _)| scope.contains(group)).filter_map(instance).collect()
    }

    /// The address that leads to instances with the group's datacenter and tags, and to no others.
    pub fn vip_of(&self, group: &InstanceGroup) -> Option<IpAddr> {
        let is_mixed = self.groups.iter().any(|other| other.datacenter == group.datacenter && other.tags != group.tags);
        let scope =
            ImportScope { datacenter: Some(group.datacenter.clone()), tags: is_mixed.then(|| group.tags.clone()) };
        self.vips.get(&scope).copied()
    }
}

/// The imports of one region, ordered by service.
pub fn imports_of<'a>(
    imports: &'a OrdMap<ImportKey, Arc<Import>>,
    region: &'a str,
) -> impl Iterator<Item = &'a Arc<Import>> {
    let from = imports.range((region.to_owned(), String::new())..);
    from.map(|(_, import)| import).take_while(move |import| import.region == region)
}
