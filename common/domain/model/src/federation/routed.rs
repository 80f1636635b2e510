//! Other regions' part of the routing data. It is empty in a cluster that has no links and no policies.
//!
//! The own gateways and networks are in the nodes' meta, and the own exports are config entries.

use crate::diff::changed;
use crate::federation::import::{Import, ImportKey, ImportScope, RegionGateway, imports_of};
use crate::federation::policy::DeclaredPolicy;
use crate::federation::target::RemoteTarget;
use crate::service::instance::Instance;
use imbl::OrdMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Cheap to clone and to compare.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedFederation {
    /// Empty while there are no `regions`.
    pub local_region: String,
    /// The linked regions, by name.
    pub regions: OrdMap<String, Arc<RoutedRegion>>,
    pub imports: OrdMap<ImportKey, Arc<Import>>,
    /// By local service.
    pub policies: OrdMap<String, Arc<DeclaredPolicy>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedRegion {
    pub name: String,
    /// The region's certificate authorities. They are trusted only for identities of this region.
    pub authorities_der: Vec<Vec<u8>>,
    pub gateways: Vec<RegionGateway>,
    /// The datacenter names that resolve to this region. A name is left out if the local region has such a datacenter
    /// too, if it is the name of another region, or if another region claimed it first.
    pub datacenters: BTreeSet<String>,
    /// Whether the region's servers answer. Its gateways may work even if the servers do not.
    pub is_reachable: bool,
}

/// The difference between two states.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FederationDelta {
    /// Set if it has changed.
    pub local_region: Option<String>,
    pub regions: Vec<RoutedRegion>,
    pub removed_regions: Vec<String>,
    pub imports: Vec<Import>,
    pub removed_imports: Vec<ImportKey>,
    pub policies: Vec<DeclaredPolicy>,
    pub removed_policies: Vec<String>,
}

impl RoutedFederation {
    pub fn import(&self, region: &str, service: &str) -> Option<&Import> {
        self.imports.get(&(region.to_owned(), service.to_owned())).map(Arc::as_ref)
    }

    pub fn imports_of<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a Import> {
        imports_of(&self.imports, region).map(Arc::as_ref)
    }

    pub fn is_reachable(&self, region: &str) -> bool {
        self.regions.get(region).is_some_and(|region| region.is_reachable)
    }

    /// Whether the target is exported to this region, and has an instance that takes new connections.
    pub fn has_healthy(&self, target: &RemoteTarget) -> bool {
        let import = self.import(&target.region, &target.service);
        import.is_some_and(|import| import.groups_in(&target.scope).any(|group| group.is_active()))
    }

    /// Whether one of the target's healthy instances has a port, without which no connection can be sent to it.
    pub fn can_serve(&self, target: &RemoteTarget) -> bool {
        let import = self.import(&target.region, &target.service);
        import.is_some_and(|import| import.groups_in(&target.scope).any(|group| group.is_active() && group.port != 0))
    }

    /// The service in a datacenter of another region. Names compare as in DNS.
    pub fn target_in_datacenter(&self, service: &str, datacenter: &str) -> Option<RemoteTarget> {
        self.regions.values().find_map(|region| {
            let name = region.datacenters.iter().find(|name| name.eq_ignore_ascii_case(datacenter))?;
            let scope = ImportScope { datacenter: Some(name.clone()), tags: None };
            Some(RemoteTarget { region: region.name.clone(), service: service.to_owned(), scope })
        })
    }

    /// The service in the whole of another region. Names compare as in DNS.
    pub fn target_in_region(&self, service: &str, region: &str) -> Option<RemoteTarget> {
        let alike = || self.regions.values().find(|known| known.name.eq_ignore_ascii_case(region));
        let region = self.regions.get(region).or_else(alike)?.name.clone();
        Some(RemoteTarget { region, service: service.to_owned(), scope: ImportScope::default() })
    }

    /// The service in the region of this name, or else in the datacenter.
    pub fn target_named(&self, service: &str, name: &str) -> Option<RemoteTarget> {
        self.target_in_region(service, name).or_else(|| self.target_in_datacenter(service, name))
    }

    /// See [`Import::instances`]. None if the service is not exported to this region.
    pub fn instances(&self, target: &RemoteTarget) -> Vec<Instance> {
        self.import(&target.region, &target.service).map(|import| import.instances(&target.scope)).unwrap_or_default()
    }

    /// The datacenters of all other regions, those whose servers answer first.
    pub fn datacenters(&self) -> impl Iterator<Item = &String> {
        let of = |is_reachable: bool| self.regions.values().filter(move |region| region.is_reachable == is_reachable);
        of(true).chain(of(false)).flat_map(|region| &region.datacenters)
    }

    pub fn delta_to(&self, newer: &RoutedFederation) -> FederationDelta {
        let local_region = (self.local_region != newer.local_region).then(|| newer.local_region.clone());
        let (regions, removed_regions) = changed(&self.regions, &newer.regions);
        let (imports, removed_imports) = changed(&self.imports, &newer.imports);
        let (policies, removed_policies) = changed(&self.policies, &newer.policies);
        FederationDelta { local_region, regions, removed_regions, imports, removed_imports, policies, removed_policies }
    }

    pub fn apply(&mut self, delta: FederationDelta) {
        if let Some(name) = delta.local_region {
            self.local_region = name;
        }
        for name in &delta.removed_regions {
            self.regions.remove(name);
        }
        self.regions.extend(delta.regions.into_iter().map(|region| (region.name.clone(), Arc::new(region))));
        for key in &delta.removed_imports {
            self.imports.remove(key);
        }
        self.imports.extend(delta.imports.into_iter().map(|import| (import.key(), Arc::new(import))));
        for service in &delta.removed_policies {
            self.policies.remove(service);
        }
        self.policies.extend(delta.policies.into_iter().map(|policy| (policy.service.clone(), Arc::new(policy))));
    }
}

impl FederationDelta {
    /// How many regions, imports and policies it changes.
    pub fn rows(&self) -> usize {
        let removed = self.removed_regions.len() + self.removed_imports.len() + self.removed_policies.len();
        self.local_region.iter().len() + self.regions.len() + self.imports.len() + self.policies.len() + removed
    }
}
