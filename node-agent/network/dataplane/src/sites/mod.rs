//! The routing as one node uses it when other networks and regions have a part in it. Those are its *sites*: places
//! that it reaches only through gateways.
//!
//! ```text
//!                              ┌─ direct:   this network alone ──────────> rings, overlay
//! routing, plans ─ Localizer ──┼─ regional: with other networks ─────────> DNS, templates, mesh proxy
//!                              ├─ balanced: with other regions, weighted ─> ingress
//!                              └─ sites:    shares by service ───────────> redirects, mesh proxy, reports
//! ```
//!
//! No ring has an instance of another site, so the kernel cannot send one a plain packet. The socket hooks redirect
//! such a service's whole virtual address to the mesh proxy instead, which chooses.
//!
//! An update costs time in proportion to the services that have changed. Without sites, all three are the routing
//! itself.

mod layout;
mod networks;
mod regions;

pub use layout::{FarNode, Gateway, Layout};
pub use networks::is_serving;
pub use regions::{WHOLE, remote_endpoints};

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use model::federation::{Destination, RegionPlan, RoutedFederation};
use model::node::topology::{SITE_KEY, is_remote_endpoint};
use model::{Instance, NodeId, RoutedService, RoutedServices, RoutingSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Failover and weights, by service.
pub type Plans = Arc<BTreeMap<String, RegionPlan>>;

const ROUTE_TAG_PREFIX: &str = "urlprefix-";

/// Cheap to clone and to compare, as are its parts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    pub direct: RoutingSnapshot,
    pub regional: RoutingSnapshot,
    pub balanced: RoutingSnapshot,
    pub sites: Sites,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sites {
    pub layout: Arc<Layout>,
    /// The services whose connections may go to another site, whether or not any do now.
    pub services: OrdMap<String, Arc<Shares>>,
    /// Those of them for which some do.
    pub redirected: OrdSet<String>,
}

/// Where a service's new connections go. Shares are parts of [`WHOLE`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Shares {
    /// What stays in this region. `None` while other regions get nothing.
    pub own_region: Option<u16>,
    /// For every region that it may use; with weight 0 while it does not, so that open connections stay.
    pub remote_endpoints: Vec<Instance>,
    /// Only those that get something.
    pub regions: BTreeMap<String, u16>,
    pub networks: BTreeMap<String, u16>,
    /// Connections leave because no nearer instance is healthy.
    pub is_failed_over: bool,
}

/// Keeps a node's view up to date.
#[derive(Debug)]
pub struct Localizer {
    node_id: NodeId,
    routing: RoutingSnapshot,
    plans: Plans,
    view: View,
}

impl Sites {
    /// Each instance's weight for new connections, among these that were selected for the service, and beside its
    /// [`Shares::remote_endpoints`].
    pub fn weights(&self, service: &str, instances: &[&Instance]) -> Vec<u16> {
        weights(instances, self.services.get(service).and_then(|shares| shares.own_region))
    }

    /// The services whose shares differ.
    pub fn changed_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a String> {
        before.services.diff(&self.services).map(|change| match change {
            DiffItem::Add(name, _) | DiffItem::Remove(name, _) | DiffItem::Update { new: (name, _), .. } => name,
        })
    }

    /// The addresses for which no packet may leave the node.
    pub fn remote_ranges(&self, federation: &RoutedFederation) -> BTreeSet<IpNet> {
        let vips = federation.imports.values().flat_map(|import| import.vips.values()).map(|vip| IpNet::from(*vip));
        IpNet::aggregate(&vips.collect()).into_iter().chain(self.layout.far_blocks()).collect()
    }
}

/// Like [`Sites::weights`]. `own_region` is what they add up to, for each port; without it, they keep their size.
pub fn weights(instances: &[&Instance], own_region: Option<u16>) -> Vec<u16> {
    let near = networks::near_weights(instances);
    let Some(share) = own_region else { return near };
    let mut totals = BTreeMap::<Option<u16>, u64>::new();
    for (instance, weight) in instances.iter().zip(&near) {
        *totals.entry(instance.vip_port).or_default() += u64::from(*weight);
    }
    instances.iter().zip(near).map(|(one, weight)| regions::part(share, weight.into(), totals[&one.vip_port])).collect()
}

