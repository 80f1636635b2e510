//! Why a change of an address pool is refused.

use super::assign::Unmet;
use super::pools::{ENTRIES_MAX, NAME_BYTES_MAX, POOLS_MAX};
use model::AddressRange;
use std::net::IpAddr;

#[derive(Debug, thiserror::Error)]
pub(super) enum PoolError {
    #[error("address pool not found; see `meshctl address pool list`")]
    NotFound,
    #[error("a pool's name has 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`")]
    InvalidName,
    #[error("a pool needs at least one range of addresses")]
    NoRange,
    #[error("a list may have {ENTRIES_MAX} entries of as many bytes; use patterns with `*`")]
    ListTooLong,
    #[error("routing table {0} is reserved for the kernel; choose another")]
    ReservedTable(u32),
    #[error("the ingress address {0} is in none of the pool's ranges")]
    IngressOutside(IpAddr),
    #[error("the range {range} overlaps {purpose} ({other}); choose other addresses")]
    Overlap { range: AddressRange, other: AddressRange, purpose: Purpose },
    #[error("{address} is in use by the machine `{machine}`; leave it out")]
    AddressOfMachine { address: IpAddr, machine: String },
    #[error("service `{service}` would lose its address {address}; remove its tag or purge its job first")]
    InUse { service: String, address: IpAddr },
    #[error("the cluster already has the maximum of {POOLS_MAX} address pools")]
    TooManyPools,
    #[error(transparent)]
    TooManyAddresses(Unmet),
}

/// What a range of addresses is used for.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Purpose {
    #[error("addresses that clients cannot reach")]
    Unreachable,
    #[error("the allocations' range")]
    Allocations,
    #[error("the range of virtual addresses")]
    VirtualAddresses,
    #[error("the allocations of `{0}`")]
    AllocationsOf(String),
    #[error("pool `{0}`")]
    OtherPool(String),
    #[error("another range of this pool")]
    SamePool,
}
