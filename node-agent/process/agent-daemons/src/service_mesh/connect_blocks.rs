//! What the mesh proxy does for `expose`, `config` and `gateway` in an allocation's `connect` blocks. Pure.

use connect::{AllocListeners, ExposedPath, External, GatewayListener, GatewayService, ProxyOptions, Target};
use mesh_config::{ConfigEntries, IngressListener, IngressService, LinkedService};
use model::service::connect::ANY;
use model::{
    Allocation, GatewayKind, Instance, InstanceNetwork, ProxyConfig, ProxySide, RoutingSnapshot, TaskGroup, namespace,
};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn options(config: &ProxyConfig, side: ProxySide) -> ProxyOptions {
    let settings = config.settings(side);
    let millis = |time: Option<Duration>| time.and_then(|time| time.as_millis().try_into().ok());
    ProxyOptions {
        protocol: settings.protocol.map(|protocol| protocol.as_str().to_owned()),
        connect_timeout_ms: millis(settings.connect_timeout),
        request_timeout_ms: millis(settings.request_timeout),
        idle_timeout_ms: millis(settings.idle_timeout),
        max_connections: settings.max_connections,
        max_failures: settings.max_failures,
    }
}

pub(super) fn exposed_paths(alloc: &Allocation) -> Vec<ExposedPath> {
    let sidecars = alloc.task_group().into_iter().flat_map(TaskGroup::connect_services);
    let paths = sidecars.flat_map(|(_, connect, _)| &connect.expose).filter_map(|path| {
        Some(ExposedPath {
            listen: (Ipv4Addr::UNSPECIFIED, alloc.port(&path.listener_port)?.to).into(),
            path: path.path.clone(),
            to: (Ipv4Addr::LOCALHOST, path.local_port).into(),
            is_http2: path.is_http2(),
        })
    });
    paths.collect()
}

/// What an allocation's gateways depend on. They follow their config entries, which may have changed since the job
/// wrote them.
pub(super) struct Gateways<'a> {
    pub entries: &'a ConfigEntries,
    pub routing: &'a RoutingSnapshot,
}

impl Gateways<'_> {
    /// `address` is the allocation's, and `alloc_dir` its directory on the node.
    pub fn add_to(&self, listeners: &mut AllocListeners, alloc: &Allocation, address: IpAddr, alloc_dir: &Path) {
        let Some(group) = alloc.task_group() else { return };
        for (service, gateway) in group.gateways() {
            let key = namespace::key(alloc.job_id().namespace(), &service.name);
            match (gateway.kind, group.terminating_port(service)) {
                (GatewayKind::Terminating, Some(port)) => {
                    listeners.targets.extend(self.terminating(&key, (address, port).into(), alloc_dir));
                }
                _ => {
                    let entry = self.entries.ingress_gateway(&key).into_iter().flat_map(|entry| &entry.listeners);
                    listeners.ingress.extend(entry.map(|listener| self.ingress(&key, listener)));
                }
            }
        }
    }

    fn ingress(&self, gateway: &str, listener: &IngressListener) -> GatewayListener {
        let is_named = |key: &str| listener.services.iter().any(|service| service.service == key);
        let expand = |written: &IngressService| {
            let is_covered = |key: &&str| *key != gateway && !is_named(key) && self.entries.protocol(key).is_http();
            let service = |key: &str| GatewayService {
                service: key.to_owned(),
                hosts: written.hosts.clone(),
                request_headers: written.request_headers.clone(),
                response_headers: written.response_headers.clone(),
            };
            match self.of_wildcard(&written.service) {
                Some(keys) => keys.filter(is_covered).map(service).collect(),
                None => vec![service(&written.service)],
            }
        };
        GatewayListener {
            listen: (Ipv4Addr::UNSPECIFIED, listener.port).into(),
            gateway: gateway.to_owned(),
            is_http: listener.protocol.is_http(),
            has_tls: listener.tls,
            services: listener.services.iter().flat_map(expand).collect(),
        }
    }

    fn terminating(&self, gateway: &str, address: SocketAddr, alloc_dir: &Path) -> Vec<Target> {
        let Some(entry) = self.entries.terminating_gateway(gateway) else { return Vec::new() };
        let target = |key: &str, linked: &LinkedService| {
            let instances = self.routing.services.get(key).into_iter().flat_map(|service| &service.instances);
            let external = External {
                instances: instances.filter(|instance| instance.is_active()).map(|one| host_and_port(one)).collect(),
                ca_file: linked.ca_file.clone(),
                cert_file: linked.cert_file.clone(),
                key_file: linked.key_file.clone(),
                sni: linked.sni.clone(),
                alloc_dir: alloc_dir.to_owned(),
            };
            Target {
                address,
                service: key.to_owned(),
                to: address,
                to_ipv6: None,
                enforce: true,
                is_published: false,
                is_udp_only: false,
                external: Some(external),
            }
        };
        // Services that run in the cluster answer for themselves, also if `*` covers them.
        let is_outside = |instance: &Arc<Instance>| instance.network == InstanceNetwork::External;
        let outside = self.routing.services.iter().filter(|(_, service)| service.deciding_instances().all(is_outside));
        outside.filter_map(|(key, _)| Some(target(key, entry.link(key)?))).collect()
    }

    /// The services of the namespace, if the name is `*`.
    fn of_wildcard<'a>(&'a self, key: &'a str) -> Option<impl Iterator<Item = &'a str>> {
        let (of_namespace, name) = namespace::split(key);
        let keys = self.routing.services.keys().map(String::as_str);
        (name == ANY).then(|| keys.filter(move |key| namespace::split(key).0 == of_namespace))
    }
}

