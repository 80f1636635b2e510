//! The `Connect` block of services.

use crate::job::{Connect, ConnectProxy, Port, SidecarService, Task, TaskGroup, UnknownFields, Upstream};
use crate::reader::Reader;
use model::namespace;
use serde_json::Value;
use std::net::IpAddr;

const UNSUPPORTED_CONNECT_FIELDS: [&str; 2] = ["Gateway", "Native"];
const UNSUPPORTED_PROXY_FIELDS: [&str; 4] = ["Config", "Expose", "ExposeConfig", "TransparentProxy"];
const UNSUPPORTED_UPSTREAM_FIELDS: [&str; 4] =
    ["Config", "DestinationPeer", "LocalBindSocketMode", "LocalBindSocketPath"];
/// Keys of `SidecarTask` that only tune the sidecar process. They are ignored, as the node's mesh proxy replaces it.
const IGNORED_SIDECAR_TASK_KEYS: [&str; 5] = ["KillSignal", "KillTimeout", "LogConfig", "Resources", "ShutdownDelay"];

/// Removes the sidecar tasks and ports that Nomad's servers inject. The node's mesh proxy replaces them.
pub(super) fn remove_sidecars(group: &mut TaskGroup) {
    let is_sidecar = |task: &Task| {
        task.others.get("Kind").and_then(Value::as_str).is_some_and(|kind| kind.starts_with("connect-proxy:"))
    };
    group.tasks.iter_mut().for_each(|tasks| tasks.retain(|task| !is_sidecar(task)));
    let is_for_sidecar = |port: &Port| port.label.as_ref().is_some_and(|label| label.starts_with("connect-proxy-"));
    for ports in group.networks.iter_mut().flatten().flat_map(|network| &mut network.dynamic_ports) {
        ports.retain(|port| !is_for_sidecar(port));
    }
}

impl Reader {
    pub(super) fn connect(&mut self, connect: Option<Connect>, path: &str) -> Option<model::Connect> {
        let connect = connect?;
        let path = format!("{path}.Connect");
        let problems = self.problems.len();
        self.reject_unsupported(&path, &UNSUPPORTED_CONNECT_FIELDS, &connect.others);
        let is_supported_kind = self.problems.len() == problems;
        if let Some(Value::Object(task)) = connect.sidecar_task {
            let is_significant =
                |name: &&String| !IGNORED_SIDECAR_TASK_KEYS.iter().any(|known| known.eq_ignore_ascii_case(name));
            let names: Vec<&str> = task.keys().filter(is_significant).map(String::as_str).collect();
            self.reject_unsupported(&format!("{path}.SidecarTask"), &names, &task);
        }
        let Some(sidecar) = connect.sidecar_service else {
            if is_supported_kind {
                self.missing(format!("{path}.SidecarService"));
            }
            return None;
        };
        let path = format!("{path}.SidecarService");
        let port_label = self.label(sidecar.port, format!("{path}.Port"));
        Some(model::Connect { port_label, ..self.proxy(sidecar.proxy.unwrap_or_default(), &format!("{path}.Proxy")) })
    }

    fn proxy(&mut self, proxy: ConnectProxy, path: &str) -> model::Connect {
        self.reject_unsupported(path, &UNSUPPORTED_PROXY_FIELDS, &proxy.others);
        let upstreams = proxy.upstreams.unwrap_or_default().into_iter().enumerate();
        model::Connect {
            port_label: None,
            local_address: self.ip(proxy.local_service_address, &format!("{path}.LocalServiceAddress")),
            local_port: self.optional_port(proxy.local_service_port, &format!("{path}.LocalServicePort")),
            upstreams: upstreams
                .map(|(at, upstream)| self.upstream(upstream, &format!("{path}.Upstreams[{at}]")))
                .collect(),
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
        model::Upstream {
            destination: self.text(upstream.destination_name, &format!("{path}.DestinationName")),
            namespace,
            datacenter: non_empty(upstream.datacenter),
            bind_address: self.ip(upstream.local_bind_address, &format!("{path}.LocalBindAddress")),
            bind_port: self.number(upstream.local_bind_port, 0, 1, u16::MAX.into(), &format!("{path}.LocalBindPort")),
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

impl From<&model::Connect> for Connect {
    fn from(connect: &model::Connect) -> Self {
        let proxy = ConnectProxy {
            local_service_address: connect.local_address.map(|address| address.to_string()),
            local_service_port: connect.local_port.map(i64::from),
            upstreams: Some(connect.upstreams.iter().map(Upstream::from).collect()),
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
            others: UnknownFields::new(),
        }
    }
}
