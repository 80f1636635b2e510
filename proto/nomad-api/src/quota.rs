//! Quotas in the JSON form of Nomad's API, where 0 means no limit and a negative number allows nothing.

use crate::job::UnknownFields;
use crate::reader::{Reader, ValidationErrors};
use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use cluster_state::Limits;
use model::validation;
use std::collections::BTreeMap;

/// A quota has one limit, for the region that stores it. Clients match a limit to its usage by a hash, which is derived
/// from this name.
const REGION: &str = "global";

nomad_struct!(QuotaSpec {
    name: String,
    description: String,
    limits: Vec<QuotaLimit>,
    create_index: u64,
    modify_index: u64,
});
nomad_struct!(QuotaLimit { region: String, region_limit: QuotaResources, hash: String });
nomad_struct!(QuotaResources {
    #[serde(rename = "CPU")]
    cpu: i64,
    cores: i64,
    #[serde(rename = "MemoryMB")]
    memory_mb: i64,
    #[serde(rename = "MemoryMaxMB")]
    memory_max_mb: i64,
    /// Not in Nomad.
    allocations: i64,
});
nomad_struct!(QuotaUsage { name: String, used: BTreeMap<String, QuotaLimit>, create_index: u64, modify_index: u64 });

/// Validates the quota. The caller checks which region the limit is for.
impl TryFrom<QuotaSpec> for cluster_state::Quota {
    type Error = ValidationErrors;

    fn try_from(spec: QuotaSpec) -> Result<Self, ValidationErrors> {
        let mut reader = Reader::default();
        let name = spec.name.unwrap_or_default();
        reader.rule("Quota.Name", validation::name(&name));
        let mut limits = spec.limits.unwrap_or_default();
        if limits.len() > 1 {
            reader.invalid(
                "Quota.Limits",
                "must have exactly one entry, for the region that stores the quota".to_owned(),
            );
        }
        let limit = limits.pop().unwrap_or_default();
        reader.reject_unsupported("Quota.Limits[0]", &["VariablesLimit"], &limit.others);
        let region = limit.region_limit.unwrap_or_default();
        reader.reject_unsupported(
            "Quota.Limits[0].RegionLimit",
            &["Devices", "NUMA", "SecretsMB", "Storage", "DiskMB", "Networks"],
            &region.others,
        );
        let bound = |number: Option<i64>| match number {
            None | Some(0) => None,
            Some(number) => Some(u64::try_from(number).unwrap_or(0)),
        };
        let limits = Limits {
            cpu_mhz: bound(region.cpu),
            cores: bound(region.cores),
            memory_mb: bound(region.memory_mb),
            memory_max_mb: bound(region.memory_max_mb),
            allocs: bound(region.allocations),
        };
        reader.finish(Self { name, description: spec.description.unwrap_or_default(), limits, ..Self::default() })
    }
}

impl From<&cluster_state::Quota> for QuotaSpec {
    fn from(quota: &cluster_state::Quota) -> Self {
        let to_api = |limit: Option<u64>| match limit {
            None => 0,
            Some(0) => -1,
            Some(limit) => number(limit),
        };
        let Limits { cpu_mhz, cores, memory_mb, memory_max_mb, allocs } = quota.limits;
        let resources = resources([cpu_mhz, cores, memory_mb, memory_max_mb, allocs].map(to_api));
        Self {
            name: Some(quota.name.clone()),
            description: Some(quota.description.clone()),
            limits: Some(vec![limit(resources)]),
            create_index: Some(quota.created_at_index.0),
            modify_index: Some(quota.modified_at_index.0),
            others: UnknownFields::new(),
        }
    }
}

impl QuotaUsage {
    pub fn of(quota: &cluster_state::Quota, used: cluster_state::QuotaUsage) -> Self {
        let cluster_state::QuotaUsage { cpu_mhz, cores, memory_mb, memory_max_mb, allocs } = used;
        let resources = resources([cpu_mhz, cores, memory_mb, memory_max_mb, allocs].map(number));
        Self {
            name: Some(quota.name.clone()),
            used: Some(BTreeMap::from([(BASE64.encode(REGION), limit(resources))])),
            create_index: Some(quota.created_at_index.0),
            modify_index: Some(quota.modified_at_index.0),
            others: UnknownFields::new(),
        }
    }
}

fn number(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn limit(resources: QuotaResources) -> QuotaLimit {
    QuotaLimit {
        region: Some(REGION.to_owned()),
        region_limit: Some(resources),
        hash: Some(BASE64.encode(REGION)),
        others: UnknownFields::new(),
    }
}

fn resources([cpu, cores, memory, memory_max, allocations]: [i64; 5]) -> QuotaResources {
    QuotaResources {
        cpu: Some(cpu),
        cores: Some(cores),
        memory_mb: Some(memory),
        memory_max_mb: Some(memory_max),
        allocations: Some(allocations),
        others: UnknownFields::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn read(value: Value) -> Result<cluster_state::Quota, ValidationErrors> {
        serde_json::from_value::<QuotaSpec>(value).expect("valid JSON").try_into()
    }

    #[test]
    fn quota_limits_round_trip() {
        let region = json!({ "CPU": 2500, "MemoryMB": -1, "MemoryMaxMB": 0, "Allocations": 7 });
        let spec = json!({ "Name": "small", "Limits": [{ "Region": "global", "RegionLimit": region }] });
        let quota = read(spec).unwrap();
        let expected = Limits { cpu_mhz: Some(2500), memory_mb: Some(0), allocs: Some(7), ..Limits::default() };
        assert_eq!(quota.limits, expected);
        assert_eq!(cluster_state::Quota::try_from(QuotaSpec::from(&quota)), Ok(quota));
    }

    #[test]
    fn unsupported_limits_are_rejected() {
        let limit = |limit: Value| read(json!({ "Name": "small", "Limits": [limit] })).unwrap_err().to_string();
        assert!(limit(json!({ "VariablesLimit": 5 })).contains("VariablesLimit is not supported"));
        assert!(
            limit(json!({ "RegionLimit": { "Devices": [{ "Name": "gpu" }] } })).contains("Devices is not supported")
        );
    }
}
