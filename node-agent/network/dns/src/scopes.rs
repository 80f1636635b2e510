//! The namespaces and datacenters that have services. Names exist only below those.

use crate::zone::lower;
use imbl::OrdMap;
use model::{RoutedService, namespace};
use std::collections::BTreeSet;

/// Names in lower case, each with the number of its services.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scopes {
    pub namespaces: OrdMap<String, usize>,
    pub datacenters: OrdMap<String, usize>,
}

impl Scopes {
    /// Applies a change of one service. Returns whether a name has appeared or disappeared.
    pub fn update(&mut self, old: Option<&RoutedService>, new: Option<&RoutedService>) -> bool {
        let namespaces = |service: Option<&RoutedService>| {
            service.iter().map(|service| lower(namespace::split(&service.name).0)).collect()
        };
        let datacenters = |service: Option<&RoutedService>| {
            let instances = service.iter().flat_map(|service| &service.instances);
            let distinct: BTreeSet<&str> = instances.map(|instance| instance.datacenter.as_str()).collect();
            distinct.into_iter().map(lower).collect()
        };
        recount(&mut self.namespaces, &namespaces(old), &namespaces(new))
            | recount(&mut self.datacenters, &datacenters(old), &datacenters(new))
    }
}

/// Counts the names of `now` instead of those of `before`. Returns whether a name has appeared or disappeared.
pub(crate) fn recount(counts: &mut OrdMap<String, usize>, before: &BTreeSet<String>, now: &BTreeSet<String>) -> bool {
    let mut has_changed = false;
    for added in now.difference(before) {
        has_changed |= !counts.contains_key(added);
        *counts.entry(added.clone()).or_default() += 1;
    }
    for removed in before.difference(now) {
        match counts.get_mut(removed) {
            Some(count) if *count > 1 => *count -= 1,
            _ => has_changed |= counts.remove(removed).is_some(),
        }
    }
    has_changed
}
