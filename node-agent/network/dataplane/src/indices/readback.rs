//! Reads back from a map image what the agent needs to know: the node's ports, address blocks and IPv6 prefix.

use crate::image::MapImage;
use crate::tags::{KernelPort, Proto};
use abi::{Be16, VipKey, VipValue};
use ipnet::IpNet;
use model::alloc::{TCP_ONLY, UDP_ONLY};
use model::{AllocatedPort, MappedIpv6Prefix};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// Host ports in an image, without their labels, by the allocation's address. A restarted agent keeps them
/// until the allocation is requested again.
pub fn host_ports(image: &MapImage) -> BTreeMap<IpAddr, Vec<AllocatedPort>> {
    let mut found: BTreeMap<IpAddr, Vec<AllocatedPort>> = BTreeMap::new();
    let target_of = |value: &VipValue| {
        let backend = image.backends.get(image.rings.get(&value.ring)?.slots.first()?)?;
        let to = (IpAddr::V4(backend.addr.into()), backend.port.get());
        (backend.service == crate::compile::HOST_PORT).then_some(to)
    };

    // A host port has an entry for each of its protocols. One that names an address has them there alone, and only for IPv4.
    // Others have them at the node's own address and possibly more.
    for (key, value) in image.vips.iter().filter(|(key, _)| !image.external_addrs.contains_key(&key.addr)) {
        let Some((address, to)) = target_of(value) else { continue };
        let serves = |proto| image.vips.get(&VipKey { proto, ..*key }).and_then(target_of) == Some((address, to));
        let label = match (serves(abi::PROTO_TCP), serves(abi::PROTO_UDP)) {
            (true, true) if key.proto == abi::PROTO_TCP => "",
            (true, false) => TCP_ONLY,
            (false, true) => UDP_ONLY,
            _ => continue,
        };
        let at_own = image.vips.get(&VipKey { addr: image.uplink.addr, ..*key });
        let is_everywhere =
            at_own.is_some_and(|own| own.flags & abi::VIP_ONLY_IPV4 == 0 && target_of(own) == Some((address, to)));
        if key.addr == image.uplink.addr || !is_everywhere {
            let at = (!is_everywhere).then(|| IpAddr::V4(key.addr.into()));
            let port = AllocatedPort { label: label.to_owned(), host_port: key.port.get(), to, address: at };
            found.entry(address).or_default().push(port);
        }
    }
    found
}

/// The node's own address blocks in an image, the one with the overlay address first.
pub fn own_blocks(image: &MapImage) -> Vec<IpNet> {
    let own = image.blocks.iter().filter(|(_, node)| **node == abi::NODE_SELF);
    let block = |address: Ipv4Addr| IpNet::new(IpAddr::V4(address), abi::BLOCK_PREFIX_LEN as u8).ok();
    let mut blocks: Vec<IpNet> = own.filter_map(|(address, _)| block((*address).into())).collect();
    let overlay_address = IpAddr::V4(image.uplink.overlay_addr.into());
    blocks.sort_by_key(|block| !block.contains(&overlay_address));
    blocks
}

/// The address blocks of the other nodes in an image.
pub fn remote_blocks(image: &MapImage) -> impl Iterator<Item = IpNet> {
    let remote = image.blocks.iter().filter(|(_, node)| **node != abi::NODE_SELF);
    remote.filter_map(|(address, _)| IpNet::new(IpAddr::V4((*address).into()), abi::BLOCK_PREFIX_LEN as u8).ok())
}

pub fn has_kernel_ports(image: &MapImage) -> bool {
    image.vips.values().any(|vip| vip.flags & abi::VIP_NODE_ADDR != 0)
}

