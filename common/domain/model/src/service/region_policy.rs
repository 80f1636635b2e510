//! Failover and weights across regions, configured in a service's meta.
//!
//! | key | value | means |
//! |---|---|---|
//! | `mesh.failover` | `eu, us` | while no local instance is healthy, connections go to the first of these that has one |
//! | `mesh.regions` | `local=90, eu=10` | the share of new connections that each gets |
//!
//! A name is a region's, or that of another region's datacenter. `local` and the own region's name mean the same.

use crate::validation::{ValidationError, invalid};
use std::collections::{BTreeMap, BTreeSet};

pub const FAILOVER_KEY: &str = "mesh.failover";
pub const REGIONS_KEY: &str = "mesh.regions";
/// The name that stands for the own region.
pub(crate) const LOCAL: &str = "local";
const NAMES_MAX: usize = 16;
pub(crate) const WEIGHT_MAX: u32 = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionPolicy {
    pub failover: Vec<String>,
    /// Empty: everything stays local.
    pub weights: Vec<(String, u32)>,
}

impl RegionPolicy {
    pub fn is_in(meta: &BTreeMap<String, String>) -> bool {
        meta.contains_key(FAILOVER_KEY) || meta.contains_key(REGIONS_KEY)
    }

    /// `None` if the meta has neither key.
    pub fn parse(meta: &BTreeMap<String, String>) -> Result<Option<Self>, ValidationError> {
        let mut policy = Self::default();
        if let Some(value) = meta.get(FAILOVER_KEY) {
            policy.failover = value.split(',').map(|name| name.trim().to_owned()).collect();
            if !are_names(policy.failover.iter()) {
                return invalid(format!(
                    "invalid {FAILOVER_KEY} `{value}`: expected up to {NAMES_MAX} different regions, such as \"eu, us\""
                ));
            }
        }
        if let Some(value) = meta.get(REGIONS_KEY) {
            policy.weights = value.split(',').map(weighted).collect::<Option<_>>().unwrap_or_default();
            let has_weight = policy.weights.iter().any(|(_, weight)| *weight > 0);
            if !has_weight || !are_names(policy.weights.iter().map(|(name, _)| name)) {
                return invalid(format!(
                    "invalid {REGIONS_KEY} `{value}`: expected up to {NAMES_MAX} different regions with weights from 0 \
                     to {WEIGHT_MAX}, not all 0, such as \"local=90, eu=10\""
                ));
            }
        }
        Ok(Self::is_in(meta).then_some(policy))
    }
}

/// Whether a text can be the name of a region or of its datacenter.
pub fn is_place_name(name: &str) -> bool {
    (1..=128).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

fn are_names<'a>(mut names: impl ExactSizeIterator<Item = &'a String>) -> bool {
    let mut seen = BTreeSet::new();
    names.len() <= NAMES_MAX && names.all(|name| is_place_name(name) && seen.insert(name))
}

fn weighted(text: &str) -> Option<(String, u32)> {
    let (name, weight) = text.split_once('=')?;
    Some((name.trim().to_owned(), weight.trim().parse().ok().filter(|weight| *weight <= WEIGHT_MAX)?))
}
