//! Builds the updates for one mesh proxy: what differs from what it has been told. Pure.
//!
//! The work for a change of the routing depends on the services that have changed, not on the size of the cluster.

use super::IntentionList;
use super::gateways::GatewayFeed;
use super::http::{self, HttpFeed};
use super::members::{Environment, LocalListeners, Members};
use super::services::{self, Directory};
use connect::{AllocListeners, Changes, Endpoint, HostListeners, Settings, TUNNEL_PORT, Target, Update};
use dataplane::sites::Sites;
use mesh_config::ConfigEntries;
use model::service::connect::ANY;
use model::{INGRESS_IDENTITY, MtlsStage, Node, RoutingSnapshot, node_identity, overlay_address};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub node: &'a Node,
    pub members: &'a Members,
    /// `None` until a server has sent it.
    pub routing: Option<&'a RoutingSnapshot>,
    pub sites: &'a Sites,
    /// Those of `routing`.
    pub entries: &'a ConfigEntries,
    /// The intentions with the cluster's default. `None` until a server has sent them.
    pub rules: Option<&'a IntentionList>,
    pub allocs_dir: &'a Path,
    pub pin_dir: &'a Path,
    pub ingress_cgroups: &'a [u64],
    pub takeover: Takeover,
}

/// How much of what an earlier agent has told the process is to stay, because this one does not know better yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Takeover {
    /// There is nothing to keep.
    Fresh,
    /// Its allocations' listeners stay until the routing is known.
    Adopted,
    /// Moreover, tasks that are not known yet may still be found.
    ExaminingTasks,
}

/// Remembers what the process has been told over one connection.
#[derive(Default)]
pub(super) struct Feed {
    allocs: BTreeMap<String, Option<AllocListeners>>,
    destinations: Option<BTreeMap<String, Vec<Endpoint>>>,
    rules: Option<IntentionList>,
    settings: Option<Settings>,
    host: Option<HostListeners>,
    services: BTreeMap<String, connect::Service>,
    /// Whether the services that an earlier agent has sent are gone.
    has_replaced: bool,
    nodes: BTreeMap<String, connect::Node>,
    http: HttpFeed,
    gateways: GatewayFeed,
    /// The instances that are only registered at this node's agent, by service.
    registered: BTreeMap<String, Vec<Target>>,
    /// From which `services`, `nodes` and `registered` were built.
    previous: Option<Previous>,
}

struct Previous {
    routing: RoutingSnapshot,
    sites: Sites,
    entries: ConfigEntries,
    /// The services that this node's listeners name.
    local: BTreeSet<String>,
    /// Those and the ones with config entries, each with all that it may lead to.
    named: BTreeSet<String>,
}

/// Whether the kernel may redirect connections to the process, which then has to listen for them.
pub(super) fn is_redirecting(routing: &RoutingSnapshot, sites: &Sites, entries: &ConfigEntries) -> bool {
    let mesh = &routing.mesh;
    mesh.policy.is_active()
        || sites.layout.has_gateways()
        || mesh.policy.audit.values().any(|audits| audits)
        || !entries.proxied_services().is_empty()
        || entries.terminating_gateways().next().is_some()
}

