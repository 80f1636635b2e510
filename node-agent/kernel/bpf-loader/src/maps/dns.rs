//! The table of names for which the kernel itself answers DNS queries.

use std::net::Ipv4Addr;

use abi::{DNS_ADDRESSES_MAX, DNS_IPV4, DNS_IPV6, DNS_NAME_MAX, DnsAnswer, DnsName, DnsZone, Ip6, maps as name};
use aya::maps::{Array, HashMap, MapData, MapError};
use dns::{Addresses, NameTable};

use crate::{KernelError, error::on_map, maps::removed};

/// The longest response that every client accepts (RFC 1035, section 4.2.1).
const RESPONSE_MAX: usize = 512;
/// Length of a response's header, the type of its question and its EDNS record.
const OVERHEAD: usize = 12 + 4 + 11;
/// Length of a record with an IPv6 address.
const RECORD: usize = 28;

pub struct DnsTable {
    answers: HashMap<MapData, DnsName, DnsAnswer>,
    zone: Array<MapData, DnsZone>,
    /// Number of names in the table.
    len: u32,
}

impl DnsTable {
    pub(crate) fn new(answers: HashMap<MapData, DnsName, DnsAnswer>, zone: Array<MapData, DnsZone>) -> Self {
        let current = answers.keys().count() as u32;
        Self { answers, zone, len: current }
    }

    /// Number of names in the table, and its capacity.
    pub(crate) fn usage(&self) -> (u32, u32) {
        (self.len, name::DNS_ANSWERS_MAX)
    }

    /// Sets what answers to all names have in common: the first bytes of IPv6 addresses, and the record that
    /// [`dns::Zone::soa`] returns. Without IPv6, the old ones stay for answers that are still in the table.
    pub fn set_zone(&mut self, ipv6_prefix: Option<[u8; 12]>, soa: &[u8]) -> Result<(), KernelError> {
        let mut zone = self.zone.get(&0, 0).map_err(on_map(name::DNS_ZONE))?;
        if let Some(ipv6_prefix) = ipv6_prefix {
            let mut prefix = [0; 16];
            prefix[..ipv6_prefix.len()].copy_from_slice(&ipv6_prefix);
            zone.ipv6_prefix = Ip6::from_bytes(prefix);
        }
        let mut words = zone.soa.map(|_| [0; 8]);
        words.as_flattened_mut().iter_mut().zip(soa).for_each(|(to, from)| *to = *from);
        zone.soa = words.map(u64::from_ne_bytes);
        self.zone.set(0, &zone, 0).map_err(on_map(name::DNS_ZONE))
    }

    /// Updates the answers for some names, and returns how many of them did not fit.
    pub fn set(&mut self, decided: &NameTable) -> Result<usize, KernelError> {
        let mut skipped = 0;
        for (name, addresses) in decided {
            let answer = addresses.as_ref().and_then(|to| answer_of(name, to));
            let Some(name) = key_of(name) else { continue };
            skipped += usize::from(!self.set_one(name, answer)?);
        }
        Ok(skipped)
    }

    /// Leaves all names to the resolver.
    pub fn clear(&mut self) -> Result<(), KernelError> {
        let current = self.answers.keys().collect::<Result<Vec<_>, _>>().map_err(on_map(name::DNS_ANSWERS))?;
        current.iter().try_for_each(|name| removed(name::DNS_ANSWERS, self.answers.remove(name)))?;
        self.len = 0;
        Ok(())
    }

    /// Returns false if the table is full. The name then has no entry at all, rather than an outdated one.
    fn set_one(&mut self, name: DnsName, answer: Option<DnsAnswer>) -> Result<bool, KernelError> {
        let current = self.answers.get(&name, 0).ok();
        if current == answer {
            return Ok(true);
        }
        let inserted = answer.map(|answer| self.answers.insert(&name, &answer, 0));
        if let Some(Ok(())) = inserted {
            self.len += u32::from(current.is_none());
            return Ok(true);
        }
        removed(name::DNS_ANSWERS, self.answers.remove(&name))?;
        self.len -= u32::from(current.is_some());
        match inserted {
            Some(Err(refused)) if is_full(&refused) => Ok(false),
            other => other.unwrap_or(Ok(())).map(|()| true).map_err(on_map(name::DNS_ANSWERS)),
        }
    }
}

fn is_full(error: &MapError) -> bool {
    const E2BIG: i32 = 7;
    const ENOMEM: i32 = 12;
    matches!(error, MapError::SyscallError(call) if matches!(call.io_error.raw_os_error(), Some(E2BIG | ENOMEM)))
}

/// `None` if the name is too long for the table.
fn key_of(name: &[u8]) -> Option<DnsName> {
    let mut words = [[0; 4]; DNS_NAME_MAX / 4];
    words.as_flattened_mut().get_mut(..name.len())?.copy_from_slice(name);
    Some(DnsName { words: words.map(u32::from_ne_bytes) })
}

/// `None` if there are more addresses than the table holds, or than fit into every client's response.
fn answer_of(name: &[u8], to: &Addresses) -> Option<DnsAnswer> {
    let mut addresses = [Ipv4Addr::UNSPECIFIED.into(); DNS_ADDRESSES_MAX];
    let count = to.addresses.len();
    if count > DNS_ADDRESSES_MAX || OVERHEAD + name.len() + count * RECORD > RESPONSE_MAX {
        return None;
    }
    addresses.iter_mut().zip(&to.addresses).for_each(|(place, address)| *place = (*address).into());
    let family = |has, family| if has { family } else { 0 };
    Some(DnsAnswer {
        addresses,
        ttl: abi::Be32::new(to.ttl),
        zone_at: to.zone_at as u16,
        count: count as u8,
        families: family(to.has_ipv4, DNS_IPV4) | family(to.has_ipv6, DNS_IPV6),
    })
}
