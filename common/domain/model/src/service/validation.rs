//! Rules for services and checks that apply whether a job declares them or a program registers them at an agent.

use crate::service::EVERY_PORT;
use crate::service::balancing::Balancing;
use crate::service::check::Check;
use crate::validation::{Rule, ValidationError, invalid};
use std::collections::BTreeMap;
use std::time::Duration;

pub const CHECK_TIME_MIN: Duration = Duration::from_secs(1);
/// Maximum size of a service's tags, meta and checks.
pub const SERVICE_BYTES_MAX: usize = 64 * 1024;

/// Refuses a warning threshold above the critical one, as a check warns only on its way to critical.
pub fn thresholds(check: &Check) -> Rule {
    let warning = check.failures_before_warning;
    let critical = check.failures_before_critical;
    if warning > critical {
        invalid(format!("failures_before_warning = {warning} exceeds failures_before_critical = {critical}"))
    } else {
        Ok(())
    }
}

/// Validates the meta keys of a service that have a meaning: `service_meta`, and those for the data path.
pub fn service_meta(meta: &BTreeMap<String, String>) -> Rule {
    Balancing::parse(meta)?;
    requested_vip_port(meta).map(drop)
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
