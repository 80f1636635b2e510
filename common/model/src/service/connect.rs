//! The service mesh: `connect` blocks of services, the identity in their certificates, and the intentions that
//! say which service may connect to which. Names are Nomad's and Consul's.

use crate::alloc::Allocation;
use crate::ids::Index;
use crate::job::{NetworkMode, TaskGroup};
use crate::namespace::{DEFAULT, check_name, key, split};
use crate::service::{Check, CheckKind, Service};
use crate::validation;
use crate::validation::{ValidationError, invalid};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The port in an allocation's network at which the mesh accepts connections to its first service, unless the job
/// names another one. Those of further services follow. Consul's sidecars begin there, too.
const FIRST_SIDECAR_PORT: u16 = 21000;
/// The port in an allocation's network at which the service mesh exposes its first check.
const FIRST_EXPOSED_PORT: u16 = 22000;

/// Stands for every service in an intention.
pub const ANY: &str = "*";
const DESCRIPTION_BYTES_MAX: usize = 512;

/// A service's `connect` block.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Connect {
    /// The port at which the mesh accepts connections to the service. `None`: it picks one.
    pub port_label: Option<String>,
    /// Where the service itself listens in its allocation. `None`: at 127.0.0.1.
    pub local_address: Option<IpAddr>,
    /// `None`: at the service's port.
    pub local_port: Option<u16>,
    pub upstreams: Vec<Upstream>,
}

/// Another service, which the allocation reaches at an address of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    pub destination: String,
    /// `None`: the job's own.
    pub namespace: Option<String>,
    /// `None`: instances in all datacenters.
    pub datacenter: Option<String>,
    /// `None`: 127.0.0.1.
    pub bind_address: Option<IpAddr>,
    pub bind_port: u16,
}

/// A service as certificates name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceIdentity {
    /// Differs between clusters.
    pub trust_domain: String,
    pub namespace: String,
    pub datacenter: String,
    pub service: String,
}

/// Allows or denies connections between services. Each side is a [`key()`] or [`ANY`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intention {
    pub source: String,
    pub destination: String,
    pub allow: bool,
    pub description: String,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntentionChange {
    /// Replaces the one between the same services.
    Set(Intention),
    Delete {
        source: String,
        destination: String,
    },
}

/// Authorizes connections. One that matches no rule is denied.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ConnectRules(BTreeMap<(String, String), bool>);

impl Upstream {
    pub fn local_bind_addr(&self) -> SocketAddr {
        SocketAddr::new(self.bind_address.unwrap_or(Ipv4Addr::LOCALHOST.into()), self.bind_port)
    }

    /// The destination's [`key()`], for a job in this namespace.
    pub fn service_key(&self, namespace: &str) -> String {
        key(self.namespace.as_deref().unwrap_or(namespace), &self.destination).into_owned()
    }
}

impl TaskGroup {
    /// The group's services that are in the mesh, with the port that each has there unless its job names one.
    pub fn connect_services(&self) -> impl Iterator<Item = (&Service, &Connect, u16)> {
        let connected = self.services.iter().filter_map(|service| Some((service, service.connect.as_ref()?)));
        connected.zip(FIRST_SIDECAR_PORT..).map(|((service, connect), port)| (service, connect, port))
    }

    /// Checks that reach their service through the mesh, with the port that each has there.
    pub fn exposed_checks(&self) -> impl Iterator<Item = (&Service, &Check, u16)> {
        let checks = self.services.iter().flat_map(|service| service.checks.iter().map(move |check| (service, check)));
        let exposed = checks.filter(|(_, check)| check.expose);
        exposed.zip(FIRST_EXPOSED_PORT..).map(|((service, check), port)| (service, check, port))
    }
}

impl Allocation {
    /// The port at which the service mesh exposes this check.
    pub fn exposed_port(&self, service: &Service, check: &Check) -> Option<u16> {
        let mut exposed = self.task_group()?.exposed_checks();
        exposed.find(|(of, known, _)| *known == check && *of == service).map(|(_, _, port)| port)
    }

    /// The port at which the mesh accepts connections to the service.
    pub fn connect_port(&self, service: &Service) -> Option<u16> {
        let found = self.task_group()?.connect_services().find(|(known, ..)| *known == service);
        let (_, connect, port) = found?;
        connect.port_label.as_ref().map_or(Some(port), |label| Some(self.port(label)?.to))
    }

    /// Where the service listens for the mesh. `None`: it only has upstreams.
    pub fn local_service_addr(&self, service: &Service) -> Option<SocketAddr> {
        let connect = service.connect.as_ref()?;
        let own = || Some(self.port(service.port_label.as_ref()?)?.to);
        let address = connect.local_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        Some(SocketAddr::new(address, connect.local_port.or_else(own)?))
    }
}

