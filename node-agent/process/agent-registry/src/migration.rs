//! Converts the single document in which release 0.1.0 stored all registrations. Nothing else knows that format.

use crate::hostnames::HostName;
use crate::records::{Record, StoredCheck};
use crate::state::NODE;
use agent_core::node::store::{Store, StoreError};
use consul_api::ServiceRegistration;
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Deserialize)]
struct Document {
    services: Vec<(ServiceRegistration, Option<String>)>,
    checks: Vec<StoredCheck>,
    /// By service id.
    #[serde(default)]
    names: BTreeMap<String, HostName>,
    #[serde(default)]
    maintenance: Option<String>,
}

/// Replaces the document, if there is one, by records. It is newer than any record, because every write removes it.
pub fn run(store: &Store) -> Result<(), StoreError> {
    let Some(bytes) = store.legacy_registrations()? else { return Ok(()) };
    let Some(document) = crate::parsed(serde_json::from_slice(&bytes)) else { return Ok(()) };

    let mut changes: BTreeMap<String, Option<Vec<u8>>> = BTreeMap::new();
    changes.extend(store.registrations()?.into_keys().map(|owner| (owner, None)));
    for (owner, record) in records_of(document) {
        changes.insert(owner, Some(record.to_json()));
    }
    store.change_registrations(&Vec::from_iter(changes))
}

fn records_of(Document { services, checks, mut names, maintenance }: Document) -> BTreeMap<String, Record> {
    let mut records = BTreeMap::from([(NODE.to_owned(), Record { maintenance, ..Record::default() })]);
    for (request, maintenance) in services {
        let id = request.id.clone();
        let name = names.remove(&id);
        records.insert(id, Record { service: Some(request), name, maintenance, ..Record::default() });
    }
    for check in checks {
        if let Some(record) = records.get_mut(&check.request.service_id) {
            record.checks.push(check);
        }
    }
    records
}
