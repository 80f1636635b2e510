//! Which routes a routing has, and which instances are behind each, with the rules of the ingress and of the data
//! path. What depends on the node, such as ports that other programs hold, zones and slow starts, is left out.

use model::{EVERY_PORT, Health, Instance, MappedIpv6Prefix, NodeId, RoutedService, RoutingSnapshot, namespace};
use nomad_api::routes::cluster::{Redirect, RouteKind};
use ordered::SharedSort;
use route_tags::edge::{self, KernelPort, KernelPortRoute, Proto};
use route_tags::tag::Excerpt;
use route_tags::{Matcher, Overrides, RouteSummary, ServiceTags, Table, TargetSummary, host_conflicts};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(super) struct Layout<'a> {
    pub routes: Vec<RouteLayout<'a>>,
    /// Tags that are not served as written, by service.
    pub problems: BTreeMap<String, Vec<String>>,
}

/// A route. Services are named by their keys.
#[derive(Default)]
pub(super) struct RouteLayout<'a> {
    pub kind: RouteKind,
    pub name: String,
    /// The route under which nodes report its traffic.
    pub series: Option<String>,
    pub services: Vec<String>,
    pub overrides: Vec<String>,
    pub redirects: Vec<Redirect>,
    pub members: Vec<Member<'a>>,
}

/// An instance that has the route, whether or not it gets traffic.
pub(super) struct Member<'a> {
    pub service: String,
    pub address: SocketAddr,
    /// `None` for an address that an override has added.
    pub instance: Option<&'a Instance>,
    pub share: f64,
    pub options: String,
    pub is_overridden: bool,
}

/// A routing with what is looked up in it.
pub(super) struct Topology<'a> {
    routing: &'a RoutingSnapshot,
    overrides: &'a Overrides,
    instances: HashMap<(&'a str, SocketAddr), &'a Instance>,
    /// A node whose only address is loopback, as in `meshctl dev`. Its ingress reaches instances there.
    loopback_node: Option<NodeId>,
}

impl<'a> Topology<'a> {
    pub fn new(routing: &'a RoutingSnapshot, overrides: &'a Overrides) -> Self {
        let mut instances: HashMap<_, &Instance> = HashMap::new();
        for instance in routing.services.values().flat_map(|service| &service.instances) {
            // A replacement may already have the host port of an instance that drains.
            let known = instances.entry((instance.service.as_str(), address_of(instance))).or_insert(instance);
            *known = if instance.is_active() { instance } else { known };
        }

        let loopback_node = routing.nodes.iter().find(|node| node.address.is_loopback()).map(|node| node.id);
        Self { routing, overrides, instances, loopback_node }
    }

