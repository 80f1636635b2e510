//! The health that an alias check mirrors. No I/O.

use consul_api::{NodeSummary, parse_status};
use model::Health;

/// The health of an alias check's target. The passing output is Consul's.
#[derive(Clone, Debug, PartialEq)]
pub struct AliasHealth {
    pub health: Health,
    pub output: String,
}

impl Default for AliasHealth {
    fn default() -> Self {
        Self { health: Health::Passing, output: "All checks passing.".to_owned() }
    }
}

impl AliasHealth {
    pub fn failing(check: &str, output: &str) -> Self {
        Self::critical(format!("check \"{check}\" is failing: {output}"))
    }

    pub fn critical(output: String) -> Self {
        Self { health: Health::Critical, output }
    }

    /// The health of another node, or of its service with this id, from what the servers list for that node.
    pub fn of_remote(node: &NodeSummary, service_id: &str) -> Self {
        if !service_id.is_empty() && node.services.iter().all(|service| service.id != service_id) {
            return Self::critical(format!("service {service_id} is not registered on node {}", node.node.node));
        }
        let applying = node.checks.iter().filter(|check| check.service_id.is_empty() || check.service_id == service_id);
        let rated = applying.map(|check| (parse_status(&check.status).unwrap_or(Health::Critical), check));
        match rated.filter(|(health, _)| *health != Health::Passing).max_by_key(|(health, _)| *health) {
            Some((health, check)) => Self { health, ..Self::failing(&check.name, &check.output) },
            None => Self::default(),
        }
    }
}
