//! The names of a service that is scaled to zero. They lead to its virtual address, where a connection wakes it.

use crate::name::ServiceLookup;
use crate::zone::{Zone, is_listed};
use model::{Instance, RoutedService};

impl Zone {
    /// Empty unless the service is at zero.
    pub(crate) fn placeholders(&self, service: &RoutedService) -> Vec<Instance> {
        if self.has_vips && service.standby().is_some() { service.placeholders(&self.datacenter) } else { Vec::new() }
    }

    /// The placeholders, if the service's job declares what the lookup asks for.
    pub(crate) fn standby_instances(&self, service: &RoutedService, lookup: &ServiceLookup) -> Vec<Instance> {
        let mut found = self.placeholders(service);
        if let Some(tag) = &lookup.tag {
            found.retain(|one| one.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)));
        }
        found
    }
}

/// The tags of the service's listed instances, or at zero those that its job declares.
pub(crate) fn listed_tags(service: &RoutedService) -> impl Iterator<Item = &String> {
    let instances = service.instances.iter().filter(|instance| is_listed(instance));
    instances.flat_map(|instance| &instance.tags).chain(service.standby().into_iter().flat_map(|standby| &standby.tags))
}