impl Localizer {
    pub fn new(node_id: NodeId) -> Self {
        Self { node_id, routing: RoutingSnapshot::default(), plans: Plans::default(), view: View::default() }
    }

    pub fn update(&mut self, routing: &RoutingSnapshot, plans: &Plans) -> View {
        let before = std::mem::replace(&mut self.routing, routing.clone());
        let mut view = std::mem::take(&mut self.view);
        let old_plans = std::mem::replace(&mut self.plans, Arc::clone(plans));
        let old_layout = Arc::clone(&view.sites.layout);

        // Update the layout and the nodes of this network. An equal layout keeps its pointer, by which it is compared.
        let mut near = view.direct.nodes.clone();
        if *old_layout == Layout::default() && Layout::stays_default(self.node_id, &before.nodes, &routing.nodes) {
            near = routing.nodes.clone();
        } else if before.nodes != routing.nodes {
            let layout = Layout::of(self.node_id, &routing.nodes);
            near = routing.nodes.clone();
            if !layout.far.is_empty() {
                near = near.iter().filter(|node| !layout.far.contains_key(&node.id)).cloned().collect();
            }
            if layout != *old_layout {
                view.sites.layout = Arc::new(layout);
            }
        }

        // Without sites, the services are those of the routing. The first view with sites starts from them, too.
        let is_plain = |layout: &Layout| *layout == Layout::default();
        if is_plain(&view.sites.layout) || is_plain(&old_layout) {
            for part in [&mut view.direct, &mut view.regional, &mut view.balanced] {
                part.services = routing.services.clone();
            }
            view.sites = Sites { layout: Arc::clone(&view.sites.layout), ..Sites::default() };
        }

        // Derive the services again that have changed, or whose layout or plan may have.
        let mut stale = BTreeSet::<&String>::new();
        if !is_plain(&view.sites.layout) {
            stale.extend(before.services_changed(routing).filter_map(|(old, new)| Some(&new.or(old)?.name)));
            let has_new_layout = !Arc::ptr_eq(&old_layout, &view.sites.layout);
            if has_new_layout {
                stale.extend(routing.services.keys());
            }
            if has_new_layout || before.federation != routing.federation || old_plans != *plans {
                stale.extend(old_plans.keys().chain(plans.keys()));
            }
        }
        for name in stale {
            view.update_service(name, routing, plans.get(name));
        }

        let with = |nodes, services| RoutingSnapshot { nodes, services, ..routing.clone() };
        self.view = View {
            direct: with(near.clone(), view.direct.services),
            regional: with(routing.nodes.clone(), view.regional.services),
            balanced: with(near, view.balanced.services),
            sites: view.sites,
        };
        self.view.clone()
    }
}

impl View {
    fn update_service(&mut self, name: &str, routing: &RoutingSnapshot, plan: Option<&RegionPlan>) {
        let layout = Arc::clone(&self.sites.layout);
        let original = routing.services.get(name);
        let mut instances = original.iter().flat_map(|service| &service.instances);
        let has_far = instances.any(|instance| networks::far_node(instance, &layout).is_some());

        // All parts share the routing's service, unless it has instances in other networks or a plan for regions.
        let mut direct = original.cloned();
        let mut regional = original.cloned();
        let mut balanced = original.cloned();
        let mut shares = None;
        if has_far || plan.is_some() {
            // A service with a plan may exist only in other regions.
            let unknown = RoutedService::new(name, Ipv4Addr::UNSPECIFIED, []);
            let service = networks::with_remote_endpoints(original.map_or(&unknown, |service| &**service), &layout);
            let found = Shares::of(&service, plan, &routing.federation, &layout);
            if has_far {
                direct = original.map(|service| Arc::new(networks::without_far(service, &layout)));
            }
            balanced = Some(Arc::new(found.balance(&service)));
            regional = original.map(|_| Arc::new(service));
            shares = Some(Arc::new(found));
        }
        set(&mut self.direct.services, name, direct);
        set(&mut self.regional.services, name, regional);
        set(&mut self.balanced.services, name, balanced);

        // Record the service's shares, and whether the hooks have to redirect it.
        let is_redirected = shares.as_ref().is_some_and(|shares| shares.leaves_network());
        if is_redirected && !self.sites.redirected.contains(name) {
            self.sites.redirected.insert(name.to_owned());
        } else if !is_redirected && self.sites.redirected.contains(name) {
            self.sites.redirected.remove(name);
        }
        if let Some(shares) = shares {
            self.sites.services.insert(name.to_owned(), shares);
        } else {
            self.sites.services.remove(name);
        }
    }
}

