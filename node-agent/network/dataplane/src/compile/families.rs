//! Frontends by address family. An instance may accept only one: it listens on no other, or it is external and reached
//! by the family of its address. Clients of each family are balanced over the instances that accept them.

use super::{Compiler, KernelPort, Placed, balancing, eligible, family_flag, policy_flag, vip_key};
use crate::indices::RingMember;
use crate::maglev::member_key;
use crate::routes::{FrontendRoute, FrontendSource};
use abi::VipKey;
use model::{Balancing, Families, RoutedService};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::net::SocketAddrV4;

impl Compiler<'_> {
    /// Adds a frontend for these instances. If they differ in what they accept, IPv6 clients have an entry and
    /// a ring of their own. `flags` may limit the frontend to one family.
    pub(super) fn add_balanced_frontend(
        &mut self,
        service: &RoutedService,
        frontend_key: VipKey,
        flags: u16,
        backends: &[&Placed<'_>],
        source: FrontendSource,
    ) -> Option<FrontendRoute> {
        let settings = balancing(service);
        let families = backends.iter().map(|placed| placed.instance.balancing.families);
        let families = families.reduce(Families::merge).unwrap_or(settings.families);
        let accepting = |accepts: fn(Families) -> bool| -> Vec<&Placed<'_>> {
            backends.iter().copied().filter(|placed| accepts(placed.instance.balancing.families)).collect()
        };
        let ipv4 = accepting(Families::has_ipv4);
        let ipv6 = accepting(Families::has_ipv6);

        // A frontend for one family has only the instances that accept it.
        if flags & (abi::VIP_ONLY_IPV4 | abi::VIP_ONLY_IPV6) != 0 {
            let backends = if flags & abi::VIP_ONLY_IPV4 != 0 { ipv4 } else { ipv6 };
            return self.add_ring_frontend(service, frontend_key, flags, &backends, &settings, source);
        }

        // If all instances accept the same families, one ring serves all clients.
        let all_accept_both = ipv4.len() + ipv6.len() == 2 * backends.len();
        if families != Families::Both || all_accept_both {
            let flags = flags | family_flag(families);
            return self.add_ring_frontend(service, frontend_key, flags, backends, &settings, source);
        }

        // Otherwise the frontend's own ring is for IPv4, and sends new IPv6 flows to a second entry.
        let ipv6_flags = flags & abi::VIP_WILDCARD_PORT;
        self.add_ring_frontend(service, frontend_key.for_ipv6(), ipv6_flags, &ipv6, &settings, source);
        self.add_ring_frontend(service, frontend_key, flags | abi::VIP_ONLY_IPV4, &ipv4, &settings, source)
    }

    fn add_ring_frontend(
        &mut self,
        service: &RoutedService,
        frontend_key: VipKey,
        flags: u16,
        backends: &[&Placed<'_>],
        settings: &Balancing,
        source: FrontendSource,
    ) -> Option<FrontendRoute> {
        // The last instance of a service that scales to zero is about to stop. New flows wait for the next one.
        let eligible = if service.standby().is_some() { Vec::new() } else { eligible(backends.iter().copied()) };
        let flags = flags | if service.scales_to_zero() { abi::VIP_WAKES } else { 0 };
        let is_tcp = frontend_key.proto & !VipKey::IPV6 == abi::PROTO_TCP;
        let can_redispatch = source == FrontendSource::KernelPort && is_tcp && backends.len() > 1;
        let flags = flags | if can_redispatch { abi::VIP_REDISPATCH } else { 0 };
        let members = self.ring_members(service, &frontend_key, &eligible, settings);
        self.check_weights(service, frontend_key.port.get(), &members);
        let spare = if can_redispatch { self.spare(&eligible, &members) } else { None };

        // Stale nodes are refused where they look for a listener, which nobody does for a kernel port.
        let at = SocketAddrV4::new(frontend_key.addr.into(), frontend_key.port.get());
        let is_fenced = source == FrontendSource::KernelPort
            && self.snapshot.uplink.as_ref().is_some_and(|uplink| uplink.fenced_ports.contains(&at));
        let flags = flags | if is_fenced { abi::VIP_POLICY } else { policy_flag(settings) };

        let added = self.add_frontend(&service.name, frontend_key, flags, members, source);
        let frontend = self.or_report(&service.name, added)?;
        self.add_policy(&service.name, frontend_key, frontend.ring, settings);
        if is_fenced {
            self.image.policies.entry(frontend.ring).or_default().flags |= abi::POLICY_FENCED;
        }
        if let Some(spare) = spare {
            self.image.policies.entry(frontend.ring).or_default().flags |= spare << abi::POLICY_SPARE_SHIFT;
        }
        Some(frontend)
    }

    /// The id of a backend that has no share only because this node prefers others. Nodes choose different ones.
    fn spare(&self, eligible: &[&Placed<'_>], members: &[RingMember]) -> Option<u32> {
        let unused: BTreeSet<u32> = members.iter().filter(|one| one.member.weight == 0).map(|one| one.id).collect();
        let candidates = eligible.iter().filter(|placed| placed.instance.weight > 0 && unused.contains(&placed.id));
        let (_, node) = self.snapshot.node_id.0.as_u64_pair();
        let spare = candidates.max_by_key(|placed| member_key(&(placed.key.member_key() ^ node).to_le_bytes()))?;
        Some(spare.id)
    }

    /// The frontends at each address by which clients reach them: IPv4, IPv6, or both.
    pub(super) fn in_both_families(&self, frontends: Vec<FrontendRoute>) -> Vec<FrontendRoute> {
        let at_ipv6_address = |frontend: &FrontendRoute| {
            let address = IpAddr::V6(self.ipv6_address(frontend)?);
            let ring = self.ring_for_family(frontend, true)?;
            Some(FrontendRoute { address, ring, ..frontend.clone() })
        };
        let ipv6_frontends: Vec<FrontendRoute> = frontends.iter().filter_map(at_ipv6_address).collect();

        // A frontend is not listed at its own address if it refuses clients of that family.
        let at_own_address = |frontend: FrontendRoute| {
            let ring = self.ring_for_family(&frontend, frontend.address.is_ipv6())?;
            Some(FrontendRoute { ring, ..frontend })
        };
        frontends.into_iter().filter_map(at_own_address).chain(ipv6_frontends).collect()
    }

    /// The ring that the frontend's new flows of one family follow. `None` if it refuses them.
    fn ring_for_family(&self, frontend: &FrontendRoute, is_ipv6: bool) -> Option<u32> {
        let port = KernelPort { port: frontend.port, proto: frontend.proto };
        let frontend_key = vip_key(self.image.map_key(frontend.address)?, port);
        self.image.frontend_for(&frontend_key, is_ipv6).map(|vip| vip.ring)
    }

    fn ipv6_address(&self, frontend: &FrontendRoute) -> Option<std::net::Ipv6Addr> {
        match frontend.source {
            FrontendSource::Vip => self.snapshot.routing.ipv6_prefix?.map_ip(frontend.address),
            FrontendSource::KernelPort | FrontendSource::HostPort => {
                let uplink = self.snapshot.uplink.as_ref().filter(|uplink| uplink.address == frontend.address)?;
                self.snapshot.routing.ipv6_prefix.and(uplink.address_ipv6)
            }
        }
    }
}
