//! The service mesh: `connect` blocks of services, the identity in their certificates, and the intentions that
//! say which service may connect to which. Names are Nomad's and Consul's.

mod gateway;
mod native;
mod proxy;
pub mod schema;

pub use gateway::{Gateway, GatewayKind};
pub use native::NativeService;
pub use proxy::{ExposePath, ProxyConfig, ProxyProtocol, ProxySettings, ProxySide};

use crate::alloc::Allocation;
use crate::features;
use crate::federation::caller::{deciding, split_caller};
use crate::federation::policy::is_place_name;
use crate::ids::{Index, IntentionId};
use crate::job::{NetworkMode, TaskGroup};
use crate::namespace::{DEFAULT, check_name, key, split};
use crate::service::steering::Steering;
use crate::service::{Check, CheckKind, Instance, Service};
use crate::time::Timestamp;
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
/// Consul's limits on an intention's meta.
const META_PAIRS_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;

/// The `sidecar_service` in a service's `connect` block.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Connect {
    /// The port at which the mesh accepts connections to the service. `None`: it picks one.
    pub port_label: Option<String>,
    /// Where the service itself listens in its allocation. `None`: at 127.0.0.1.
    pub local_address: Option<IpAddr>,
    /// `None`: at the service's port.
    pub local_port: Option<u16>,
    pub upstreams: Vec<Upstream>,
    pub config: ProxyConfig,
    pub expose: Vec<ExposePath>,
    /// The `transparent_proxy` block, with the keys of [`schema::TRANSPARENT_PROXY`].
    pub transparent: Option<schema::Fields>,
}