fn host_and_port(instance: &Instance) -> (String, u16) {
    let advertised = instance.advertised_addr();
    (instance.advertised_host().map_or_else(|| advertised.ip().to_string(), str::to_owned), advertised.port())
}

#[cfg(test)]
mod tests {
    use super::super::tests::instance;
    use super::*;
    use mesh_config::Entry;
    use model::RoutedService;

    /// `web` and `api` speak HTTP and `db` TCP; `billing` is outside the cluster.
    fn with_gateway(entry: &str) -> (ConfigEntries, RoutingSnapshot) {
        let http = |name| format!(r#"{{"Kind": "service-defaults", "Name": "{name}", "Protocol": "http"}}"#);
        let texts = [http("web"), http("api"), entry.to_owned()].into_iter();
        let entries =
            texts.fold(ConfigEntries::default(), |all, text| all.with(Entry::parse(&text, None).unwrap()).unwrap());
        let outside =
            |host, health| Instance { network: InstanceNetwork::External, health, ..instance("billing", host) };
        let mut routing = RoutingSnapshot::default();
        let inside = ["web", "api", "db", "web@blue"].map(|name| (name, vec![instance(name, 1)]));
        let billing = vec![outside(8, model::Health::Passing), outside(9, model::Health::Critical)];
        for (name, instances) in inside.into_iter().chain([("billing", billing)]) {
            routing.services.insert(name.to_owned(), Arc::new(RoutedService::new(name, [10, 43, 0, 1], instances)));
        }
        (entries, routing)
    }

    #[test]
    fn an_ingress_wildcard_covers_the_http_services_of_its_namespace() {
        let (entries, routing) = with_gateway(
            r#"{"Kind": "ingress-gateway", "Name": "edge", "Listeners": [{"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}]}"#,
        );
        let written = &entries.ingress_gateway("edge").unwrap().listeners[0];
        let listener = Gateways { entries: &entries, routing: &routing }.ingress("edge", written);
        assert_eq!(listener.services.iter().map(|one| &one.service).collect::<Vec<_>>(), ["api", "web"]);
    }

    #[test]
    fn a_terminating_gateway_answers_only_for_services_outside_the_cluster() {
        let (entries, routing) =
            with_gateway(r#"{"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "*"}]}"#);
        let gateways = Gateways { entries: &entries, routing: &routing };
        let targets = gateways.terminating("exit", ([10, 64, 1, 5], 23000).into(), Path::new("/allocs/1"));
        let found: Vec<_> =
            targets.into_iter().map(|target| (target.service, target.external.unwrap().instances)).collect();
        assert_eq!(found, [("billing".to_owned(), vec![("10.64.2.8".to_owned(), 80)])]);
    }
}
