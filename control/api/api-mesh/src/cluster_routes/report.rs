//! Joins the layout of the routes with their metrics and causes, and leaves out what the caller may not read.

use super::causes::{self, Denial, Destination};
use super::encryption::why_plain;
use super::layout::{Member, RouteLayout, Topology};
use super::metrics::Measured;
use super::outliers::{self, Sample};
use super::remote::Remote;
use super::ways::Ways;
use crate::traffic::access::{job_permission, service_permission};
use acl::{Kind, Permission, Verb};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use api_core::response::HttpError;
use catalog::Catalog;
use model::service::balancing::enforces_intentions;
use model::{Allocation, ConnectRules, Instance, Job, MeshPolicy, RoutingSnapshot, Timestamp, namespace};
use nomad_api::routes::cluster::{ClusterRoutes, Edge, InstanceState, Override, Redirect, Route, Service, Target};
use nomad_api::routes::why_unserved;
use ordered::SharedSort;
use route_tags::{OverrideLine, Overrides};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use traffic::Total;
use traffic::api::Peer;

pub(super) struct Sources<'a> {
    pub catalog: &'a Catalog,
    pub measured: &'a Measured,
    pub intentions: &'a ConnectRules,
    /// Whether the request's caller has a permission.
    pub may: &'a dyn Fn(Permission<'_>) -> bool,
    pub now: Timestamp,
}

/// What a request asks for.
#[derive(Default)]
pub(super) struct Selection {
    /// `None` for all.
    pub namespace: Option<String>,
    pub service: Option<String>,
    pub route: Option<String>,
    /// The most targets that a route lists. `None` for all.
    pub targets_max: Option<usize>,
}

impl Selection {
    pub fn parse(options: &QueryOptions) -> Result<Self, HttpError> {
        let targets_max =
            api_core::request::params::number(options, "targets_max")?.and_then(|max| usize::try_from(max).ok());
        Ok(Self {
            namespace: Some(options.namespace()).filter(|name| *name != ALL_NAMESPACES).map(str::to_owned),
            service: options.get("service").map(str::to_owned),
            route: options.get("route").map(str::to_owned),
            targets_max: if options.is_true_by_default("targets")? { targets_max } else { Some(0) },
        })
    }

    /// Names are not case-sensitive in DNS, from where they may be copied.
    fn has_service(&self, key: &str) -> bool {
        let (namespace, name) = namespace::split(key);
        self.namespace.as_ref().is_none_or(|wanted| wanted == namespace)
            && self.service.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(name))
    }
}

pub(super) fn build(
    sources: &Sources<'_>,
    routing: &RoutingSnapshot,
    overrides: &Overrides,
    selection: &Selection,
) -> ClusterRoutes {
    let reporter = Reporter::new(sources, Topology::new(routing, overrides));
    let mut layout = reporter.topology.layout();

    // Routes are laid out for the whole cluster, because services compete for hosts and ports. Only then are they
    // narrowed down to what the request selects and the caller may read.
    let is_wanted = |key: &str| selection.has_service(key) && reporter.may_read_service(key);
    layout.routes.retain(|route| {
        selection.route.as_ref().is_none_or(|name| *name == route.name) && route.services.iter().any(|it| is_wanted(it))
    });

    // Describe the services. A request for one route gets only the services of that route.
    let routed: BTreeSet<&str> = layout.routes.iter().flat_map(|route| &route.services).map(String::as_str).collect();
    let keys = reporter.topology.service_keys().into_iter();
    let keys = keys.filter(|key| is_wanted(key) && (selection.route.is_none() || routed.contains(key)));
    let mut remote = super::remote::shares(routing);
    let mut services = Vec::new();
    for key in keys {
        let mut problems = layout.problems.remove(key).unwrap_or_default();
        let Remote { shares, problem } = remote.remove(key).unwrap_or_default();
        problems.extend(problem);
        services.push(Service { remote: shares, ..reporter.service(key, problems) });
    }

    let ways = Ways::of(routing, overrides);
    let mut routes = Vec::new();
    for mut route_layout in layout.routes {
        route_layout.services.retain(|key| reporter.may_read_service(key));
        let way = ways.as_ref().and_then(|ways| ways.of_route(&route_layout, sources.measured));
        let mut route = Route { way, ..reporter.route(route_layout) };
        route.targets.truncate(selection.targets_max.unwrap_or(usize::MAX));
        routes.push(route);
    }

    // The routes reflect all overrides, but the text of an override is shown only to those who may read its key.
    let readable = sources.catalog.route_overrides(|key| reporter.may_read_key(key));
    let line = |OverrideLine { key, line, command }| Override { key, line, command };
    ClusterRoutes {
        generation: routing.generation.0,
        routes,
        services,
        overrides: readable.lines().iter().cloned().map(line).collect(),
        problems: readable.problems,
        balancer: ways.filter(|_| (sources.may)(Permission::Management)).map(|ways| Box::new(ways.balancer())),
        ..ClusterRoutes::default()
    }
}