/// The ports of the frontends on the node's own addresses in an image.
pub fn kernel_ports(image: &MapImage) -> BTreeSet<KernelPort> {
    let on_node = image.vips.iter().filter(|(_, vip)| vip.flags & abi::VIP_NODE_ADDR != 0);
    let port =
        |frontend_key: &VipKey| KernelPort { port: frontend_key.port.get(), proto: Proto::of(frontend_key.proto) };
    on_node.map(|(frontend_key, _)| port(frontend_key)).collect()
}

/// The ports of the frontends at the node's main address in an image.
pub fn ports_at_own_address(image: &MapImage) -> BTreeSet<KernelPort> {
    let own = image.vips.keys().filter(|key| key.addr == image.uplink.addr && key.proto & VipKey::IPV6 == 0);
    own.map(|key| KernelPort { port: key.port.get(), proto: Proto::of(key.proto) }).collect()
}

/// Whether a kernel port leads to an instance in the node's own network namespace.
pub fn has_host_instance_at_kernel_port(image: &MapImage) -> bool {
    let in_host = image.backends.iter().filter(|(_, backend)| backend.addr == image.uplink.addr);
    let ids: BTreeSet<u32> = in_host.map(|(id, _)| *id).collect();
    !ids.is_empty() && kernel_port_slots(image).any(|id| ids.contains(id))
}

/// The addresses outside the cluster's network that kernel ports lead to.
pub fn external_instances_at_kernel_ports(image: &MapImage) -> BTreeSet<IpAddr> {
    let mut external = BTreeMap::new();
    for (id, backend) in image.backends.iter().filter(|(_, backend)| backend.flags & abi::BACKEND_EXTERNAL != 0) {
        let ipv6 = image.external_ipv6.get(&backend.addr).map(|address| IpAddr::V6((*address).into()));
        external.insert(*id, ipv6.unwrap_or(IpAddr::V4(backend.addr.into())));
    }
    if external.is_empty() {
        return BTreeSet::new();
    }
    kernel_port_slots(image).filter_map(|id| external.get(id).copied()).collect()
}

/// The backend in each slot of the kernel ports' rings.
fn kernel_port_slots(image: &MapImage) -> impl Iterator<Item = &u32> {
    let ports = image.vips.values().filter(|vip| vip.flags & abi::VIP_NODE_ADDR != 0);
    ports.filter_map(|vip| image.rings.get(&vip.ring)).flat_map(|ring| ring.slots.iter())
}

/// Whether an image has a frontend for this address and port of the node.
pub fn is_frontend(image: &MapImage, address: IpAddr, port: KernelPort) -> bool {
    let KernelPort { port, proto } = port;
    let key_at = |addr| VipKey { addr, port: Be16::new(port), proto: proto.number(), pad: 0 };
    image.map_key(address).is_some_and(|addr| image.vips.contains_key(&key_at(addr)))
}

/// Whether that frontend also takes clients of the address's family.
pub fn serves(image: &MapImage, address: IpAddr, port: KernelPort) -> bool {
    let key_at = |addr| VipKey { addr, port: Be16::new(port.port), proto: port.proto.number(), pad: 0 };
    image.map_key(address).is_some_and(|addr| image.frontend_for(&key_at(addr), address.is_ipv6()).is_some())
}

/// Ports in an image on which instances of services listen in the node's own network, or did a moment ago.
pub fn instance_ports(image: &MapImage) -> BTreeSet<KernelPort> {
    let here = abi::BACKEND_LOCAL | abi::BACKEND_HOST;
    let own = image.backends.values().filter(|backend| backend.flags & here == here);
    own.map(|backend| KernelPort { port: backend.port.get(), proto: Proto::of(backend.proto) }).collect()
}

/// Prefix of the overlay's IPv6 addresses in an image.
pub fn ipv6_prefix(image: &MapImage) -> Option<MappedIpv6Prefix> {
    let prefix = image.uplink.ipv6_prefix.to_bytes().first_chunk().copied().map(MappedIpv6Prefix::from_bytes);
    prefix.filter(|_| !image.uplink.ipv6_prefix.is_zero())
}