impl Feed {
    /// Returns the update, without certificates, and whether it changes anything.
    pub fn next(&mut self, inputs: &Inputs<'_>) -> (Update, bool) {
        let Inputs { node, sites, entries, allocs_dir, .. } = *inputs;
        let unknown = RoutingSnapshot::default();
        let routing = inputs.routing.unwrap_or(&unknown);
        let is_redirecting = is_redirecting(routing, sites, entries);
        let environment = Environment { node, allocs_dir, routing, entries, is_redirecting };
        let keeps_adopted = inputs.routing.is_none() && inputs.takeover != Takeover::Fresh;
        let LocalListeners { mut by_key, callers, unnamed_ports } =
            inputs.members.listeners(&environment, keeps_adopted);
        by_key.values_mut().flatten().for_each(|listeners| add_far_targets(&mut listeners.targets, inputs));
        let changed = |(key, own): (&String, &Option<AllocListeners>)| {
            (key.clone(), own.as_ref().filter(|_| self.allocs.get(key) != Some(own)).cloned())
        };
        let mut update = Update { allocs: by_key.iter().map(changed).collect_map(), ..Update::default() };
        let have_allocs_changed = self.allocs != by_key;
        self.allocs = by_key;
        if !keeps_adopted {
            update.rules = inputs.rules.and_then(|rules| if_changed(&mut self.rules, with_routed(rules, routing)));
        }
        if inputs.routing.is_some() {
            self.add_cluster(&mut update, inputs, Directory { routing, sites, entries, datacenter: &node.datacenter });
            let host = if is_redirecting {
                self.host_listeners(inputs, callers, &unnamed_ports)
            } else {
                HostListeners::default()
            };
            if inputs.takeover != Takeover::ExaminingTasks || !inputs.members.have_unknown_tasks() {
                update.host = if_changed(&mut self.host, host);
            }
        }
        let allocs = std::mem::take(&mut update.allocs);
        let is_change = have_allocs_changed || update != Update::default();
        (Update { allocs, ..update }, is_change)
    }

    /// What the process has for an allocation or a container. `None` if it has nothing from this agent.
    pub fn listeners(&self, key: &str) -> Option<&AllocListeners> {
        self.allocs.get(key)?.as_ref()
    }

    /// The keys of the listeners that are for single containers.
    pub fn containers(&self) -> impl Iterator<Item = &String> {
        self.allocs.iter().filter(|(key, listeners)| key.contains('/') && listeners.is_some()).map(|(key, _)| key)
    }

    /// Whether the process has been told to listen for redirected connections.
    pub fn is_redirecting(&self) -> bool {
        self.previous
            .as_ref()
            .is_some_and(|previous| is_redirecting(&previous.routing, &previous.sites, &previous.entries))
    }

    pub fn callers(&self) -> BTreeSet<u64> {
        self.host.iter().flat_map(|host| host.callers.keys().copied()).collect()
    }

