//! Tags that open a port at an address from a pool: `urlprefix-:443 proto=tcp pool=public` at any, and
//! `urlprefix-192.0.2.10:443 proto=tcp` at this one.

use crate::edge::{self, KernelPortRoute, POOL_OPTION, TagProblem};
use crate::tag::{Excerpt, Tag};
use model::Addresses;
use std::net::IpAddr;

/// What a tag asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressRequest {
    /// Without a `pool`, the address may also be a node's own.
    Exact { address: IpAddr, pool: Option<String> },
    /// One address of each family that the pool has.
    Any { pool: String },
}

impl AddressRequest {
    pub fn of(tag: &str) -> Option<Self> {
        let route = edge::parse(tag)?.ok()?;
        let pool = named_pool(&Tag::parse(tag)?).map(str::to_owned);
        match route.address {
            Some(address) => Some(Self::Exact { address, pool }),
            None => Some(Self::Any { pool: pool? }),
        }
    }
}

pub fn named_pool<'a>(tag: &Tag<'a>) -> Option<&'a str> {
    tag.options.iter().find_map(|option| option.strip_prefix(POOL_OPTION))
}

/// As [`edge::parse`], with a route for each address that the service has got for the tag.
pub fn routes(tag: &str, service: &str, addresses: &Addresses) -> Option<Result<Vec<KernelPortRoute>, TagProblem>> {
    let route = match edge::parse(tag)? {
        Ok(route) => route,
        Err(problem) => return Some(Err(problem)),
    };
    let name = if let Some(name) = named_pool(&Tag::parse(tag)?) {
        name
    } else if let Some(address) = route.address
        && let Some(pool) = addresses.pool_of(address)
    {
        pool.name.as_str()
    } else {
        return Some(Ok(vec![route]));
    };
    let mut routes = Vec::new();
    if let Some(pool) = addresses.pools.get(name) {
        for address in addresses.of_service(service, pool) {
            if route.address.is_none_or(|exact| exact == address) {
                routes.push(KernelPortRoute { address: Some(address), ..route });
            }
        }
    }
    Some(if routes.is_empty() { Err(TagProblem::NotAssigned(Excerpt::of(name))) } else { Ok(routes) })
}
