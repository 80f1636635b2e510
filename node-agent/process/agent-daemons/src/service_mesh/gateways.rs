//! Tells the mesh proxy about gateways, the remote endpoints for other regions, and what this region exports. Pure.

use super::feed::{if_changed, record};
use super::services::Directory;
use connect::{Export, ExportedInstance, GatewayRole, GatewayUpdate, Gateways, Peer, Remote, Site};
use dataplane::sites::Layout;
use mesh_config::ConfigEntries;
use model::federation::{Import, RoutedFederation};
use model::{EVERY_PORT, NodeId, RoutingSnapshot};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

/// Remembers what one mesh proxy has been told.
#[derive(Default)]
pub(super) struct GatewayFeed {
    gateways: Option<Gateways>,
    exports: BTreeMap<String, Export>,
    /// The inputs of the last update.
    previous: Option<(RoutingSnapshot, ConfigEntries, Arc<Layout>)>,
}

impl GatewayFeed {
    /// What has changed since the last call.
    pub fn next(&mut self, own: NodeId, directory: Directory<'_>) -> GatewayUpdate {
        let Directory { routing, entries, sites, .. } = directory;
        let layout = &sites.layout;
        let federation = &routing.federation;
        let previous = self.previous.replace((routing.clone(), entries.clone(), Arc::clone(layout)));
        let mut update = GatewayUpdate::default();
        (update.remotes.replace, update.exports.replace) = (previous.is_none(), previous.is_none());
        let (before, old_entries, old_layout) = previous.unwrap_or_default();
        let has_new_sites = old_layout != *layout || before.federation.regions != federation.regions;
        if has_new_sites || self.gateways.is_none() {
            update.gateways = if_changed(&mut self.gateways, gateways(own, layout, federation));
        }
        update.remotes.entries = changed_remotes(&before.federation, federation);
        let stale: BTreeSet<String> = if !layout.gateways.iter().any(|gateway| gateway.id == own) {
            BTreeSet::new()
        } else if has_new_sites || old_entries != *entries || before.nodes != routing.nodes {
            routing.services.keys().chain(self.exports.keys()).cloned().collect()
        } else {
            before.services_changed(routing).filter_map(|(old, new)| Some(new.or(old)?.name.clone())).collect()
        };
        for name in stale {
            let export = export(&name, directory);
            record(&mut self.exports, &mut update.exports, name, export);
        }
        update
    }
}

fn gateways(own: NodeId, layout: &Layout, federation: &RoutedFederation) -> Gateways {
    let local = layout.gateways_of(&layout.network).map(|gateway| gateway.id.to_string()).collect();
    let role = layout.gateways.iter().find(|gateway| gateway.id == own).map(|gateway| {
        let any = |advertised: SocketAddr| -> IpAddr {
            if advertised.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
        };
        let listen = gateway.role.advertise.map(|advertised| SocketAddr::new(any(advertised), gateway.role.port));
        GatewayRole { region: federation.local_region.clone(), listen, peers: peers(layout, federation) }
    });
    Gateways { local, role }
}

fn peers(layout: &Layout, federation: &RoutedFederation) -> Vec<Peer> {
    let regions = federation.regions.values().map(|region| Peer {
        site: Site::Region(region.name.clone()),
        authorities: region.authorities_der.iter().map(|der| pki::certificate_pem(der)).collect(),
        addresses: region.gateways.iter().filter_map(|gateway| gateway.address).collect(),
    });
    // A gateway that has lost its servers may still carry traffic, and this one finds out by itself.
    let mut networks = BTreeMap::<&str, BTreeSet<SocketAddr>>::new();
    for gateway in layout.gateways.iter().filter(|gateway| gateway.network != layout.network) {
        networks.entry(&gateway.network).or_default().extend(gateway.role.advertise);
    }
    let networks = networks.into_iter().map(|(name, addresses)| Peer {
        site: Site::Network(name.to_owned()),
        authorities: String::new(),
        addresses: addresses.into_iter().collect(),
    });
    regions.chain(networks).collect()
}

fn changed_remotes(before: &RoutedFederation, now: &RoutedFederation) -> BTreeMap<String, Option<Remote>> {
    let mut old = BTreeMap::new();
    let mut new = BTreeMap::new();
    let delta = before.delta_to(now);
    for key in delta.imports.iter().map(Import::key).chain(delta.removed_imports) {
        old.extend(before.imports.get(&key).into_iter().flat_map(|import| remotes(import)));
        new.extend(now.imports.get(&key).into_iter().flat_map(|import| remotes(import)));
    }
    let removed = old.keys().filter(|at| !new.contains_key(*at)).map(|at| (at.to_string(), None));
    let set = new.iter().filter(|(at, remote)| old.get(*at) != Some(*remote));
    removed.chain(set.map(|(at, remote)| (at.to_string(), Some(remote.clone())))).collect_map()
}

fn remotes(import: &Import) -> BTreeMap<SocketAddr, Remote> {
    let mut remotes = BTreeMap::new();
    for (scope, vip) in &import.vips {
        let remote = |port| Remote {
            region: import.region.clone(),
            service: import.service.clone(),
            datacenter: scope.datacenter.clone(),
            tags: scope.tags.clone(),
            port,
        };
        for group in import.groups_in(scope) {
            if group.port != EVERY_PORT {
                remotes.entry(SocketAddr::new(*vip, group.port)).or_insert_with(|| remote(Some(group.port)));
            }
            if group.has_every_port {
                remotes.entry(SocketAddr::new(*vip, EVERY_PORT)).or_insert_with(|| remote(None));
            }
        }
    }
    remotes
}

/// `None` unless a linked region may call the service. It has only its own instances, whatever its resolver says.
fn export(name: &str, directory: Directory<'_>) -> Option<Export> {
    let Directory { routing, entries, .. } = directory;
    let regions = routing.federation.regions.keys().filter(|region| entries.is_exported(name, region));
    let regions: BTreeSet<String> = regions.cloned().collect();
    if regions.is_empty() || !routing.services.contains_key(name) {
        return None;
    }
    let mut instances = Vec::new();
    for own in directory.own(name) {
        let instance = directory.describe_own(own);
        let datacenter = own.datacenter.clone();
        let exported = ExportedInstance { instance, datacenter, tags: own.tags.clone(), port: own.exported_port() };
        if own.vip_port == Some(EVERY_PORT) {
            let address = SocketAddr::new(own.address, EVERY_PORT);
            let instance = connect::Instance { address, ..exported.instance.clone() };
            instances.push(ExportedInstance { instance, ..exported.clone() });
        }
        instances.push(exported);
    }
    Some(Export { regions, instances })
}