/// How an instance takes part in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ConnectMode {
    /// Through its `connect_port`, if it has one.
    #[default]
    Proxy,
    /// Its program speaks the mesh's TLS at the service's port.
    Native,
    /// As `Proxy`, and its job asks for transparent mTLS.
    Transparent,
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
    pub config: ProxyConfig,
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
    /// `None` if it was last written below [`features::INTENTION_DETAILS`].
    pub details: Option<IntentionDetails>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// What Consul's clients read back. The catalog sets the times, and keeps the id of an intention that is changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntentionDetails {
    pub id: IntentionId,
    pub meta: BTreeMap<String, String>,
    /// Rules for HTTP requests, as JSON that the crate `mesh-config` reads; empty if there are none. Such an intention
    /// does not `allow`, so that whatever sees only connections denies.
    pub permissions: String,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntentionChange {
    /// Replaces the one between the same services.
    Set(Intention),
    /// Replaces the one between `source` and `destination`, perhaps by one between other services.
    Replace {
        source: String,
        destination: String,
        intention: Intention,
    },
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

impl Service {
    /// Adds what the `connect` block says to the settings of an instance.
    pub fn with_connect(&self, steering: Steering) -> Steering {
        let connect = match &self.connect {
            Some(sidecar) if sidecar.transparent.is_some() => ConnectMode::Transparent,
            _ if self.native.is_some() => ConnectMode::Native,
            _ => ConnectMode::Proxy,
        };
        let protocol = self.connect.as_ref().and_then(|sidecar| sidecar.config.settings(ProxySide::Inbound).protocol);
        Steering { connect, protocol, ..steering }
    }

    /// One line for each key in the `connect` block that is stored without effect.
    pub fn connect_warnings(&self) -> BTreeSet<String> {
        let mut blocks = Vec::new();
        let mut configs = Vec::new();
        if let Some(sidecar) = &self.connect {
            blocks.extend(
                sidecar.transparent.iter().map(|block| ("transparent_proxy", block, schema::TRANSPARENT_PROXY)),
            );
            configs.push(("proxy", &sidecar.config, ProxySide::Inbound));
            configs
                .extend(sidecar.upstreams.iter().map(|upstream| ("upstreams", &upstream.config, ProxySide::Upstream)));
        }
        if let Some(Gateway { kind, entry, proxy }) = self.gateway.as_deref() {
            blocks.extend([("gateway", entry, kind.schema()), ("gateway", proxy, schema::GATEWAY_PROXY)]);
        }
        let of_blocks = blocks.into_iter().flat_map(|(name, block, keys)| {
            let ignored = schema::ignored_fields(block, keys).into_iter();
            ignored
                .map(move |field| format!("`{}` of `{name}` has no effect: {}", field.hcl, field.ignored.unwrap_or("")))
        });
        let of_configs = configs.into_iter().flat_map(|(name, config, side)| {
            let known = side.keys().collect::<Vec<_>>().join(", ");
            let ignored = config.ignored_keys(side).into_iter();
            ignored.map(move |key| format!("`{key}` in the `config` of `{name}` has no effect: only these do: {known}"))
        });
        of_blocks.chain(of_configs).collect()
    }
}

impl Instance {
    pub fn is_native(&self) -> bool {
        self.steering.connect == ConnectMode::Native
    }

    pub fn is_transparent(&self) -> bool {
        self.steering.connect == ConnectMode::Transparent
    }

    /// The port at `address` where the mesh's TLS is spoken, by a proxy or by the program itself.
    pub fn mesh_port(&self) -> Option<u16> {
        self.connect_port.or_else(|| Some(self.port).filter(|port| *port != 0 && self.is_native()))
    }
}

impl TaskGroup {
    /// Whether the node's mesh process has to do more for the group than to relay connections.
    pub fn has_proxy_features(&self) -> bool {
        let in_sidecar = |connect: &Connect| {
            !connect.config.is_empty()
                || !connect.expose.is_empty()
                || connect.transparent.is_some()
                || connect.upstreams.iter().any(|upstream| !upstream.config.is_empty())
        };
        self.services
            .iter()
            .any(|service| service.gateway.is_some() || service.connect.as_ref().is_some_and(in_sidecar))
    }

    /// The group's services that have a sidecar, with the port that each has there unless its job names one.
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

    /// The port at which the mesh process takes connections for the service, if it has anywhere to lead them.
    pub fn inbound_port(&self, service: &Service) -> Option<u16> {
        let of_sidecar = self.connect_port(service).filter(|_| self.local_service_addr(service).is_some());
        of_sidecar.or_else(|| self.task_group()?.terminating_port(service))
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
    let is_proxied = |service: &&Service| service.connect.is_some() || service.gateway.is_some();
    if let Some(service) = group.tasks.iter().flat_map(|task| &task.services).find(is_proxied) {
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
            if let Err(reason) = upstream.config.check(ProxySide::Upstream) {
                return refuse(format!("upstream {:?}: {reason}", upstream.destination));
            }
        }
        connect.config.check(ProxySide::Inbound).or_else(|reason| refuse(reason.to_string()))?;
    }
    for (service, gateway) in group.gateways() {
        gateway.check(group).or_else(|reason| invalid(format!("service `{}`: {reason}", service.name)))?;
    }
    check_exposed_paths(group, |label| Some(port_of(label)).filter(|port| !ports.contains(port)))
}

/// `free_port` gives the port of a label unless a sidecar has it.
fn check_exposed_paths(
    group: &TaskGroup,
    free_port: impl Fn(&String) -> Option<String>,
) -> Result<(), ValidationError> {
    let labels: BTreeSet<&String> = group.ports().iter().map(|port| &port.label).collect();
    let mut exposed = BTreeSet::new();
    for (service, connect, _) in group.connect_services() {
        for path in &connect.expose {
            let label = &path.listener_port;
            let refuse =
                |reason: String| invalid(format!("service `{}`: expose {:?}: {reason}", service.name, path.path));
            path.check().or_else(|reason| refuse(reason.to_string()))?;
            if !labels.contains(label) {
                return refuse(format!(
                    "listener_port `{label}` is not a port of the group's network; add a `port` block"
                ));
            }
            let Some(port) = free_port(label).filter(|port| *port != path.local_port.to_string()) else {
                return refuse(format!(
                    "listener_port `{label}` is used by the program or a sidecar; choose another port"
                ));
            };
            if !exposed.insert((port, &path.path)) {
                return refuse(format!("the path is exposed twice at `{label}`; remove one"));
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
        check_source(&self.source)
            .map_err(|reason| ValidationError::new(format!("source {:?}: {reason}", self.source)))?;
        check_endpoint(&self.destination)
            .map_err(|reason| ValidationError::new(format!("destination {:?}: {reason}", self.destination)))?;
        self.details.iter().try_for_each(|details| check_meta(&details.meta))?;
        match self.description.len() {
            ..=DESCRIPTION_BYTES_MAX => Ok(()),
            _ => invalid(format!("description exceeds {DESCRIPTION_BYTES_MAX} bytes")),
        }
    }

    /// See [`IntentionDetails::permissions`].
    pub fn permissions(&self) -> Option<&str> {
        self.details.as_ref().map(|details| details.permissions.as_str()).filter(|json| !json.is_empty())
    }

    /// As in Consul: the higher one decides.
    pub fn precedence(&self) -> u8 {
        match (split_caller(&self.source).1 == ANY, self.destination == ANY) {
            (false, false) => 9,
            (true, false) => 8,
            (false, true) => 6,
            (true, true) => 5,
        }
    }
}

impl IntentionChange {
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::Set(intention) if split_caller(&intention.source).0.is_some() => features::REGION_SERVICES,
            Self::Set(Intention { details: None, .. }) | Self::Delete { .. } => features::BASELINE,
            Self::Set(_) | Self::Replace { .. } => features::INTENTION_DETAILS,
        }
    }
}

fn check_meta(meta: &BTreeMap<String, String>) -> Result<(), ValidationError> {
    let fits =
        |(key, value): (&String, &String)| key.len() <= META_KEY_BYTES_MAX && value.len() <= META_VALUE_BYTES_MAX;
    if meta.len() <= META_PAIRS_MAX && meta.iter().all(fits) {
        return Ok(());
    }
    invalid(format!(
        "meta exceeds the limits: {META_PAIRS_MAX} keys, {META_KEY_BYTES_MAX} bytes for a key and \
         {META_VALUE_BYTES_MAX} for a value"
    ))
}

fn check_source(source: &str) -> Result<(), ValidationError> {
    match split_caller(source) {
        (Some(region), _) if !is_place_name(region) => invalid("must begin with the name of a region"),
        (_, key) => check_endpoint(key),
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

    /// Whether one service may connect to another; see [`deciding`].
    pub fn allow(&self, source: &str, destination: &str) -> bool {
        let find = |from: &str, to: &str| self.0.get(&(from.to_owned(), to.to_owned())).copied();
        deciding(source, destination, find, |allow| *allow).unwrap_or(false)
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
            details: None,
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
            config: ProxyConfig::default(),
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
