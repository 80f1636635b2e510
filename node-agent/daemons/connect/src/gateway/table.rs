//! What the agent has sent about other sites, indexed for the lookups of a connection.

use crate::gateway::forward::{Forward, tags_digest};
use crate::gateway::group::{Group, Kind};
use crate::gateway::handshake::Role;
use crate::gateway::peer::Peer;
use crate::gateway::protocol::{Export, ExportedInstance, GatewayUpdate, Gateways, Remote, Site, SiteStatus};
use crate::outbound::weighted_order;
use crate::protocol::{Changes, Instance, Mode, Settings};
use crate::tables::{Destination, Identities, Nodes, Tables, every_port};
use crate::tls::KeyStore;
use foldhash::{HashMap, HashSet};
use model::mesh::identity::gateway_identity;
use model::service::connect::ANY;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct Table {
    /// This node's identity as a gateway, if it is one.
    pub identity: Option<Arc<str>>,
    /// The other gateways of this node's network.
    pub local: Arc<Group>,
    config: Arc<Gateways>,
    /// The identities of all gateways of this node's network.
    trusted_forwarders: Arc<HashSet<Arc<str>>>,
    peers: Arc<BTreeMap<Site, Arc<Peer>>>,
    by_server_name: Arc<HashMap<String, (Arc<Peer>, Role)>>,
    remote_endpoints: imbl::HashMap<SocketAddr, Arc<RemoteEndpoint>>,
    exports: imbl::HashMap<String, Arc<Exported>>,
}

/// An address in this region that stands for instances in another region.
pub struct RemoteEndpoint {
    pub remote: Remote,
    /// The destination for a connection to this endpoint that no service lists.
    pub destination: Arc<Destination>,
    tags: Option<u64>,
}

pub struct Exported {
    pub name: Arc<str>,
    export: Export,
    /// The destination for each of the export's instances, with the digest of its tags.
    destinations: Vec<(Arc<Destination>, u64)>,
    addresses: HashSet<SocketAddr>,
}

impl Table {
    /// Must be called after the settings and nodes of the same update have been applied.
    pub fn apply(&mut self, update: GatewayUpdate, settings: &Settings, nodes: &Nodes) {
        let GatewayUpdate { gateways, remotes, exports } = update;
        if let Some(config) = gateways.filter(|config| *config != *self.config) {
            self.config = Arc::new(config);
            self.set_peers();
        }
        self.set_local(settings, nodes);
        self.set_remote_endpoints(remotes);
        if exports.replace {
            self.exports.clear();
        }
        for (name, export) in exports.entries {
            match export {
                Some(export) => self.exports.insert(name.clone(), Arc::new(Exported::new(name.into(), export))),
                None => self.exports.remove(&name),
            };
        }
    }

    /// Must be called after the certificates of the same update have been installed.
    pub fn set_keys(&self, keys: &KeyStore, identities: &Identities) {
        let own = self.identity.as_ref().and_then(|name| identities.get(name));
        for config in self.config.role.iter().flat_map(|role| &role.peers) {
            if let Some(peer) = self.peer(&config.site) {
                peer.set_trust(keys, own, &config.authorities);
            }
        }
    }

    /// The update that leads from any table to this one.
    pub fn export(&self) -> GatewayUpdate {
        let remotes =
            self.remote_endpoints.iter().map(|(address, one)| (address.to_string(), Some(one.remote.clone())));
        let exports = self.exports.iter().map(|(name, one)| (name.clone(), Some(one.export.clone())));
        GatewayUpdate {
            gateways: Some((*self.config).clone()),
            remotes: Changes { replace: true, entries: remotes.collect() },
            exports: Changes { replace: true, entries: exports.collect() },
        }
    }

    pub fn status(&self) -> Vec<SiteStatus> {
        self.peers().map(|peer| peer.status()).collect()
    }

    pub fn listener(&self) -> Option<SocketAddr> {
        self.config.role.as_ref()?.listen
    }

    /// This node's region, if it is a gateway.
    pub fn region(&self) -> &str {
        self.config.role.as_ref().map_or("", |role| &role.region)
    }

    /// Whether there may be a gateway to watch.
    pub fn has_paths(&self) -> bool {
        !self.config.local.is_empty() || !self.peers.is_empty()
    }

    /// Whether the holder of this certificate may connect on behalf of other callers.
    pub fn may_forward_identity(&self, identity: &str) -> bool {
        self.trusted_forwarders.contains(identity)
    }

