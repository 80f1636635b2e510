//! The session affinity table, which maps clients to their last backend. The programs fill it.

use std::{collections::BTreeMap, path::Path};

use abi::{Affinity, AffinityKey, Policy, maps::AFFINITIES};
use aya::maps::{HashMap, Map, MapData};

use crate::{FlowPressure, KernelError, error::on_map, sys};

/// Number of entries that [`pressure`] examines. The kernel spreads them over the table by a hash.
const SAMPLE: usize = 16_384;

/// How many clients' last connection was recent enough for their service's affinity. For large tables, the counts are
/// estimated from a sample.
pub(crate) fn pressure(table: &MapData, policies: impl Iterator<Item = Policy>) -> Result<FlowPressure, KernelError> {
    let capacity = table.info().map_err(on_map(AFFINITIES))?.max_entries().into();
    let mut pressure = FlowPressure { capacity, ..FlowPressure::default() };
    let policies = policies.filter(|policy| policy.affinity > 0);
    let timeouts: BTreeMap<u32, u32> = policies.map(|policy| (policy.original_dst, policy.affinity)).collect();
    if timeouts.is_empty() {
        return Ok(pressure);
    }
    let now = sys::seconds();
    let visit = |key: AffinityKey, value: Affinity| {
        let is_kept = timeouts.get(&key.original_dst).is_some_and(|last| now.saturating_sub(value.seen) < *last);
        let count = if is_kept { &mut pressure.confirmed } else { &mut pressure.ended };
        *count += 1;
    };
    let buckets = sys::each_entry(table.fd(), SAMPLE, visit).map_err(read_error)?;
    // The kernel allocates as many buckets as the maximum number of entries, if that is a power of two.
    let extrapolate = |entries: u64| entries * capacity / u64::from(buckets.max(1));
    Ok(FlowPressure { confirmed: extrapolate(pressure.confirmed), ended: extrapolate(pressure.ended), ..pressure })
}

/// Copies the entries of the table pinned at `old` to the one pinned at `new`, which differs only in its size.
pub(crate) fn migrate(old: &Path, new: &Path) -> Result<(), KernelError> {
    let open = |pin| MapData::from_pin(pin).map_err(on_map(AFFINITIES));
    let from = open(old)?;
    let to = Map::LruHashMap(open(new)?);
    let mut to = HashMap::<_, AffinityKey, Affinity>::try_from(to).map_err(on_map(AFFINITIES))?;
    let mut result = Ok(());
    let copy = |key: AffinityKey, value: Affinity| {
        if result.is_ok() {
            result = to.insert(&key, &value, 0);
        }
    };
    sys::each_entry(from.fd(), usize::MAX, copy).map_err(read_error)?;
    result.map_err(on_map(AFFINITIES))
}

fn read_error(source: std::io::Error) -> KernelError {
    KernelError::Read { map: AFFINITIES, source }
}