impl Shares {
    pub fn leaves_network(&self) -> bool {
        !self.regions.is_empty() || !self.networks.is_empty()
    }

    /// `service` has its remote endpoints for other networks.
    fn of(service: &RoutedService, plan: Option<&RegionPlan>, federation: &RoutedFederation, layout: &Layout) -> Self {
        let instances: Vec<&Instance> = service.instances.iter().map(Arc::as_ref).collect();
        let has_healthy = instances.iter().any(|instance| is_serving(instance));

        // Divide the connections among the regions.
        let chosen = plan.map(|plan| regions::shares(plan, has_healthy, federation, layout)).unwrap_or_default();
        let mut shares = Self::default();
        for target in plan.into_iter().flat_map(RegionPlan::targets).collect::<BTreeSet<_>>() {
            let share = chosen.get(&Destination::Remote(target.clone())).copied().unwrap_or(0);
            shares.remote_endpoints.extend(remote_endpoints(service, target, federation, share));
            if share > 0 {
                add(&mut shares.regions, &target.region, share);
            }
        }
        if !shares.regions.is_empty() {
            shares.own_region = Some(chosen.get(&Destination::Local).copied().unwrap_or(0));
        }

        // Divide this region's share among its instances, and add up what goes to each of the other networks.
        let own_share = shares.own_region.unwrap_or(WHOLE);
        for (instance, weight) in instances.iter().zip(weights(&instances, Some(own_share))) {
            if let Some(network) = instance.meta.get(SITE_KEY).filter(|_| weight > 0) {
                add(&mut shares.networks, network, weight);
            }
        }

        // Other regions may get a share by weight alone, but other networks only as a failover.
        shares.is_failed_over = !shares.networks.is_empty() || (!shares.regions.is_empty() && !has_healthy);
        shares
    }

    /// The service as the ingress is to route it. An instance in another network keeps those routes that no near one
    /// has.
    fn balance(&self, service: &RoutedService) -> RoutedService {
        let own: Vec<&Instance> = service.instances.iter().map(Arc::as_ref).collect();
        let near = own.iter().filter(|instance| is_serving(instance) && !is_remote_endpoint(instance));
        let near_tags: BTreeSet<&String> = near.flat_map(|instance| &instance.tags).collect();
        let is_unserved = |tag: &&String| tag.starts_with(ROUTE_TAG_PREFIX) && !near_tags.contains(tag);

        // Give this region's instances the weights that hold now.
        let weigh = |(instance, weight): (&Arc<Instance>, u16)| {
            if weight == instance.weight || !is_serving(instance) {
                return Arc::clone(instance);
            }
            let tags: Vec<String> = instance.tags.iter().filter(is_unserved).cloned().collect();
            Arc::new(if weight == 0 && self.own_region != Some(0) && !tags.is_empty() {
                Instance { tags, ..Instance::clone(instance) }
            } else {
                // A tag's own `weight=` would give requests to an instance without a weight.
                Instance { weight, draining: weight == 0, ..Instance::clone(instance) }
            })
        };
        let mut instances: Vec<_> = service.instances.iter().zip(weights(&own, self.own_region)).map(weigh).collect();

        // Add the other regions. Those without a share are draining, so that their open connections stay.
        for endpoint in &self.remote_endpoints {
            instances.push(Arc::new(Instance { draining: endpoint.weight == 0, ..endpoint.clone() }));
        }
        instances.sort_by_key(|instance| (instance.alloc_id, instance.port));
        networks::with_instances(service, instances)
    }
}

fn add(shares: &mut BTreeMap<String, u16>, name: &str, share: u16) {
    let sum = shares.entry(name.to_owned()).or_default();
    *sum = sum.saturating_add(share);
}

/// Leaves an equal service alone, so that two states keep sharing it.
fn set(services: &mut RoutedServices, name: &str, service: Option<Arc<RoutedService>>) {
    if services.get(name) == service.as_ref() {
        return;
    }
    if let Some(service) = service {
        services.insert(name.to_owned(), service);
    } else {
        services.remove(name);
    }
}
