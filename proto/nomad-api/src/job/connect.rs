//! The `Connect` block of services.

use super::mesh_blocks::{block_to_json, opaque_fields};
use crate::job::{
    Connect, ConnectGateway, ConnectProxy, Port, SidecarService, Task, TaskGroup, UnknownFields, Upstream,
};
use crate::reader::Reader;
use model::service::connect::schema::{self, Fields};
use model::{ExposePath, GatewayKind, NativeService, ProxyConfig, namespace};
use serde_json::Value;
use std::net::IpAddr;

const UNSUPPORTED_UPSTREAM_FIELDS: [&str; 3] = ["DestinationPeer", "LocalBindSocketMode", "LocalBindSocketPath"];
/// How the `Kind` of a task begins that Nomad's servers add to run Envoy.
const ENVOY_TASK_KINDS: [&str; 3] = ["connect-proxy:", "connect-ingress:", "connect-terminating:"];
/// Keys of `SidecarTask` that only tune the sidecar process. They are ignored, as the node's mesh proxy replaces it.
const IGNORED_SIDECAR_TASK_KEYS: [&str; 5] = ["KillSignal", "KillTimeout", "LogConfig", "Resources", "ShutdownDelay"];

/// Removes the sidecar tasks and ports that Nomad's servers inject. The node's mesh proxy replaces them.
pub(super) fn remove_sidecars(group: &mut TaskGroup) {
    let is_sidecar = |task: &Task| {
        let kind = task.others.get("Kind").and_then(Value::as_str).unwrap_or_default();
        ENVOY_TASK_KINDS.iter().any(|prefix| kind.starts_with(prefix))
    };
    group.tasks.iter_mut().for_each(|tasks| tasks.retain(|task| !is_sidecar(task)));
    let is_for_sidecar = |port: &Port| port.label.as_ref().is_some_and(|label| label.starts_with("connect-proxy-"));
    for ports in group.networks.iter_mut().flatten().flat_map(|network| &mut network.dynamic_ports) {
        ports.retain(|port| !is_for_sidecar(port));
    }
}

impl Reader {
    /// Adds what a service's `Connect` says. `task` is the one that the service names.
    pub(super) fn connect(&mut self, connect: Connect, task: Option<String>, service: &mut model::Service, path: &str) {
        let path = format!("{path}.Connect");
        if let Some(Value::Object(task)) = connect.sidecar_task {
            let is_significant =
                |name: &&String| !IGNORED_SIDECAR_TASK_KEYS.iter().any(|known| known.eq_ignore_ascii_case(name));
            let names: Vec<&str> = task.keys().filter(is_significant).map(String::as_str).collect();
            self.reject_unsupported(&format!("{path}.SidecarTask"), &names, &task);
        }
        match (connect.sidecar_service, connect.gateway, connect.native.unwrap_or(false)) {
            (Some(sidecar), None, _) => {
                let path = format!("{path}.SidecarService");
                let port_label = self.label(sidecar.port, format!("{path}.Port"));
                let proxy = self.proxy(sidecar.proxy.unwrap_or_default(), &format!("{path}.Proxy"));
                // Nomad's servers turn an exposed check into an exposed path, and point the check at its port.
                for check in &mut service.checks {
                    check.expose &=
                        proxy.expose.iter().all(|path| check.port_label.as_ref() != Some(&path.listener_port));
                }
                service.connect = Some(model::Connect { port_label, ..proxy });
            }
            (None, Some(gateway), false) => {
                service.gateway = self.gateway(gateway, &format!("{path}.Gateway")).map(Box::new);
            }
            (None, None, true) => service.native = Some(NativeService { task }),
            (None, None, false) => self.missing(format!("{path}.SidecarService")),
            _ => self.invalid(&path, "a gateway can neither be native nor have a sidecar; remove one"),
        }
    }

    fn gateway(&mut self, gateway: ConnectGateway, path: &str) -> Option<model::Gateway> {
        let (kind, entry, field) = match (gateway.ingress, gateway.terminating, gateway.mesh) {
            (Some(entry), None, None) => (GatewayKind::Ingress, entry, "Ingress"),
            (None, Some(entry), None) => (GatewayKind::Terminating, entry, "Terminating"),
            (.., mesh) => {
                match mesh {
                    Some(_) => self.unsupported(format!("{path}.Mesh")),
                    None => self.invalid(path, "must be either an ingress or a terminating gateway"),
                }
                return None;
            }
        };
        Some(model::Gateway {
            kind,
            entry: self.mesh_block(&entry, kind.schema(), &format!("{path}.{field}")),
            proxy: self.mesh_block(&gateway.proxy.unwrap_or_default(), schema::GATEWAY_PROXY, &format!("{path}.Proxy")),
        })
    }

    /// Clients send the paths as `Paths`, as `Path`, or as both.
    fn expose(&mut self, mut expose: UnknownFields, path: &str) -> Vec<ExposePath> {
        expose.retain(|_, value| !value.is_null());
        if let Some(older) = expose.remove("Path") {
            expose.entry("Paths").or_insert(older);
        }
        ExposePath::from_block(&self.mesh_block(&expose, schema::EXPOSE, path))
    }