    pub fn has_tunnel_listener(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host.tunnel.is_some())
    }

    fn add_cluster(&mut self, update: &mut Update, inputs: &Inputs<'_>, directory: Directory<'_>) {
        let Directory { routing, sites, entries, .. } = directory;
        update.gateway = self.gateways.next(inputs.node.id, directory);
        let settings = Settings {
            network: inputs.node.network().to_owned(),
            mode: services::mode(routing.mesh.policy.cluster_stage()),
            node_identity: node_identity(inputs.node.id),
            has_wildcard_intention: routing.mesh.intentions.contains_key(&(ANY.to_owned(), ANY.to_owned())),
            closed_namespaces: routing.mesh.policy.restrictions.closed.clone(),
            ipv6_prefix: routing.ipv6_prefix.map(|prefix| prefix.bytes()),
            pin_dir: Some(inputs.pin_dir.to_owned()),
        };
        update.settings = if_changed(&mut self.settings, settings);
        let listeners = || self.allocs.values().flatten();
        let upstreams: BTreeSet<&String> = listeners().flat_map(upstreams_of).collect();
        let destinations = upstreams.iter().map(|name| ((*name).clone(), directory.endpoints(name))).collect_map();
        let local = listeners().flat_map(identities_of).chain(upstreams).cloned().collect();
        let declared = http::declared_by_callers(listeners(), entries);
        update.destinations = if_changed(&mut self.destinations, destinations);
        self.http.datacenter.clone_from(&inputs.node.datacenter);
        self.http.sites = sites.clone();
        update.http = self.http.next(routing, entries, &declared, |name| directory.instances_of(name));
        let previous = self.previous.take();
        update.nodes = self.changed_nodes(previous.as_ref(), routing, inputs.node.network());
        let named = match previous.as_ref().filter(|previous| (&previous.local, &previous.entries) == (&local, entries))
        {
            Some(previous) => previous.named.clone(),
            None => {
                let roots = local.iter().map(String::as_str).chain(entries.proxied_services());
                roots.flat_map(|name| directory.targets_of(name)).collect()
            }
        };
        let current =
            Previous { routing: routing.clone(), sites: sites.clone(), entries: entries.clone(), local, named };
        // Allocations that are not set up again yet still need the services of their upstreams.
        update.services.replace = !self.has_replaced && inputs.members.pending().is_none();
        let previous = previous.filter(|_| !update.services.replace);
        if update.services.replace {
            (self.has_replaced, self.services) = (true, BTreeMap::new());
        }
        for name in self.stale_services(previous.as_ref(), &current, directory) {
            self.index_registered(&name, inputs.node, directory);
            let service = current.lists(&name).then(|| directory.service(&name));
            record(&mut self.services, &mut update.services, name, service);
        }
        self.previous = Some(current);
    }

    fn stale_services(
        &self,
        previous: Option<&Previous>,
        current: &Previous,
        directory: Directory<'_>,
    ) -> BTreeSet<String> {
        let Previous { routing, sites, entries, named, .. } = current;
        let is_same_policy = |previous: &&Previous| {
            let before = &previous.routing.mesh;
            let now = &routing.mesh;
            let has_same_role = previous.sites.layout.has_gateways() == sites.layout.has_gateways();
            previous.entries == *entries
                && before.policy == now.policy
                && before.is_used() == now.is_used()
                && has_same_role
        };
        let Some(previous) = previous.filter(is_same_policy) else {
            let known = self.services.keys().chain(self.registered.keys());
            return routing.services.keys().chain(named).chain(known).cloned().collect();
        };
        let changed = previous.routing.services_changed(routing).filter_map(|(old, new)| new.or(old));
        let mut stale: BTreeSet<String> = changed.map(|service| service.name.clone()).collect();
        stale.extend(sites.changed_since(&previous.sites).cloned());
        if !entries.is_empty() && (!stale.is_empty() || previous.routing.nodes != routing.nodes) {
            stale.extend(self.services.keys().filter(|name| directory.is_derived(name)).cloned());
        }
        stale.extend(named.symmetric_difference(&previous.named).cloned());
        stale
    }

    fn changed_nodes(
        &mut self,
        previous: Option<&Previous>,
        routing: &RoutingSnapshot,
        network: &str,
    ) -> Changes<connect::Node> {
        let mut changes = Changes { replace: previous.is_none(), ..Changes::default() };
        let is_same =
            |before: &RoutingSnapshot| before.nodes == routing.nodes && before.mesh.policy == routing.mesh.policy;
        if previous.is_some_and(|previous| is_same(&previous.routing)) {
            return changes;
        }
        let described = |node| services::describe_node(node, &routing.mesh.policy, network);
        let mut nodes: BTreeMap<_, _> = self.nodes.keys().map(|id| (id.clone(), None)).collect_map();
        nodes.extend(routing.nodes.iter().map(|node| (node.id.to_string(), described(node))));
        nodes.into_iter().for_each(|(id, node)| record(&mut self.nodes, &mut changes, id, node));
        changes
    }

    fn index_registered(&mut self, name: &str, node: &Node, directory: Directory<'_>) {
        let instances = directory.routing.services.get(name).into_iter().flat_map(|service| &service.instances);
        let own = instances.filter(|one| one.node_id == node.id && one.port != 0 && directory.answers_as_node(one));
        let targets: Vec<Target> = own.map(|one| host_target((one.address, one.port).into(), name)).collect();
        if targets.is_empty() {
            self.registered.remove(name);
        } else {
            self.registered.insert(name.to_owned(), targets);
        }
    }

    fn host_listeners(
        &self,
        inputs: &Inputs<'_>,
        mut callers: BTreeMap<u64, Vec<String>>,
        unnamed_ports: &[SocketAddr],
    ) -> HostListeners {
        callers.extend(inputs.ingress_cgroups.iter().map(|cgroup| (*cgroup, vec![INGRESS_IDENTITY.to_owned()])));
        let unnamed = unnamed_ports.iter().map(|address| host_target(*address, ""));
        let mut targets = self.registered.values().flatten().cloned().chain(unnamed).collect();
        add_far_targets(&mut targets, inputs);
        let tunnel = own_overlay_address(inputs).map(|address| (address, TUNNEL_PORT).into());
        HostListeners { tunnel, redirected: true, callers, targets }
    }
}

