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
        let destination = |name: &str| {
            if name == LOCAL || name == federation.local_region {
                return Some(Destination::Local);
            }
            federation.target_named(service, name).map(Destination::Remote)
        };
        let share = |first: &str, weight| {
            let mut order = Vec::new();
            let names = [first, LOCAL].into_iter().chain(self.failover.iter().map(String::as_str));
            for next in names.filter_map(destination) {
                if !order.contains(&next) {
                    order.push(next);
                }
            }
            Share { weight, order }
        };
        let mut shares: Vec<Share> = self.weights.iter().map(|(name, weight)| share(name, *weight)).collect();
        if shares.is_empty() {
            shares.push(share(LOCAL, WEIGHT_MAX));
        }
        RegionPlan { shares }
    }
}
