//! The `connect` block, by which a service takes part in the service mesh. Names are Nomad's and Consul's.

mod gateway;
mod proxy;
pub mod schema;

pub use gateway::{Gateway, GatewayKind};
pub use proxy::{ExposePath, ProxyConfig, ProxyProtocol, ProxySettings, ProxySide};

use crate::namespace::key;
use crate::service::Service;
use crate::service::balancing::Balancing;
use crate::service::connect::schema::Fields;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The wildcard that matches every service in an intention or a gateway.
pub const ANY: &str = "*";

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
    /// The `transparent_proxy` block, with the keys of [`crate::service::connect::schema::TRANSPARENT_PROXY`].
    pub transparent: Option<Fields>,
}

/// How an instance takes part in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ConnectMode {
    /// The mesh proxy accepts connections for the instance at its `connect_port`, if it has one.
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

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct NativeService {
    /// The service's `task`.
    pub task: Option<String>,
}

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
    pub fn with_connect(&self, balancing: Balancing) -> Balancing {
        let connect = match &self.connect {
            Some(sidecar) if sidecar.transparent.is_some() => ConnectMode::Transparent,
            _ if self.native.is_some() => ConnectMode::Native,
            _ => ConnectMode::Proxy,
        };
        let protocol = self.connect.as_ref().and_then(|sidecar| sidecar.config.settings(ProxySide::Inbound).protocol);
        Balancing { connect, protocol, ..balancing }
    }

    /// One line for each key in the `connect` block that is stored without effect.
    pub fn connect_warnings(&self) -> BTreeSet<String> {
        let mut blocks = Vec::new();
        let mut configs = Vec::new();
        if let Some(sidecar) = &self.connect {
            if let Some(block) = &sidecar.transparent {
                blocks.push(("transparent_proxy", block, schema::TRANSPARENT_PROXY));
            }
            configs.push(("proxy", &sidecar.config, ProxySide::Inbound));
            for upstream in &sidecar.upstreams {
                configs.push(("upstreams", &upstream.config, ProxySide::Upstream));
            }
        }
        if let Some(Gateway { kind, entry, proxy }) = self.gateway.as_deref() {
            blocks.extend([("gateway", entry, kind.schema()), ("gateway", proxy, schema::GATEWAY_PROXY)]);
        }

        let mut warnings = BTreeSet::new();
        for (name, block, keys) in blocks {
            for field in schema::ignored_fields(block, keys) {
                warnings.insert(format!("`{}` of `{name}` has no effect: {}", field.hcl, field.ignored.unwrap_or("")));
            }
        }
        for (name, config, side) in configs {
            let known = side.keys().collect::<Vec<_>>().join(", ");
            for key in config.ignored_keys(side) {
                warnings.insert(format!("`{key}` in the `config` of `{name}` has no effect: only these do: {known}"));
            }
        }
        warnings
    }
}
