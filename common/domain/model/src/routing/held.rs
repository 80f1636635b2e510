//! What nodes know about routes and ports that a job keeps while it has no instance for them.

use super::RoutedService;
use ipnet::IpNet;

/// Requests at these routes get 503, and connections at these ports are refused. No other service gets them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldRoutes {
    /// The `urlprefix-` tags as the last instance had them, sorted.
    pub tags: Vec<String>,
    /// The clients that its `mesh.allow` listed; empty for all.
    pub allow: Vec<IpNet>,
}

impl RoutedService {
    /// The tags that are routes of the service although no instance may have them.
    pub fn tags_without_instance(&self) -> &[String] {
        self.standby().map_or(&self.held.tags, |standby| &standby.tags)
    }

    /// All tags that may be routes of the service, with repetitions.
    pub fn route_tags(&self) -> impl Iterator<Item = &String> {
        self.instances.iter().flat_map(|instance| &instance.tags).chain(self.tags_without_instance())
    }
}
