//! Assigns addresses from the node's blocks to allocations. An address is in use while a network with it exists.

use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

/// The next free address after `last`, wrapping around; the first one is the node's own. So a freed address stays
/// unused for as long as possible, because flows and caches elsewhere may still refer to it.
pub fn next_free(blocks: &[IpNet], used: &BTreeSet<IpAddr>, last: Option<IpAddr>) -> Option<IpAddr> {
    let all: Vec<IpAddr> = hosts(blocks).skip(1).collect();
    let from = last.and_then(|last| all.iter().position(|address| *address == last)).map_or(0, |position| position + 1);
    let (before, after) = all.split_at(from.min(all.len()));
    after.iter().chain(before).copied().find(|address| !used.contains(address))
}

/// Addresses of the IPv4 blocks, except the first and last of each. Blocks are at most a /16.
fn hosts(blocks: &[IpNet]) -> impl Iterator<Item = IpAddr> {
    blocks
        .iter()
        .flat_map(|block| match block {
            IpNet::V4(block) if block.prefix_len() >= 16 => block.hosts().collect::<Vec<Ipv4Addr>>(),
            _ => Vec::new(),
        })
        .map(IpAddr::V4)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::overlay_address;

    fn blocks(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().expect("a block")).collect()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn the_first_host_is_reserved_as_the_overlay_address() {
        let blocks = blocks(&["10.64.0.0/26"]);
        assert_eq!(overlay_address(&blocks), Some(ip("10.64.0.1")));
        assert_eq!(next_free(&blocks, &BTreeSet::new(), None), Some(ip("10.64.0.2")));
        assert_eq!(overlay_address(&[]), None);
    }

    #[test]
    fn addresses_wrap_around_before_reuse() {
        let blocks = blocks(&["10.64.0.0/29"]);
        let used = BTreeSet::from([ip("10.64.0.4")]);
        assert_eq!(next_free(&blocks, &used, Some(ip("10.64.0.3"))), Some(ip("10.64.0.5")));
        assert_eq!(next_free(&blocks, &used, Some(ip("10.64.0.6"))), Some(ip("10.64.0.2")));
    }

    #[test]
    fn a_second_block_continues_and_full_blocks_have_none() {
        let blocks = blocks(&["10.64.0.0/30", "10.64.1.0/30"]);
        let mut used = BTreeSet::new();
        while let Some(address) = next_free(&blocks, &used, used.last().copied()) {
            used.insert(address);
        }
        assert_eq!(used, BTreeSet::from([ip("10.64.0.2"), ip("10.64.1.1"), ip("10.64.1.2")]));
    }
}
