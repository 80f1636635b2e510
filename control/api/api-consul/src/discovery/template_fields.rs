//! The fields of instances that templates can show, but that the routing state does not carry to every node.

use api_core::views::instances::Registration;
use catalog::Catalog;
use model::{Instance, namespace};
use serde_json::{Value, json};

/// Free text of a check, which may quote the service's response or the headers that it is sent.
const PRIVATE_FIELDS: [&str; 3] = ["Output", "Notes", "Definition"];

pub fn registration(catalog: &Catalog, instance: &Instance) -> Value {
    let service = Registration::of(catalog, instance).to_service(consul_api::Style::Native);
    json!({ "Weights": service.weights, "TaggedAddresses": service.tagged_addresses })
}

/// The checks of the instance's node and its own, as a job in the namespace `reader` may see them.
pub fn checks(catalog: &Catalog, instance: &Instance, reader: &str) -> Value {
    let checks = Registration::of(catalog, instance).effective_checks();
    let mut checks: Vec<Value> = checks.iter().map(|check| json!(check)).collect();
    if namespace::split(&instance.service).0 != reader {
        for check in checks.iter_mut().filter_map(Value::as_object_mut) {
            check.retain(|field, _| !PRIVATE_FIELDS.contains(&field.as_str()));
        }
    }
    json!({ "Checks": checks })
}