/// Validates the `connect` blocks of a group.
pub fn check(group: &TaskGroup) -> Result<(), ValidationError> {
    if let Some(service) = group.tasks.iter().flat_map(|task| &task.services).find(|one| one.connect.is_some()) {
        return invalid(format!(
            "service `{}`: `connect` is only valid in group services, not in task services",
            service.name
        ));
    }
    let is_exposable = |service: &Service, check: &Check| {
        service.connect.is_some() && matches!(check.kind, CheckKind::Http { .. } | CheckKind::Grpc { .. })
    };
    let mut checks = group.all_services().flat_map(|service| service.checks.iter().map(move |check| (service, check)));
    if let Some((service, check)) = checks.find(|(service, check)| check.expose && !is_exposable(service, check)) {
        let (service, check) = (&service.name, &check.name);
        return invalid(format!(
            "check `{check}` of service `{service}`: `expose` requires a check of type \"http\" or \"grpc\" and a \
             service with `connect`"
        ));
    }
    let (mut bound, mut ports) = (BTreeSet::new(), BTreeSet::new());
    let numbers: BTreeMap<&String, u16> =
        group.ports().iter().filter_map(|port| Some((&port.label, port.to.or(port.static_port)?))).collect();
    // The port in the allocation's network, or the label if the scheduler chooses the port.
    let port_of = |label: &String| numbers.get(label).map_or_else(|| label.clone(), u16::to_string);
    for (service, connect, port) in group.connect_services() {
        let refuse = |reason: String| invalid(format!("service `{}`: {reason}", service.name));
        if group.network_mode() != NetworkMode::Bridge {
            return refuse("`connect` requires network mode \"bridge\"".to_owned());
        }
        let port = connect.port_label.as_ref().map_or(port.to_string(), port_of);
        if !ports.insert(port.clone()) {
            return refuse(format!(
                "sidecar port {port} is used by another service; set a different port in `sidecar_service`"
            ));
        }
        for upstream in &connect.upstreams {
            if let Err(reason) = validation::service_name(&upstream.destination) {
                return refuse(format!("upstream {:?}: destination_name {reason}", upstream.destination));
            }
            if let Some(Err(reason)) = upstream.namespace.as_deref().map(check_name) {
                return refuse(format!("upstream {:?}: destination_namespace {reason}", upstream.destination));
            }
            let address = upstream.local_bind_addr();
            if !bound.insert(address) {
                return refuse(format!("two upstreams listen at {address}; give each its own local_bind_port"));
            }
        }
    }
    Ok(())
}

impl ServiceIdentity {
    /// As Consul writes it.
    pub fn uri(&self) -> String {
        let Self { trust_domain, namespace, datacenter, service } = self;
        format!("spiffe://{trust_domain}/ns/{namespace}/dc/{datacenter}/svc/{service}")
    }

    pub fn parse(uri: &str) -> Option<Self> {
        let parts: Vec<&str> = uri.strip_prefix("spiffe://")?.split('/').collect();
        let [trust_domain, "ns", namespace, "dc", datacenter, "svc", service] = parts[..] else { return None };
        let is_complete = [trust_domain, namespace, datacenter, service].iter().all(|part| !part.is_empty());
        is_complete.then(|| Self {
            trust_domain: trust_domain.to_owned(),
            namespace: namespace.to_owned(),
            datacenter: datacenter.to_owned(),
            service: service.to_owned(),
        })
    }

    /// The service's [`key()`].
    pub fn service_key(&self) -> String {
        key(&self.namespace, &self.service).into_owned()
    }
}

impl Intention {
    pub fn check(&self) -> Result<(), ValidationError> {
        check_endpoint(&self.source)
            .map_err(|reason| ValidationError::new(format!("source {:?}: {reason}", self.source)))?;
        check_endpoint(&self.destination)
            .map_err(|reason| ValidationError::new(format!("destination {:?}: {reason}", self.destination)))?;
        match self.description.len() {
            ..=DESCRIPTION_BYTES_MAX => Ok(()),
            _ => invalid(format!("description exceeds {DESCRIPTION_BYTES_MAX} bytes")),
        }
    }

    /// As in Consul: the higher one decides.
    pub fn precedence(&self) -> u8 {
        match (self.source == ANY, self.destination == ANY) {
            (false, false) => 9,
            (true, false) => 8,
            (false, true) => 6,
            (true, true) => 5,
        }
    }
}

fn check_endpoint(side: &str) -> Result<(), ValidationError> {
    if side == ANY {
        return Ok(());
    }
    let (namespace, name) = split(side);
    check_name(namespace)?;
    if namespace == DEFAULT && side.contains('@') {
        invalid("must omit the namespace `default`")
    } else {
        validation::service_name(name)
    }
}

