//! The virtual addresses of imports.
//!
//! These addresses come from the last quarter of the range, while local services fill it from its start. A local service that
//! gets that far takes the address, and the import moves. A hash chooses where the search begins, so that a scope which
//! comes back usually gets its address again, and one that was released is not the next to be assigned.

use super::Regions;
use crate::{Catalog, Cluster};
use ipnet::IpNet;
use model::federation::{Import, ImportScope};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;

/// How many addresses one region's imports may have. In a small range it is half of the pool.
const REGION_VIPS_MAX: usize = 4096;

pub(super) struct VipPool {
    range: Range<u32>,
    taken: BTreeSet<u32>,
    used_by_region: BTreeMap<String, usize>,
}

impl VipPool {
    pub(super) fn of(catalog: &Catalog) -> Self {
        let range = import_range(&catalog.cluster);
        let imports = || catalog.regions.imports.imports.values();
        let all = catalog.services.vip_table().values().chain(imports().flat_map(|import| import.vips.values()));
        let taken = all.filter_map(|vip| bits(*vip)).filter(|vip| range.contains(vip)).collect();
        let mut used_by_region = BTreeMap::new();
        for import in imports() {
            *used_by_region.entry(import.region.clone()).or_default() += import.vips.len();
        }
        Self { range, taken, used_by_region }
    }

    /// Gives an address to each of the scopes that has none, for as long as there are any.
    pub(super) fn assign(&mut self, import: &mut Import, scopes: Vec<ImportScope>) {
        let size = self.range.len();
        let used = self.used_by_region.entry(import.region.clone()).or_default();
        for scope in scopes {
            // With an eighth of the pool free, searches stay short.
            if *used >= REGION_VIPS_MAX.min(size / 2) || self.taken.len() >= size - size / 8 {
                return;
            }
            if import.vips.contains_key(&scope) {
                continue;
            }

            // Search from the hashed position to the end of the range, and then from its start.
            let start = self.range.start + hash(import, &scope) % (self.range.end - self.range.start);
            let mut candidates = (start..self.range.end).chain(self.range.start..start);
            let Some(free) = candidates.find(|vip| !self.taken.contains(vip)) else { return };
            self.taken.insert(free);
            *used += 1;
            import.vips.insert(scope, Ipv4Addr::from(free).into());
        }
    }
}

impl Regions {
    /// Whether an import may have this address.
    pub(crate) fn may_be_imported(&self, cluster: &Cluster, vip: IpAddr) -> bool {
        !self.imports.imports.is_empty() && bits(vip).is_some_and(|vip| import_range(cluster).contains(&vip))
    }
}

impl Catalog {
    /// Moves the imports whose addresses local services have.
    pub(crate) fn yield_import_vips(&mut self) {
        let local: BTreeSet<IpAddr> = self
            .services
            .vip_table()
            .values()
            .copied()
            .filter(|vip| self.regions.may_be_imported(&self.cluster, *vip))
            .collect();
        let displaced =
            self.regions.imports.imports.values().filter(|import| import.vips.values().any(|vip| local.contains(vip)));
        let displaced: Vec<Import> = displaced.map(|import| Import::clone(import)).collect();

        // Building the pool reads every address, so that waits until an import needs it.
        let mut pool = None;
        for mut import in displaced {
            let scopes = import.vips.keys().cloned().collect();
            import.vips.retain(|_, vip| !local.contains(vip));
            let pool = pool.get_or_insert_with(|| VipPool::of(self));
            pool.assign(&mut import, scopes);
            import.modified_at_index = self.index;
            self.indexes.routing = self.index;
            self.regions.imports.imports.insert(import.key(), Arc::new(import));
        }
    }
}

fn bits(vip: IpAddr) -> Option<u32> {
    match vip {
        IpAddr::V4(vip) => Some(vip.into()),
        IpAddr::V6(_) => None,
    }
}

/// FNV-1a. Every server must compute the same, in every release.
fn hash(import: &Import, scope: &ImportScope) -> u32 {
    let texts =
        [&import.region, &import.service].into_iter().chain(&scope.datacenter).chain(scope.tags.iter().flatten());
    let bytes = texts.flat_map(|text| text.bytes().chain([0]));
    bytes.fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// The last quarter of the VIP range, without its broadcast address.
fn import_range(cluster: &Cluster) -> Range<u32> {
    let Some(IpNet::V4(range)) = cluster.bootstrap_record().map(|bootstrap| bootstrap.vip_range) else { return 0..0 };
    let first = u32::from(range.network());
    let last = u32::from(range.broadcast());
    last - (last - first) / 4..last
}
