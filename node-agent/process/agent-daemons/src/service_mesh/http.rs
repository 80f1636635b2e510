//! Tells the mesh proxy which services speak HTTP, with their discovery chains and the instances of each target. Pure.

use super::services::Directory;
use connect::{AllocListeners, Changes, HttpInstance, HttpService, HttpUpdate, Outbound};
use dataplane::sites::{self, Sites};
use mesh_config::{Chain, ChainOptions, ConfigEntries, Protocol, Target};
use model::{ConnectionPolicy, EVERY_PORT, Instance, MtlsStage, NodeId, RoutedService, RoutingSnapshot};
use ordered::{CollectMap, SharedSort};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

/// Remembers what one mesh proxy has been told.
#[derive(Default)]
pub(super) struct HttpFeed {
    /// This node's, in which a failover to other datacenters begins.
    pub datacenter: String,
    pub sites: Sites,
    /// The inputs of the last update.
    previous: Option<(RoutingSnapshot, ConfigEntries, BTreeMap<String, Protocol>)>,
    previous_sites: Sites,
    sent: BTreeMap<String, HttpService>,
}

struct Inputs<'a, F> {
    datacenter: String,
    sites: Sites,
    routing: &'a RoutingSnapshot,
    entries: &'a ConfigEntries,
    upstreams: &'a BTreeMap<String, Protocol>,
    instances_of: F,
}

/// The upstreams for which a job, or else the caller's `service-defaults`, declares HTTP.
pub(super) fn declared_by_callers<'a>(
    allocs: impl IntoIterator<Item = &'a AllocListeners>,
    entries: &ConfigEntries,
) -> BTreeMap<String, Protocol> {
    let declared = |upstream: &Outbound| {
        let by_job = upstream.settings.protocol.as_ref().and_then(|protocol| protocol.parse().ok());
        let protocol = by_job.or_else(|| entries.upstream(&upstream.service, &upstream.destination).protocol)?;
        protocol.is_http().then(|| (upstream.destination.clone(), protocol))
    };
    allocs.into_iter().flat_map(|listeners| &listeners.outbound).filter_map(declared).collect_map()
}

impl HttpFeed {
    /// What has changed since the last call. `instances_of` lists where the mesh can reach a service.
    pub fn next(
        &mut self,
        routing: &RoutingSnapshot,
        entries: &ConfigEntries,
        upstreams: &BTreeMap<String, Protocol>,
        instances_of: impl Fn(&str) -> Vec<connect::Instance>,
    ) -> HttpUpdate {
        let datacenter = self.datacenter.clone();
        let sites = self.sites.clone();
        let inputs = Inputs { datacenter, sites, routing, entries, upstreams, instances_of };
        let mut services = Changes { replace: self.previous.is_none(), entries: BTreeMap::new() };
        for name in self.stale(&inputs) {
            let service = inputs.service(&name);
            if self.sent.get(&name) != service.as_ref() {
                match service.clone() {
                    Some(service) => self.sent.insert(name.clone(), service),
                    None => self.sent.remove(&name),
                };
                services.entries.insert(name, service);
            }
        }
        self.previous_sites = inputs.sites;
        let previous = self.previous.replace((routing.clone(), entries.clone(), upstreams.clone()));
        let has_new_entries = previous.as_ref().is_none_or(|(_, sent, _)| sent != entries);
        let has_new_policy = previous.is_none_or(|(sent, ..)| sent.mesh.policy.index != routing.mesh.policy.index);
        HttpUpdate {
            entries: has_new_entries.then(|| entries.clone()),
            services,
            mesh_policy: (has_new_entries || has_new_policy).then(|| tunnels_digest(routing, entries)),
        }
    }

    /// The services that may have changed.
    fn stale<F>(&self, inputs: &Inputs<'_, F>) -> BTreeSet<String> {
        let Inputs { routing, entries, upstreams, .. } = *inputs;
        if let Some((before, ..)) = self.previous.as_ref().filter(|(before, old_entries, old_upstreams)| {
            (old_entries, old_upstreams) == (entries, upstreams)
                && before.mesh.policy == routing.mesh.policy
                && before.nodes == routing.nodes
        }) {
            let changed = before.services_changed(routing).filter_map(|(old, new)| new.or(old));
            let mut changed: BTreeSet<String> = changed.map(|service| service.name.clone()).collect();
            changed.extend(self.sites.changed_since(&self.previous_sites).cloned());
            if before.federation != routing.federation {
                changed.extend(self.sent.keys().cloned());
            }
            // A terminating gateway's instances stand for those of other services.
            if changed.iter().all(|name| entries.terminating_gateway(name).is_none()) {
                let has_changed = |target: &Target| changed.contains(&target.service);
                let users = self.sent.iter().filter(|(_, service)| service.chain.targets.iter().any(has_changed));
                return users.map(|(name, _)| name).chain(&changed).cloned().collect();
            }
        }
        let known = routing.services.keys().chain(upstreams.keys()).chain(self.sent.keys()).map(String::as_str);
        known.chain(entries.proxied_services()).map(str::to_owned).collect()
    }
}

