//! `exported-services`: which services other regions may see and reach.

use crate::error::{EntryError, each, invalid, require};
use model::namespace::{DEFAULT, split};
use model::service::connect::ANY;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Exports {
    services: Vec<Exported>,
    /// The regions by namespace and name, because gateways ask for every connection.
    #[serde(skip)]
    regions: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Exported {
    name: String,
    namespace: Option<String>,
    consumers: Vec<Consumer>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Consumer {
    peer: String,
}

impl Exports {
    pub(super) fn indexed(mut self) -> Self {
        for service in &self.services {
            let of_namespace = self.regions.entry(service.namespace.as_deref().unwrap_or(DEFAULT).to_owned());
            let regions = of_namespace.or_default().entry(service.name.clone()).or_default();
            regions.extend(service.consumers.iter().map(|consumer| consumer.peer.clone()));
        }
        self
    }

    pub(crate) fn has(&self, service: &str, region: &str) -> bool {
        let (namespace, name) = split(service);
        let mut listed = [name, ANY].into_iter().filter_map(|name| self.regions.get(namespace)?.get(name));
        listed.any(|regions| regions.contains(region) || regions.contains(ANY))
    }

    pub(super) fn check(&self) -> Result<(), EntryError> {
        each("Services", &self.services, |at, service| {
            if service.name != ANY {
                let field = format!("{at}.Name");
                model::validation::service_name(&service.name).or_else(|reason| invalid(field, reason.as_str()))?;
            }
            let field = format!("{at}.Consumers");
            require(!service.consumers.is_empty(), &field, "at least one is required; or remove the service")?;
            each(&field, &service.consumers, |at, consumer| {
                require(!consumer.peer.is_empty(), at, "needs Peer: the name of a region, or `*` for all")
            })
        })
    }
}