    pub fn peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.values()
    }

    pub fn peer(&self, site: &Site) -> Option<&Arc<Peer>> {
        self.peers.get(site)
    }

    /// The site and the role that a client claims with this server name. See [`Role::server_name`].
    pub fn peer_named(&self, server_name: &str) -> Option<(Arc<Peer>, Role)> {
        self.by_server_name.get(server_name).cloned()
    }

    pub fn remote_endpoint(&self, address: SocketAddr) -> Option<&Arc<RemoteEndpoint>> {
        if self.remote_endpoints.is_empty() {
            return None;
        }
        self.remote_endpoints.get(&address).or_else(|| self.remote_endpoints.get(&every_port(address)))
    }

    pub fn export_to(&self, region: &str, service: &str) -> Option<&Arc<Exported>> {
        self.exports.get(service).filter(|one| one.export.regions.contains(region) || one.export.regions.contains(ANY))
    }

    fn set_peers(&mut self) {
        let mut before = (*self.peers).clone();
        let mut peers = BTreeMap::new();
        for config in self.config.role.iter().flat_map(|role| &role.peers) {
            let peer = before.remove(&config.site).unwrap_or_else(|| Arc::new(Peer::new(config.site.clone())));
            let addresses: Vec<_> = config.addresses.iter().map(|address| (*address, Arc::default())).collect();
            peer.group.set_paths(Kind::Direct, &addresses);
            peers.insert(config.site.clone(), peer);
        }
        for removed in before.values() {
            removed.close();
        }

        let mut by_server_name = HashMap::default();
        for peer in peers.values() {
            for role in Role::ALL {
                by_server_name.insert(role.server_name(&peer.site), (Arc::clone(peer), role));
            }
        }
        self.by_server_name = Arc::new(by_server_name);
        self.peers = Arc::new(peers);
    }

    fn set_local(&mut self, settings: &Settings, nodes: &Nodes) {
        self.identity = self.config.role.as_ref().map(|_| gateway_identity(&settings.node_identity).into());
        let mut trusted_forwarders: HashSet<_> = self.identity.iter().cloned().collect();
        let mut other_gateways = Vec::new();
        for node in self.config.local.iter().filter_map(|key| nodes.get(key)) {
            let identity: Arc<str> = gateway_identity(&node.identity).into();
            if node.identity != settings.node_identity
                && let Some(port) = node.tunnel_port
            {
                other_gateways.push((SocketAddr::new(node.address, port), Arc::clone(&identity)));
            }
            trusted_forwarders.insert(identity);
        }
        self.local.set_paths(Kind::Local, &other_gateways);
        self.trusted_forwarders = Arc::new(trusted_forwarders);
    }

    fn set_remote_endpoints(&mut self, changes: Changes<Remote>) {
        if changes.replace {
            self.remote_endpoints.clear();
        }
        for (address, remote) in changes.entries {
            match (address.parse(), remote) {
                (Ok(address), Some(remote)) => {
                    drop(self.remote_endpoints.insert(address, RemoteEndpoint::new(address, remote)))
                }
                (Ok(address), None) => drop(self.remote_endpoints.remove::<SocketAddr>(&address)),
                (Err(error), _) => daemon::log_warning!("ignoring the remote endpoint `{address}`: {error}"),
            }
        }
    }
}

impl RemoteEndpoint {
    fn new(address: SocketAddr, remote: Remote) -> Arc<Self> {
        let instance = Instance {
            address,
            node: String::new(),
            weight: 1,
            service: None,
            sidecar: None,
            native: false,
            vip_port: None,
        };
        let destination = Arc::new(Destination::new(&remote.service.as_str().into(), Mode::Strict, instance));
        Arc::new(Self { tags: remote.tags.as_deref().map(tags_digest), remote, destination })
    }

    /// What to ask the region for, for a connection to this port.
    pub fn call(&self, port: u16) -> Forward {
        let Remote { service, datacenter, .. } = &self.remote;
        let port = self.remote.port.or(self.destination.has_every_port().then_some(port));
        Forward {
            service: service.clone(),
            datacenter: datacenter.clone(),
            tags: self.tags,
            port,
            ..Forward::default()
        }
    }
}

impl Exported {
    fn new(name: Arc<str>, export: Export) -> Self {
        // A sidecar port would take the gateway itself for the caller.
        let destination = |one: &ExportedInstance| {
            let instance = Instance { sidecar: None, ..one.instance.clone() };
            (Arc::new(Destination::new(&name, Mode::Strict, instance)), tags_digest(&one.tags))
        };
        let destinations = export.instances.iter().map(destination).collect();
        let addresses = export.instances.iter().map(|one| one.instance.address).collect();
        Self { name, export, destinations, addresses }
    }

    pub fn has_instance(&self, address: SocketAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// The instances that the call asks for, in the order in which to try them.
    pub fn order(&self, tables: &Tables, call: &Forward, seed: u64) -> Vec<Arc<Destination>> {
        let in_scope = self.export.instances.iter().zip(&self.destinations).filter(|(exported, (_, tags))| {
            exported.instance.weight > 0
                && call.datacenter.as_ref().is_none_or(|wanted| exported.datacenter == *wanted)
                && call.tags.is_none_or(|wanted| *tags == wanted)
        });

        // Instances that take every port get only the calls for a port that no instance declares.
        let is_declared = in_scope.clone().any(|(exported, _)| declares_port(exported, call));
        let matching =
            in_scope.filter(
                |(exported, _)| {
                    if is_declared { declares_port(exported, call) } else { takes_any_port(exported, call) }
                },
            );

        // Shuffle by weight, and then prefer this gateway's own network, because another one costs two more hops.
        let destinations = matching.map(|(_, (destination, _))| Arc::clone(destination));
        let mut order = weighted_order(destinations, |destination| destination.instance.weight, seed);
        order.sort_by_key(|destination| tables.remote_network(destination.instance.address).is_some());
        order
    }
}

/// Whether the instance has a port of its own, and the call asks for that port or for none.
fn declares_port(exported: &ExportedInstance, call: &Forward) -> bool {
    exported.instance.address.port() != 0 && call.port.is_none_or(|wanted| exported.port == wanted)
}

/// Whether the instance takes every port, and the call names one.
fn takes_any_port(exported: &ExportedInstance, call: &Forward) -> bool {
    exported.instance.address.port() == 0 && call.port.is_some_and(|wanted| wanted != 0)
}
