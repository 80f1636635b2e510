//! VLANs on the uplink. Routes to clients in a VLAN lead to virtual interfaces, through which XDP
//! cannot send. So the programs send through the uplink itself and have to know the VLAN tag.

use std::{collections::BTreeMap, fs};

use abi::Vlan;
use nix::net::if_::if_nametoindex;

/// Lists the VLANs of the thread's network namespace. Does not exist if the kernel has no VLAN support.
const LIST: &str = "/proc/thread-self/net/vlan/config";

/// The interfaces that represent VLANs on `uplink`, by index.
pub(crate) fn on(uplink: &str) -> BTreeMap<u32, Vlan> {
    let Ok(index) = if_nametoindex(uplink) else { return BTreeMap::new() };
    let list = fs::read_to_string(LIST).unwrap_or_default();
    let known = named(&list, uplink).filter_map(|(name, tag)| Some((if_nametoindex(name).ok()?, tag)));
    known.map(|(ifindex, tag)| (ifindex, Vlan { uplink: index, tag })).collect()
}

/// Parses lines of the form `interface | VLAN id | parent interface`, after two header lines.
fn named<'a>(list: &'a str, uplink: &'a str) -> impl Iterator<Item = (&'a str, u32)> {
    list.lines().filter_map(move |line| {
        let mut parts = line.split('|').map(str::trim);
        let name = parts.next()?;
        let tag = parts.next()?.parse().ok()?;
        let below = parts.next()?;
        (below == uplink).then_some((name, tag))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uplinks_own_vlans_are_read_from_the_kernels_list() {
        let list = "VLAN Dev name    | VLAN ID\nName-Type: VLAN_NAME_TYPE_RAW_PLUS_VID_NO_PAD\n\
                    eth0.100       | 100  | eth0\nclients        | 7  | eth0\neth1.100       | 100  | eth1\n";
        assert_eq!(named(list, "eth0").collect::<Vec<_>>(), [("eth0.100", 100), ("clients", 7)]);
        assert_eq!(named("", "eth0").count(), 0);
    }
}