struct Reporter<'a> {
    sources: &'a Sources<'a>,
    topology: Topology<'a>,
    policy: Arc<MeshPolicy>,
    /// The running jobs that declare each service, by its namespace and name.
    declaring: HashMap<(&'a str, &'a str), Vec<&'a Job>>,
    /// The services that the caller may read, by a service whose calls to them fail.
    failing_dependencies: HashMap<&'a str, Vec<&'a str>>,
}

impl<'a> Reporter<'a> {
    fn new(sources: &'a Sources<'a>, topology: Topology<'a>) -> Self {
        let policy = sources.catalog.mesh().policy();
        let mut reporter =
            Self { sources, topology, policy, declaring: HashMap::new(), failing_dependencies: HashMap::new() };

        for job in sources.catalog.jobs().iter().filter(|job| !job.stopped) {
            let services = job.groups.iter().flat_map(|group| group.all_services());
            for name in services.map(|service| service.name.as_str()).collect::<BTreeSet<_>>() {
                reporter.declaring.entry((job.id.namespace(), name)).or_default().push(job);
            }
        }

        for (service, caller, total) in sources.measured.edges() {
            if let traffic::Caller::Service(caller) = caller
                && causes::is_failing(&total.metrics())
                && reporter.may_read_service(service)
            {
                reporter.failing_dependencies.entry(caller).or_default().push(service);
            }
        }
        reporter
    }

    fn may_read_service(&self, key: &str) -> bool {
        (self.sources.may)(service_permission(key))
    }

    fn may_read_jobs(&self, namespace: &str) -> bool {
        (self.sources.may)(job_permission(namespace))
    }

    fn may_read_key(&self, key: &str) -> bool {
        (self.sources.may)(Permission::Resource { kind: Kind::Key, name: key, verb: Verb::Read })
    }

    fn jobs_of(&self, key: &'a str) -> &[&'a Job] {
        let name = namespace::split(key);
        self.declaring.get(&name).filter(|_| self.may_read_jobs(name.0)).map_or(&[], Vec::as_slice)
    }

    fn state_and_reason(&self, instance: &Instance) -> (InstanceState, String) {
        let state = causes::state_of(instance);
        let job_time = self.may_read_jobs(instance.namespace()).then_some(self.sources.now);
        (state, causes::of_instance(self.sources.catalog, instance, state, job_time))
    }

    /// Why a service has no instance at all.
    fn why_absent(&self, key: &str) -> String {
        let jobs = self.topology.service(key).map_or(&[][..], |service| self.jobs_of(&service.name));
        let of_job = |job: &&Job| {
            let health =
                job_health::job_health(self.sources.catalog, job, &job_health::RecentRequests::new(), self.sources.now);
            health.causes.first().map(|cause| cause.message.clone())
        };
        let absent = why_unserved([]);
        match jobs.iter().find_map(of_job) {
            Some(cause) => format!("{absent}: {cause}"),
            None if self.topology.service(key).is_some_and(|service| service.scales_to_zero()) => {
                format!("{absent}: the service is scaled to zero, and the next client wakes it")
            }
            None if !jobs.is_empty() && jobs.iter().flat_map(|job| &job.groups).all(|group| group.count == 0) => {
                format!("{absent}: its job's `count` is 0")
            }
            None => absent,
        }
    }