impl ConnectRules {
    /// `default` applies to connections that match no intention.
    pub fn new<'a>(intentions: impl IntoIterator<Item = &'a Intention>, default: bool) -> Self {
        let of_default = ((ANY.to_owned(), ANY.to_owned()), default);
        let own = intentions.into_iter().map(|one| ((one.source.clone(), one.destination.clone()), one.allow));
        Self(std::iter::once(of_default).chain(own).collect())
    }

    pub fn of(rules: impl IntoIterator<Item = ((String, String), bool)>) -> Self {
        Self(rules.into_iter().collect())
    }

    /// Source, destination, and whether the one may connect to the other.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        self.0.iter().map(|((source, destination), allow)| (source.as_str(), destination.as_str(), *allow))
    }

    /// Whether one service may connect to another. An exact destination counts for more than an exact source.
    pub fn allow(&self, source: &str, destination: &str) -> bool {
        let sides = [(source, destination), (ANY, destination), (source, ANY), (ANY, ANY)];
        let mut found = sides.iter().filter_map(|(from, to)| self.0.get(&((*from).to_owned(), (*to).to_owned())));
        found.next().copied().unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Network;

    fn intention(source: &str, destination: &str, allow: bool) -> Intention {
        Intention {
            source: source.to_owned(),
            destination: destination.to_owned(),
            allow,
            description: String::new(),
            created_at_index: Index(0),
            modified_at_index: Index(0),
        }
    }

    #[test]
    fn the_most_specific_intention_wins() {
        let of = |all: &[Intention], default| ConnectRules::new(all, default);
        let all = [intention("*", "db", false), intention("web", "db", true), intention("web", "*", true)];
        let rules = of(&all, false);
        for (source, destination, expected) in
            [("web", "db", true), ("api", "db", false), ("web", "cache", true), ("api", "cache", false)]
        {
            assert_eq!(rules.allow(source, destination), expected, "{source} to {destination}");
        }
        assert!(!rules.allow("web@blue", "db"), "a service of another namespace is another service");
        assert!(of(&[], true).allow("web", "db") && !of(&[], false).allow("web", "db"));
        assert!(!of(&[intention("*", "*", false)], true).allow("web", "db"), "an intention beats the default");
        assert!(!ConnectRules::default().allow("web", "db"), "nothing is allowed before the rules are known");
    }

    #[test]
    fn an_identity_round_trips_through_its_uri() {
        let identity = ServiceIdentity {
            trust_domain: "0a1b.mesh".to_owned(),
            namespace: "blue".to_owned(),
            datacenter: "dc1".to_owned(),
            service: "web".to_owned(),
        };
        assert_eq!(identity.uri(), "spiffe://0a1b.mesh/ns/blue/dc/dc1/svc/web");
        assert_eq!(ServiceIdentity::parse(&identity.uri()), Some(identity.clone()));
        assert_eq!(identity.service_key(), "web@blue");
        let forged = ServiceIdentity { datacenter: "x/svc/admin".to_owned(), ..identity };
        for uri in
            [forged.uri().as_str(), "spiffe://a/ns/b/dc/c/svc/", "mesh://agent/1", "spiffe://a/ns/b/dc/c/svc/d/e"]
        {
            assert_eq!(ServiceIdentity::parse(uri), None, "{uri}");
        }
    }

    #[test]
    fn invalid_connect_blocks_are_rejected() {
        let upstream = |bind_port| Upstream {
            destination: "db".to_owned(),
            namespace: None,
            datacenter: None,
            bind_address: None,
            bind_port,
        };
        let group = |mode, ports: &[u16]| {
            let upstreams = ports.iter().copied().map(upstream).collect();
            let connect = Some(Connect { upstreams, ..Connect::default() });
            TaskGroup {
                network: Some(Network::of(mode, Vec::new())),
                services: vec![Service { connect, ..Service::named("web", Some("9001")) }],
                ..TaskGroup::named("g")
            }
        };
        assert_eq!(check(&group(NetworkMode::Bridge, &[5432, 5433])), Ok(()));
        assert!(check(&group(NetworkMode::Bridge, &[5432, 5432])).unwrap_err().as_str().contains("127.0.0.1:5432"));
        assert!(check(&group(NetworkMode::Host, &[])).unwrap_err().as_str().contains("bridge"));
        let mut colliding = group(NetworkMode::Bridge, &[]);
        colliding.network.iter_mut().for_each(|network| network.add_numeric_port("21000"));
        let at_first_port = Some(Connect { port_label: Some("21000".to_owned()), ..Connect::default() });
        colliding.services.push(Service { connect: at_first_port, ..Service::named("api", Some("9002")) });
        assert!(check(&colliding).unwrap_err().as_str().contains("port 21000 is used by another service"));
    }
}