impl<F: Fn(&str) -> Vec<connect::Instance>> Inputs<'_, F> {
    /// `None` unless somebody speaks HTTP to it.
    fn service(&self, name: &str) -> Option<HttpService> {
        let routed = self.routing.services.get(name);
        // Each port of such a service leads to the same port of an instance, and so may have a protocol of its own.
        if routed.is_some_and(|service| service.ports.iter().any(|port| port.port == EVERY_PORT)) {
            return None;
        }
        let is_meshed =
            self.routing.mesh.policy.stage(name) != MtlsStage::Off || self.sites.services.contains_key(name);
        let by_meta = || routed.filter(|service| is_meshed && declares_http(service)).map(|_| Protocol::Http);
        let by_job = routed.and_then(|service| proxy_protocol(service)).or_else(by_meta);
        let declared = self.entries.declared_protocol(name).or(by_job).filter(|protocol| protocol.is_http());
        let protocol = declared.or(self.upstreams.get(name).copied())?;
        let options =
            ChainOptions { datacenter: self.datacenter.clone(), protocol: Some(protocol), connect_timeout: None };
        let mut chain = self.entries.chain(name, &options).ok()?;
        self.try_silent_regions_last(&mut chain);
        let instances = chain.targets.iter().map(|target| self.with_sites(&chain, target)).collect();
        Some(HttpService { chain, instances, is_declared: declared.is_some() })
    }

    /// What is known of a region whose servers do not answer may be outdated.
    fn try_silent_regions_last(&self, chain: &mut Chain) {
        let federation = &self.routing.federation;
        let is_silent =
            |target: &Target| target.remote(federation).is_some_and(|to| !federation.is_reachable(&to.region));
        let silent: Vec<bool> = chain.targets.iter().map(is_silent).collect();
        chain
            .targets
            .iter_mut()
            .for_each(|target| target.failover.shared_sort_by_key(|next| silent.get(*next).copied()));
    }

    /// A chain that names other regions splits and fails over by itself. Otherwise a service's shares apply.
    fn with_sites(&self, chain: &Chain, target: &Target) -> Vec<HttpInstance> {
        let federation = &self.routing.federation;
        let datacenter = self.datacenter.as_str();
        let directory = Directory { routing: self.routing, sites: &self.sites, entries: self.entries, datacenter };
        if let Some(remote) = target.remote(federation) {
            return directory
                .remote_endpoints(&chain.service, &remote)
                .iter()
                .map(|one| remote_endpoint(one, false))
                .collect();
        }
        let names_regions = chain.targets.iter().any(|target| target.remote(federation).is_some());
        let shares = self.sites.services.get(&target.service).filter(|_| !names_regions);
        let mut instances = self.instances(target, shares.and_then(|shares| shares.own_region));
        instances
            .extend(shares.iter().flat_map(|shares| &shares.remote_endpoints).map(|one| remote_endpoint(one, false)));
        instances.extend(directory.imported(&target.service).iter().map(|one| remote_endpoint(one, true)));
        instances
    }

    /// See [`sites::weights`] for `own_region`.
    fn instances(&self, target: &Target, own_region: Option<u16>) -> Vec<HttpInstance> {
        let node = |id: NodeId| self.routing.nodes.get(id);
        let own = || self.routing.services.get(&target.service).into_iter().flat_map(|service| &service.instances);
        let by_address: BTreeMap<_, _> = own().map(|instance| (address(instance), instance)).collect_map();
        let selected = target.select(own().map(|instance| &**instance), |id| node(id).map(|node| &node.meta));
        let mut shares = BTreeMap::<SocketAddr, u16>::new();
        for (instance, weight) in selected.iter().zip(sites::weights(&selected, own_region)) {
            let known = shares.entry(address(instance)).or_default();
            *known = weight.max(*known);
        }
        let uses_sites = self.sites.services.contains_key(&target.service);
        let convert = |reachable: connect::Instance| {
            let connect::Instance { address, weight, .. } = reachable;
            let Some(instance) = by_address.get(&address) else {
                let datacenter = reachable.node.parse().ok().and_then(node).map(|node| node.datacenter.clone());
                return Some(HttpInstance {
                    address,
                    weight,
                    datacenter: datacenter.unwrap_or_default(),
                    vip_port: None,
                    named_only: false,
                });
            };
            let datacenter = instance.datacenter.clone();
            let vip_port = instance.vip_port;
            let share = (uses_sites && weight > 0).then_some(*shares.get(&address)?);
            let weight = share.filter(|share| *share > 0).unwrap_or(weight);
            Some(HttpInstance { address, weight, datacenter, vip_port, named_only: share == Some(0) })
        };
        (self.instances_of)(&target.service).into_iter().filter_map(convert).collect()
    }
}

