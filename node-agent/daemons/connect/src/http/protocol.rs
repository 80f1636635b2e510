//! What the agent and the mesh proxy tell each other about HTTP services and gateways.

use crate::protocol::Changes;
use mesh_config::{Chain, ConfigEntries, HeaderModifiers};
use metrics::Family;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpUpdate {
    /// `None`: unchanged.
    pub entries: Option<ConfigEntries>,
    pub services: Changes<HttpService>,
    /// Changes whenever new connections may be encrypted differently. `None`: unchanged.
    pub mesh_policy: Option<u64>,
}

/// A service whose requests are routed and balanced one by one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HttpService {
    pub chain: Chain,
    /// The instances of each of the chain's targets.
    pub instances: Vec<Vec<HttpInstance>>,
    /// Whether the service itself declares HTTP. Otherwise only the upstreams that say so are treated as HTTP.
    pub is_declared: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpInstance {
    pub address: SocketAddr,
    /// 0 unless it may get requests.
    pub weight: u16,
    pub datacenter: String,
    /// The port of the virtual address that leads to it.
    pub vip_port: Option<u16>,
    /// Whether it is only for upstreams that name its datacenter.
    #[serde(default)]
    pub named_only: bool,
}

/// Retries, ejections and failures of this node's requests: counts by the id of a chain's target, and by event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpEvents(pub BTreeMap<String, BTreeMap<String, u64>>);

impl HttpEvents {
    /// `None` if there have been no events.
    pub fn metric_family(&self) -> Option<Family> {
        let series = self.0.iter().flat_map(|(target, events)| {
            let labels = move |event: &String| vec![("target", target.clone()), ("event", event.clone())];
            events.iter().map(move |(event, count)| (labels(event), *count as f64))
        });
        let help = "Retries, ejections and failures of HTTP requests in the service mesh, by discovery chain target.";
        (!self.0.is_empty()).then(|| Family::counter("meshctl_connect_http_events_total", help).series(series))
    }
}

/// Forwards the requests for one path, without TLS and without intentions. Several may share a listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposedPath {
    pub listen: SocketAddr,
    pub path: String,
    pub to: SocketAddr,
    pub is_http2: bool,
}

/// A listener of an ingress gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayListener {
    pub listen: SocketAddr,
    /// The gateway's service, as which it connects.
    pub gateway: String,
    pub is_http: bool,
    pub has_tls: bool,
    /// Exactly one, unless it is HTTP.
    pub services: Vec<GatewayService>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayService {
    pub service: String,
    /// Names, which may begin with `*.` and end with a port, or `*`. Empty: `<name>.ingress.*`.
    pub hosts: Vec<String>,
    pub request_headers: HeaderModifiers,
    pub response_headers: HeaderModifiers,
}

/// A service outside the mesh, as a terminating gateway reaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct External {
    /// Host names or addresses, with ports.
    pub instances: Vec<(String, u16)>,
    /// With any of these four, the gateway uses TLS.
    pub ca_file: Option<String>,
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    pub sni: Option<String>,
    /// The gateway's directory, which is the root for the files.
    pub alloc_dir: PathBuf,
}
