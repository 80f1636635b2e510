//! The registry's format in the state file: one JSON record for each service with its checks, and one for the node.
//!
//! Earlier releases stored everything in a single document. It is read if it is there, and the first write replaces it.

use super::hostnames::HostName;
use super::state::{ActiveCheck, NODE, RegisteredService, Source, State};
use consul_api::{CheckRegistration, ServiceRegistration, parse_status};
use model::{CheckState, Health, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Default, Serialize, Deserialize)]
pub struct Record {
    /// `None` for the node.
    pub service: Option<ServiceRegistration>,
    /// Set if the service has a host name as its address.
    pub name: Option<HostName>,
    pub maintenance: Option<String>,
    pub checks: Vec<StoredCheck>,
    /// The service's address as it was given, if `service` has another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_address: Option<String>,
    /// Instead of `service`, if a configuration file defines it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defined: Option<DefinedService>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub defined_checks: Vec<DefinedCheck>,
}

/// A definition that the servers have admitted.
#[derive(Serialize, Deserialize)]
pub struct DefinedService {
    pub id: String,
    pub name: String,
}

/// The state of a check that a configuration file defines, without anything that could run it.
#[derive(Serialize, Deserialize)]
pub struct DefinedCheck {
    pub id: String,
    status: String,
    output: String,
    changed_at: u64,
}

#[derive(Serialize, Deserialize)]
pub struct StoredCheck {
    pub request: CheckRegistration,
    pub status: String,
    pub output: String,
    pub changed_at: u64,
}

#[derive(Deserialize)]
struct LegacyDocument {
    services: Vec<(ServiceRegistration, Option<String>)>,
    checks: Vec<StoredCheck>,
    /// By service id.
    #[serde(default)]
    names: BTreeMap<String, HostName>,
    #[serde(default)]
    maintenance: Option<String>,
}

/// The owner's record; `None` if there is nothing to store.
pub fn encode(state: &State, owner: &str) -> Option<Vec<u8>> {
    let from = |source| state.checks_of(owner).filter(move |check| check.source == source);
    let checks: Vec<StoredCheck> = from(Source::Api).map(StoredCheck::of).collect();
    let defined_checks: Vec<DefinedCheck> =
        from(Source::Definition { is_admitted: true }).map(DefinedCheck::of).collect();
    let has_checks = !checks.is_empty() || !defined_checks.is_empty();
    let record = Record { checks, defined_checks, ..Record::default() };
    let record = match state.services().get(owner) {
        Some(RegisteredService { source: Source::Definition { is_admitted: false }, .. }) => return None,
        Some(RegisteredService { source: Source::Definition { .. }, request, maintenance, .. }) => {
            let defined = DefinedService { id: request.id.clone(), name: request.name.clone() };
            Record { defined: Some(defined), maintenance: maintenance.clone(), ..record }
        }
        Some(RegisteredService { request, service, maintenance, name, source: Source::Api }) => {
            let given = service.verbatim.as_ref().map(|verbatim| verbatim.address.clone());
            Record {
                service: Some(request.clone()),
                given_address: given.filter(|given| *given != request.address),
                name: name.clone(),
                maintenance: maintenance.clone(),
                ..record
            }
        }
        None if owner == NODE && (state.maintenance().is_some() || has_checks) => {
            Record { maintenance: state.maintenance().cloned(), ..record }
        }
        None => return None,
    };
    Some(serde_json::to_vec(&record).expect("maps with text keys serialize to JSON"))
}

/// Converts the single document of earlier releases.
pub fn decode_legacy(bytes: &[u8]) -> Result<Vec<Record>, serde_json::Error> {
    let LegacyDocument { services, checks, mut names, maintenance } = serde_json::from_slice(bytes)?;
    let mut records = BTreeMap::from([(NODE.to_owned(), Record { maintenance, ..Record::default() })]);
    for (request, maintenance) in services {
        let id = request.id.clone();
        let name = names.remove(&request.id);
        records.insert(id, Record { service: Some(request), name, maintenance, ..Record::default() });
    }
    for check in checks {
        if let Some(record) = records.get_mut(&check.request.service_id) {
            record.checks.push(check);
        }
    }
    Ok(records.into_values().collect())
}

impl StoredCheck {
    fn of(check: &ActiveCheck) -> Self {
        let CheckState { health, output, changed_at } = check.run.state.clone();
        Self { request: check.request.clone(), status: health.as_str().to_owned(), output, changed_at: changed_at.0 }
    }
}

impl DefinedCheck {
    fn of(check: &ActiveCheck) -> Self {
        let StoredCheck { request, status, output, changed_at } = StoredCheck::of(check);
        Self { id: request.id, status, output, changed_at }
    }

    pub fn into_state(self) -> CheckState {
        check_state(&self.status, self.output, self.changed_at)
    }
}

pub fn check_state(status: &str, output: String, changed_at: u64) -> CheckState {
    CheckState { health: parse_status(status).unwrap_or(Health::Critical), output, changed_at: Timestamp(changed_at) }
}