    fn service(&self, key: &'a str, mut problems: Vec<String>) -> Service {
        let instances: Vec<&Instance> = self.topology.instances_of(key).collect();

        // Find the instances that get no traffic. If that is all of them, their reasons are the service's cause.
        let mut out = Vec::new();
        for instance in &instances {
            let (state, reason) = self.state_and_reason(instance);
            if !state.is_serving() || instance.weight == 0 {
                out.push((state, reason));
            }
        }
        let why_out = why_unserved(out.iter().map(|(state, reason)| (state.as_str(), reason.as_str())));
        let active = instances.len() - out.len();
        let routed = self.topology.service(key);
        let cause = match active {
            // It has only addresses from overrides, which have no checks.
            _ if routed.is_none() => String::new(),
            0 if instances.is_empty() => self.why_absent(key),
            0 => why_out.clone(),
            _ => String::new(),
        };

        // Compare the traffic of the active instances, to find those that are slow or fail although their checks pass.
        let samples: Vec<Sample<'_>> = instances.iter().filter_map(|instance| self.sample(key, instance)).collect();
        problems.extend(outliers::slow_instances(&samples, |alloc| job_health::why_slow(self.sources.catalog, alloc)));
        let allocs = instances.iter().filter_map(|instance| self.readable_alloc(instance));
        problems.extend(allocs.filter_map(|alloc| job_health::why_unanswered(self.sources.catalog, alloc)).take(1));
        let is_unavailable = self
            .sources
            .measured
            .of_service(key)
            .is_some_and(|all| all.counters.unavailable + all.counters.connections_failed > 0);
        let empty_target = is_unavailable.then(|| causes::empty_target(self.sources.catalog, key)).flatten();
        let unreachable = outliers::why_unreachable(&samples).or(empty_target);
        let only_failing = outliers::only_failing(&samples);
        let suspicion = outliers::suspicion(&samples, |alloc| job_health::why_failing(self.sources.catalog, alloc));

        // What is known about the instances explains the failing calls of each caller.
        let route_tags =
            instances.iter().take(1).flat_map(|instance| &instance.tags).filter(|tag| tag.starts_with("urlprefix-"));
        let route_options: Vec<&str> = route_tags.flat_map(|tag| tag.split_whitespace().skip(1)).collect();
        let destination = Destination {
            cause: &cause,
            unreachable: unreachable.as_deref(),
            suspicion: suspicion.as_deref(),
            only_failing: only_failing.as_deref(),
            degradation: if out.is_empty() { "" } else { &why_out },
            failing_dependencies: self.failing_dependencies.get(key).map_or(&[], Vec::as_slice),
            denial: Denial::Unknown,
            has_allow_list: instances.iter().any(|instance| !instance.balancing.allow.is_empty()),
            route_options: &route_options,
        };
        let callers = self.callers(key, &instances, &destination);

        let (namespace, name) = namespace::split(key);
        Service {
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            vip: routed.map(|service| service.vip).filter(|vip| !vip.is_unspecified()),
            jobs: self.jobs_of(key).iter().map(|job| job.id.name().to_owned()).collect(),
            active,
            instances: instances.len(),
            cause,
            problems,
            traffic: self.sources.measured.of_service(key),
            mesh_mode: self.policy.mode_name(key).to_owned(),
            mesh_audit: self.policy.audits(key),
            callers,
            remote: None,
        }
    }

    /// `None` for an instance that gets no traffic.
    fn sample<'b>(&'b self, key: &str, instance: &'b Instance) -> Option<Sample<'b>> {
        let traffic = self.sources.measured.of_instance(key, instance.alloc_id).filter(|_| instance.is_active())?;
        Some(Sample { instance, alloc: self.readable_alloc(instance), traffic })
    }

