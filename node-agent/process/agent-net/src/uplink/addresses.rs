//! Additional addresses at which clients reach the node, besides its own.

use dataplane::MapImage;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Limit of additional addresses: at each one, every service port takes an entry in the kernel's
/// tables, and some machines have hundreds of addresses.
const SECONDARY_MAX: usize = 15;

/// The uplink's other addresses at which ports are served, including floating ones that move between
/// nodes.
pub fn secondary_ipv4(own: IpAddr, uplink: &[IpAddr]) -> BTreeSet<Ipv4Addr> {
    others(own, uplink).into_iter().take(SECONDARY_MAX).collect()
}

/// The uplink's IPv6 addresses at which ports are served: the first, whose map key is the node's IPv4 address, and the
/// others, which have surrogates. Connections break if an address's key changes. So the current `image` decides: the
/// first stays the first while the uplink has it, and no other served address takes its place.
pub fn served_ipv6(uplink: &[IpAddr], image: &MapImage) -> (Option<Ipv6Addr>, BTreeSet<Ipv6Addr>) {
    let mut all = all_ipv6(uplink);
    let served: BTreeSet<Ipv6Addr> = image.external_addrs.values().map(|edge| (*edge).into()).collect();
    let first = Some(image.uplink.external_ipv6.into()).filter(|first| all.contains(first));
    let first = first.or_else(|| all.difference(&served).next().copied());
    if let Some(first) = &first {
        all.remove(first);
    }
    (first, all.into_iter().take(SECONDARY_MAX).collect())
}

/// Warnings for address families of which the limit leaves out some addresses.
pub fn notices(own: IpAddr, uplink: &[IpAddr]) -> impl Iterator<Item = String> + use<> {
    let counts = [("IPv4", others(own, uplink).len() + 1), ("IPv6", all_ipv6(uplink).len())];
    counts.into_iter().filter(|(_, all)| *all > SECONDARY_MAX + 1).map(|(family, all)| {
        let served = SECONDARY_MAX + 1;
        format!(
            "service ports are served on only {served} of the uplink's {all} {family} addresses, generally the lowest"
        )
    })
}

fn all_ipv6(uplink: &[IpAddr]) -> BTreeSet<Ipv6Addr> {
    let ipv6 = uplink.iter().filter_map(|address| match address {
        IpAddr::V6(address) if !address.is_unicast_link_local() => Some(*address),
        _ => None,
    });
    ipv6.collect()
}

fn others(own: IpAddr, uplink: &[IpAddr]) -> BTreeSet<Ipv4Addr> {
    let ipv4 = uplink.iter().filter_map(|address| match address {
        IpAddr::V4(address) if !address.is_link_local() => Some(*address),
        _ => None,
    });
    ipv4.filter(|address| *address != own).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_is_served_until_there_are_too_many() {
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        let unusable = [IpAddr::from([169, 254, 0, 1]), IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 1])];
        let few = [&[address(9), address(5)][..], &unusable].concat();
        assert_eq!(secondary_ipv4(address(9), &few), [Ipv4Addr::new(10, 0, 0, 5)].into());
        assert_eq!(notices(address(9), &few).count(), 0);
        let many: Vec<IpAddr> = (1..=200).rev().map(address).collect();
        let served = secondary_ipv4(address(9), &many);
        assert_eq!((served.len(), served.last()), (15, Some(&Ipv4Addr::new(10, 0, 0, 16))));
        let notices: Vec<String> = notices(address(9), &many).collect();
        assert!(notices.len() == 1 && notices[0].contains("16 of the uplink's 200 IPv4"), "{notices:?}");
    }

    #[test]
    fn a_served_ipv6_address_keeps_its_map_key() {
        let v6 = |last: u16| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last);
        let uplink = |all: &[u16]| -> Vec<IpAddr> {
            let link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
            all.iter().map(|last| v6(*last).into()).chain([link_local.into(), [10, 0, 0, 1].into()]).collect()
        };
        let image = |first: Ipv6Addr, others: &[u16]| {
            let others = others.iter().map(|last| v6(*last).into());
            let edges = others.map(|edge: abi::Ip6| (edge.surrogate(), edge)).collect();
            MapImage {
                uplink: abi::Uplink { external_ipv6: first.into(), ..Default::default() },
                external_addrs: edges,
                ..Default::default()
            }
        };
        let none = Ipv6Addr::UNSPECIFIED;
        let empty = MapImage::default();
        assert_eq!(served_ipv6(&uplink(&[]), &empty), (None, [].into()));
        assert_eq!(served_ipv6(&uplink(&[7, 5]), &empty), (Some(v6(5)), [v6(7)].into()));
        assert_eq!(served_ipv6(&uplink(&[7, 5, 3]), &image(v6(5), &[7])), (Some(v6(5)), [v6(3), v6(7)].into()));
        assert_eq!(served_ipv6(&uplink(&[7]), &image(v6(5), &[7])), (None, [v6(7)].into()), "the first was removed");
        assert_eq!(
            served_ipv6(&uplink(&[7, 9]), &image(none, &[7])),
            (Some(v6(9)), [v6(7)].into()),
            "a new one was added"
        );
        let many: Vec<u16> = (1..=17).collect();
        assert_eq!(served_ipv6(&uplink(&many), &empty).1.len(), 15);
        assert!(notices([10, 0, 0, 1].into(), &uplink(&many)).all(|notice| notice.contains("17 IPv6")));
    }
}
