//! The `connect` block, which adds a service to the service mesh.

use super::Reader;
use crate::section::{BlockSchema, Section};
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::{Connect, Upstream};
use std::net::IpAddr;

pub(crate) const CONNECT: BlockSchema = BlockSchema {
    name: "connect",
    keys: &[],
    blocks: &["sidecar_service", "sidecar_task"],
    unsupported: &["gateway"],
    default_only: &[],
};
pub(crate) const SIDECAR_SERVICE: BlockSchema =
    BlockSchema { name: "sidecar_service", keys: &["port"], blocks: &["proxy"], unsupported: &[], default_only: &[] };
/// The node's service mesh proxy replaces this task, so keys that would change its program are unsupported.
pub(crate) const SIDECAR_TASK: BlockSchema = BlockSchema {
    name: "sidecar_task",
    keys: &[],
    blocks: &[],
    unsupported: &["config", "driver", "env", "identity", "meta", "name", "user", "volume_mount"],
    default_only: &[],
};
pub(crate) const PROXY: BlockSchema = BlockSchema {
    name: "proxy",
    keys: &["local_service_address", "local_service_port"],
    blocks: &["config", "upstreams"],
    unsupported: &["expose", "transparent_proxy"],
    default_only: &[],
};
/// Envoy settings. Those that would change how traffic is handled are unsupported.
pub(crate) const PROXY_CONFIG: BlockSchema = BlockSchema {
    name: "proxy's config",
    keys: &[],
    blocks: &[],
    unsupported: &["local_connect_timeout_ms", "local_request_timeout_ms", "max_inbound_connections", "protocol"],
    default_only: &[],
};
pub(crate) const UPSTREAMS: BlockSchema = BlockSchema {
    name: "upstreams",
    keys: &["destination_name", "destination_namespace", "datacenter", "local_bind_address", "local_bind_port"],
    blocks: &["mesh_gateway"],
    unsupported: &["config", "destination_peer", "local_bind_socket_mode", "local_bind_socket_path"],
    default_only: &[("destination_type", "service")],
};
pub(crate) const MESH_GATEWAY: BlockSchema =
    BlockSchema { name: "mesh_gateway", keys: &[], blocks: &[], unsupported: &[], default_only: &[("mode", "none")] };

impl Reader<'_, '_, '_> {
    pub(super) fn connect(&mut self, service: &Section<'_>) -> Option<Connect> {
        let block = service.one("connect", self.source)?;
        let problems = self.source.problems.len();
        let section = Section::read(&block.body, &CONNECT, self.source);
        let is_of_known_kind = self.source.problems.len() == problems;
        if let Some(task) = section.one("sidecar_task", self.source) {
            Section::read(&task.body, &SIDECAR_TASK, self.source);
        }
        let Some(sidecar) = section.one("sidecar_service", self.source) else {
            // With `native` or a gateway, no sidecar is expected. A native service is served as if it had no `connect`
            // block: it gets no certificates, and upstreams do not reach it.
            let is_native = block.body.has_attribute("native");
            if is_of_known_kind && !is_native {
                self.source.problem(&block.ident, "`connect` needs a `sidecar_service` block; it may be empty");
            }
            return None;
        };
        let section = Section::read(&sidecar.body, &SIDECAR_SERVICE, self.source);
        let port_label = self.port_label(section.get("port"));
        Some(Connect { port_label, ..self.proxy(&section) })
    }

    fn proxy(&mut self, sidecar: &Section<'_>) -> Connect {
        let Some(block) = sidecar.one("proxy", self.source) else { return Connect::default() };
        let section = Section::read(&block.body, &PROXY, self.source);
        if let Some(config) = section.one("config", self.source) {
            Section::read(&config.body, &PROXY_CONFIG, self.source);
        }
        let upstreams: Vec<&Block> = section.all("upstreams").collect();
        Connect {
            port_label: None,
            local_address: self.address(section.get("local_service_address")),
            local_port: self.optional_port(section.get("local_service_port")),
            upstreams: upstreams.into_iter().map(|block| self.upstream(block)).collect(),
        }
    }

    fn upstream(&mut self, block: &Block) -> Upstream {
        let section = Section::read(&block.body, &UPSTREAMS, self.source);
        if let Some(gateway) = section.one("mesh_gateway", self.source) {
            Section::read(&gateway.body, &MESH_GATEWAY, self.source);
        }
        for key in ["destination_name", "local_bind_port"] {
            if section.get(key).is_none() {
                self.source.problem(&block.ident, format!("`upstreams` needs `{key}`"));
            }
        }
        let some = |text: Option<String>| text.filter(|text| !text.is_empty());
        Upstream {
            destination: self.text(section.get("destination_name")).unwrap_or_default(),
            namespace: some(self.text(section.get("destination_namespace"))),
            datacenter: some(self.text(section.get("datacenter"))),
            bind_address: self.address(section.get("local_bind_address")),
            bind_port: self.optional_port(section.get("local_bind_port")).unwrap_or_default(),
        }
    }

    fn optional_port(&mut self, at: Option<&Expression>) -> Option<u16> {
        at.map(|at| self.number(Some(at), 1, u64::from(u16::MAX), 1))
    }

    fn address(&mut self, at: Option<&Expression>) -> Option<IpAddr> {
        let text = self.text(at)?;
        let address = text.parse().ok();
        if let (Some(at), None) = (at, address) {
            self.source.problem(at, format!("invalid IP address `{text}`; expected a value such as \"127.0.0.1\""));
        }
        address
    }
}