    fn readable_alloc(&self, instance: &Instance) -> Option<&'a Allocation> {
        let alloc = self.sources.catalog.allocs().get(instance.alloc_id);
        alloc.filter(|_| self.may_read_jobs(instance.namespace())).map(AsRef::as_ref)
    }

    fn is_outside_egress(&self, source: &str, instances: &[&Instance]) -> bool {
        let caller = self.topology.instances_of(source).find_map(|instance| self.readable_alloc(instance));
        caller.zip(instances.first()).is_some_and(|(caller, instance)| causes::is_outside_egress(caller, instance))
    }

    fn callers(&self, key: &str, instances: &[&Instance], destination: &Destination<'_>) -> Vec<Edge> {
        // The callers that the token may not read are summed into one hidden peer, under the key `None`.
        let mut by_peer: BTreeMap<Option<&traffic::Caller>, Total> = BTreeMap::new();
        for (caller, total) in self.sources.measured.callers_of(key) {
            by_peer.entry(Some(caller).filter(|caller| self.may_see(caller))).or_default().add(total);
        }

        let is_guarded = instances.iter().any(|one| one.connect_port.is_some() || enforces_intentions(&one.meta));
        let mut edges = Vec::new();
        for (caller, total) in by_peer {
            let traffic = total.metrics();
            // A guard at the instance's node refuses without the caller's node counting a denial.
            let is_refused = traffic.counters.connections_failed > 0 && (is_guarded || traffic.counters.denied > 0);
            let denial = match caller {
                Some(traffic::Caller::Service(source))
                    if traffic.counters.connections_failed > 0 && self.is_outside_egress(source, instances) =>
                {
                    Denial::ByEgress
                }
                Some(traffic::Caller::Service(source))
                    if traffic.counters.connections_failed > 0 && self.sources.catalog.separates(source, key) =>
                {
                    Denial::ByNamespace((source, key))
                }
                Some(traffic::Caller::Service(source)) if is_refused => {
                    // The cluster's default applies only to a guarded service.
                    let exists = |&(from, to): &(&str, &str)| self.sources.catalog.mesh().intention(from, to).is_some();
                    let denying = self.sources.intentions.denying(source, key);
                    denying.filter(|rule| is_guarded || exists(rule)).map_or(Denial::Allowed, Denial::ByRule)
                }
                _ => Denial::Unknown,
            };
            let plain_cause = why_plain(&traffic, caller, key, instances, &self.policy);
            let failing = causes::is_failing(&traffic);
            let cause = failing.then(|| causes::of_edge(&traffic, &Destination { denial, ..*destination }));
            let caller = caller.map_or_else(Peer::hidden, Peer::of_caller);
            edges.push(Edge { caller, failing, cause: cause.unwrap_or_default(), plain_cause, traffic });
        }

        // Failing edges come first, and then the busiest.
        edges.shared_sort_by(|a, b| b.failing.cmp(&a.failing).then(b.traffic.rate.total_cmp(&a.traffic.rate)));
        edges
    }

    fn may_see(&self, caller: &traffic::Caller) -> bool {
        match caller {
            traffic::Caller::Service(key) => self.may_read_service(key),
            traffic::Caller::Job(id) => self.may_read_jobs(id.namespace()),
            _ => true,
        }
    }

    fn route(&self, layout: RouteLayout<'_>) -> Route {
        // Whether the route is served depends on all of its members, including those that the caller may not read.
        let is_served = layout.members.iter().any(|member| member.share > 0.0) || !layout.redirects.is_empty();
        let members = layout.members.into_iter().filter(|member| layout.services.contains(&member.service));
        let mut targets: Vec<Target> = members.map(|member| self.target(member)).collect();
        targets.shared_sort_by_key(|target| (target.state.is_serving(), target.address));

        let redirects = layout.redirects.into_iter().filter(|redirect| layout.services.contains(&redirect.service));
        let name_of = |key: &str| namespace::split(key).1.to_owned();
        let first = layout.services.first().map_or("", String::as_str);
        Route {
            kind: layout.kind,
            namespace: namespace::split(first).0.to_owned(),
            active: targets.iter().filter(|target| target.share > 0.0).count(),
            instances: targets.len(),
            cause: if is_served { String::new() } else { self.why_route_is_unserved(first, &targets) },
            overrides: if self.may_read_key(Overrides::KEY) { layout.overrides } else { Vec::new() },
            redirects: redirects.map(|one| Redirect { service: name_of(&one.service), ..one }).collect(),
            traffic: self.sources.measured.of_route(&layout.services, layout.series.as_deref()),
            services: layout.services.iter().map(|key| name_of(key)).collect(),
            name: layout.name,
            series: layout.series.unwrap_or_default(),
            targets,
            way: None,
        }
    }

    fn why_route_is_unserved(&self, service: &str, targets: &[Target]) -> String {
        match (targets, self.topology.instances_of(service).next()) {
            ([], None) => self.why_absent(service),
            ([], Some(_)) => "no instance has this port, or a valid tag for this route".to_owned(),
            _ => why_unserved(targets.iter().map(|target| (target.state.as_str(), target.reason.as_str()))),
        }
    }

    fn target(&self, member: Member<'_>) -> Target {
        let Member { service, address, instance, share, options, is_overridden } = member;
        let (namespace, name) = namespace::split(&service);
        let catalog = self.sources.catalog;
        let alloc =
            instance.filter(|_| self.may_read_jobs(namespace)).and_then(|one| catalog.allocs().get(one.alloc_id));
        let on_node = instance.filter(|instance| catalog.nodes().get(instance.node_id).is_some());
        let (state, reason) = instance.map_or((InstanceState::Static, String::new()), |one| self.state_and_reason(one));
        Target {
            service: name.to_owned(),
            address,
            alloc_id: alloc.map(|alloc| alloc.id.to_string()).unwrap_or_default(),
            job_id: alloc.map(|alloc| alloc.job_id().name().to_owned()).unwrap_or_default(),
            node_id: on_node.map(|instance| instance.node_id.to_string()).unwrap_or_default(),
            node: on_node.map(|instance| instance.node_name.clone()).unwrap_or_default(),
            state,
            reason,
            canary: alloc.is_some_and(|alloc| alloc.is_canary()),
            weight: instance.map_or(1, |instance| instance.weight),
            share,
            options,
            overridden: is_overridden,
            traffic: instance.and_then(|instance| self.sources.measured.of_instance(&service, instance.alloc_id)),
        }
    }
}
