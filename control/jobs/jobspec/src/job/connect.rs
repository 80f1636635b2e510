//! The `connect` block, which adds a service to the service mesh.

use super::Reader;
use super::mesh_blocks::opaque_fields;
use crate::section::{BlockSchema, Section};
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::service::connect::schema::{self, Field, Fields};
use model::{Connect, ExposePath, Gateway, GatewayKind, NativeService, ProxyConfig, Service, Upstream};
use std::net::IpAddr;

pub(crate) const CONNECT: BlockSchema = BlockSchema {
    name: "connect",
    keys: &["native"],
    blocks: &["gateway", "sidecar_service", "sidecar_task"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const GATEWAY: BlockSchema = BlockSchema {
    name: "gateway",
    keys: &[],
    blocks: &["ingress", "proxy", "terminating"],
    unsupported: &["mesh"],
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
    keys: &["config", "local_service_address", "local_service_port"],
    blocks: &["config", "expose", "transparent_proxy", "upstreams"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const UPSTREAMS: BlockSchema = BlockSchema {
    name: "upstreams",
    keys: &[
        "config",
        "destination_name",
        "destination_namespace",
        "datacenter",
        "local_bind_address",
        "local_bind_port",
    ],
    blocks: &["config", "mesh_gateway"],
    unsupported: &["destination_peer", "local_bind_socket_mode", "local_bind_socket_path"],
    default_only: &[("destination_type", "service")],
};
pub(crate) const MESH_GATEWAY: BlockSchema =
    BlockSchema { name: "mesh_gateway", keys: &[], blocks: &[], unsupported: &[], default_only: &[("mode", "none")] };

/// The blocks that `model`'s table describes: the block around it, its name, its field in JSON, and its keys.
pub(crate) const MESH_BLOCKS: [(&str, &str, &str, &[Field]); 5] = [
    ("proxy", "expose", "Expose", schema::EXPOSE),
    ("proxy", "transparent_proxy", "TransparentProxy", schema::TRANSPARENT_PROXY),
    ("gateway", "proxy", "Proxy", schema::GATEWAY_PROXY),
    ("gateway", "ingress", "Ingress", schema::INGRESS),
    ("gateway", "terminating", "Terminating", schema::TERMINATING),
];

impl Reader<'_, '_, '_> {
    /// Adds what the `connect` block in a service's section says.
    pub(super) fn connect(&mut self, of_service: &Section<'_>, service: &mut Service) {
        let Some(block) = of_service.one("connect", self.source) else { return };
        let problems = self.source.problems.len();
        let section = self.section(&block.body, &CONNECT);
        if let Some(task) = section.one("sidecar_task", self.source) {
            self.section(&task.body, &SIDECAR_TASK);
        }
        let native = section.get("native").filter(|at| self.flag(Some(at), false));
        match (section.one("sidecar_service", self.source), section.one("gateway", self.source)) {
            (Some(sidecar), None) => {
                if let Some(at) = native {
                    self.source.warn(at, "key `native` has no effect beside `sidecar_service`", "remove one of them");
                }
                let section = self.section(&sidecar.body, &SIDECAR_SERVICE);
                let port_label = self.port_label(section.get("port"));
                service.connect = Some(Connect { port_label, ..self.proxy(&section) });
            }
            (None, Some(gateway)) if native.is_none() => service.gateway = self.gateway(gateway).map(Box::new),
            (None, None) if native.is_some() => {
                service.native = Some(NativeService { task: self.nonempty(of_service.get("task")) });
            }
            (None, None) if section.get("native").is_some() || self.source.problems.len() > problems => {}
            _ => {
                let message =
                    "`connect` needs one of a `sidecar_service` block, which may be empty, `gateway` and `native`";
                self.source.problem(&block.ident, message);
            }
        }
        for warning in service.connect_warnings() {
            self.source.warn(&block.ident, warning, "remove it");
        }
    }

    fn gateway(&mut self, block: &Block) -> Option<Gateway> {
        let problems = self.source.problems.len();
        let section = self.section(&block.body, &GATEWAY);
        let proxy = self.optional_mesh_block(&section, "proxy", schema::GATEWAY_PROXY).unwrap_or_default();
        let entry = |kind: GatewayKind| Some((kind, self.optional_mesh_block(&section, kind.as_str(), kind.schema())?));
        match GatewayKind::ALL.map(entry) {
            [Some((kind, entry)), None] | [None, Some((kind, entry))] => Some(Gateway { kind, entry, proxy }),
            _ if self.source.problems.len() > problems => None,
            _ => {
                self.source.problem(&block.ident, "`gateway` needs either an `ingress` or a `terminating` block");
                None
            }
        }
    }

    fn proxy(&mut self, sidecar: &Section<'_>) -> Connect {
        let Some(block) = sidecar.one("proxy", self.source) else { return Connect::default() };
        let section = self.section(&block.body, &PROXY);
        let upstreams: Vec<&Block> = section.all("upstreams").collect();
        Connect {
            port_label: None,
            local_address: self.address(section.get("local_service_address")),
            local_port: self.port(section.get("local_service_port")),
            upstreams: upstreams.into_iter().map(|block| self.upstream(block)).collect(),
            config: self.proxy_config(block, &section),
            expose: ExposePath::from_block(
                &self.optional_mesh_block(&section, "expose", schema::EXPOSE).unwrap_or_default(),
            ),
            transparent: self.optional_mesh_block(&section, "transparent_proxy", schema::TRANSPARENT_PROXY),
        }
    }

    fn optional_mesh_block(&mut self, section: &Section<'_>, name: &str, schema: &'static [Field]) -> Option<Fields> {
        let block = section.one(name, self.source)?;
        Some(self.mesh_block(block, schema))
    }

    fn proxy_config(&mut self, owner: &Block, section: &Section<'_>) -> ProxyConfig {
        let mut fields = section.get("config").map(|at| self.opaque_value(at)).unwrap_or_default();
        if let Some(block) = section.one("config", self.source) {
            fields.extend(opaque_fields(self.fields(&block.body)));
        }
        if fields.contains_key(ProxyConfig::METRICS_ADDRESS) {
            let hint = "remove it: each node's /v1/metrics has the service mesh's connection metrics";
            self.source.warn(&owner.ident, format!("key `{}` has no effect", ProxyConfig::METRICS_ADDRESS), hint);
        }
        ProxyConfig::new(fields)
    }

    fn upstream(&mut self, block: &Block) -> Upstream {
        let section = self.section(&block.body, &UPSTREAMS);
        if let Some(gateway) = section.one("mesh_gateway", self.source) {
            self.section(&gateway.body, &MESH_GATEWAY);
        }
        for key in ["destination_name", "local_bind_port"] {
            if section.get(key).is_none() {
                self.source.problem(&block.ident, format!("`upstreams` needs `{key}`"));
            }
        }
        Upstream {
            destination: self.shared_text(section.get("destination_name")).unwrap_or_default(),
            namespace: self.shared_text(section.get("destination_namespace")),
            datacenter: self.shared_text(section.get("datacenter")),
            bind_address: self.address(section.get("local_bind_address")),
            bind_port: self.number(section.get("local_bind_port"), 1, u64::from(u16::MAX), 0),
            config: self.proxy_config(block, &section),
        }
    }

    fn address(&mut self, at: Option<&Expression>) -> Option<IpAddr> {
        let text = self.shared_text(at)?;
        let address = text.parse().ok();
        if let (Some(at), None) = (at, address) {
            self.source.problem(at, format!("invalid IP address `{text}`; expected a value such as \"127.0.0.1\""));
        }
        address
    }
}
