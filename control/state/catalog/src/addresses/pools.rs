//! Creates, changes and deletes address pools. No change may take an address from a service.

use super::assign::check_limit;
use super::pool_error::{PoolError, Purpose};
use crate::{ApplyContext, Catalog};
use cluster_state::Refusal;
use model::{AddressPool, AddressRange, Addresses, namespace};

pub(super) const POOLS_MAX: usize = 64;
pub(super) const NAME_BYTES_MAX: usize = 63;
/// For each list of a pool, and for each text in one.
pub(super) const ENTRIES_MAX: usize = 256;
/// The kernel's tables `unspec` and `local`.
const RESERVED_TABLES: [u32; 2] = [0, 255];
/// Ranges in which no client can reach a machine.
const UNUSABLE: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];

impl Catalog {
    pub(crate) fn set_address_pool(&mut self, at: ApplyContext, pool: &AddressPool) -> Result<(), Refusal> {
        let mut changed = self.addresses().as_ref().clone();
        changed.pools.insert(pool.name.clone(), pool.clone());

        let refuse = |error: PoolError| refusal(&pool.name, &error);
        check_form(pool).map_err(refuse)?;
        self.check_ranges(pool).map_err(refuse)?;
        self.check_users(&pool.name, Some(pool)).map_err(refuse)?;
        check_totals(&changed).map_err(refuse)?;

        // Requests that were unmet so far may get an address now.
        self.store_addresses(at, changed);
        self.assign_addresses(at);
        Ok(())
    }

    pub(crate) fn delete_address_pool(&mut self, at: ApplyContext, name: &str) -> Result<(), Refusal> {
        self.check_users(name, None).map_err(|error| refusal(name, &error))?;
        let mut changed = self.addresses().as_ref().clone();
        if changed.pools.remove(name).is_none() {
            return Err(refusal(name, &PoolError::NotFound));
        }
        self.store_addresses(at, changed);
        Ok(())
    }

    /// Refuses ranges with addresses that have another purpose.
    fn check_ranges(&self, pool: &AddressPool) -> Result<(), PoolError> {
        // Collect the ranges that are taken, each with its purpose for the error message.
        let mut taken: Vec<(AddressRange, Purpose)> = Vec::new();
        let unusable = UNUSABLE.iter().filter_map(|text| text.parse().ok());
        taken.extend(unusable.map(|range| (range, Purpose::Unreachable)));
        if let Some(record) = self.cluster.bootstrap_record() {
            // The nodes' own segment may lie in a part of that range which no node has.
            if pool.route_table.is_some() {
                taken.push((record.alloc_range.into(), Purpose::Allocations));
            }
            taken.push((record.vip_range.into(), Purpose::VirtualAddresses));
        }
        for node in self.nodes.iter() {
            taken.extend(node.blocks.iter().map(|block| ((*block).into(), Purpose::AllocationsOf(node.name.clone()))));
        }
        for other in self.addresses().pools.values().filter(|other| other.name != pool.name) {
            taken.extend(other.ranges.iter().map(|range| (*range, Purpose::OtherPool(other.name.clone()))));
        }

        // Each range that passes is taken, too, so that the pool's own ranges cannot overlap.
        for range in &pool.ranges {
            if let Some((other, purpose)) = taken.iter().find(|(other, _)| other.overlaps(*range)) {
                return Err(PoolError::Overlap { range: *range, other: *other, purpose: purpose.clone() });
            }
            taken.push((*range, Purpose::SamePool));
        }

        // No machine of the cluster may have its address in the pool.
        let nodes = self.nodes.iter().map(|node| (node.address, &node.name));
        let servers = self.cluster.servers().map(|server| (server.rpc_address.ip(), &server.name));
        match nodes.chain(servers).find(|(address, _)| pool.contains(*address)) {
            Some((address, name)) => Err(PoolError::AddressOfMachine { address, machine: name.clone() }),
            None => Ok(()),
        }
    }

    /// Checks that the pool's services keep their addresses if it is replaced, or else deleted.
    fn check_users(&self, name: &str, replacement: Option<&AddressPool>) -> Result<(), PoolError> {
        let Some(current) = self.addresses().pools.get(name) else { return Ok(()) };
        for (address, services) in self.addresses().assigned.iter().filter(|(address, _)| current.contains(**address)) {
            let Some(service) = services.first() else { continue };
            let keeps = |pool: &AddressPool| {
                pool.contains(*address)
                    && !pool.ingress.contains(address)
                    && pool.allows_namespace(namespace::split(service).0)
            };
            if !replacement.is_some_and(keeps) {
                return Err(PoolError::InUse { service: service.clone(), address: *address });
            }
        }
        Ok(())
    }
}

fn check_form(pool: &AddressPool) -> Result<(), PoolError> {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&pool.name.len()) || !pool.name.bytes().all(is_name_byte) {
        return Err(PoolError::InvalidName);
    }
    if pool.ranges.is_empty() {
        return Err(PoolError::NoRange);
    }
    let texts = pool.nodes.iter().chain(&pool.namespaces).chain(pool.node_meta.keys()).chain(pool.node_meta.values());
    let lengths = [pool.ranges.len(), pool.nodes.len(), pool.namespaces.len(), pool.node_meta.len()];
    if texts.map(String::len).chain(lengths).any(|length| length > ENTRIES_MAX) {
        return Err(PoolError::ListTooLong);
    }
    if let Some(table) = pool.route_table.filter(|table| RESERVED_TABLES.contains(table)) {
        return Err(PoolError::ReservedTable(table));
    }
    match pool.ingress.iter().find(|address| !pool.contains(**address)) {
        Some(address) => Err(PoolError::IngressOutside(*address)),
        None => Ok(()),
    }
}

fn check_totals(addresses: &Addresses) -> Result<(), PoolError> {
    if addresses.pools.len() > POOLS_MAX {
        return Err(PoolError::TooManyPools);
    }
    for is_ipv4 in [true, false] {
        check_limit(addresses, is_ipv4, 0).map_err(PoolError::TooManyAddresses)?;
    }
    Ok(())
}

fn refusal(name: &str, error: &PoolError) -> Refusal {
    Refusal::StoreInvalid { name: name.to_owned(), reason: error.to_string() }
}