    fn proxy(&mut self, proxy: ConnectProxy, path: &str) -> model::Connect {
        let upstreams = proxy.upstreams.unwrap_or_default().into_iter().enumerate();
        model::Connect {
            port_label: None,
            local_address: self.ip(proxy.local_service_address, &format!("{path}.LocalServiceAddress")),
            local_port: self.optional_port(proxy.local_service_port, &format!("{path}.LocalServicePort")),
            upstreams: upstreams
                .map(|(at, upstream)| self.upstream(upstream, &format!("{path}.Upstreams[{at}]")))
                .collect(),
            config: ProxyConfig::new(opaque_fields(&proxy.config.unwrap_or_default())),
            expose: self.expose(proxy.expose.or(proxy.expose_config).unwrap_or_default(), &format!("{path}.Expose")),
            transparent: proxy
                .transparent_proxy
                .map(|block| self.mesh_block(&block, schema::TRANSPARENT_PROXY, &format!("{path}.TransparentProxy"))),
        }
    }

    fn upstream(&mut self, upstream: Upstream, path: &str) -> model::Upstream {
        self.reject_unsupported(path, &UNSUPPORTED_UPSTREAM_FIELDS, &upstream.others);
        let gateway = upstream.mesh_gateway.and_then(|gateway| gateway.mode);
        if !matches!(gateway.as_deref(), None | Some("" | "none")) {
            self.unsupported(format!("{path}.MeshGateway"));
        }
        if !matches!(upstream.destination_type.as_deref(), None | Some("" | "service")) {
            self.unsupported(format!("{path}.DestinationType"));
        }
        let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        let namespace = non_empty(upstream.destination_namespace);
        if let Some(name) = &namespace {
            self.rule(&format!("{path}.DestinationNamespace"), namespace::check_name(name));
        }
        if upstream.local_bind_port.is_none() {
            self.missing(format!("{path}.LocalBindPort"));
        }
        model::Upstream {
            destination: self.text(upstream.destination_name, &format!("{path}.DestinationName")),
            namespace,
            datacenter: non_empty(upstream.datacenter),
            bind_address: self.ip(upstream.local_bind_address, &format!("{path}.LocalBindAddress")),
            bind_port: self.number(upstream.local_bind_port, 0, 1, u16::MAX.into(), &format!("{path}.LocalBindPort")),
            config: ProxyConfig::new(opaque_fields(&upstream.config.unwrap_or_default())),
        }
    }

    fn optional_port(&mut self, port: Option<i64>, path: &str) -> Option<u16> {
        let port = port.filter(|port| *port != 0)?;
        Some(self.number(Some(port), 1, 1, u16::MAX.into(), path))
    }

    fn ip(&mut self, text: Option<String>, path: &str) -> Option<IpAddr> {
        let text = text.filter(|text| !text.is_empty())?;
        let address = text.parse().ok();
        if address.is_none() {
            self.invalid(path, format!("invalid IP address {text:?}"));
        }
        address
    }
}

impl Connect {
    /// `None` if the service is not in the mesh.
    pub(super) fn of(service: &model::Service) -> Option<Self> {
        let native = service.native.as_ref().map(|_| Self { native: Some(true), ..Self::default() });
        let gateway =
            service.gateway.as_deref().map(|gateway| Self { gateway: Some(gateway.into()), ..Self::default() });
        service.connect.as_ref().map(Self::from).or(native).or(gateway)
    }
}

impl From<&model::Gateway> for ConnectGateway {
    fn from(gateway: &model::Gateway) -> Self {
        let entry = |kind| (gateway.kind == kind).then(|| block_to_json(&gateway.entry));
        Self {
            proxy: unless_empty(&gateway.proxy),
            ingress: entry(GatewayKind::Ingress),
            terminating: entry(GatewayKind::Terminating),
            ..Self::default()
        }
    }
}

fn unless_empty(fields: &Fields) -> Option<UnknownFields> {
    (!fields.is_empty()).then(|| block_to_json(fields))
}

impl From<&model::Connect> for Connect {
    fn from(connect: &model::Connect) -> Self {
        let proxy = ConnectProxy {
            local_service_address: connect.local_address.map(|address| address.to_string()),
            local_service_port: connect.local_port.map(i64::from),
            upstreams: Some(connect.upstreams.iter().map(Upstream::from).collect()),
            config: unless_empty(&connect.config.0),
            expose: (!connect.expose.is_empty()).then(|| block_to_json(&ExposePath::to_block(&connect.expose))),
            expose_config: None,
            transparent_proxy: connect.transparent.as_ref().map(block_to_json),
            others: UnknownFields::new(),
        };
        let sidecar_service = SidecarService {
            port: Some(connect.port_label.clone().unwrap_or_default()),
            proxy: Some(proxy),
            others: UnknownFields::new(),
        };
        Self { sidecar_service: Some(sidecar_service), ..Self::default() }
    }
}

impl From<&model::Upstream> for Upstream {
    fn from(upstream: &model::Upstream) -> Self {
        Self {
            destination_name: Some(upstream.destination.clone()),
            destination_namespace: Some(upstream.namespace.clone().unwrap_or_default()),
            destination_type: None,
            datacenter: Some(upstream.datacenter.clone().unwrap_or_default()),
            local_bind_address: Some(upstream.bind_address.map(|address| address.to_string()).unwrap_or_default()),
            local_bind_port: Some(i64::from(upstream.bind_port)),
            mesh_gateway: None,
            config: unless_empty(&upstream.config.0),
            others: UnknownFields::new(),
        }
    }
}
