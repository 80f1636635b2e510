//! Sets of client addresses.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The prefix length of all IPv4-mapped addresses.
const MAPPED_BITS: u8 = 96;
/// How many ranges [`Clients::describe`] names.
const NAMED_MAX: usize = 4;

/// Inclusive ranges that are sorted and do not touch. IPv4 addresses are in their IPv4-mapped form.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Clients(Vec<(u128, u128)>);

impl Clients {
    /// All addresses of the same family from which another machine can send.
    pub fn all_like(address: IpAddr) -> Self {
        let (all, loopback) = match address {
            IpAddr::V4(_) => (Ipv4Net::default().into(), Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 8).into()),
            IpAddr::V6(_) => (Ipv6Net::default().into(), Ipv6Net::from(Ipv6Addr::LOCALHOST).into()),
        };
        let mut others = Self::of([loopback]);
        if address.is_ipv6() {
            others = others.union(&Self::of([Ipv4Net::default().into()]));
        }
        Self::of([all]).without(&others)
    }

    pub fn of(ranges: impl IntoIterator<Item = IpNet>) -> Self {
        Self::of_bounds(ranges.into_iter().map(|range| (number(range.network()), number(range.broadcast()))).collect())
    }

    pub(crate) fn of_bounds(mut bounds: Vec<(u128, u128)>) -> Self {
        bounds.sort();
        let mut merged: Vec<(u128, u128)> = Vec::with_capacity(bounds.len());
        for (first, last) in bounds {
            match merged.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        let address = number(address);
        let after = self.0.partition_point(|(first, _)| *first <= address);
        self.0[..after].last().is_some_and(|(_, last)| address <= *last)
    }

    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::of_bounds([self.0.as_slice(), &other.0].concat())
    }

    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut common = Vec::new();
        let mut own = self.0.iter().peekable();
        let mut others = other.0.iter().peekable();
        while let (Some(one), Some(other)) = (own.peek(), others.peek()) {
            let first = one.0.max(other.0);
            let last = one.1.min(other.1);
            if first <= last {
                common.push((first, last));
            }
            if one.1 < other.1 {
                own.next()
            } else {
                others.next()
            };
        }
        Self(common)
    }

    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        self.intersection(&other.complement())
    }

    pub(crate) fn complement(&self) -> Self {
        let mut gaps = Vec::new();
        let mut next = Some(0);
        for (first, last) in &self.0 {
            gaps.extend(next.filter(|next| next < first).map(|next| (next, first - 1)));
            next = last.checked_add(1);
        }
        gaps.extend(next.map(|next| (next, u128::MAX)));
        Self(gaps)
    }

    /// The fewest prefixes that cover the set, each as its first address and its length.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = (u128, u8)> {
        self.0.iter().flat_map(|(first, last)| prefixes_of(*first, *last))
    }

    pub fn ranges(&self) -> impl Iterator<Item = IpNet> {
        self.prefixes().map(|(first, len)| match Ipv6Addr::from(first).to_ipv4_mapped() {
            Some(address) => Ipv4Net::new_assert(address, len - MAPPED_BITS).into(),
            None => Ipv6Net::new_assert(first.into(), len).into(),
        })
    }

    /// A short text for people. `all` are the clients that could be meant.
    pub fn describe(&self, all: &Self) -> String {
        let others = all.without(self);
        if self.is_empty() {
            "nobody".to_owned()
        } else if others.is_empty() {
            "everybody".to_owned()
        } else if others.prefixes().count() < self.prefixes().count() {
            format!("all but {}", others.list())
        } else {
            self.list()
        }
    }

    fn list(&self) -> String {
        let text = |range: IpNet| {
            if range.prefix_len() == range.max_prefix_len() { range.addr().to_string() } else { range.to_string() }
        };
        let named: Vec<String> = self.ranges().take(NAMED_MAX).map(text).collect();
        match self.prefixes().count() - named.len() {
            0 => named.join(", "),
            more => format!("{} and {more} more", named.join(", ")),
        }
    }
}

pub(crate) fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// The fewest prefixes of 128-bit numbers that cover an inclusive range.
pub(crate) fn prefixes_of(first: u128, last: u128) -> impl Iterator<Item = (u128, u8)> {
    let mut next = Some(first);
    std::iter::from_fn(move || {
        let first = next.filter(|first| *first <= last)?;
        let fitting = (last - first).checked_add(1).map_or(u128::BITS, u128::ilog2);
        let free_bits = first.trailing_zeros().min(fitting);
        next = 1_u128.checked_shl(free_bits).and_then(|size| first.checked_add(size));
        Some((first, (u128::BITS - free_bits) as u8))
    })
}
