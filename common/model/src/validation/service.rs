//! Validation of services and checks, whether a job declares them or they are registered at an agent.

use super::{
    ADDRESS_BYTES_MAX, CHECK_BYTES_MAX, NODE_CHECKS_MAX, Rule, SERVICE_BYTES_MAX, ValidationError, invalid, name,
};
use crate::job::environment::has_references;
use crate::namespace;
use crate::service::node_service::{NodeCheck, NodeService};
use crate::service::steering::Steering;
use crate::service::{AddressMode, Check, EVERY_PORT, Service, TaggedAddress, steering};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// What a service's own `address` means beside its `address_mode`: another mode, or an address to advertise.
pub fn service_address(text: &str, mode: AddressMode) -> Result<(AddressMode, Option<String>), ValidationError> {
    match text {
        // The node's own address needs no interpolation.
        "${attr.unique.network.ip-address}" => Ok((AddressMode::Host, None)),
        _ if mode != AddressMode::Auto => invalid(format!(
            "`address` requires address_mode = \"auto\", not \"{}\"; remove one of the two",
            mode.as_str()
        )),
        _ if has_references(text) && text.len() <= ADDRESS_BYTES_MAX
            || text.parse::<IpAddr>().is_ok()
            || super::is_host_name(text) =>
        {
            Ok((mode, Some(text.to_owned())))
        }
        _ => invalid(format!(
            "invalid address `{text}`: expected an IP address, a host name, or a reference such as \
             `${{attr.unique.platform.aws.public-ipv4}}`"
        )),
    }
}

/// Refuses a warning threshold above the critical one, as a check warns only on its way to critical.
pub fn thresholds(check: &Check) -> Rule {
    let (warning, critical) = (check.failures_before_warning, check.failures_before_critical);
    if warning > critical {
        invalid(format!("failures_before_warning = {warning} exceeds failures_before_critical = {critical}"))
    } else {
        Ok(())
    }
}

/// Validates the meta keys of a service that have a meaning: `service_meta`, and those for the data path.
pub fn service_meta(meta: &BTreeMap<String, String>) -> Rule {
    Steering::parse(meta)?;
    requested_vip_port(meta).map(drop)
}

/// Limits the size of a service's tags and meta, including those for canaries, as every instance stores them, and
/// validates its tagged addresses.
pub fn service_tags_and_meta(service: &Service) -> Rule {
    let is_address = |text: &str| has_references(text) || TaggedAddress::parse(text, 0).is_some();
    if let Some((name, text)) = service.tagged_addresses.iter().find(|(_, text)| !is_address(text)) {
        return invalid(format!(
            "tagged_addresses: invalid address `{text}` for `{name}`: expected an IP address or a reference, with an \
             optional port"
        ));
    }
    let pairs = [&service.meta, &service.canary_meta, &service.tagged_addresses].into_iter().flatten();
    let meta = pairs.flat_map(|(key, value)| [key, value]);
    let bytes: usize =
        service.tags.iter().chain(service.canary_tags.iter().flatten()).chain(meta).map(String::len).sum();
    match bytes {
        ..=SERVICE_BYTES_MAX => Ok(()),
        _ => invalid(format!("tags and meta have {bytes} bytes; the limit is {SERVICE_BYTES_MAX}")),
    }
}

/// The port of the virtual address that a service's meta asks for, if any.
pub fn requested_vip_port(meta: &BTreeMap<String, String>) -> Result<Option<u16>, ValidationError> {
    match meta.get("vip_port").map(|text| (text.as_str(), text.parse::<u16>())) {
        None => Ok(None),
        Some(("any", _)) => Ok(Some(EVERY_PORT)),
        Some((_, Ok(port @ 1..))) => Ok(Some(port)),
        Some((text, _)) => invalid(format!("invalid vip_port `{text}`: expected a port from 1 to 65535, or \"any\"")),
    }
}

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
    if steering::enforces_intentions(&service.meta) {
        return invalid("Meta: mesh.intentions is only supported for services of jobs");
    }
    if service.meta.contains_key(crate::service::egress::KEY) {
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
