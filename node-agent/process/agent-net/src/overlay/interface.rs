//! The node's own part in the overlay: its address blocks and addresses, and the link by which its processes
//! reach allocations on other nodes.

use crate::stack::OWN_NETNS;
use crate::uplink::WatchedUplink;
use agent_core::datapath::{NetError, NetworkRequest};
use bpf_loader::Datapath;
use dataplane::MapImage;
use ipnet::IpNet;
use model::{AllocId, MappedIpv6Prefix, overlay_address};
use netlink::{AllocIpv6, Attachment, Expected, KernelState, Network, NodeIpv6, OverlayLink};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

#[derive(Debug)]
pub struct OverlayInterface {
    /// `None` without an uplink.
    link: Option<OverlayLink>,
    pub blocks: Vec<IpNet>,
    /// The node's overlay address, once it is assigned.
    address: Option<IpAddr>,
    /// Prefix of the overlay's IPv6 addresses; `None` unless the overlay and this node's kernel support IPv6.
    pub ipv6_prefix: Option<MappedIpv6Prefix>,
    /// The node's IPv6 addresses, once they are assigned.
    ipv6: Option<NodeIpv6>,
    /// What is routed into the link.
    routed: BTreeSet<IpNet>,
    /// Blocks once more for each further node that has them. A route stays until the last such node is gone.
    duplicates: Vec<IpNet>,
}

