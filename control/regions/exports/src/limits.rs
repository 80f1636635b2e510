//! What one region may export to another. Every node of that one holds all of it, some of it in kernel maps.

use cluster_state::federation::{ExportUpdate, RegionProfile};
use model::federation::{InstanceGroup, RegionGateway, ServiceExport};
use model::service::region_policy::is_place_name;
use model::{namespace, validation};
use std::net::IpAddr;

pub const SERVICES_MAX: usize = 1000;
pub const GROUPS_MAX: usize = 4096;
pub const BYTES_MAX: usize = 2 << 20;
pub const SERVICE_GROUPS_MAX: usize = 256;
pub const SERVICE_BYTES_MAX: usize = 64 << 10;
/// Of one group's instances, and of its weight. Sums over a service then fit into 32 bits.
pub const COUNT_MAX: u32 = 1 << 20;
pub const DATACENTERS_MAX: usize = 256;
pub const GATEWAYS_MAX: usize = 64;
/// An update or a command takes no further service once it has this many bytes.
pub const BATCH_BYTES: usize = 192 << 10;
/// Of an encoded update: a full batch, a profile, and the removal of all services.
pub const MESSAGE_BYTES_MAX: usize = 512 << 10;
/// What each string and each record counts for besides its text. That is more than its encoding takes.
const OVERHEAD_BYTES: usize = 24;

/// Something that no region sends if it works as it should.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("it exports more than {SERVICES_MAX} services, {GROUPS_MAX} kinds of instances or {BYTES_MAX} bytes")]
    TooMany,
    #[error("it exports a service with an invalid name")]
    InvalidName,
    #[error("the instances of its service `{0}` are invalid or exceed the limits")]
    InvalidService(String),
    #[error("its datacenters or gateways are invalid or exceed the limits")]
    InvalidProfile,
}

/// What some services add up to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    services: usize,
    groups: usize,
    bytes: usize,
}

impl Usage {
    /// Adds the service if there is room for it.
    pub(crate) fn admit(&mut self, export: &ServiceExport) -> bool {
        let groups = self.groups + export.groups.len();
        let bytes = self.bytes + service_bytes(export);
        let fits = self.services < SERVICES_MAX && groups <= GROUPS_MAX && bytes <= BYTES_MAX;
        if fits {
            *self = Self { services: self.services + 1, groups, bytes };
        }
        fits
    }
}

/// About the size of the update.
pub fn update_bytes(update: &ExportUpdate) -> usize {
    let of_profile =
        |profile: &RegionProfile| text_bytes(&profile.datacenters) + profile.gateways.len() * OVERHEAD_BYTES;
    let services: usize = update.set.iter().map(service_bytes).sum();
    services + text_bytes(&update.remove) + update.profile.as_ref().map_or(0, of_profile)
}

/// The first of the services that make up one batch, and whether those are all.
pub(crate) fn batch<'a>(mut services: impl Iterator<Item = &'a ServiceExport>) -> (Vec<ServiceExport>, bool) {
    let mut taken = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES {
        let Some(service) = services.next() else { break };
        bytes += service_bytes(service);
        taken.push(service.clone());
    }
    (taken, bytes < BATCH_BYTES || services.next().is_none())
}

pub(crate) fn check_service(export: &ServiceExport) -> Result<(), Violation> {
    if !is_service_key(&export.service) {
        return Err(Violation::InvalidName);
    }
    let is_valid = |group: &InstanceGroup| {
        let mut texts =
            group.tags.iter().chain(group.meta.keys()).chain(group.meta.values()).chain([&group.datacenter]);
        group.count.max(group.weight) <= COUNT_MAX && texts.all(|text| is_plain(text))
    };
    let fits = export.groups.len() <= SERVICE_GROUPS_MAX && service_bytes(export) <= SERVICE_BYTES_MAX;
    if fits && export.groups.iter().all(is_valid) {
        Ok(())
    } else {
        Err(Violation::InvalidService(export.service.clone()))
    }
}

pub(crate) fn check_profile(profile: &RegionProfile) -> Result<(), Violation> {
    let fits = profile.datacenters.len() <= DATACENTERS_MAX && profile.gateways.len() <= GATEWAYS_MAX;
    let is_valid = profile.datacenters.iter().all(|name| is_place_name(name)) && profile.gateways.iter().all(is_usable);
    if fits && is_valid { Ok(()) } else { Err(Violation::InvalidProfile) }
}

/// Whether the key is a valid name in a valid namespace, and spelled in the one way.
pub(crate) fn is_service_key(key: &str) -> bool {
    let (space, name) = namespace::split(key);
    validation::service_name(name).is_ok() && namespace::check_name(space).is_ok() && namespace::key(space, name) == key
}

/// A line break would let a region write lines of its own into rendered templates.
pub(crate) fn is_plain(text: &str) -> bool {
    !text.contains(char::is_control)
}

/// Whether the gateway's address, if it has one, can be another machine's.
pub(crate) fn is_usable(gateway: &RegionGateway) -> bool {
    gateway.address.is_none_or(|address| {
        let ip = address.ip().to_canonical();
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        address.port() != 0 && !is_link_local && !ip.is_unspecified() && !ip.is_multicast()
    })
}

pub(crate) fn service_bytes(export: &ServiceExport) -> usize {
    text_bytes([&export.service]) + export.groups.iter().map(group_bytes).sum::<usize>()
}

pub(crate) fn group_bytes(group: &InstanceGroup) -> usize {
    let meta = group.meta.keys().chain(group.meta.values());
    OVERHEAD_BYTES + text_bytes(group.tags.iter().chain(meta).chain([&group.datacenter]))
}

fn text_bytes<'a>(texts: impl IntoIterator<Item = &'a String>) -> usize {
    texts.into_iter().map(|text| text.len() + OVERHEAD_BYTES).sum()
}
