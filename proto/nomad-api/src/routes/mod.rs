//! Query parameters and responses of `meshctl route`: one node's data path (at the root of this module), the routes of
//! the whole [`cluster`], and the live [`tap`].

pub mod addresses;
pub mod attempt;
pub mod cluster;
mod node;
pub mod tap;

pub use node::*;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Further reasons are counted.
const REASONS_MAX: usize = 3;

/// Query parameters of `GET /v1/mesh/trace-url` and `GET /v1/mesh/cluster/trace-url`, which describe a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlTraceQuery {
    pub url: String,
    /// Lines of the form `Name: value`.
    #[serde(default)]
    pub headers: String,
    pub client: Option<IpAddr>,
}

/// What the ingress does with a request. `E` is `route_tags::Explanation`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UrlTrace<E> {
    /// The node whose table was used. Empty for the catalog's.
    pub node: String,
    pub explanation: E,
    /// The allocation of the chosen instance. Empty if it has none, or the caller may not read it.
    #[serde(rename = "AllocID")]
    pub alloc_id: String,
    /// The node of the chosen instance.
    pub instance_node: String,
    /// Why the route has no instance to choose, if that is known.
    pub cause: String,
    /// The mode of the chosen instance's service: `off`, `permissive` or `strict`.
    #[serde(default)]
    pub mesh_mode: String,
}

/// Says why none of these instances gets traffic. Each is given by its state and the reason for that, which may be empty.
pub fn why_unserved<'a>(instances: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for instance in instances {
        *counts.entry(instance).or_default() += 1;
    }
    let describe = |(&(state, reason), &count): (&(&str, &str), &usize)| {
        let subject = if count == 1 { "1 instance is".to_owned() } else { format!("{count} instances are") };
        if reason.is_empty() { format!("{subject} {state}") } else { format!("{subject} {state}: {reason}") }
    };
    let mut parts: Vec<String> = counts.iter().take(REASONS_MAX).map(describe).collect();
    match counts.values().skip(REASONS_MAX).sum::<usize>() {
        0 if parts.is_empty() => return "no instance is registered".to_owned(),
        0 => {}
        others => parts.push(format!("{others} more for other reasons")),
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_are_counted_by_state_and_reason() {
        assert_eq!(why_unserved([]), "no instance is registered");
        let failing = ("critical", "check `alive` is failing");
        assert_eq!(
            why_unserved([failing, ("draining", ""), failing]),
            "2 instances are critical: check `alive` is failing; 1 instance is draining"
        );
        let many = why_unserved(["a", "b", "c", "d", "e"].map(|reason| ("critical", reason)));
        assert!(many.ends_with("critical: c; 2 more for other reasons"), "{many}");
    }
}
