//! Validation of the services and checks that programs register at an agent.

use crate::discovery::node_service::{NodeCheck, NodeService};
use crate::namespace;
use crate::service::validation::{SERVICE_BYTES_MAX, service_meta};
use crate::service::{balancing, egress};
use crate::validation::{Rule, ValidationError, invalid, name};

/// Maximum number of services that may be registered at one agent.
pub const NODE_SERVICES_MAX: usize = 1000;
/// Maximum number of node-level checks.
pub const NODE_CHECKS_MAX: usize = 64;
/// Maximum size of what describes a check, and of its output.
pub const CHECK_BYTES_MAX: usize = 4096;

/// Validates a service that a program registers at its agent.
pub fn node_service(service: &NodeService) -> Rule {
    // Consul's service names need not be valid in DNS.
    name(&service.service).map_err(|reason| ValidationError::new(format!("Name: {reason}")))?;
    if namespace::split(&service.service).1 != service.service {
        return invalid("Name: must not contain `@`, which separates the namespace");
    }
    if !(1..=256).contains(&service.id.len()) || service.id.chars().any(char::is_control) {
        return invalid("ID: must have 1 to 256 bytes and no control characters");
    }
    let tagged = service.tagged_addresses.iter().map(|(name, tagged)| (name, &tagged.address));
    let pairs = service.meta.iter().chain(tagged).flat_map(|(key, value)| [key, value]);
    let of_checks = service.checks.iter().flat_map(|check| [&check.id, &check.name, &check.notes, &check.output]);
    let bytes: usize = service.tags.iter().chain(pairs).chain(of_checks).map(String::len).sum();
    if bytes > SERVICE_BYTES_MAX {
        return invalid(format!("tags, meta and checks have {bytes} bytes; the limit is {SERVICE_BYTES_MAX}"));
    }
    if balancing::enforces_intentions(&service.meta) {
        return invalid("Meta: mesh.intentions is only supported for services of jobs");
    }
    if service.meta.contains_key(egress::KEY) {
        return invalid("Meta: mesh.egress is only supported for services of jobs");
    }
    service_meta(&service.meta)
}

/// Validates node-level checks.
pub fn node_checks(checks: &[NodeCheck]) -> Rule {
    if checks.len() > NODE_CHECKS_MAX {
        return invalid(format!("{} node checks exceed the limit of {NODE_CHECKS_MAX}", checks.len()));
    }
    checks.iter().try_for_each(node_check)
}

/// Validates a check that is not of an allocation's service.
pub fn node_check(check: &NodeCheck) -> Rule {
    let NodeCheck { id, name, kind, notes, output, health: _ } = check;
    if !(1..=256).contains(&id.len()) || id.chars().any(char::is_control) {
        return invalid("CheckID: must have 1 to 256 bytes and no control characters");
    }
    if name.len() + kind.len() + notes.len() > CHECK_BYTES_MAX || output.len() > CHECK_BYTES_MAX {
        invalid(format!("check `{id}`: name and notes, or the output, exceed the limit of {CHECK_BYTES_MAX} bytes"))
    } else {
        Ok(())
    }
}
