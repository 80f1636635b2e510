//! The fields that are acted on, typed, and the rules between the fields of one entry.
//!
//! These types are read from canonical JSON and ignore unknown fields, so a node reads what a newer server has stored.

pub(crate) mod defaults;
pub(crate) mod exports;
pub(crate) mod gateways;
pub(crate) mod headers;
pub(crate) mod intentions;
pub(crate) mod resolver;
pub(crate) mod router;
pub(crate) mod splitter;

use crate::error::EntryError;
use crate::kind::Kind;
use model::namespace::{key, split};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

#[derive(Debug)]
pub(crate) enum Spec {
    Mesh(defaults::Mesh),
    Defaults(Box<defaults::Defaults>),
    Resolver(Box<resolver::Resolver>),
    Splitter(splitter::Splitter),
    Router(router::Router),
    Intentions(intentions::Intentions),
    Ingress(gateways::IngressGateway),
    Terminating(gateways::TerminatingGateway),
    Exports(exports::Exports),
}

/// Where an entry sends traffic. What it leaves out stays as it was.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Reference {
    pub service: Option<String>,
    pub service_subset: Option<String>,
    pub namespace: Option<String>,
    pub datacenter: Option<String>,
    /// Another region.
    pub peer: Option<String>,
}

impl Spec {
    pub(crate) fn read(kind: Kind, namespace: &str, canonical: &Value) -> Result<Self, EntryError> {
        Ok(match kind {
            Kind::Mesh => Self::Mesh(typed(canonical)?),
            Kind::ProxyDefaults | Kind::ServiceDefaults => Self::Defaults(typed(canonical)?),
            Kind::ServiceResolver => Self::Resolver(typed(canonical)?),
            Kind::ServiceSplitter => Self::Splitter(typed(canonical)?),
            Kind::ServiceRouter => Self::Router(typed(canonical)?),
            Kind::ServiceIntentions => Self::Intentions(intentions::Intentions::read(namespace, canonical)?),
            Kind::IngressGateway => Self::Ingress(gateways::IngressGateway::read(namespace, canonical)?),
            Kind::TerminatingGateway => Self::Terminating(gateways::TerminatingGateway::read(namespace, canonical)?),
            Kind::ExportedServices => Self::Exports(typed::<exports::Exports>(canonical)?.indexed()),
        })
    }

    /// `service` is the entry's key.
    pub(crate) fn check(&self, service: &str) -> Result<(), EntryError> {
        match self {
            Self::Mesh(_) => Ok(()),
            Self::Defaults(defaults) => defaults.check(service),
            Self::Resolver(resolver) => resolver.check(service),
            Self::Splitter(splitter) => splitter.check(service),
            Self::Router(router) => router.check(),
            Self::Intentions(intentions) => intentions.check(service),
            Self::Ingress(gateway) => gateway.check(),
            Self::Terminating(gateway) => gateway.check(),
            Self::Exports(exports) => exports.check(),
        }
    }
}

impl Reference {
    /// The service that it means in an entry of the service `own`.
    pub(crate) fn service_key(&self, own: &str) -> String {
        let (namespace, name) = split(own);
        key(self.namespace.as_deref().unwrap_or(namespace), self.service.as_deref().unwrap_or(name)).into_owned()
    }
}

pub(crate) fn typed<T: DeserializeOwned>(canonical: &Value) -> Result<T, EntryError> {
    T::deserialize(canonical).map_err(|error| EntryError::Unreadable(error.to_string()))
}

/// For the fields that Consul shows as `null` when they are empty.
fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}