impl OverlayInterface {
    /// Creates the link if there is an uplink. The rest is taken from the maps of an earlier agent.
    pub async fn create(
        network: &Network,
        datapath: &mut Datapath,
        uplink: &WatchedUplink,
        image: &MapImage,
        kernel: &KernelState,
    ) -> Result<Self, NetError> {
        let link = match uplink.get() {
            Some(_) => Some(create_link(network, datapath, uplink).await?),
            None => None,
        };
        let ipv6_prefix = dataplane::ipv6_prefix(image).filter(|_| netlink::has_ipv6());
        // Until a server sends the routing, the maps say which blocks there are.
        let present = link.iter().flat_map(|link| kernel.routed_to(link.entry_ifindex));
        let routed = present.chain(dataplane::remote_blocks(image)).collect();
        Ok(Self {
            link,
            blocks: dataplane::own_blocks(image),
            address: None,
            ipv6_prefix,
            ipv6: None,
            routed,
            duplicates: Vec::new(),
        })
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    pub fn has_ipv6(&self) -> bool {
        self.ipv6.is_some()
    }

    /// Indices of the link's interfaces: the one that packets are routed to, and the one they come out of.
    pub fn link_ends(&self) -> (u32, u32) {
        self.link.as_ref().map_or((0, 0), |link| (link.entry_ifindex, link.exit_ifindex))
    }

    /// Assigns the overlay address to `lo`, and returns it if it is new.
    pub async fn assign_address(&mut self, network: &Network) -> Result<Option<IpAddr>, NetError> {
        let desired = overlay_address(&self.blocks).filter(|desired| self.address != Some(*desired));
        if let Some(address) = desired {
            network.add_overlay_address(address).await?;
            self.address = desired;
        }
        Ok(desired)
    }

    /// Assigns the IPv6 addresses that are mapped from the node's overlay address and from `node`, its own address, and
    /// sets up IPv6 routes. Returns whether they are new.
    pub async fn assign_ipv6(&mut self, network: &Network, node: IpAddr) -> Result<bool, NetError> {
        let Some(desired) = self.ipv6_addresses(node).filter(|desired| self.ipv6 != Some(*desired)) else {
            return Ok(false);
        };
        self.add_ipv6(network, &desired).await?;
        self.ipv6 = Some(desired);
        Ok(true)
    }

    async fn add_ipv6(&self, network: &Network, addresses: &NodeIpv6) -> Result<(), netlink::Error> {
        match &self.link {
            Some(link) => network.add_overlay_ipv6(link, addresses).await,
            None => network.add_loopback_ipv6(addresses.overlay).await,
        }
    }

    /// Everything that is set up so far.
    pub fn expected(&self, uplink: &WatchedUplink) -> Vec<Expected> {
        let mut all: Vec<Expected> = self.address.map(Expected::on_loopback).into_iter().collect();
        let Some(link) = &self.link else {
            all.extend(self.ipv6.map(|ipv6| Expected::on_loopback(ipv6.overlay.into())));
            return all;
        };
        // The routes name the overlay address.
        let no_routes = BTreeSet::new();
        let routed = if self.address.is_some() { &self.routed } else { &no_routes };
        all.extend(Expected::of_overlay_link(link, uplink.link_mtu(), routed));
        all.extend(self.ipv6.iter().flat_map(|ipv6| Expected::of_overlay_ipv6(link, ipv6)));
        all
    }

    /// Describes an offload of the link that is not as the programs need it.
    pub fn offload_drift(&self) -> Option<String> {
        let link = self.link.as_ref()?;
        let has =
            |name: &str, feature: &str| Some(bpf_loader::enabled_features(name).ok()?.iter().any(|on| on == feature));
        let drifted = if has(&link.entry, "tx-checksum-ip-generic")? {
            &link.entry
        } else {
            Some(&link.exit).filter(|exit| has(exit, "rx-gro") == Some(false))?
        };
        Some(format!("interface {drifted} had its offloads changed"))
    }

    /// Sets up again what [`Self::expected`] lists.
    pub async fn restore(
        &mut self,
        network: &Network,
        datapath: &mut Datapath,
        uplink: &WatchedUplink,
    ) -> Result<(), NetError> {
        if self.link.is_some() {
            self.link = Some(create_link(network, datapath, uplink).await?);
        }
        if let Some(address) = self.address {
            network.add_overlay_address(address).await?;
        }
        self.write_routes(network).await?;
        if let Some(ipv6) = self.ipv6 {
            self.add_ipv6(network, &ipv6).await?;
        }
        Ok(())
    }

    fn ipv6_addresses(&self, node: IpAddr) -> Option<NodeIpv6> {
        let prefix = self.ipv6_prefix?;
        let overlay = prefix.map_ip(self.address?)?;
        let node = prefix.map_ip(node)?;
        Some(NodeIpv6 { overlay, node, network: prefix.network() })
    }

    /// Routes other nodes' blocks into the link, for the node's own processes.
    pub async fn route(&mut self, network: &Network, blocks: Vec<IpNet>) -> Result<(), NetError> {
        self.routed.clear();
        self.duplicates.clear();
        for block in blocks {
            if !self.routed.insert(block) {
                self.duplicates.push(block);
            }
        }
        self.write_routes(network).await
    }

    async fn write_routes(&self, network: &Network) -> Result<(), NetError> {
        let (Some(link), Some(address)) = (&self.link, self.address) else { return Ok(()) };
        Ok(network.route_blocks(link, &self.routed, address).await?)
    }

    /// Replaces the routed blocks of one node.
    pub async fn reroute(&mut self, network: &Network, old: &[IpNet], new: &[IpNet]) -> Result<(), NetError> {
        let link = self.link.as_ref().zip(self.address);
        // Adding comes first, so that a block in both lists never lacks its route.
        for block in new {
            if !self.routed.insert(*block) {
                self.duplicates.push(*block);
            } else if let Some((link, address)) = link {
                network.route_block(link, *block, address).await?;
            }
        }
        for block in old {
            if let Some(position) = self.duplicates.iter().position(|duplicate| duplicate == block) {
                self.duplicates.swap_remove(position);
                continue;
            }
            self.routed.remove(block);
            if let Some((link, _)) = link {
                network.unroute_block(link, *block).await?;
            }
        }
        Ok(())
    }

    /// Applies the uplink's new MTU to the link. The routes through it have to be recreated.
    pub async fn update_mtu(&mut self, network: &Network, uplink: &WatchedUplink) -> Result<(), NetError> {
        self.ipv6 = None;
        self.link = Some(network.create_overlay_link(uplink.link_mtu(), uplink.path_mtu()).await?);
        Ok(())
    }

    /// How to attach an allocation; `None` before the node has its overlay address.
    pub fn attachment(
        &self,
        alloc_id: AllocId,
        address: IpAddr,
        request: &NetworkRequest,
        uplink: &WatchedUplink,
    ) -> Option<Attachment> {
        let gateway = self.address?;
        let prefix = self.ipv6_prefix.filter(|_| request.container.as_ref().is_none_or(|container| container.has_ipv6));
        let mapped = |address| prefix.and_then(|prefix| prefix.map_ip(address));
        let ipv6 = mapped(address).zip(mapped(gateway)).map(|(address, gateway)| AllocIpv6 { address, gateway });
        Some(Attachment { alloc_id, address, gateway, mtu: uplink.mtu(), path_mtu: uplink.path_mtu(), ipv6 })
    }
}

async fn create_link(
    network: &Network,
    datapath: &mut Datapath,
    uplink: &WatchedUplink,
) -> Result<OverlayLink, NetError> {
    let link = network.create_overlay_link(uplink.link_mtu(), uplink.path_mtu()).await?;
    bpf_loader::set_tx_checksum_offload(Path::new(OWN_NETNS), &link.entry, false)?;
    // The uplink's program sends packets into this link for fragmentation.
    bpf_loader::set_gro(Path::new(OWN_NETNS), &link.exit, true)?;
    datapath.attach_veth(link.exit_ifindex)?;
    Ok(link)
}
