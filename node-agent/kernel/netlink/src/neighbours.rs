//! Next hops and their MAC addresses. The programs cannot resolve addresses themselves. So the agent
//! makes the kernel resolve and keep the ones they need.

use crate::error::{Error, is_errno};
use crate::node::sysctl;
use crate::route::{output_interface, route_address};
use crate::{Mac, Network, dump};
use futures::TryStreamExt;
use nix::errno::Errno;
use ordered::CollectMap;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::{Handle, NeighbourMessageBuilder, RouteMessageBuilder};
use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The next hop of packets to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NextHop {
    pub ifindex: u32,
    /// The gateway, or the destination itself on a shared link.
    pub address: IpAddr,
}

impl NextHop {
    /// The request that makes the kernel resolve it.
    fn resolution(self) -> NeighbourMessageBuilder {
        let neighbour = NeighbourMessageBuilder::new().ifindex(self.ifindex).destination(self.address);
        neighbour.state(NeighbourState::empty()).flags(NeighbourFlags::Use)
    }
}

/// The kernel's knowledge of a next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbour {
    Resolved(Mac),
    /// A permanent entry of an operator. Resolving it would overwrite that.
    Permanent(Mac),
    /// Resolution has failed.
    Failed,
}

impl Neighbour {
    pub fn mac(self) -> Option<Mac> {
        match self {
            Self::Resolved(mac) | Self::Permanent(mac) => Some(mac),
            Self::Failed => None,
        }
    }
}

impl Network {
    /// Looks up the next hop in the kernel's routes.
    pub async fn next_hop(&self, address: IpAddr) -> Result<NextHop, Error> {
        let query = match address {
            IpAddr::V4(address) => RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(address, 32).build(),
            IpAddr::V6(address) => RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(address, 128).build(),
        };
        let found = async { self.handle.route().lookup(query)?.execute().try_next().await }.await;
        let route = found.map_err(Error::netlink(format!("look up the route to {address}")))?;
        route.and_then(|route| next_hop_of(&route, address)).ok_or(Error::NoRoute(address))
    }

    /// Makes the kernel resolve the neighbour now, and keep it resolved. Before Linux 5.16 it is resolved
    /// only once.
    pub async fn resolve(&self, hop: NextHop) -> Result<(), Error> {
        // Older kernels ignore the attribute, and resolve the neighbour once.
        let managed = hop.resolution().append_attribute(NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed));
        match self.handle.neighbour().replace(managed.build()).execute().await {
            Ok(()) => Ok(()),
            Err(_) => self.resolve_once(hop).await,
        }
    }

    /// Makes the kernel resolve the neighbour as if there were a packet for it, with normal expiry.
    pub async fn resolve_once(&self, hop: NextHop) -> Result<(), Error> {
        let requested = self.handle.neighbour().replace(hop.resolution().build()).execute().await;
        requested.map_err(Error::netlink(format!("resolve the neighbour {}", hop.address)))
    }

    /// Makes the kernel forget the neighbour until it is needed again. Does nothing if it is already gone.
    pub async fn release(&self, hop: NextHop) -> Result<(), Error> {
        match self.handle.neighbour().del_neigh(hop.ifindex, hop.address).execute().await {
            Err(error) if is_errno(&error, Errno::ENOENT) || is_errno(&error, Errno::ENODEV) => Ok(()),
            other => other.map_err(Error::netlink(format!("delete the neighbour {}", hop.address))),
        }
    }

    /// All neighbours, except those that are being resolved.
    pub async fn neighbours(&self) -> Result<BTreeMap<NextHop, Neighbour>, Error> {
        let all = dump::neighbours(&self.handle).await?;
        Ok(all.iter().filter_map(|message| Some((hop_of(message)?, neighbour_state(message)?))).collect_map())
    }

    /// Enlarges the kernel's neighbour table for this many next hops in addition to others. The table is
    /// shared by all namespaces, and only the initial one can change it.
    pub fn grow_neighbour_table(&self, count: usize) -> Result<(), Error> {
        // Smaller numbers fit anyway, and an operator may have reduced the limits for a reason.
        let wanted = thresholds(count).into_iter().filter(|_| count >= NEIGHBOURS_KEPT);
        for (name, wanted) in wanted {
            let path = format!("/proc/sys/net/ipv4/neigh/default/{name}");
            let present = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<usize>().ok());
            if present.is_some_and(|present| present < wanted) {
                sysctl(&path, &wanted.to_string())?;
            }
        }
        Ok(())
    }
}

fn next_hop_of(route: &RouteMessage, address: IpAddr) -> Option<NextHop> {
    let ifindex = output_interface(&route.attributes)?;
    let gateway = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(gateway) => route_address(gateway),
        _ => None,
    });
    Some(NextHop { ifindex, address: gateway.unwrap_or(address) })
}

fn hop_of(message: &NeighbourMessage) -> Option<NextHop> {
    let address = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => Some(IpAddr::V4(*address)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => Some(IpAddr::V6(*address)),
        _ => None,
    });
    Some(NextHop { ifindex: message.header.ifindex, address: address? })
}

fn neighbour_state(message: &NeighbourMessage) -> Option<Neighbour> {
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => Mac::try_from(mac.as_slice()).ok(),
        _ => None,
    });
    match message.header.state {
        // In these states the kernel itself uses the address.
        NeighbourState::Reachable | NeighbourState::Stale | NeighbourState::Delay | NeighbourState::Probe => {
            mac.map(Neighbour::Resolved)
        }
        NeighbourState::Permanent => mac.map(Neighbour::Permanent),
        NeighbourState::Failed => Some(Neighbour::Failed),
        _ => None,
    }
}

/// Up to this number, the kernel keeps all neighbours by default (arp(7)).
const NEIGHBOURS_KEPT: usize = 128;

/// Limits for a neighbour table of this size, in proportion to the defaults, which suit some hundred
/// machines. Below the first limit the kernel keeps all neighbours, above the second it removes
/// whatever it can, and the third is the maximum.
fn thresholds(count: usize) -> [(&'static str, usize); 3] {
    let larger = 1 + count / NEIGHBOURS_KEPT;
    [("gc_thresh1", NEIGHBOURS_KEPT * larger), ("gc_thresh2", 512 * larger), ("gc_thresh3", 1_024 * larger)]
}

pub(crate) async fn set_neighbour(handle: &Handle, ifindex: u32, address: IpAddr, mac: Mac) -> Result<(), Error> {
    let neighbour = NeighbourMessageBuilder::new().ifindex(ifindex).destination(address).link_layer_address(&mac);
    let replaced = handle.neighbour().replace(neighbour.build()).execute().await;
    replaced.map_err(Error::netlink(format!("set the neighbour {address}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_forgets_none_of_very_many_nodes() {
        let defaults = [128, 512, 1_024];
        assert_eq!(thresholds(100).map(|(_, wanted)| wanted), defaults);
        for count in [128, 500, 5_000] {
            assert!(thresholds(count).iter().all(|(_, wanted)| *wanted > count), "{count} nodes");
        }
    }
}
