//! Assigns virtual addresses (VIPs) to services. A service keeps its address until the range is full.

use super::Services;
use super::declarations::service_keys;
use crate::features;
use crate::{Catalog, Cluster};
use cluster_state::Refusal;
use imbl::OrdMap;
use ipnet::IpNet;
use model::interpolation::has_references;
use model::{AllocId, Instance, Job};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr};

impl Services {
    /// The service's virtual address, once a job has declared the service.
    pub fn vip(&self, service: &str) -> Option<IpAddr> {
        self.vips.get(service).copied()
    }

    pub(crate) fn vip_table(&self) -> &OrdMap<String, IpAddr> {
        &self.vips
    }

    /// Keeps virtual addresses assigned since the snapshot. Clients may still use them, so they must not go
    /// to other services.
    pub(crate) fn keep_vips(&mut self, before: &Self) {
        let taken: BTreeSet<IpAddr> = self.vips.values().copied().collect();
        for (name, vip) in before.vips.iter().filter(|(_, vip)| !taken.contains(vip)) {
            self.vips.entry(name.clone()).or_insert(*vip);
        }
    }

    /// The lowest host address of the range that no service holds. Gaps come only from a full range or a restore, so
    /// normally there is nothing to search.
    fn free_vip(&mut self, cluster: &Cluster) -> Option<IpAddr> {
        let IpNet::V4(range) = cluster.bootstrap_record()?.vip_range else { return None };
        let mut all = u32::from(range.network()) + 1..u32::from(range.broadcast());
        let address = |bits| IpAddr::V4(Ipv4Addr::from(bits));
        if self.has_dense_vips {
            return all.nth(self.vips.len()).map(address);
        }

        // If the first gap is right after all used addresses, the next call need not search.
        let taken: BTreeSet<IpAddr> = self.vips.values().copied().collect();
        let (position, vip) = all.map(address).enumerate().find(|(_, vip)| !taken.contains(vip))?;
        self.has_dense_vips = position == self.vips.len();
        Some(vip)
    }

    /// Forgets the virtual addresses and the history of all services but those in `used`.
    fn retain_vips(&mut self, used: &BTreeSet<String>) {
        self.vips = take(&mut self.vips).into_iter().filter(|(name, _)| used.contains(name)).collect();
        self.has_dense_vips = false;
        let registered = take(&mut self.by_service).into_iter();
        self.by_service = registered.filter(|(name, row)| used.contains(name) || !row.allocs.is_empty()).collect();
    }
}

impl Catalog {
    /// Gives the service the address that it had in a lost cluster. Returns whether it has that address now.
    pub(crate) fn adopt_vip(&mut self, service: &str, vip: IpAddr) -> bool {
        if let Some(own) = self.services.vip(service) {
            return own == vip;
        }
        let is_in_range = self.cluster.bootstrap_record().is_some_and(|bootstrap| bootstrap.vip_range.contains(&vip));
        if !is_in_range || self.services.vips.values().any(|taken| *taken == vip) {
            return false;
        }
        self.services.vips.insert(service.to_owned(), vip);
        self.services.has_dense_vips = false;
        if self.regions.may_be_imported(&self.cluster, vip) {
            self.yield_import_vips();
        }
        true
    }

    /// Assigns a virtual address to each service of the job that has none yet.
    pub(crate) fn assign_vips(&mut self, job: &Job) -> Result<(), Refusal> {
        self.assign_vips_to(service_keys(job).collect())
    }

    pub(crate) fn assign_vips_to(&mut self, names: BTreeSet<Cow<'_, str>>) -> Result<(), Refusal> {
        let new: Vec<_> = names.iter().filter(|name| !self.services.vips.contains_key(name.as_ref())).collect();
        let mut may_displace_imports = false;
        for name in new {
            let vip = match self.services.free_vip(&self.cluster) {
                Some(vip) => vip,
                None => {
                    self.release_unused_vips(&names);
                    self.services.free_vip(&self.cluster).ok_or_else(|| self.vips_exhausted())?
                }
            };
            self.services.vips.insert(name.to_string(), vip);
            may_displace_imports |= self.regions.may_be_imported(&self.cluster, vip);
        }

        // A local service takes precedence over an import with the same address.
        if may_displace_imports {
            self.yield_import_vips();
        }
        Ok(())
    }

    /// Assigns virtual addresses to the services whose names are known only with their allocation. If the range is
    /// full, their instances stay unrouted until they change again.
    pub(super) fn assign_vips_of_alloc(&mut self, id: AllocId, instances: &[Instance]) {
        let Some(group) = self.allocs.get(id).and_then(|alloc| alloc.task_group()) else { return };
        if group.all_services().any(|service| has_references(&service.name)) {
            let names = instances.iter().map(|instance| Cow::Borrowed(instance.service.as_str())).collect();
            let _ = self.assign_vips_to(names);
        }
    }

    /// Releases the virtual addresses of services that nothing uses. Addresses are normally kept in
    /// case a service comes back, so this runs only when the range is full. `wanted` are services
    /// that are about to be used.
    fn release_unused_vips(&mut self, wanted: &BTreeSet<Cow<'_, str>>) {
        let jobs = self.jobs.records().flat_map(|stored| &stored.versions);
        let live = self.allocs.iter().filter(|alloc| alloc.is_live()).map(|alloc| &alloc.job);
        let external =
            self.registrations.all_external_services().map(|external| Cow::Borrowed(external.service.as_str()));
        let of_nodes = self.registrations.all_node_services().map(|service| Cow::Borrowed(service.service.as_str()));
        let wanted = wanted.iter().filter(|_| self.rules().protects_wanted_vips).cloned();
        let used = jobs.chain(live).flat_map(|job| service_keys(job)).chain(external).chain(of_nodes).chain(wanted);
        let mut used: BTreeSet<String> = used.map(Cow::into_owned).collect();
        // From this level on, a service may have a name that only its instances show.
        if self.feature_level() >= features::NOMAD_JOB_FORMS {
            used.extend(self.services.instances().map(|instance| instance.service.clone()));
        }
        used.extend(self.redirected_services().cloned());
        used.extend(self.held_routes().map(|route| route.service.clone()));
        self.services.retain_vips(&used);
    }

    fn vips_exhausted(&self) -> Refusal {
        let range =
            self.cluster.bootstrap_record().map(|bootstrap| bootstrap.vip_range.to_string()).unwrap_or_default();
        Refusal::AddressesExhausted { range }
    }
}

#[cfg(test)]
impl Services {
    /// Forgets where the next free virtual address is, as a restart does.
    pub(crate) fn forget_vip_density(&mut self) {
        self.has_dense_vips = false;
    }
}