    pub fn instance(&self, service: &str, address: SocketAddr) -> Option<&'a Instance> {
        let (key, _) = self.routing.services.get_key_value(service)?;
        self.instances.get(&(key.as_str(), address)).copied()
    }

    /// The keys of all services, including those that only overrides name.
    pub fn service_keys(&self) -> BTreeSet<&'a str> {
        self.routing.services.keys().map(String::as_str).chain(self.overrides.services()).collect()
    }

    pub fn service(&self, key: &str) -> Option<&'a RoutedService> {
        self.routing.services.get(key).map(|service| &**service)
    }

    pub fn instances_of(&self, key: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
        self.service(key).into_iter().flat_map(|service| &service.instances).map(|instance| &**instance)
    }

    /// The tags from which an ingress builds its table.
    pub fn http_tags(&self) -> Vec<ServiceTags> {
        let tags = |key| self.tags(key, self.service(key), self.overrides);
        self.service_keys().into_iter().filter_map(tags).collect()
    }

    pub fn layout(&self) -> Layout<'a> {
        let tags = self.http_tags();
        let mut layout = Layout { routes: self.ingress_routes(&tags), problems: BTreeMap::new() };

        // Conflicts between services are reported with the problems of each service's own tags.
        let mut conflicts = host_conflicts(&tags);
        for tags in &tags {
            for (tag, problem) in tags.problems().chain(conflicts.remove(tags.service.as_str()).unwrap_or_default()) {
                layout.add_problem(&tags.service, format!("tag `{tag}`: {problem}"));
            }
        }

        for service in self.routing.services.values() {
            let bypass = service.instances.first().and_then(|instance| slots::guard_bypass(&instance.tags));
            if let Some(problem) = bypass {
                layout.add_problem(&service.name, problem);
            }
        }

        // Add the routes that the kernel serves: ports, and then virtual addresses.
        self.add_ports(&mut layout);
        layout
            .routes
            .extend(self.routing.services.values().flat_map(|service| vips(service, self.routing.ipv6_prefix)));
        layout
    }

    fn tags(&self, key: &str, service: Option<&RoutedService>, overrides: &Overrides) -> Option<ServiceTags> {
        ServiceTags::of(key, service, overrides, self.loopback_node)
    }

    /// The targets that the routes of these services would have with these overrides if all instances were healthy.
    fn potential_targets<'k>(
        &self,
        keys: impl Iterator<Item = &'k str>,
        overrides: &Overrides,
    ) -> HashMap<String, Vec<TargetSummary>> {
        let tags = keys.filter_map(|key| self.tags(key, self.service(key).map(healed).as_ref(), overrides));
        Table::of(Matcher::Prefix, tags).summaries().into_iter().map(|route| (route.route, route.targets)).collect()
    }

    fn ingress_routes(&self, tags: &[ServiceTags]) -> Vec<RouteLayout<'a>> {
        let summaries = Table::of(Matcher::Prefix, tags).summaries();

        // The ingress's table has only the instances that get traffic. To show the others, build a second table for
        // their services as if all instances were healthy.
        let routed = summaries.iter().flat_map(|route| &route.services).map(String::as_str);
        let ailing: BTreeSet<&str> = routed.filter(|key| self.instances_of(key).any(|one| !one.is_active())).collect();
        let potential = self.potential_targets(ailing.into_iter(), self.overrides);

        // A third table, without the overrides, tells which targets an override has added or changed.
        let with_overrides = summaries.iter().filter(|route| !route.overrides.is_empty());
        let overridden: BTreeSet<&str> = with_overrides.flat_map(|route| &route.services).map(String::as_str).collect();
        let original = self.potential_targets(overridden.into_iter(), &Overrides::default());

        let mut routes = Vec::with_capacity(summaries.len());
        for summary in summaries {
            let potential = potential.get(&summary.route).map(Vec::as_slice).unwrap_or_default();
            let original = original.get(&summary.route).map(Vec::as_slice).unwrap_or_default();
            routes.push(self.ingress_route(summary, potential, original));
        }
        routes
    }

    fn ingress_route(
        &self,
        summary: RouteSummary,
        potential: &[TargetSummary],
        original: &[TargetSummary],
    ) -> RouteLayout<'a> {
        let RouteSummary { route, services, mut targets, redirects, overrides, .. } = summary;

        // The members are the present targets, followed with a share of 0 by the instances that are out.
        for target in potential {
            if self.instance(&target.service, target.address).is_some_and(|instance| !instance.is_active()) {
                targets.push(TargetSummary { share: 0.0, ..target.clone() });
            }
        }
        let original: HashSet<_> = original.iter().map(|one| (&*one.service, one.address, &*one.options)).collect();
        let mut members = Vec::with_capacity(targets.len());
        for TargetSummary { service, address, share, options, .. } in targets {
            let instance = self.instance(&service, address);
            let is_overridden = !overrides.is_empty() && !original.contains(&(&*service, address, &*options));
            members.push(Member { instance, is_overridden, service, address, share, options });
        }

        let is_passthrough = route.starts_with("tls://") || route.starts_with("tcp://");
        let redirect =
            |route_tags::RedirectSummary { service, status, url, options }| Redirect { service, status, url, options };
        RouteLayout {
            kind: if is_passthrough { RouteKind::Passthrough } else { RouteKind::Http },
            series: Some(route.clone()),
            name: route,
            services,
            overrides,
            redirects: redirects.into_iter().map(redirect).collect(),
            members,
        }
    }

    /// A port belongs to the service in `default`, or else to the first by name.
    fn add_ports(&self, layout: &mut Layout<'a>) {
        let mut services: Vec<&RoutedService> = self.routing.services.values().map(|service| &**service).collect();
        services.shared_sort_by_key(|service| namespace::split(&service.name).0 != namespace::DEFAULT);

        // The sort is stable, so the services stay in the order of their names, and the first to ask gets the port.
        let mut ports: BTreeMap<KernelPortRoute, RouteLayout<'a>> = BTreeMap::new();
        for service in services {
            for (route, instances) in requested_ports(service, &self.routing.addresses, layout) {
                match ports.entry(route) {
                    Entry::Vacant(free) => drop(free.insert(port(service, route, &self.routing.addresses, &instances))),
                    Entry::Occupied(_) => {
                        let port = route.port.port;
                        let problem = format!("port {port} already belongs to another service; choose another port");
                        layout.add_problem(&service.name, problem);
                    }
                }
            }
        }
        layout.routes.extend(ports.into_values());
    }
}

impl Layout<'_> {
    fn add_problem(&mut self, service: &str, problem: String) {
        let problems = self.problems.entry(service.to_owned()).or_default();
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
}

fn port<'a>(
    service: &RoutedService,
    route: KernelPortRoute,
    addresses: &model::Addresses,
    instances: &[&'a Instance],
) -> RouteLayout<'a> {
    let port = route.port.port;
    let proto = route.port.proto.as_str();
    // Nodes count all their own addresses together.
    let counted_at = route.address.filter(|address| addresses.assigned.contains_key(address)).map(host);
    RouteLayout {
        kind: RouteKind::Port,
        name: format!("{}:{port}/{proto}", route.address.map(host).unwrap_or_default()),
        series: Some(format!("{proto}://{}:{port}", counted_at.unwrap_or_default())),
        services: vec![service.name.clone()],
        members: balanced(instances),
        ..RouteLayout::default()
    }
}

