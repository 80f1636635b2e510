//! Names of other regions' services. They resolve to virtual addresses of this region.

use crate::name::ServiceLookup;
use crate::zone::{Zone, is_listed, lower};
use model::federation::{Import, ImportScope};
use model::{Instance, RoutingSnapshot, namespace};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The kinds of config entries that can send a service's traffic to other regions.
const REDIRECTING_KINDS: [&str; 2] = ["service-resolver", "service-splitter"];

/// Where in another region a name looks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Remote {
    /// A region or one of its datacenters, whose name no local datacenter has.
    Named(String),
    /// `REGION.peer`.
    Peer(String),
}

/// The namespaces of imports, in lower case.
pub(crate) fn namespaces(routing: &RoutingSnapshot) -> BTreeSet<String> {
    let names: BTreeSet<&str> = routing.federation.imports.keys().map(|(_, key)| namespace::split(key).0).collect();
    names.into_iter().map(lower).collect()
}

/// The local services whose virtual address may lead to another region.
pub(crate) fn redirected(routing: &RoutingSnapshot) -> BTreeSet<String> {
    if routing.federation.regions.is_empty() {
        return BTreeSet::new();
    }
    let entries = routing.mesh.entries.keys().filter(|(kind, _)| REDIRECTING_KINDS.contains(&kind.as_str()));
    entries.map(|(_, name)| name).chain(routing.federation.policies.keys()).cloned().collect()
}

impl Zone {
    pub(crate) fn names_region(&self, name: &str) -> bool {
        self.routing.federation.target_in_region("", name).is_some()
    }

    /// Whether the name is another region's, or that of one of its datacenters. Local datacenters come first.
    pub(crate) fn names_remote(&self, name: &str) -> bool {
        self.routing.federation.target_named("", name).is_some() && !self.names_datacenter(name)
    }

    /// The import's instances, healthy or not. `service` is a key in lower case.
    pub(crate) fn imported(&self, service: &str, remote: &Remote) -> Vec<Instance> {
        self.import(service, remote).map(|(import, scope)| import.instances(&scope)).unwrap_or_default()
    }

    /// The listed instances that have the lookup's tag. Without a tag, each datacenter answers with one address.
    pub(crate) fn imported_matching(&self, lookup: &ServiceLookup, remote: &Remote) -> Vec<Instance> {
        let Some((import, scope)) = self.import(&lookup.name, remote) else { return Vec::new() };
        let listed = import.instances(&scope).into_iter().filter(is_listed);
        let of_datacenter = |instance: Instance| {
            let scope = ImportScope { datacenter: Some(instance.datacenter.clone()), tags: None };
            Some(Instance { address: *import.vips.get(&scope)?, ..instance })
        };
        match &lookup.tag {
            Some(tag) => listed.filter(|one| one.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))).collect(),
            None => listed.filter_map(of_datacenter).collect(),
        }
    }

    pub(crate) fn imported_vip(&self, service: &str, remote: &Remote) -> Option<IpAddr> {
        let (import, scope) = self.import(service, remote)?;
        import.vips.get(&scope).copied()
    }

    /// `None` also on a node without a data path, where virtual addresses lead nowhere.
    fn import(&self, service: &str, remote: &Remote) -> Option<(&Import, ImportScope)> {
        let federation = self.has_vips.then_some(&self.routing.federation)?;
        let target = match remote {
            Remote::Named(name) => federation.target_named(service, name)?,
            Remote::Peer(region) => federation.target_in_region(service, region)?,
        };
        let region = &federation.regions.get(&target.region)?.name;
        let alike = || federation.imports_of(region).find(|import| import.service.eq_ignore_ascii_case(service));
        Some((federation.import(region, service).or_else(alike)?, target.scope))
    }
}
