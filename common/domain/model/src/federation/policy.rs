//! Turns a service's [`RegionPolicy`] into a plan for the regions that are linked now.

use crate::federation::routed::RoutedFederation;
use crate::federation::target::{Destination, RegionPlan, Share};
use crate::service::region_policy::{LOCAL, RegionPolicy, WEIGHT_MAX};
use ipnet::IpNet;

/// The policy of a service, which holds also while it has no instance. It is empty if only config entries may lead to
/// other regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredPolicy {
    /// A [`crate::namespace::key()`].
    pub service: String,
    pub policy: RegionPolicy,
    /// The service's tags without references, from which HTTP routes come while no instance has them.
    pub tags: Vec<String>,
    /// Its `mesh.allow`, for those routes.
    pub allow: Vec<IpNet>,
}

impl RegionPolicy {
    /// Each share falls back on the local instances, and then on the failover regions.
    pub fn plan(&self, service: &str, federation: &RoutedFederation) -> RegionPlan {
        let mut shares = Vec::with_capacity(self.weights.len());
        for (name, weight) in &self.weights {
            shares.push(Share { weight: *weight, order: self.destinations(name, service, federation) });
        }
        if shares.is_empty() {
            shares.push(Share { weight: WEIGHT_MAX, order: self.destinations(LOCAL, service, federation) });
        }
        RegionPlan { shares }
    }

    /// The destinations of the share for region `first`, in the order in which they are tried.
    fn destinations(&self, first: &str, service: &str, federation: &RoutedFederation) -> Vec<Destination> {
        let mut order = Vec::new();
        for name in [first, LOCAL].into_iter().chain(self.failover.iter().map(String::as_str)) {
            let destination = if name == LOCAL || name == federation.local_region {
                Destination::Local
            } else if let Some(target) = federation.target_named(service, name) {
                Destination::Remote(target)
            } else {
                continue;
            };
            if !order.contains(&destination) {
                order.push(destination);
            }
        }
        order
    }
}
