//! The registry's format in the state file: one JSON record for each service with its checks, and one for the node.

use super::hostnames::HostName;
use super::state::{ActiveCheck, NODE, RegisteredService, Source, State};
use consul_api::{CheckRegistration, ServiceRegistration, parse_status};
use model::{CheckState, Health, Timestamp};
use serde::{Deserialize, Serialize};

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
    Some(record.to_json())
}

impl Record {
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("maps with text keys serialize to JSON")
    }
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
