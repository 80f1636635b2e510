//! `service-splitter`.

use super::Reference;
use super::headers::HeaderModifiers;
use crate::error::{EntryError, each, require};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeSet;

/// Weights are in hundredths of a percent.
pub const WEIGHT_TOTAL: u32 = 10_000;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Splitter {
    pub splits: Vec<SplitSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct SplitSpec {
    /// Of [`WEIGHT_TOTAL`].
    #[serde(deserialize_with = "hundredths")]
    pub weight: u32,
    #[serde(flatten)]
    pub to: Reference,
    pub request_headers: HeaderModifiers,
    pub response_headers: HeaderModifiers,
}

impl Splitter {
    pub(super) fn check(&self, own: &str) -> Result<(), EntryError> {
        require(!self.splits.is_empty(), "Splits", "no splits configured; add at least one")?;
        let mut seen = BTreeSet::new();
        each("Splits", &self.splits, |at, split| {
            let is_new = seen.insert((split.to.service_key(own), &split.to.service_subset));
            require(is_new, at, "split destination occurs more than once; add up the weights")
        })?;
        let sum: u32 = self.splits.iter().map(|split| split.weight).sum();
        let reason = format!("the sum of all split weights must be 100, not {}", percentage(sum));
        require(sum == WEIGHT_TOTAL, "Splits", &reason)
    }
}

/// A weight as Consul writes it: whole numbers have no decimals.
pub(crate) fn percentage(weight: u32) -> Value {
    if weight.is_multiple_of(100) { (weight / 100).into() } else { (f64::from(weight) / 100.0).into() }
}

fn hundredths<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok((f64::deserialize(deserializer)?.clamp(0.0, 100.0) * 100.0).round() as u32)
}