/// Changes with what decides whether a connection takes a tunnel. The process then empties its pools.
fn tunnels_digest(routing: &RoutingSnapshot, entries: &ConfigEntries) -> u64 {
    let mut with_permissions = entries.proxied_services();
    with_permissions.retain(|service| entries.has_permissions(service));
    let mut hasher = DefaultHasher::new();
    (routing.mesh.policy.index.0, with_permissions).hash(&mut hasher);
    hasher.finish()
}

fn remote_endpoint(instance: &Instance, named_only: bool) -> HttpInstance {
    let Instance { weight, vip_port, .. } = *instance;
    HttpInstance { address: address(instance), weight, datacenter: instance.datacenter.clone(), vip_port, named_only }
}

fn address(instance: &Instance) -> SocketAddr {
    SocketAddr::new(instance.address, instance.port)
}

/// The protocol in `proxy { config }`, if all instances agree.
fn proxy_protocol(service: &RoutedService) -> Option<Protocol> {
    let protocol = service.deciding_instances().next()?.balancing.protocol?;
    let is_common = service.deciding_instances().all(|instance| instance.balancing.protocol == Some(protocol));
    protocol.as_str().parse().ok().filter(|_| is_common)
}

/// Whether all instances say so, in their meta or in a tag for a kernel port.
fn declares_http(service: &RoutedService) -> bool {
    let is_http_tag =
        |tag: &String| tag.starts_with("urlprefix-") && tag.split_whitespace().any(|word| word == "app_protocol=http");
    let declares = |instance: &Instance| {
        ConnectionPolicy::of_meta(&instance.meta).is_http || instance.tags.iter().any(is_http_tag)
    };
    !service.instances.is_empty() && service.deciding_instances().all(|instance| declares(instance))
}

#[cfg(test)]
mod tests {
    use super::super::tests::instance;
    use super::*;
    use mesh_config::Entry;
    use model::{Health, MeshScope};
    use std::sync::Arc;

    fn entries(texts: &[&str]) -> ConfigEntries {
        let add = |all: ConfigEntries, text: &&str| all.with(Entry::parse(text, None).unwrap()).unwrap();
        texts.iter().fold(ConfigEntries::default(), add)
    }

    fn routing() -> RoutingSnapshot {
        let service = |(name, host)| RoutedService::new(name, [10, 43, 0, host], [instance(name, host)]);
        let services = RoutedService::by_name([("api", 1), ("db", 2), ("web", 3)].map(service));
        RoutingSnapshot { services, ..RoutingSnapshot::default() }
    }

    fn change(routing: &mut RoutingSnapshot, service: &str, change: impl FnOnce(&mut Instance)) {
        change(Arc::make_mut(&mut Arc::make_mut(routing.services.get_mut(service).unwrap()).instances[0]));
    }

    /// The services in the next update, with the weights of each target's instances.
    fn next(
        feed: &mut HttpFeed,
        routing: &RoutingSnapshot,
        entries: &ConfigEntries,
    ) -> Vec<(String, Option<Vec<u16>>)> {
        let update = feed.next(routing, entries, &BTreeMap::new(), |name| {
            Directory { routing, sites: &Sites::default(), entries, datacenter: "" }.instances_of(name)
        });
        let weights = |service: HttpService| service.instances.iter().flatten().map(|one| one.weight).collect();
        update.services.entries.into_iter().map(|(name, service)| (name, service.map(weights))).collect()
    }

    #[test]
    fn a_change_of_a_service_reaches_those_that_lead_to_it_and_no_others() {
        let all_http = r#"{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}"#;
        let redirect = r#"{"Kind": "service-resolver", "Name": "old", "Redirect": {"Service": "api"}}"#;
        let entries = entries(&[all_http, redirect]);
        let mut routing = routing();
        let feed = &mut HttpFeed::default();
        let listed = |names: &[&str], weights: Option<Vec<u16>>| -> Vec<_> {
            names.iter().map(|name| ((*name).to_owned(), weights.clone())).collect()
        };
        assert_eq!(next(feed, &routing, &entries), listed(&["api", "db", "old", "web"], Some(vec![1])));
        assert_eq!(next(feed, &routing, &entries), []);
        change(&mut routing, "api", |instance| instance.health = Health::Critical);
        assert_eq!(next(feed, &routing, &entries), listed(&["api", "old"], Some(vec![0])));
        assert_eq!(next(feed, &routing, &ConfigEntries::default()), listed(&["api", "db", "old", "web"], None));
    }

    #[test]
    fn the_declaration_for_kernel_ports_counts_only_in_the_mesh() {
        let entries = ConfigEntries::default();
        let mut routing = routing();
        let feed = &mut HttpFeed::default();
        change(&mut routing, "api", |instance| instance.meta = [("mesh.app_protocol".into(), "http".into())].into());
        assert_eq!(next(feed, &routing, &entries), []);
        Arc::make_mut(&mut routing.mesh.policy).stages =
            [(MeshScope::Cluster, MtlsStage::Strict)].into_iter().collect();
        assert_eq!(next(feed, &routing, &entries), [("api".to_owned(), Some(vec![1]))]);
    }
}
