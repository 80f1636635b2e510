//! Where the connections to a service go if it has weights or failover across regions.

use crate::federation::import::{ImportScope, InstanceGroup};
use crate::federation::routed::RoutedFederation;
use crate::service::instance::Instance;

/// Instances in another region. The gateway there picks one of those that [`ImportScope::selects`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RemoteTarget {
    pub region: String,
    /// The service's [`crate::namespace::key()`] in that region.
    pub service: String,
    pub scope: ImportScope,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// Wherever the connection would go without other regions.
    Local,
    Remote(RemoteTarget),
}

/// A service's weights and failover order. It does not depend on health; [`RegionPlan::resolve`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionPlan {
    pub shares: Vec<Share>,
}

/// A part of the connections, which go to the first of the destinations that has a healthy instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// Relative to the other shares; at most 10,000.
    pub weight: u32,
    pub order: Vec<Destination>,
}

impl ImportScope {
    /// Whether an instance of the exporting region is in the scope.
    pub fn selects(&self, instance: &Instance) -> bool {
        self.has(&instance.datacenter, &instance.tags)
    }

    pub fn contains(&self, group: &InstanceGroup) -> bool {
        self.has(&group.datacenter, &group.tags)
    }

    fn has(&self, datacenter: &str, tags: &[String]) -> bool {
        self.datacenter.as_ref().is_none_or(|own| own == datacenter) && self.tags.as_ref().is_none_or(|own| own == tags)
    }
}

impl RegionPlan {
    /// Where new connections go now, with relative weights. Empty if no destination has a healthy instance.
    ///
    /// The imports of a region whose servers do not answer may be outdated, but its gateways may still work. Such a
    /// region is therefore used only when no other destination is left.
    pub fn resolve(&self, has_healthy_local: bool, federation: &RoutedFederation) -> Vec<(Destination, u32)> {
        let among = |needs_answer: bool| {
            self.resolve_among(|destination| match destination {
                Destination::Local => has_healthy_local,
                Destination::Remote(target) => {
                    federation.can_serve(target) && (!needs_answer || federation.is_reachable(&target.region))
                }
            })
        };
        Some(among(true)).filter(|chosen| !chosen.is_empty()).unwrap_or_else(|| among(false))
    }

    /// Every remote destination, healthy or not. One may occur more than once.
    pub fn targets(&self) -> impl Iterator<Item = &RemoteTarget> {
        self.shares.iter().flat_map(|share| &share.order).filter_map(|destination| match destination {
            Destination::Local => None,
            Destination::Remote(target) => Some(target),
        })
    }

    fn resolve_among(&self, is_usable: impl Fn(&Destination) -> bool) -> Vec<(Destination, u32)> {
        let mut chosen: Vec<(Destination, u32)> = Vec::new();
        for share in self.shares.iter().filter(|share| share.weight > 0) {
            let Some(destination) = share.order.iter().find(|destination| is_usable(destination)) else { continue };
            match chosen.iter_mut().find(|(known, _)| known == destination) {
                Some((_, weight)) => *weight += share.weight,
                None => chosen.push((destination.clone(), share.weight)),
            }
        }
        chosen
    }
}
