//! `ingress-gateway` and `terminating-gateway`.

use super::headers::HeaderModifiers;
use super::{or_default, typed};
use crate::error::{EntryError, each, require};
use crate::protocol::{self, Protocol};
use model::namespace::{key, split};
use model::service::connect::ANY;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressGateway {
    pub tls: bool,
    pub listeners: Vec<IngressListener>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressListener {
    pub port: u16,
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// Set by the listener or by its gateway.
    pub tls: bool,
    /// For TCP, exactly one.
    pub services: Vec<IngressService>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IngressService {
    /// The name `*` stands for all services of the namespace that have the listener's protocol.
    #[serde(rename = "Name")]
    pub service: String,
    /// If there are none, `<name>.ingress.*`.
    pub hosts: Vec<String>,
    pub request_headers: HeaderModifiers,
    pub response_headers: HeaderModifiers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminatingGateway {
    pub services: Vec<LinkedService>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LinkedService {
    /// The name `*` stands for all services of the namespace.
    #[serde(rename = "Name")]
    pub service: String,
    #[serde(rename = "CAFile")]
    pub ca_file: Option<String>,
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    #[serde(rename = "SNI")]
    pub sni: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GatewaySpec {
    #[serde(rename = "TLS")]
    tls: Tls,
    #[serde(deserialize_with = "or_default")]
    listeners: Vec<ListenerSpec>,
    #[serde(deserialize_with = "or_default")]
    services: Vec<InNamespace<LinkedService>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListenerSpec {
    port: u16,
    #[serde(with = "protocol")]
    protocol: Protocol,
    #[serde(rename = "TLS")]
    tls: Tls,
    services: Vec<InNamespace<IngressService>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Tls {
    enabled: bool,
}

/// A service as written: by its name, not yet by its key.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InNamespace<T> {
    namespace: Option<String>,
    #[serde(flatten)]
    named: T,
}

impl<T> InNamespace<T> {
    fn key(&self, gateways_namespace: &str, name: &str) -> String {
        key(self.namespace.as_deref().unwrap_or(gateways_namespace), name).into_owned()
    }
}

impl IngressGateway {
    pub(super) fn read(namespace: &str, canonical: &Value) -> Result<Self, EntryError> {
        let GatewaySpec { tls: Tls { enabled: tls }, listeners, .. } = typed(canonical)?;
        let service = |one: InNamespace<IngressService>| IngressService {
            service: one.key(namespace, &one.named.service),
            ..one.named
        };
        let listeners = listeners.into_iter().map(|listener| IngressListener {
            port: listener.port,
            protocol: listener.protocol,
            tls: tls || listener.tls.enabled,
            services: listener.services.into_iter().map(service).collect(),
        });
        Ok(Self { tls, listeners: listeners.collect() })
    }

    pub(super) fn check(&self) -> Result<(), EntryError> {
        let mut ports = BTreeSet::new();
        each("Listeners", &self.listeners, |at, listener| {
            require(listener.port != 0, &format!("{at}.Port"), "is required")?;
            require(ports.insert(listener.port), &format!("{at}.Port"), "is declared on two listeners; merge them")?;
            listener.check(&format!("{at}.Services"))
        })
    }
}

impl IngressListener {
    fn check(&self, at: &str) -> Result<(), EntryError> {
        const NEEDS_HTTP: &str = "needs a listener with the Protocol http, http2 or grpc";
        let is_http = self.protocol.is_http();
        require(!self.services.is_empty(), at, "no service declared for the listener; add one")?;
        require(is_http || self.services.len() == 1, at, &format!("more than one service {NEEDS_HTTP}"))?;
        let mut services = BTreeSet::new();
        let mut hosts = BTreeSet::new();
        each(at, &self.services, |at, service| {
            check_listed_once(&service.service, &mut services, at)?;
            let is_wildcard = split(&service.service).1 == ANY;
            require(is_http || !is_wildcard, &format!("{at}.Name"), &format!("`*` {NEEDS_HTTP}"))?;
            require(is_http || service.request_headers.is_empty(), &format!("{at}.RequestHeaders"), NEEDS_HTTP)?;
            require(is_http || service.response_headers.is_empty(), &format!("{at}.ResponseHeaders"), NEEDS_HTTP)?;
            each(&format!("{at}.Hosts"), &service.hosts, |at, host| {
                require(is_http, at, NEEDS_HTTP)?;
                require(!is_wildcard, at, "cannot be set for the service `*`; name the service")?;
                require(!self.tls || host != ANY, at, "`*` cannot be in a certificate; name the host")?;
                require(hosts.insert(host.to_ascii_lowercase()), at, "occurs twice in the listener; remove one")
            })
        })
    }
}

impl TerminatingGateway {
    /// How the gateway reaches the service, if it does.
    pub fn link(&self, service: &str) -> Option<&LinkedService> {
        let find = |wanted: &str| self.services.iter().find(|linked| linked.service == wanted);
        find(service).or_else(|| find(&key(split(service).0, ANY)))
    }

    pub(super) fn read(namespace: &str, canonical: &Value) -> Result<Self, EntryError> {
        let linked = typed::<GatewaySpec>(canonical)?.services.into_iter();
        let services = linked.map(|one| LinkedService { service: one.key(namespace, &one.named.service), ..one.named });
        Ok(Self { services: services.collect() })
    }

    pub(super) fn check(&self) -> Result<(), EntryError> {
        let mut services = BTreeSet::new();
        each("Services", &self.services, |at, linked| {
            check_listed_once(&linked.service, &mut services, at)?;
            let has_certificate = linked.cert_file.is_some();
            require(has_certificate == linked.key_file.is_some(), at, "needs CertFile and KeyFile together")?;
            let wants_tls = has_certificate || linked.sni.is_some();
            require(!wants_tls || linked.ca_file.is_some(), &format!("{at}.CAFile"), "is required for TLS")
        })
    }
}

fn check_listed_once<'a>(service: &'a str, seen: &mut BTreeSet<&'a str>, at: &str) -> Result<(), EntryError> {
    let field = format!("{at}.Name");
    require(!split(service).1.is_empty(), &field, "is required")?;
    require(seen.insert(service), &field, "is listed twice; merge the two")
}
