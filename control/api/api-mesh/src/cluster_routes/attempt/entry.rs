//! The first steps: where a call enters the cluster, and which instances it may reach from there.

use super::target::Scheme;
use super::{Stop, Tracer, probe, verdict};
use crate::cluster_routes::{ask_node, read_json, with_query};
use api_core::response::HttpError;
use model::{EVERY_PORT, Instance, Node, RoutedService};
use nomad_api::routes::RouteReport;
use nomad_api::routes::attempt::{Lookup, ProbeAction};
use nomad_api::routes::cluster::{Route, RouteKind};
use route_tags::{Explanation, RouteOutcome};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use traffic::unmatched::Hints;

pub(super) struct Plan<'a> {
    pub way: Way,
    pub services: Vec<String>,
    /// The nodes that make the whole call, each with the address that it dials.
    pub entries: Vec<(&'a Node, SocketAddr)>,
    /// Each with the address at which it listens.
    pub instances: Vec<(&'a Instance, SocketAddr)>,
}

pub(super) enum Way {
    /// By a service's name or address.
    Inside,
    KernelPort,
    Ingress(Box<Explanation>),
}

impl Tracer<'_> {
    pub(super) async fn find_entry(&self) -> Result<Plan<'_>, Stop> {
        let hints = self.hints();
        let host = &self.target.host;
        if self.caller.is_some()
            && (host == "localhost" || self.target.address().is_some_and(|address| address.is_loopback()))
        {
            self.doubt("name", format!("{host} is the caller's own network, so it is not called; other services have names such as NAME.cluster"));
            return Err(Stop::Done);
        }
        if self.target.is_udp {
            return Err(self.check_udp_listener());
        }
        let is_tcp = self.target.scheme == Scheme::Tcp;
        if let Some(address) = self.target.address() {
            if let Some(service) = hints.service_at(address).or_else(|| self.service_listening_at(&[address])) {
                return self.by_service(service, &[address]);
            }
        } else if is_tcp
            && !host.is_empty()
            && !host.contains('.')
            && (self.caller.is_none() || self.target.port.is_none())
        {
            let key = super::key_of(host, self.options)?;
            return self.by_name(&hints.dns_name(&key)).await;
        } else if hints.relative(host).is_some() {
            if !host.contains(".ingress.") {
                return self.by_name(host).await;
            }
        } else if self.caller.is_some() && !host.is_empty() {
            return self.by_name(host).await;
        }

        // Behind a load balancer, a URL's default port says nothing about the node's.
        let kernel_port = self.kernel_port();
        if let Some(route) = kernel_port.filter(|_| self.target.port.is_some() || self.target.address().is_some()) {
            return self.by_kernel_port(route).await;
        }
        let is_ingress_port = |port| {
            self.nodes.iter().flat_map(|(_, node)| [node.http, node.https]).flatten().any(|at| at.port() == port)
        };
        if is_tcp || (self.target.address().is_some() && !self.target.port_or_default().is_some_and(is_ingress_port)) {
            return Err(self.no_listener());
        }
        let explanation = self.explain(self.nodes[0].0, self.target.url()).await?;
        match kernel_port {
            Some(route) if explanation.outcome == RouteOutcome::NoRoute => {
                self.doubt(
                    "route",
                    format!("at the ingress, {}", hints.for_route(&format!("{host}{}", explanation.path))),
                );
                self.by_kernel_port(route).await
            }
            _ => self.by_ingress(explanation).await,
        }
    }

    /// A program need not answer a datagram, so none is sent.
    fn check_udp_listener(&self) -> Stop {
        let Some(port) = self.target.port else {
            return HttpError::bad_request("add a port, as in udp://NAME:PORT").into();
        };
        let hints = self.hints();
        let host = &self.target.host;
        let service = hints.service_named(host).or_else(|| hints.service_at(self.target.address()?));
        if service.is_none() && hints.relative(host).is_some() {
            return Stop::Failed("name", hints.for_name(host));
        }
        let find = |proto: &str| {
            let endings = [format!(":{port}/{proto}"), format!(":any/{proto}")];
            self.report.routes.iter().find(|route| {
                let is_meant = service.map_or(route.kind == RouteKind::Port, |service| {
                    route.kind == RouteKind::Vip && route.services.contains(&service.name)
                });
                is_meant && endings.iter().any(|ending| route.name.ends_with(ending))
            })
        };
        let tag = if service.is_some() { "proto=udp".to_owned() } else { format!("urlprefix-:{port} proto=udp") };
        let cause = match (find("udp"), find("tcp"), service) {
            (Some(route), ..) if route.active == 0 => return Stop::Failed("route", route.cause.clone()),
            (Some(route), ..) => {
                self.doubt(
                    "listener",
                    format!("{} leads to `{}`; no datagram is sent", route.name, route.services.join("`, `")),
                );
                return Stop::Done;
            }
            (None, Some(route), _) => {
                format!("port {port} of `{}` is only for TCP; add the tag `{tag}`", route.services.join("`, `"))
            }
            (None, None, Some(service)) => hints.for_port(SocketAddr::new(service.vip, port)),
            (None, None, None) => {
                format!("no service that you may read has UDP port {port}, which takes the tag `{tag}`")
            }
        };
        Stop::Failed("listener", cause)
    }

    pub(super) fn hints(&self) -> Hints<'_> {
        Hints { routing: &self.routing, domain: &self.nodes[0].1.domain, namespaces: None }
    }

    async fn by_name(&self, name: &str) -> Result<Plan<'_>, Stop> {
        let hints = self.hints();
        let named = hints.service_named(name);
        let mut addresses = Vec::new();
        for (node, _) in &self.nodes {
            addresses = match probe(self.state, node, self.caller, ProbeAction::Lookup(name.to_owned())).await? {
                Lookup::Addresses(addresses) => addresses,
                Lookup::Failed(cause) => return Err(Stop::Failed("name", format!("on {}, {cause}", node.name))),
            };
            if addresses.is_empty() {
                let cause = named.and_then(|service| self.why_unserved(&service.name));
                return Err(Stop::Failed(
                    "name",
                    cause.or_else(|| self.why_stopped(name)).unwrap_or_else(|| hints.for_name(name)),
                ));
            }
        }
        let Some(service) =
            named.or_else(|| hints.service_at(addresses[0])).or_else(|| self.service_listening_at(&addresses))
        else {
            if hints.relative(name).is_none() {
                self.mention_egress(name);
            }
            self.doubt("name", format!("{name} resolves, but to no service that you may read, so it is not called"));
            return Err(Stop::Done);
        };
        let more = if addresses.len() > 1 { format!(" and {} more", addresses.len() - 1) } else { String::new() };
        self.passed("name", format!("{name} is {}{more}", addresses[0]));
        self.by_service(service, &addresses)
    }

    fn service_listening_at(&self, addresses: &[IpAddr]) -> Option<&RoutedService> {
        let port = self.target.port_or_default().filter(|_| self.kernel_port().is_none())?;
        let listens = |instance: &Instance| {
            self.own_addresses(instance).iter().any(|at| at.port() == port && addresses.contains(&at.ip()))
        };
        self.routing
            .services
            .values()
            .map(AsRef::as_ref)
            .find(|service: &&RoutedService| service.instances.iter().any(|one| listens(one)))
    }

    fn by_service<'s>(&'s self, service: &'s RoutedService, addresses: &[IpAddr]) -> Result<Plan<'s>, Stop> {
        let key = &service.name;
        let wanted = self.target.port_or_default();
        let active =
            service.instances.iter().map(AsRef::as_ref).filter(|one: &&Instance| one.is_active() && one.weight > 0);
        let mapped_vip = self.routing.ipv6_prefix.and_then(|prefix| prefix.map_ip(service.vip)).map(IpAddr::V6);
        let mut instances = Vec::new();
        let dialed = if addresses[0] == service.vip || Some(addresses[0]) == mapped_vip {
            let ports = Hints::virtual_ports(service);
            let port = wanted.or(ports.last().copied()).filter(|port| *port != EVERY_PORT);
            let port =
                port.ok_or_else(|| HttpError::bad_request(format!("name a port of `{key}`, as in NAME:PORT")))?;
            if !ports.contains(&port) && !ports.contains(&EVERY_PORT) {
                return Err(Stop::Failed("listener", self.hints().for_port(SocketAddr::new(service.vip, port))));
            }
            for instance in active {
                match instance.vip_port {
                    Some(EVERY_PORT) => instances.push((instance, SocketAddr::new(instance.address, port))),
                    Some(own) if own == port => {
                        instances.push((instance, SocketAddr::new(instance.address, instance.port)))
                    }
                    _ => {}
                }
            }
            SocketAddr::new(addresses[0], port)
        } else {
            for instance in active {
                instances.extend(
                    self.own_addresses(instance)
                        .into_iter()
                        .find(|at| addresses.contains(&at.ip()))
                        .map(|at| (instance, at)),
                );
            }
            let ports = joined(instances.iter().map(|(_, at)| at.port().to_string()));
            instances.retain(|(_, at)| wanted.is_none_or(|port| at.port() == port));
            let Some((_, first)) = instances.first() else {
                let advice = "call that, use the SRV record, or give the virtual address a port with `vip_port` in the service's `meta`";
                let cause = format!(
                    "the name leads to the instances of `{key}`, whose port is {ports}, not {}; {advice}",
                    wanted.unwrap_or(0)
                );
                return Err(Stop::Failed("listener", self.why_unserved(key).unwrap_or(cause)));
            };
            *first
        };
        self.passed("listener", format!("`{key}` has port {}", dialed.port()));
        self.check_instances(key, &instances)?;
        Ok(Plan {
            way: Way::Inside,
            services: vec![key.clone()],
            entries: self.nodes.iter().map(|(node, _)| (*node, dialed)).collect(),
            instances,
        })
    }

    fn kernel_ports(&self) -> impl Iterator<Item = &Route> {
        let is_readable = |route: &&Route| route.services.iter().all(|key| self.routing.services.contains_key(key));
        self.report.routes.iter().filter(|route| route.kind == RouteKind::Port).filter(is_readable)
    }

    fn kernel_port(&self) -> Option<&Route> {
        let port = self.target.port_or_default()?;
        let at_address = self.target.address().map(|address| format!("{}/tcp", SocketAddr::new(address, port)));
        let mut names = at_address.into_iter().chain([format!(":{port}/tcp")]);
        names.find_map(|name| self.kernel_ports().find(|route| route.name == name))
    }

    fn no_listener(&self) -> Stop {
        let Some(port) = self.target.port_or_default() else {
            return HttpError::bad_request("add a port, or give a URL").into();
        };
        if let Some(problem) = self.problem_with(&format!(":{port}")) {
            return Stop::Failed("listener", problem);
        }
        let number = |route: &Route| route.name.rsplit([':', '/']).nth(1).and_then(|text| text.parse::<u16>().ok());
        let nearest = self.kernel_ports().min_by_key(|route| number(route).unwrap_or(0).abs_diff(port));
        let mut cause = format!(
            "no service that you may read has TCP port {port} here, which takes the tag `urlprefix-:{port} proto=tcp`"
        );
        cause.extend(
            nearest.map(|route| format!("; the nearest is {} of `{}`", route.name, route.services.join("`, `"))),
        );
        cause.extend(self.nodes[0].1.http.map(|at| format!("; URLs go to the ingress, at port {}", at.port())));
        Stop::Failed("listener", cause)
    }

    async fn by_kernel_port(&self, route: &Route) -> Result<Plan<'_>, Stop> {
        let port = self.target.port_or_default().unwrap_or_default();
        let key = route.services.first().map_or("", String::as_str);
        let only_address = self.target.address().filter(|_| !route.name.starts_with(':'));
        let mut entries = Vec::new();
        for (node, _) in &self.nodes {
            // Where the port has not opened, another program would get the call.
            let problems = self.problems_on(node, &route.services).await?;
            if let Some(problem) = problems.iter().find(|problem| verdict::keeps_port_closed(problem, port)) {
                return Err(Stop::Failed("listener", format!("on {}, {problem}", node.name)));
            }
            entries.push((*node, SocketAddr::new(only_address.unwrap_or(node.address), port)));
        }
        self.passed("listener", format!("{} is a kernel port of `{key}`", route.name));
        if let Some(problem) = self.problem_with(&format!(":{port} ")) {
            self.doubt("listener", problem);
        }
        let serving = route.targets.iter().filter(|target| target.share > 0.0);
        let instances: Vec<_> = serving.filter_map(|target| self.instance_at(key, target.address)).collect();
        self.check_instances(key, &instances)?;
        Ok(Plan { way: Way::KernelPort, services: route.services.clone(), entries, instances })
    }

    pub(super) async fn problems_on(&self, node: &Node, services: &[String]) -> Result<Vec<String>, HttpError> {
        let target = with_query("/v1/client/routes", [("services", Some(services.join(",")))]);
        let report: RouteReport = read_json(ask_node(self.state, node.id, &target).await?).await?;
        Ok(report.services.into_iter().flat_map(|service| service.problems).collect())
    }

    fn check_instances(&self, key: &str, instances: &[(&Instance, SocketAddr)]) -> Result<(), Stop> {
        if instances.is_empty() && !self.is_served_without_instances(key) {
            let cause =
                self.why_unserved(key).unwrap_or_else(|| format!("no healthy instance of `{key}` has this port"));
            return Err(Stop::Failed("route", cause));
        }
        let jobs: BTreeSet<&str> = instances.iter().map(|(instance, _)| instance.job_id.name()).collect();
        if jobs.len() > 1 {
            self.doubt(
                "route",
                format!(
                    "several jobs register the service `{key}`, and share its calls: {}",
                    Vec::from_iter(jobs).join(", ")
                ),
            );
        } else {
            self.passed("route", format!("healthy instances of `{key}`: {}", instances.len()));
        }
        Ok(())
    }

    /// A call wakes it, or goes to another region.
    pub(super) fn is_served_without_instances(&self, key: &str) -> bool {
        self.routing.services.get(key).is_some_and(|service| service.scales_to_zero())
            || self.reported(key).is_some_and(|service| service.remote.is_some())
    }

    pub(super) fn why_unserved(&self, key: &str) -> Option<String> {
        self.reported(key)
            .filter(|service| !service.cause.is_empty())
            .map(|service| format!("`{key}`: {}", service.cause))
    }

    /// The service of a stopped job has left the routing.
    fn why_stopped(&self, name: &str) -> Option<String> {
        let wanted = name.split('.').next()?;
        let mut stopped =
            self.catalog.jobs().iter().filter(|job| job.stopped && self.namespaces.contains(job.id.namespace()));
        let job = stopped.find(|job| {
            job.groups.iter().flat_map(|group| group.all_services()).any(|service| service.name == wanted)
        })?;
        self.hints()
            .service_named(name)
            .is_none()
            .then(|| format!("the job `{}` has the service `{wanted}`, but is stopped", job.id.name()))
    }

    /// Why a tag with this text was refused.
    pub(super) fn problem_with(&self, text: &str) -> Option<String> {
        self.report.services.iter().find_map(|service| {
            let problem =
                service.problems.iter().find(|problem| problem.contains("urlprefix-") && problem.contains(text))?;
            Some(format!("`{}`: {problem}", service.name))
        })
    }

    /// The last one is its port of the node, if it has one.
    fn own_addresses(&self, instance: &Instance) -> Vec<SocketAddr> {
        let mut addresses = vec![instance.advertised_addr(), SocketAddr::new(instance.address, instance.port)];
        if let Some((alloc, node)) =
            self.catalog.allocs().get(instance.alloc_id).zip(self.catalog.nodes().get(instance.node_id))
        {
            addresses.extend(
                alloc.ports.iter().find(|port| port.to == instance.port).map(|port| port.socket_addr(node.address)),
            );
        }
        addresses
    }

    pub(super) fn instance_at(&self, key: &str, address: SocketAddr) -> Option<(&Instance, SocketAddr)> {
        let instances = &self.routing.services.get(key)?.instances;
        instances
            .iter()
            .find(|instance| self.own_addresses(instance).contains(&address))
            .map(|instance| (&**instance, address))
    }
}

/// The first few different ones.
pub(super) fn joined(texts: impl Iterator<Item = String>) -> String {
    Vec::from_iter(BTreeSet::from_iter(texts).into_iter().take(super::NODES_MAX)).join(", ")
}