fn vips<'a>(service: &'a RoutedService, ipv6_prefix: Option<MappedIpv6Prefix>) -> Vec<RouteLayout<'a>> {
    if service.vip.is_unspecified() {
        return Vec::new();
    }

    // A declared port has a route even while it has no instances.
    let mut ports: BTreeMap<KernelPort, Vec<&Instance>> = BTreeMap::new();
    for declared in &service.ports {
        ports.extend(with_protos(declared.port, declared.accepts_udp).map(|port| (port, Vec::new())));
    }
    for instance in &service.instances {
        let accepts_udp = edge::accepts_udp(instance);
        for port in instance.vip_port.into_iter().flat_map(|port| with_protos(port, accepts_udp)) {
            ports.entry(port).or_default().push(instance);
        }
    }

    let mut routes = Vec::new();
    for (KernelPort { port, proto }, instances) in ports {
        let port = if port == EVERY_PORT { "any".to_owned() } else { port.to_string() };
        // The IPv4 address does not lead to instances that listen on IPv6 only.
        let is_ipv6_only = !instances.is_empty() && instances.iter().all(|one| !one.balancing.families.has_ipv4());
        let address = match (service.vip, ipv6_prefix) {
            (IpAddr::V4(vip), Some(prefix)) if is_ipv6_only => prefix.map(vip).into(),
            _ => service.vip,
        };
        routes.push(RouteLayout {
            kind: RouteKind::Vip,
            name: format!("{}:{port}/{}", host(address), proto.as_str()),
            services: vec![service.name.clone()],
            members: balanced(&instances),
            ..RouteLayout::default()
        });
    }
    routes
}

/// The kernel balances among the active instances, or if there is none, among those that only drain.
fn balanced<'a>(instances: &[&'a Instance]) -> Vec<Member<'a>> {
    let has_active = instances.iter().any(|instance| instance.is_active());
    let weight = |instance: &Instance| {
        let works = instance.health != Health::Critical;
        if works && !(instance.draining && has_active) { f64::from(instance.weight) } else { 0.0 }
    };
    let total: f64 = instances.iter().map(|instance| weight(instance)).sum();
    let member = |instance: &&'a Instance| Member {
        service: instance.service.clone(),
        address: address_of(instance),
        instance: Some(instance),
        share: weight(instance) / total.max(1.0),
        options: String::new(),
        is_overridden: false,
    };
    instances.iter().map(member).collect()
}

fn healed(service: &RoutedService) -> RoutedService {
    let mut service = service.clone();
    for instance in service.instances.iter_mut().filter(|instance| !instance.is_active()).map(Arc::make_mut) {
        instance.health = Health::Passing;
        instance.draining = false;
    }
    service
}

/// The kernel ports that a service's tags ask for, each with its instances. Invalid tags become problems.
fn requested_ports<'a>(
    service: &'a RoutedService,
    addresses: &model::Addresses,
    layout: &mut Layout<'_>,
) -> BTreeMap<KernelPortRoute, Vec<&'a Instance>> {
    let mut requested: BTreeMap<KernelPortRoute, Vec<&Instance>> = BTreeMap::new();
    for tag in service.tags_without_instance() {
        let opened = route_tags::pools::routes(tag, &service.name, addresses).and_then(Result::ok);
        requested.extend(opened.into_iter().flatten().map(|route| (route, Vec::new())));
    }
    for instance in &service.instances {
        let mut routes = BTreeSet::new();
        for tag in &instance.tags {
            match route_tags::pools::routes(tag, &service.name, addresses) {
                None => {}
                Some(Ok(opened)) => routes.extend(opened),
                Some(Err(problem)) => {
                    layout.add_problem(&service.name, format!("tag `{}`: {problem}", Excerpt::of(tag)))
                }
            }
        }

        if !routes.is_empty()
            && instance.balancing.allow.is_empty()
            && let Some(warning) = edge::unrestricted_port(&instance.tags)
        {
            layout.add_problem(&service.name, warning);
        }

        for route in routes {
            requested.entry(route).or_default().push(instance);
        }
    }
    requested
}

fn with_protos(port: u16, accepts_udp: bool) -> impl Iterator<Item = KernelPort> {
    [Proto::Tcp].into_iter().chain(accepts_udp.then_some(Proto::Udp)).map(move |proto| KernelPort { port, proto })
}

fn address_of(instance: &Instance) -> SocketAddr {
    SocketAddr::new(instance.address, instance.port)
}

/// An address as it stands before a port.
fn host(address: IpAddr) -> String {
    if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
}