impl Previous {
    /// Whether the process has to know the service.
    fn lists(&self, name: &str) -> bool {
        let policy = &self.routing.mesh.policy;
        let is_affected = || {
            policy.stage(name) != MtlsStage::Off
                || policy.audits(name)
                || !self.entries.gateways_of(name).is_empty()
                || self.sites.services.contains_key(name)
        };
        self.named.contains(name) || self.routing.services.contains_key(name) && is_affected()
    }
}

/// The identities whose certificates the listeners need.
pub(super) fn identities_of(listeners: &AllocListeners) -> impl Iterator<Item = &String> {
    let of_inbound = listeners.inbound.iter().map(|one| &one.service);
    let of_outbound = listeners.outbound.iter().map(|one| &one.service);
    let of_gateways = listeners.ingress.iter().map(|one| &one.gateway);
    let of_targets = listeners.targets.iter().map(|one| &one.service);
    of_inbound.chain(of_outbound).chain(of_gateways).chain(of_targets).chain(&listeners.identities)
}

fn own_overlay_address(inputs: &Inputs<'_>) -> Option<IpAddr> {
    let nodes = &inputs.routing?.nodes;
    overlay_address(&nodes.get(inputs.node.id)?.blocks)
}

/// Other networks know the ports of this node's own address by its overlay address, which is unique in the region.
fn add_far_targets(targets: &mut Vec<Target>, inputs: &Inputs<'_>) {
    let Some(overlay) = own_overlay_address(inputs).filter(|_| !inputs.sites.layout.far.is_empty()) else { return };
    let of_host = targets.iter().filter(|target| target.address.ip() == inputs.node.address);
    let renamed = |target: &Target| Target { address: (overlay, target.address.port()).into(), ..target.clone() };
    let more: Vec<Target> = of_host.map(renamed).collect();
    targets.extend(more);
}

/// A port for which the node answers itself.
fn host_target(address: SocketAddr, service: &str) -> Target {
    Target {
        address,
        service: service.to_owned(),
        to: address,
        to_ipv6: None,
        enforce: false,
        is_published: true,
        is_udp_only: false,
        external: None,
    }
}

fn upstreams_of(listeners: &AllocListeners) -> impl Iterator<Item = &String> {
    let of_gateways = listeners.ingress.iter().flat_map(|one| &one.services).map(|one| &one.service);
    listeners.outbound.iter().map(|one| &one.destination).chain(of_gateways)
}

/// The routing's intentions if it has them, because they must agree with the rest of it. Only `rules` has the default.
fn with_routed(rules: &IntentionList, routing: &RoutingSnapshot) -> IntentionList {
    if !routing.mesh.is_used() {
        return rules.clone();
    }
    let routed = routing.mesh.intentions.values().map(|one| (one.source.clone(), one.destination.clone(), one.allow));
    let has_wildcard = routing.mesh.intentions.contains_key(&(ANY.to_owned(), ANY.to_owned()));
    let default = rules.iter().filter(|(source, destination, _)| !has_wildcard && source == ANY && destination == ANY);
    default.cloned().chain(routed).collect()
}

pub(super) fn if_changed<T: Clone + PartialEq>(sent: &mut Option<T>, value: T) -> Option<T> {
    (sent.as_ref() != Some(&value)).then(|| sent.insert(value).clone())
}

/// Adds a row to `changes` if it differs from the one that was sent.
pub(super) fn record<T: Clone + PartialEq>(
    sent: &mut BTreeMap<String, T>,
    changes: &mut Changes<T>,
    key: String,
    row: Option<T>,
) {
    if sent.get(&key) == row.as_ref() {
        return;
    }
    match row.clone() {
        Some(row) => sent.insert(key.clone(), row),
        None => sent.remove(&key),
    };
    changes.entries.insert(key, row);
}
