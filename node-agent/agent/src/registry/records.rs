//! The registry's format in the state file: one JSON record for each service with its checks, and one for the node.
//!
//! Earlier releases stored everything in a single document. It is read if it is there, and the first write replaces it.

use super::hostnames::HostName;
use super::state::{ActiveCheck, NODE, State};
use consul_api::{CheckRegistration, ServiceRegistration};
use model::CheckState;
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
    let checks: Vec<StoredCheck> = state.checks_of(owner).map(StoredCheck::of).collect();
    let record = match state.services().get(owner) {
        Some(registered) => Record {
            service: Some(registered.request.clone()),
            name: registered.name.clone(),
            maintenance: registered.maintenance.clone(),
            checks,
        },
        None if owner == NODE && (state.maintenance().is_some() || !checks.is_empty()) => {
            Record { maintenance: state.maintenance().cloned(), checks, ..Record::default() }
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
        let (id, name) = (request.id.clone(), names.remove(&request.id));
        records.insert(id, Record { service: Some(request), name, maintenance, checks: Vec::new() });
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
