//! Subsets: the instances of a service that a filter selects.

use crate::error::{EntryError, invalid, quoted};
use bexpr::Filter;
use model::Instance;
use model::namespace::split;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

/// The fields of Consul's `/v1/health/service` that nodes know. `*` is any key.
const SELECTORS: [&str; 11] = [
    "Service.Meta",
    "Service.Meta.*",
    "Service.Tags",
    "Service.Service",
    "Service.Address",
    "Service.Port",
    "Node.Meta",
    "Node.Meta.*",
    "Node.Node",
    "Node.ID",
    "Node.Datacenter",
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    pub name: String,
    /// Empty selects all instances.
    pub filter: String,
    /// Instances with a warning do not count.
    pub only_passing: bool,
}

pub(crate) fn check_filter(text: &str, at: &str) -> Result<(), EntryError> {
    if text.trim().is_empty() {
        return Ok(());
    }
    let filter = Filter::parse(text).or_else(|error| invalid(at, error.to_string()))?;
    for selector in filter.selectors() {
        if !SELECTORS.iter().any(|pattern| selector_matches(pattern, selector)) {
            let selector = quoted(&selector.join("."));
            return invalid(at, format!("selector {selector} is not supported; use {}", SELECTORS.join(", ")));
        }
    }
    Ok(())
}

/// A `*` in the dotted `pattern` stands for any one name.
fn selector_matches(pattern: &str, selector: &[String]) -> bool {
    let parts: Vec<&str> = pattern.split('.').collect();
    parts.len() == selector.len() && parts.iter().zip(selector).all(|(part, name)| part == name || *part == "*")
}

/// A filter that cannot be evaluated selects nothing.
pub(crate) fn selects(filter: &Filter, instance: &Instance, node_meta: Option<&BTreeMap<String, String>>) -> bool {
    let row = json!({
        "Service": {
            "Service": split(&instance.service).1,
            "Meta": instance.meta,
            "Tags": instance.tags,
            "Address": instance.address,
            "Port": instance.port,
        },
        "Node": {
            "ID": instance.node_id.to_string(),
            "Node": instance.node_name,
            "Datacenter": instance.datacenter,
            "Meta": node_meta,
        },
    });
    filter.keep(vec![row]).is_ok_and(|kept| !kept.is_empty())
}
