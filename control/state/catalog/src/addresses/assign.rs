//! Decides which service has which address. An address never changes hands while its service asks for it.

use model::{AddressPool, Addresses, namespace};
use route_tags::pools::AddressRequest;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Requests for exact addresses sort first, so that no other request takes those away.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Request {
    pub wanted: AddressRequest,
    /// The cluster-wide name.
    pub service: String,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Unmet {
    #[error("address pool `{0}` not found; see `meshctl address pool list`")]
    UnknownPool(String),
    #[error("{address} is not in address pool `{pool}`; see `meshctl address pool list`")]
    NotInPool { address: IpAddr, pool: String },
    #[error("namespace `{namespace}` may not use address pool `{pool}`; an operator can add it with `-namespaces`")]
    Namespace { namespace: String, pool: String },
    #[error("{address} is in use by {user}; choose another address")]
    InUse { address: IpAddr, user: String },
    #[error(
        "address pool `{pool}` has no free {family} address; enlarge it, or free one with `meshctl job stop -purge` \
         (see `meshctl address list`)"
    )]
    Exhausted { pool: String, family: &'static str },
    #[error("the cluster already uses the maximum of {max} {family} addresses; let services share one")]
    TooMany { max: usize, family: &'static str },
}

/// Returns the new state, and the requests that it does not satisfy.
pub(super) fn assign<'a>(
    before: &Addresses,
    requests: &BTreeSet<&'a Request>,
) -> (Addresses, Vec<(&'a Request, Unmet)>) {
    // A service keeps an address only while one of its requests still fits that address.
    let mut addresses = before.clone();
    for (address, services) in &mut addresses.assigned {
        let pool = before.pool_of(*address).map(|pool| pool.name.clone()).unwrap_or_default();
        let fitting = [
            AddressRequest::Exact { address: *address, pool: None },
            AddressRequest::Exact { address: *address, pool: Some(pool.clone()) },
            AddressRequest::Any { pool },
        ];
        services.retain(|service| {
            fitting
                .iter()
                .any(|wanted| requests.contains(&Request { wanted: wanted.clone(), service: service.clone() }))
        });
    }
    addresses.assigned.retain(|_, services| !services.is_empty());

    // Then each request gets what it lacks, in the order of the requests.
    let mut unmet = Vec::new();
    for request in requests {
        match choose(&addresses, request) {
            Ok(chosen) => {
                for address in chosen {
                    addresses.assigned.entry(address).or_default().insert(request.service.clone());
                }
            }
            Err(reason) => unmet.push((*request, reason)),
        }
    }
    (addresses, unmet)
}

/// The addresses that the request adds to its service.
fn choose(addresses: &Addresses, Request { wanted, service }: &Request) -> Result<Vec<IpAddr>, Unmet> {
    let named = |name: &String| addresses.pools.get(name).ok_or_else(|| Unmet::UnknownPool(name.clone()));
    let pool = match wanted {
        AddressRequest::Any { pool } | AddressRequest::Exact { pool: Some(pool), .. } => named(pool)?,
        AddressRequest::Exact { address, pool: None } => match addresses.pool_of(*address) {
            Some(pool) => pool,
            // An address outside all pools needs no assignment.
            None => return Ok(Vec::new()),
        },
    };
    let namespace = namespace::split(service).0;
    if !pool.allows_namespace(namespace) {
        return Err(Unmet::Namespace { namespace: namespace.to_owned(), pool: pool.name.clone() });
    }

    if let AddressRequest::Exact { address, .. } = wanted {
        check_exact(addresses, pool, *address, namespace)?;
        return Ok(vec![*address]);
    }

    // Otherwise the service gets one address of each family that the pool has.
    let mut chosen = Vec::new();
    for is_ipv4 in [true, false] {
        let is_offered = pool.ranges.iter().any(|range| range.is_ipv4() == is_ipv4);
        if is_offered && !addresses.of_service(service, pool).any(|address| address.is_ipv4() == is_ipv4) {
            chosen.push(first_free(addresses, pool, is_ipv4)?);
        }
    }
    Ok(chosen)
}

fn check_exact(addresses: &Addresses, pool: &AddressPool, address: IpAddr, namespace: &str) -> Result<(), Unmet> {
    if !pool.contains(address) {
        return Err(Unmet::NotInPool { address, pool: pool.name.clone() });
    }
    if pool.ingress.contains(&address) {
        return Err(Unmet::InUse { address, user: "the ingress".to_owned() });
    }

    // Services of one namespace may share an address.
    let first_user = addresses.assigned.get(&address).and_then(BTreeSet::first);
    match first_user.map(|service| namespace::split(service).0) {
        Some(owner) if owner != namespace => Err(Unmet::InUse { address, user: format!("namespace `{owner}`") }),
        Some(_) => Ok(()),
        None => check_limit(addresses, address.is_ipv4(), 1),
    }
}

fn first_free(addresses: &Addresses, pool: &AddressPool, is_ipv4: bool) -> Result<IpAddr, Unmet> {
    check_limit(addresses, is_ipv4, 1)?;
    let is_free = |address: &IpAddr| !addresses.assigned.contains_key(address) && !pool.ingress.contains(address);
    let mut all = pool.ranges.iter().filter(|range| range.is_ipv4() == is_ipv4).flat_map(|range| range.iter());
    let found = all.find(|address| is_ordinary(*address) && is_free(address));
    found.ok_or_else(|| Unmet::Exhausted { pool: pool.name.clone(), family: family(is_ipv4) })
}

/// Whether `added` more addresses of the family may be used.
pub(super) fn check_limit(addresses: &Addresses, is_ipv4: bool, added: usize) -> Result<(), Unmet> {
    let max = if is_ipv4 { Addresses::IPV4_MAX } else { Addresses::IPV6_MAX };
    let used = addresses.in_use().filter(|address| address.is_ipv4() == is_ipv4).count();
    if used + added > max { Err(Unmet::TooMany { max, family: family(is_ipv4) }) } else { Ok(()) }
}

/// Excludes what is usually a segment's own address or its broadcast address. A tag can still name those.
fn is_ordinary(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !matches!(address.octets()[3], 0 | 255),
        IpAddr::V6(address) => address.to_bits() as u64 != 0,
    }
}

fn family(is_ipv4: bool) -> &'static str {
    if is_ipv4 { "IPv4" } else { "IPv6" }
}
